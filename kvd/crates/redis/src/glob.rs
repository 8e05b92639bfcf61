//! Redis's glob patterns: `*`, `?`, character classes and backslash escapes.

use crate::error::Error;

/// The maximum length of a pattern, in bytes. Matching takes time proportional to the length of the
/// pattern multiplied by the length of the key.
const PATTERN_BYTES_MAX: usize = 1024;

/// A compiled pattern.
#[derive(Debug)]
pub(crate) struct Glob(Vec<Element>);

#[derive(Debug, PartialEq, Eq)]
enum Element {
    Literal(u8),
    /// One byte, which must be in one of the inclusive ranges unless the class is negated.
    Class {
        ranges: Vec<(u8, u8)>,
        is_negated: bool,
    },
    Star,
}

impl Glob {
    pub(crate) fn parse(mut rest: &[u8]) -> Result<Self, Error> {
        if rest.len() > PATTERN_BYTES_MAX {
            return Err(Error::unsupported(format!(
                "the pattern exceeds {PATTERN_BYTES_MAX} bytes"
            )));
        }
        let mut elements = Vec::new();
        loop {
            let (element, tail) = match rest {
                [] => return Ok(Self(elements)),
                [b'*', tail @ ..] => (Element::Star, tail),
                [b'?', tail @ ..] => {
                    (Element::Class { ranges: Vec::new(), is_negated: true }, tail)
                }
                [b'[', b'^', tail @ ..] => parse_class(tail, true),
                [b'[', tail @ ..] => parse_class(tail, false),
                [b'\\', byte, tail @ ..] | [byte, tail @ ..] => (Element::Literal(*byte), tail),
            };
            elements.push(element);
            rest = tail;
        }
    }

    /// Returns the bytes that every matching key starts with.
    pub(crate) fn literal_prefix(&self) -> Vec<u8> {
        let literal =
            |it: &Element| if let Element::Literal(byte) = it { Some(*byte) } else { None };
        self.0.iter().map_while(literal).collect()
    }

    pub(crate) fn matches(&self, key: &[u8]) -> bool {
        // Only the latest star needs to be retried, because it can match whatever an earlier one could.
        let (mut element, mut at, mut retry) = (0, 0, None);
        while let Some(byte) = key.get(at) {
            let is_match = match self.0.get(element) {
                Some(Element::Star) => {
                    element += 1;
                    retry = Some((element, at));
                    continue;
                }
                Some(Element::Literal(expected)) => byte == expected,
                Some(Element::Class { ranges, is_negated }) => {
                    ranges.iter().any(|(low, high)| (low..=high).contains(&byte)) != *is_negated
                }
                None => false,
            };
            (element, at) = match &mut retry {
                _ if is_match => (element + 1, at + 1),
                Some((after_star, from)) => {
                    *from += 1;
                    (*after_star, *from)
                }
                None => return false,
            };
        }
        self.0[element..].iter().all(|it| *it == Element::Star)
    }
}

/// Parses a class after its opening bracket. As in Redis, the closing bracket is optional.
fn parse_class(mut rest: &[u8], is_negated: bool) -> (Element, &[u8]) {
    let mut ranges = Vec::new();
    loop {
        let (one, other, tail) = match rest {
            [b'\\', byte, tail @ ..] => (byte, byte, tail),
            [b']', tail @ ..] | tail @ [] => return (Element::Class { ranges, is_negated }, tail),
            [one, b'-', other, tail @ ..] => (one, other, tail),
            [byte, tail @ ..] => (byte, byte, tail),
        };
        ranges.push((*one.min(other), *one.max(other)));
        rest = tail;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn matches_by_definition(pattern: &[u8], key: &[u8]) -> bool {
        match (pattern, key) {
            ([], _) => key.is_empty(),
            ([b'*', rest @ ..], _) => {
                (0..=key.len()).any(|at| matches_by_definition(rest, &key[at..]))
            }
            ([one, rest @ ..], [byte, tail @ ..]) => {
                (*one == b'?' || one == byte) && matches_by_definition(rest, tail)
            }
            _ => false,
        }
    }

    #[test]
    fn classes_and_escapes_follow_redis() {
        for (pattern, key, expected) in [
            ("h[ae]llo", "hello", true),
            ("h[^e]llo", "hello", false),
            ("[c-a]", "b", true),
            ("[\\]]", "]", true),
            ("a\\*", "ab", false),
            ("[ab", "b", true),
            ("a\\", "a\\", true),
        ] {
            let glob = Glob::parse(pattern.as_bytes()).unwrap();
            assert_eq!(glob.matches(key.as_bytes()), expected, "{pattern}");
        }
    }

    proptest! {
        #[test]
        fn wildcards_match_their_definition(
            pattern in prop::collection::vec(prop::sample::select(&b"ab*?"[..]), 0..7),
            key in prop::collection::vec(b'a'..=b'b', 0..8),
        ) {
            let glob = Glob::parse(&pattern).unwrap();
            prop_assert_eq!(glob.matches(&key), matches_by_definition(&pattern, &key));
            prop_assert!(!glob.matches(&key) || key.starts_with(&glob.literal_prefix()));
        }
    }
}
