//! Explains the cluster's fallback limit in the errors of sloppy requests.

use kvd_core::placement::history::History;
use kvd_net::errors::Failure;

/// Adds the fallback limit, if there is one, to the error for an unmet sloppy quorum. The error
/// would otherwise not explain why the request failed although other nodes are up.
pub(crate) fn explain(history: &History, mut failure: Failure) -> Failure {
    // The lowest limit applies until a change to the limit has completed.
    let limits = history.layouts().iter().filter_map(|layout| layout.fallbacks_max());
    let Some(limit) = limits.min() else { return failure };
    if !failure.why.is_empty() {
        failure.why += "; ";
    }
    failure.why += &format!(
        "the cluster limits each key's fallbacks to {limit} per region (--fallbacks-max), and too \
         few of this key's replicas and fallbacks are available"
    );
    if failure.advice.is_empty() {
        failure.advice = "retry when the key's replicas or fallbacks are available".into();
    }
    failure.advice += "\nto tolerate more failures, raise --fallbacks-max while all nodes are up";
    failure.advice += "\nkvctl cluster settings";
    failure
}
