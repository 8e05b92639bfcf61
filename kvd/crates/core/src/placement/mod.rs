//! Data placement: determines which nodes store each key, including during rebalancing.
//!
//! | Module | Contents |
//! |---|---|
//! | [`member`] | The layout's record of a cluster member |
//! | [`table`] | The assignment of partitions to replicas |
//! | [`layout`] | The replicated document of members, keyspaces and tables |
//! | [`planner`] | Computation of balanced partition tables |
//! | [`history`] | The active layouts during a transition |
//! | [`holders`] | The nodes that may store a key under a fallback limit |
//! | [`partners`] | The replicas that a moved copy must synchronize with |
//! | [`preference`] | A key's replica sets and fallbacks |

mod hashing;
pub mod history;
pub mod holders;
pub mod layout;
pub mod member;
pub mod partners;
pub mod planner;
pub mod preference;
pub mod region;
pub mod table;
