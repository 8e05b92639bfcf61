//! Detects sibling values that may be contributions to a counter.
//!
//! kvd 0.1.0 stored a counter as plain integer siblings whose sum is its value. They cannot be
//! distinguished from siblings created by conflicting puts.

use proto::v1::Sibling;

/// Returns whether a stored value is a counter or may be a component of a counter.
pub(crate) fn may_be_counter_part(sibling: &Sibling) -> bool {
    !sibling.is_from_put && parse_integer(&sibling.value).is_some()
}

/// Parses a value as an integer, ignoring surrounding whitespace as the server does.
pub(crate) fn parse_integer(value: &[u8]) -> Option<i64> {
    str::from_utf8(value).ok()?.trim().parse().ok()
}

/// Returns the sum of the values that are integers, or `None` if fewer than two values are
/// integers.
pub(crate) fn sum_counter_parts<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> Option<i128> {
    let parts: Vec<i128> = values.into_iter().filter_map(parse_integer).map(i128::from).collect();
    (parts.len() > 1).then(|| parts.iter().sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_integers_may_be_a_counter() {
        let sum = |values: &[&str]| sum_counter_parts(values.iter().map(|value| value.as_bytes()));
        assert_eq!(sum(&["10", "text", " 20\n", "-1"]), Some(29));
        assert_eq!(sum(&["10", "1.5", ""]), None);
        let max = i64::MAX.to_string();
        assert_eq!(sum(&[&max, &max]), Some(2 * i128::from(i64::MAX)));
    }
}
