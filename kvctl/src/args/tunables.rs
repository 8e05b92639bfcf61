//! The keyspace settings that are unset by default and can be changed at any time.
//!
//! [`Tunables`] is their only declaration for flags, plan files and backup manifests, and this module
//! has all their conversions. The conversions destructure it, so a new field does not compile until
//! each of them handles it.

use super::units::{parse_rate_limit, parse_size_limit};
use clap::{Args, Command, Id};
use proto::format::{rate_limit, size_limit};
use proto::v1::{ConfigureKeyspace, Keyspace};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

// A field is `None` if it was not specified. The JSON Schema quotes the doc comments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args, JsonSchema, Serialize, Deserialize)]
pub(crate) struct Tunables {
    /// The maximum number of requests per second, where 0 means no limit.
    #[arg(long, value_name = "N", value_parser = parse_rate_limit)]
    #[arg(
        help = "Maximum number of requests per second in the whole cluster, or `none`. Each key of a \
                  batch counts as one request"
    )]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_max: Option<u32>,
    /// The size limit, where 0 means no limit.
    #[arg(id = "size_max", long = "size-max", value_name = "SIZE", value_parser = parse_size_limit)]
    #[arg(
        help = "Maximum size of the live data before replication, such as 10GiB, or `none`. Puts are \
                  rejected at this limit"
    )]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_max_bytes: Option<u64>,
}

/// The form of [`Tunables`] in command output, which has 64-bit numbers as strings.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct TunablesJson {
    /// The maximum number of requests per second. Omitted if there is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    rate_max: Option<u32>,
    /// The size of one copy of the live keys at which puts are rejected. Omitted if there is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    size_max_bytes: Option<String>,
}

/// One setting, formatted as users write it.
pub(crate) struct FormattedTunable {
    /// The key in a topology file.
    pub key: &'static str,
    /// The value, or the default if the setting was not specified.
    pub value: String,
    pub is_specified: bool,
}

impl FormattedTunable {
    /// Returns the name of the flag, without the leading hyphens.
    pub(crate) fn flag(&self) -> String {
        self.key.replace('_', "-")
    }
}

impl Tunables {
    /// Returns the settings of `keyspace` that differ from their defaults.
    pub(crate) fn from_keyspace(keyspace: &Keyspace) -> Self {
        Self {
            rate_max: (keyspace.rate_max > 0).then_some(keyspace.rate_max),
            size_max_bytes: (keyspace.size_max_bytes > 0).then_some(keyspace.size_max_bytes),
        }
    }

    /// Returns the settings that `change` specifies.
    pub(crate) fn from_change(change: &ConfigureKeyspace) -> Self {
        Self { rate_max: change.rate_max, size_max_bytes: change.size_max_bytes }
    }

    /// Returns `keyspace` with the specified settings.
    pub(crate) fn apply_to(self, keyspace: Keyspace) -> Keyspace {
        let Self { rate_max, size_max_bytes } = self;
        Keyspace {
            rate_max: rate_max.unwrap_or(keyspace.rate_max),
            size_max_bytes: size_max_bytes.unwrap_or(keyspace.size_max_bytes),
            ..keyspace
        }
    }

    /// Returns the change that gives the keyspace `name` the specified settings.
    pub(crate) fn to_change(self, name: String) -> ConfigureKeyspace {
        let Self { rate_max, size_max_bytes } = self;
        ConfigureKeyspace { name, rate_max, size_max_bytes, ..Default::default() }
    }

    /// Removes the settings that `keyspace` already has.
    pub(crate) fn without_current(self, keyspace: &Keyspace) -> Self {
        Self {
            rate_max: self.rate_max.filter(|&rate| rate != keyspace.rate_max),
            size_max_bytes: self.size_max_bytes.filter(|&size| size != keyspace.size_max_bytes),
        }
    }

    /// Formats every setting, always in the same order.
    pub(crate) fn format(self) -> Vec<FormattedTunable> {
        let Self { rate_max, size_max_bytes } = self;
        vec![
            format_tunable("rate_max", rate_max, rate_limit),
            format_tunable("size_max", size_max_bytes, size_limit),
        ]
    }

    pub(crate) fn to_json(self) -> TunablesJson {
        let Self { rate_max, size_max_bytes } = self;
        TunablesJson { rate_max, size_max_bytes: size_max_bytes.map(|bytes| bytes.to_string()) }
    }

    /// Returns the IDs of the flags, for use in an argument group.
    pub(crate) fn arg_ids() -> Vec<Id> {
        let command = Self::augment_args(Command::new("tunables"));
        command.get_arguments().map(|arg| arg.get_id().clone()).collect()
    }
}

fn format_tunable<T: Default>(
    key: &'static str,
    value: Option<T>,
    format: fn(T) -> String,
) -> FormattedTunable {
    FormattedTunable {
        key,
        is_specified: value.is_some(),
        value: format(value.unwrap_or_default()),
    }
}
