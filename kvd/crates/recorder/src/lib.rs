//! Records a node's history, and answers queries about it.
//!
//! History is disposable. No request waits for it, and nothing else depends on it, so its files are never
//! synced. It is not stored in a keyspace, because it must be available during an outage.
//!
//! | Module | Contents |
//! |---|---|
//! | `journal` | A bounded sequence of records in append-only files |
//! | `archive` | The journals of one node, with their budgets and resolutions |
//! | `observer` | Taking samples, and noticing changes of the cluster's state |
//! | `recorder` | The background task, and this node's responses to queries |
//! | [`polls`] | Queries of the whole cluster |

mod archive;
mod journal;
mod observer;
pub mod polls;
mod recorder;

pub use recorder::Recorder;
