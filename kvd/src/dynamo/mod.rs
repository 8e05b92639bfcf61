//! Decisions, and nothing else: which node holds what, which version supersedes which, when a
//! quorum is met, what to repair.
//!
//! **Invariant: nothing here reads a clock or chance, does I/O, waits, or depends on the order of
//! a hash map.** Time, randomness and replies are arguments; what to do next is a return value.
//! The shell in `cluster/`, `storage/` and `api/` does the doing. The lints below and
//! `tests/tests/tidy.rs` keep it so.
//!
//! | file | noun |
//! |---|---|
//! | `node` | who a node is: uid, incarnation |
//! | `start` | what members remember of each other's starts |
//! | `feature` | protocol levels and feature gates |
//! | `key` | key, value and their limits |
//! | `member` | a node as the layout names it |
//! | `table` | partition → replicas |
//! | `layout` | members, keyspaces and the tables |
//! | `plan` | who should hold what |
//! | `preference` | the replicas of one key in order, then the fallbacks |
//! | `clock` | hybrid logical clock: counters that never repeat |
//! | `version` | dots and version vectors |
//! | `small` | maps and sets of few entries |
//! | `value` | a value as it is kept: as it was sent, or compressed |
//! | `object` | one key's siblings and counter: put, delete, add, touch, merge |
//! | `context` | the opaque token a client carries from a get to a put |
//! | `quorum` | N, R and W of one request |
//! | `route` | who coordinates a write, whom a read asks |
//! | `source` | who sends the values of a get |
//! | `read`, `write` | one get, one put, as machines that are fed replies |
//! | `read_many` | gets of many keys at once, likewise |
//! | `register` | one value that a majority agrees on |
//! | `vote` | when a node that lost data may vote again |
//! | `heal` | when a damaged copy is whole again |
//! | `merkle` | what two replicas compare to find where they differ |
//! | `reap` | when a tombstone may go |
//! | `gossip` | the bytes by which nodes find out who is up |
//! | `opinion` | what one node thinks of another: up, suspect, down |
//! | `lag` | how far a replica is behind, as far as anybody knows |
//! | `arc` | how far each replica of a partition is behind |
//! | `compare` | one comparison of two replicas, step by step |
//! | `scan` | one page of a keyspace, joined from several replicas |
//! | `pages` | which of them sends the values of it |
//! | `service` | what requests of a partition do, as nodes are |
//! | `safety` | which node may be stopped, what a quorum means |
//! | `verdict` | the state of the cluster, in words |
//! | `admission` | how many requests a node works on at once |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod admission;
pub mod arc;
pub mod clock;
pub mod compare;
pub mod context;
pub mod feature;
pub mod gossip;
pub mod heal;
pub mod history;
pub mod key;
pub mod lag;
pub mod layout;
pub mod member;
pub mod merkle;
pub mod node;
pub mod object;
pub mod opinion;
pub mod pages;
pub mod partners;
pub mod plan;
pub mod preference;
pub mod quorum;
pub mod read;
pub mod read_many;
pub mod reap;
pub mod register;
pub mod route;
pub mod safety;
pub mod scan;
pub mod service;
pub mod small;
pub mod source;
pub mod start;
pub mod table;
pub mod value;
pub mod verdict;
pub mod version;
pub mod vote;
pub mod write;
