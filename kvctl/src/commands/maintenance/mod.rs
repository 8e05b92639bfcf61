//! Commands that control background maintenance, hints and certificates.

pub(super) mod acknowledge_loss;
pub(super) mod certs;
pub(super) mod compact;
pub(super) mod gc;
pub(super) mod hints;
pub(super) mod jobs;
pub(super) mod lost_keys;
pub(super) mod repair;
pub(super) mod scrub;
