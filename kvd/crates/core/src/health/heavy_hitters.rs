//! Finds the most frequent items in a stream using bounded memory: the Space-Saving algorithm with
//! exponential decay. This module does no I/O.
//!
//! A new item replaces the item with the lowest count and inherits that count, so a count may be
//! overestimated by a known amount. Every item whose share of the total exceeds 1 / `capacity` is
//! guaranteed to be tracked.

/// Approximate counts of the most frequent items.
#[derive(Clone, Debug)]
pub struct HeavyHitters<N> {
    capacity: usize,
    counts: Vec<ItemCount<N>>,
    total: f64,
    seconds: f64,
}

/// The estimated recent frequency of one item.
#[derive(Clone, PartialEq, Debug)]
pub struct ItemCount<N> {
    /// The item being counted.
    pub name: N,
    /// An upper bound on the item's count.
    pub upper_bound: f64,
    /// The maximum amount by which `upper_bound` overestimates the true count. It is the count
    /// inherited from the item that this item evicted.
    pub max_error: f64,
}

impl<N> ItemCount<N> {
    /// Returns a lower bound on the item's count.
    pub fn lower_bound(&self) -> f64 {
        self.upper_bound - self.max_error
    }
}

impl<N> HeavyHitters<N> {
    /// Creates a counter that tracks at most `capacity` items.
    pub fn new(capacity: usize) -> Self {
        Self { capacity, counts: Vec::with_capacity(capacity), total: 0.0, seconds: 0.0 }
    }

    /// Records one occurrence of an item.
    pub fn add(&mut self, name: N)
    where
        N: PartialEq + Clone,
    {
        self.add_weighted(1.0, |it| *it == name, || name.clone());
    }

    /// Adds `weight` to the item that `is_same` selects, and returns the item. If it is not tracked, `create` builds it.
    pub fn add_weighted(
        &mut self,
        weight: f64,
        is_same: impl Fn(&N) -> bool,
        create: impl FnOnce() -> N,
    ) -> &mut N {
        self.total += weight;
        let at = self.counts.iter().position(|count| is_same(&count.name)).unwrap_or_else(|| {
            let inherited =
                if self.counts.len() < self.capacity { 0.0 } else { self.evict_least() };
            self.counts.push(ItemCount {
                name: create(),
                upper_bound: inherited,
                max_error: inherited,
            });
            self.counts.len() - 1
        });
        self.counts[at].upper_bound += weight;
        &mut self.counts[at].name
    }

    fn evict_least(&mut self) -> f64 {
        let least = (0..self.counts.len())
            .min_by(|a, b| self.counts[*a].upper_bound.total_cmp(&self.counts[*b].upper_bound));
        least.map_or(0.0, |at| self.counts.swap_remove(at).upper_bound)
    }

    /// Decays all counts exponentially to account for `seconds` of elapsed time. A count halves
    /// every `half_life` seconds.
    pub fn decay(&mut self, seconds: f64, half_life: f64) {
        let rest = (-seconds / half_life).exp2();
        self.total *= rest;
        // Track elapsed time with the same decay, so that dividing a count by it gives a rate per
        // second.
        self.seconds = self.seconds * rest + half_life / std::f64::consts::LN_2 * (1.0 - rest);
        for count in &mut self.counts {
            (count.upper_bound, count.max_error) =
                (count.upper_bound * rest, count.max_error * rest);
        }
        self.counts.retain(|count| count.upper_bound >= 0.01);
    }

    /// Returns the decayed total count of all items.
    pub fn total(&self) -> f64 {
        self.total
    }

    /// Returns the combined rate of all items, in occurrences per second. Returns 0 during the
    /// first half second.
    pub fn rate_per_second(&self) -> f64 {
        if self.seconds < 0.5 { 0.0 } else { self.total / self.seconds }
    }

    /// Returns the items whose lower-bound count is at least `share` times the total count, most
    /// frequent first.
    pub fn items_above_share(&self, share: f64) -> Vec<&ItemCount<N>> {
        let mut above: Vec<&ItemCount<N>> = self
            .counts
            .iter()
            .filter(|count| self.total > 0.0 && count.lower_bound() >= share * self.total)
            .collect();
        above.sort_by(|a, b| b.lower_bound().total_cmp(&a.lower_bound()));
        above
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use test_support::tier::by_tier;

    const CAPACITY: usize = 8;

    /// One step in a generated test sequence: either an occurrence of an item or the passage of
    /// time.
    #[derive(Clone, Debug)]
    enum Step {
        Name(u8),
        Seconds(f64),
    }

    fn arbitrary_steps() -> impl Strategy<Value = Vec<Step>> {
        // A few items are frequent and many are rare.
        let step = prop_oneof![
            10 => (0_u8..4).prop_map(Step::Name),
            10 => any::<u8>().prop_map(Step::Name),
            1 => (0.0_f64..20.0).prop_map(Step::Seconds),
        ];
        prop::collection::vec(step, 0..2_000)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(by_tier(16, 256)))]

        #[test]
        fn counts_are_within_bounds_and_no_heavy_hitter_is_missed(steps in arbitrary_steps()) {
            let (mut heavy, mut exact) = (HeavyHitters::new(CAPACITY), BTreeMap::<u8, f64>::new());
            for step in steps {
                match step {
                    Step::Name(name) => {
                        heavy.add(name);
                        *exact.entry(name).or_default() += 1.0;
                    }
                    Step::Seconds(seconds) => {
                        heavy.decay(seconds, 10.0);
                        exact.values_mut().for_each(|count| *count *= (-seconds / 10.0).exp2());
                    }
                }
                prop_assert!(heavy.counts.len() <= CAPACITY);
            }
            let all: f64 = exact.values().sum();
            prop_assert!((heavy.total() - all).abs() < 0.001);
            for count in &heavy.counts {
                let exact = exact[&count.name];
                prop_assert!(count.lower_bound() <= exact + 0.1 && exact <= count.upper_bound + 0.1);
            }
            for (name, count) in exact.iter().filter(|(_, count)| **count > all / CAPACITY as f64 + 0.1) {
                prop_assert!(heavy.counts.iter().any(|it| it.name == *name), "{name}: {count}");
            }
        }
    }

    #[test]
    fn recently_frequent_items_rank_first_and_idle_ones_expire() {
        let mut heavy = HeavyHitters::new(CAPACITY);
        for second in 0..100 {
            (0..30).for_each(|_| heavy.add(1));
            (0..10).for_each(|_| heavy.add(2));
            (0..10).for_each(|i| heavy.add(100 * second + i + 10));
            heavy.decay(1.0, 10.0);
        }
        let names = |heavy: &HeavyHitters<i32>| {
            heavy.items_above_share(0.1).iter().map(|it| it.name).collect::<Vec<_>>()
        };
        assert_eq!(names(&heavy), [1, 2]);
        assert!((heavy.rate_per_second() - 50.0).abs() < 5.0, "{}", heavy.rate_per_second());
        for _ in 0..100 {
            (0..50).for_each(|_| heavy.add(3));
            heavy.decay(1.0, 10.0);
        }
        assert_eq!(names(&heavy), [3]);
        heavy.decay(1_000.0, 10.0);
        assert!(names(&heavy).is_empty() && heavy.rate_per_second() < 0.001);
    }
}
