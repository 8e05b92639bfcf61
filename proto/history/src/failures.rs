//! Adds up counts of failed requests.

use proto::v1::FailureCount;

/// Adds `more` to `all`. Once `all` has `named_max` counts, further keyspaces lose their names, so that
/// the list stays bounded and the total of each code stays exact.
pub(crate) fn add_failures(
    all: &mut Vec<FailureCount>,
    more: impl IntoIterator<Item = FailureCount>,
    named_max: usize,
) {
    for mut added in more {
        let find = |all: &[FailureCount], added: &FailureCount| {
            all.iter()
                .position(|count| count.code == added.code && count.keyspace == added.keyspace)
        };
        if all.len() >= named_max && find(all, &added).is_none() {
            added.keyspace.clear();
        }
        let Some(index) = find(all, &added) else {
            all.push(added);
            continue;
        };
        let count = &mut all[index];
        count.count = count.count.saturating_add(added.count);
        count.first_ms = count.first_ms.min(added.first_ms);
        count.last_ms = count.last_ms.max(added.last_ms);
    }
}
