//! The test tiers. See "Tiers" in `docs/internals/testing.md`.

/// The tier that the environment variable `KVD_TIER` selects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tier {
    /// The default, which is fast enough without compiler optimizations.
    Quick,
    /// The tier that `.ci/run` runs.
    Full,
}

impl Tier {
    /// Returns the selected tier.
    ///
    /// # Panics
    /// If `KVD_TIER` has an unknown value.
    pub fn current() -> Self {
        match std::env::var("KVD_TIER").unwrap_or_default().as_str() {
            "" | "quick" => Self::Quick,
            "full" => Self::Full,
            other => panic!("invalid KVD_TIER {other:?}: expected quick or full"),
        }
    }
}

/// Returns the size of a test's workload in the selected tier.
pub fn by_tier<T>(quick: T, full: T) -> T {
    if Tier::current() == Tier::Quick { quick } else { full }
}
