//! Mutation fuzzing for tests of checksummed formats.
//!
//! Random bytes would fail the checksum and never reach the parser. These tests therefore mutate a
//! valid encoding and then recompute its checksum.

use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::TestRunner;
use std::cell::Cell;

const CASES: u32 = 4096;

#[derive(Clone, Debug)]
enum Edit {
    /// Adds a value to one byte, which typically produces a slightly wrong length or offset.
    Add(u8),
    /// Fills a range of bytes with a single value, which turns integer fields into very small or
    /// very large numbers.
    Fill {
        byte: u8,
        length: usize,
    },
    Truncate,
}

impl Edit {
    fn apply(&self, bytes: &mut Vec<u8>, at: usize) {
        match *self {
            Self::Add(delta) => bytes[at] = bytes[at].wrapping_add(delta),
            Self::Fill { byte, length } => {
                bytes[at..].iter_mut().take(length).for_each(|it| *it = byte)
            }
            Self::Truncate => bytes.truncate(at + 1),
        }
    }
}

/// Calls `decode` on deterministic random mutations of `valid`. The `decode` function must
/// recompute the checksum, exercise the decoded value, and return whether it accepted the input.
///
/// # Panics
///
/// Panics if `decode` panics or accepts less than 20% of the mutated inputs.
pub(crate) fn fuzz_decoder(valid: &[u8], decode: impl Fn(Vec<u8>) -> bool) {
    assert!(decode(valid.to_vec()), "the unmodified encoding is rejected");
    let fill = (prop::sample::select(&[0, 0xff][..]), 1..=8_usize);
    let edit = prop_oneof![
        6 => prop_oneof![Just(1), Just(u8::MAX), any::<u8>()].prop_map(Edit::Add),
        3 => fill.prop_map(|(byte, length)| Edit::Fill { byte, length }),
        1 => Just(Edit::Truncate),
    ];
    let edits = prop::collection::vec((edit, any::<Index>()), 1..3);
    let config = ProptestConfig { cases: CASES, failure_persistence: None, ..Default::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRunner::deterministic().new_rng());
    let accepted = Cell::new(0);
    let outcome = runner.run(&edits, |edits| {
        let mut bytes = valid.to_vec();
        for (edit, at) in edits {
            let at = at.index(bytes.len());
            edit.apply(&mut bytes, at);
        }
        accepted.set(accepted.get() + u32::from(bytes != valid && decode(bytes)));
        Ok(())
    });
    outcome.unwrap();
    let accepted = accepted.get();
    assert!(accepted >= CASES / 5, "only {accepted} of {CASES} mutated inputs were accepted");
}
