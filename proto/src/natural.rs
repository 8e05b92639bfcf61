//! Natural sort order for names, in which `n2` sorts before `n10`.

use std::cmp::Ordering;

/// Compares names in natural order, treating runs of digits as numbers. Only identical names
/// compare equal.
pub fn order(a: &str, b: &str) -> Ordering {
    let (mut left, mut right) = (a, b);
    loop {
        let (one, other) = (take_leading_digits(left), take_leading_digits(right));
        let found = match (one.is_empty(), other.is_empty()) {
            (false, false) => {
                (left, right) = (&left[one.len()..], &right[other.len()..]);
                let (one, other) = (one.trim_start_matches('0'), other.trim_start_matches('0'));
                one.len().cmp(&other.len()).then_with(|| one.cmp(other))
            }
            _ => {
                let (mut ahead, mut behind) = (left.chars(), right.chars());
                let letters = (ahead.next(), behind.next());
                if letters == (None, None) {
                    // Break ties so that n1 and n01 are distinct.
                    return a.cmp(b);
                }
                (left, right) = (ahead.as_str(), behind.as_str());
                letters.0.cmp(&letters.1)
            }
        };
        if found != Ordering::Equal {
            return found;
        }
    }
}

/// Sorts `items` by name in natural order (`n2` before `n10`). The sort is stable.
pub fn sort_by_name<T>(items: &mut [T], name: impl Fn(&T) -> &str) {
    crate::sort::by(items, |a, b| order(name(a), name(b)));
}

/// Sorts names in natural order (`n2` before `n10`).
pub fn sort(names: &mut [String]) {
    sort_by_name(names, |name| name.as_str());
}

fn take_leading_digits(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn digits_in_names_compare_numerically() {
        let mut names =
            ["n10", "n2", "n1", "n01", "n1b", "m", "n", "n1-10", "n1-9", "10", "9", "é1"];
        names.sort_by(|a, b| order(a, b));
        assert_eq!(
            names,
            ["9", "10", "m", "n", "n01", "n1", "n1-9", "n1-10", "n1b", "n2", "n10", "é1"]
        );
        // These numbers overflow every integer type.
        assert_eq!(
            order(&format!("n{}", "9".repeat(50)), &format!("n1{}", "0".repeat(50))),
            Ordering::Less
        );
    }

    proptest! {
        #[test]
        fn natural_order_is_a_total_order(names in prop::collection::vec("[a0-1é-]{0,5}", 3)) {
            let [a, b, c] = &names[..] else { panic!("three names") };
            prop_assert_eq!(order(a, b), order(b, a).reverse());
            prop_assert_eq!(order(a, b) == Ordering::Equal, a == b);
            if order(a, b).is_le() && order(b, c).is_le() {
                prop_assert!(order(a, c).is_le());
            }
        }
    }
}
