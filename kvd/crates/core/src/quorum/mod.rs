//! The state machines of quorum requests. Each is fed replies and returns the next steps.
//!
//! | Module | Contents |
//! |---|---|
//! | [`sizes`] | N, R and W of a request |
//! | [`route`] | The choice of coordinator, and of the replicas to read |
//! | [`mod@write`] | A put or delete |
//! | [`forward`] | The retry policies of forwarded writes |
//! | [`read`] | A get |
//! | [`read_many`] | A batch of gets |
//! | [`value_source`] | The choice of the replica that sends the values of a get |
//! | [`scan`] | Merges scan pages from several replicas |
//! | [`pages`] | The choice of the replica that sends the values of a page |

pub mod forward;
pub mod pages;
pub mod read;
pub mod read_many;
pub mod route;
pub mod scan;
pub mod sizes;
pub mod value_source;
pub mod write;
