//! Cluster membership. There is no leader: every node learns the membership from its peers.
//!
//! | Module | Contents |
//! |---|---|
//! | `forming` | Creating a cluster from blank nodes, and joining one |
//! | `exchange` | Exchanging and merging layouts |
//! | `commit` | Committing a cluster change |
//! | `consensus` | Deciding the next layout |
//! | `layout_rpc` | The RPC that exchanges layout histories |
//! | `propagation` | Scheduling layout exchanges |
//! | `documents` | The wire and storage encoding of the layout history |
//! | `witness` | Tracking peers' starts to detect data loss |
//! | `position` | The WAL position that this node announces |
//! | `levels` | Spreading and activating protocol levels |
//! | `detector` | Gossip-based failure detection |
//! | `directory` | Failure detection in a sparse cluster |
//! | `monitor` | Measuring this node's health |
//! | `snapshot` | Installing a new view of the cluster |
//! | `unknown_layouts` | Tracking layouts that peers use and this node lacks |
//! | `addresses` | Resolving the IP addresses of members |
//! | `own_address` | Detecting that this node's address has changed |
//! | `relocation` | Announcing this node's new address |
//! | `discovery` | Finding members that have moved to each other's addresses |
//! | `claims` | Rejecting processes that run on a copy of a member's disk |
//! | `probe` | Identifying the process at a member's address |
//! | `split` | Rejoining after a forced recovery has split the cluster |
//! | `fork` | Moving a copied disk to a separate cluster |

pub mod addresses;
pub mod claims;
pub mod commit;
pub mod consensus;
pub mod detector;
mod directory;
mod discovery;
pub mod documents;
pub mod exchange;
pub mod fork;
pub mod forming;
mod layout_rpc;
pub mod levels;
pub mod mark_encoding;
pub mod monitor;
mod own_address;
pub mod position;
mod probe;
pub mod propagation;
pub mod relocation;
mod snapshot;
mod split;
pub mod unknown_layouts;
pub mod witness;
