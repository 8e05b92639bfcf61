//! The level of detail of a cluster view.

/// The purpose of a cluster view, which determines the parts that are computed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    Status,
    Metrics,
}
