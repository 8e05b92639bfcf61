//! The arguments that `load` and `backup restore` share.

use clap::{Args, ValueEnum};

// How `load` and `backup restore` treat integers, which may be the parts of a counter.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct IntegerOptions {
    /// If the input has several integer values for one key, store their sum as a single value
    #[arg(long)]
    pub sum_integers: bool,
    /// Treat integers as ordinary values that can be stored as siblings. Do not use this for
    /// counters, because increments fail until the siblings are resolved
    #[arg(long)]
    pub plain_integers: bool,
}

/// The action that `load` takes if a key already has a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnConflict {
    /// Replace all existing values, even if they are newer than the input
    Replace,
    /// Keep the existing values and add the input values as siblings. If you edited a value in a
    /// dump file, the edited value replaces the original
    Sibling,
    /// Keep the existing values and skip the key
    Skip,
}
