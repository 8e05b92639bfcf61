//! Cluster membership, peer connections and replica operations. This crate performs the network and
//! storage I/O for the decisions made by `kvd_core`. Each module depends only on the modules listed
//! before it.
//!
//! | Module | Contents |
//! |---|---|
//! | [`store_errors`] | Converts storage errors into client errors |
//! | [`node`] | This node's state, its view of the cluster and its calls to peers |
//! | [`membership`] | Cluster formation, layout exchange and failure detection |
//! | [`link`] | Connections between members |
//! | [`replica`] | Operations on one replica's copy of a key, local or remote |
//! | [`proposer`] | The Paxos proposer for linearizable keyspaces |

pub mod link;
pub mod membership;
pub mod node;
pub mod observed;
pub mod proposer;
pub mod replica;
pub mod store_errors;
