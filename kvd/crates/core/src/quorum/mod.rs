//! State machines for quorum requests. Each state machine consumes replica responses and returns
//! the next steps for the caller to perform.
//!
//! | Module | Contents |
//! |---|---|
//! | [`sizes`] | N, R and W of a request |
//! | [`route`] | Coordinator and replica selection |
//! | [`mod@write`] | Puts and deletes |
//! | [`attempts`] | The next attempt of a write |
//! | [`forward`] | Retry policies for forwarded writes |
//! | [`read`] | Single gets |
//! | [`coverage`] | The completeness of a read-before-write |
//! | [`read_many`] | Batch gets |
//! | [`value_source`] | Selection of the replica that sends the values for a get |
//! | [`scan`] | Merging of scan pages from several replicas |
//! | [`pages`] | Selection of the replica that sends the values for a scan page |
//! | [`prefetch`] | The number of partitions that a scan reads concurrently |

pub mod attempts;
pub mod coverage;
pub mod forward;
pub mod pages;
pub mod prefetch;
pub mod read;
pub mod read_many;
pub mod route;
pub mod scan;
pub mod sizes;
pub mod value_source;
pub mod write;
