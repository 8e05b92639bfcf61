//! The Rust client library for kvd.
//!
//! A [`Client`] discovers the cluster from any seed and sends each request directly to a replica of
//! its key. It pools connections, fails over between nodes and retries requests where that is safe.
//! The operations are methods of [`Keyspace`]. A failed write reports its [`Outcome`].
//!
//! All methods must be called within a tokio runtime.
//!
//! The items at the root of this crate, including the re-exported ones, are the stable Rust API of
//! kvd. The rest of the `proto` crate is internal, and can change in any release. So can the
//! [`cluster`] and [`bulk`] modules, which expose its types for `kvctl`.
//!
//! ```no_run
//! # async fn example() -> Result<(), kvd_client::Error> {
//! let client = kvd_client::Client::connect(["127.0.0.1:7400"]).await?;
//! let carts = client.keyspace("default");
//! carts.put("ann", "apples").await?;
//! assert!(carts.get("ann").await?.exists());
//! # Ok(())
//! # }
//! ```

mod batch;
pub mod bulk;
mod client;
pub mod cluster;
mod entry;
mod error;
mod expiry;
mod keyspace;
mod list;
mod lock;
mod paging;
mod queue;
mod random;
mod retry;
mod ring;
#[doc(hidden)]
pub mod simulation;
mod watch;
mod write;

pub use bytes::Bytes;
pub use client::{Client, ClientBuilder};
pub use entry::Entry;
pub use error::{Error, ErrorKind, Outcome};
pub use expiry::KeptExpiry;
pub use keyspace::Keyspace;
pub use list::{ListOptions, Listing};
pub use lock::Lock;
pub use proto::bearer::BearerToken;
pub use proto::tls::{ClientFiles, ClientTls};
pub use proto::v1::{Consistency, ErrorCode, ErrorDetail, Sibling};
pub use watch::{Watch, WatchEvent, WatchOptions};
pub use write::{Write, WriteResult};
