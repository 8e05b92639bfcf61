//! The simulated machines, disks and network, and the clients that the tests share.

pub(super) mod admin;
pub(super) mod clients;
pub(super) mod disk;
pub(super) mod machine;
pub(super) mod network;
pub(super) mod page;
pub(super) mod pipe;
pub(super) mod trace;
