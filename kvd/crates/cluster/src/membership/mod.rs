//! Who belongs to the cluster: nobody leads, and every node learns it from every other.
//!
//! | file | what |
//! |---|---|
//! | `forming` | making a cluster of blank nodes, and being given one |
//! | `exchange` | agreeing on the layouts |
//! | `documents` | what is known of the layouts, as it is stored and told |
//! | `witness` | what members remember of each other's starts |
//! | `levels` | spreading and activating protocol levels |
//! | `detector` | who is up: gossip |
//! | `addresses` | at which addresses members are |
//! | `own_address` | a node that has moved tells the others |

pub mod addresses;
pub mod detector;
pub mod documents;
pub mod exchange;
pub mod forming;
pub mod levels;
pub mod own_address;
pub mod witness;
