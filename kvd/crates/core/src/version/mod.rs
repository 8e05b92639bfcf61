//! Versions of a key, and the rules for merging them.
//!
//! | Module | Contents |
//! |---|---|
//! | [`hlc`] | The hybrid logical clock |
//! | [`vector`] | Dots and version vectors |
//! | [`object`] | A key's siblings, counter and metadata |
//! | [`context`] | The causal context that clients pass from a read to a write |

pub mod context;
pub mod hlc;
pub mod object;
pub mod vector;
