//! Which nodes hold which keys, including while data is moving.
//!
//! | Module | Contents |
//! |---|---|
//! | [`member`] | A cluster member as the layout records it |
//! | [`table`] | The assignment of partitions to replicas |
//! | [`layout`] | The replicated document of members, keyspaces and tables |
//! | [`planner`] | Computes balanced tables |
//! | [`history`] | The active layouts during a transition |
//! | [`partners`] | The replicas that a moved copy must synchronize with |
//! | [`preference`] | A key's replica sets and fallbacks |

pub mod history;
pub mod layout;
pub mod member;
pub mod partners;
pub mod planner;
pub mod preference;
pub mod table;
