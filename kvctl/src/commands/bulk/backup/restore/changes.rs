//! The changes that a restore makes to a keyspace: counts, examples and warnings.

use crate::commands::bulk::load::LoadEffect;
use crate::error::Failure;
use crate::key;
use crate::output::table::Table;
use proto::format::counted;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of example keys for each kind of change.
const EXAMPLES_MAX: usize = 5;

/// What a restore does to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    Overwrite,
    Recreate,
    Delete,
    Unchanged,
    Skip,
    Expired,
    /// The destination keyspace cannot store the backed-up values.
    Reject,
    /// The key's current values could not be read.
    Unknown,
}

impl Change {
    const ALL: [(Self, &str); 8] = [
        (Self::Overwrite, "overwrite"),
        (Self::Recreate, "recreate"),
        (Self::Delete, "delete"),
        (Self::Unchanged, "unchanged"),
        (Self::Skip, "skip"),
        (Self::Expired, "expired"),
        (Self::Reject, "reject"),
        (Self::Unknown, "unknown"),
    ];
}

impl From<LoadEffect> for Change {
    fn from(effect: LoadEffect) -> Self {
        match effect {
            LoadEffect::Create => Self::Recreate,
            LoadEffect::Overwrite => Self::Overwrite,
            LoadEffect::Unchanged => Self::Unchanged,
            LoadEffect::Skip => Self::Skip,
            LoadEffect::Expired => Self::Expired,
        }
    }
}

#[derive(Default)]
struct Tally {
    keys: u64,
    /// The smallest keys, so that the examples do not depend on the order of the comparison.
    examples: BTreeSet<Vec<u8>>,
}

/// The changes to one keyspace.
#[derive(Default)]
pub(super) struct Changes {
    tallies: BTreeMap<Change, Tally>,
    /// The first error among the rejected keys and the keys that could not be read.
    pub first_failure: Option<Failure>,
}

/// The JSON output of `backup restore --dry-run` for one keyspace.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct RestorePreview {
    backup: String,
    /// The destination keyspace.
    keyspace: String,
    /// Whether the restore would create the keyspace.
    creates_keyspace: bool,
    /// One entry for each kind of change, even if it affects no keys.
    changes: Vec<ChangeJson>,
    warnings: Vec<String>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct ChangeJson {
    /// `overwrite`, `recreate`, `delete`, `unchanged`, `skip`, `expired`, `reject` or `unknown`.
    change: &'static str,
    keys: String,
    examples: Vec<ExampleJson>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct ExampleJson {
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
}

impl Changes {
    pub(super) fn record(&mut self, change: Change, key: &[u8]) {
        let Tally { keys, examples } = self.tallies.entry(change).or_default();
        *keys += 1;
        if examples.len() < EXAMPLES_MAX || examples.last().is_some_and(|last| key < &last[..]) {
            examples.insert(key.to_vec());
        }
        if examples.len() > EXAMPLES_MAX {
            examples.pop_last();
        }
    }

    pub(super) fn count(&self, change: Change) -> u64 {
        self.tallies.get(&change).map_or(0, |tally| tally.keys)
    }

    pub(super) fn total(&self) -> u64 {
        self.tallies.values().map(|tally| tally.keys).sum()
    }

    fn list_examples(&self, change: Change) -> impl Iterator<Item = &Vec<u8>> {
        self.tallies.get(&change).into_iter().flat_map(|tally| &tally.examples)
    }

    pub(super) fn format_examples(&self, changes: &[Change]) -> String {
        let examples = changes.iter().flat_map(|change| self.list_examples(*change));
        let examples = examples.take(EXAMPLES_MAX).map(|key| key::to_display_string(key));
        let count: u64 = changes.iter().map(|change| self.count(*change)).sum();
        let more = (count > EXAMPLES_MAX as u64).then(|| "...".to_owned());
        Vec::from_iter(examples.chain(more)).join(", ")
    }

    /// Formats the nonzero counts, such as "overwrite 2, unchanged 7".
    pub(super) fn summarize(&self) -> String {
        let counts = Change::ALL.iter().filter(|(change, _)| self.count(*change) > 0);
        let counts = counts.map(|(change, name)| format!("{name} {}", self.count(*change)));
        if self.total() == 0 { "no keys".to_owned() } else { Vec::from_iter(counts).join(", ") }
    }

    /// Returns warnings about the changes to an existing keyspace that applications may not expect.
    pub(super) fn list_warnings(&self, keyspace: &str, is_linearizable: bool) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut warn = |changes: &[Change], verb: &str, consequence: &str| {
            let count = changes.iter().map(|change| self.count(*change)).sum();
            if count > 0 {
                let (keys, examples) = (counted(count, "key"), self.format_examples(changes));
                warnings.push(format!(
                    "the restore {verb} {keys} in keyspace {keyspace} ({examples}); {consequence}"
                ));
            }
        };
        warn(&[Change::Recreate], "recreates", "this undoes any intentional deletes");
        if is_linearizable {
            let handed_back = "any lock among them returns to its previous holder, even if another \
                               client holds it now";
            warn(&[Change::Overwrite, Change::Recreate], "reverts", handed_back);
            let released = "deleting a lock releases it without notifying its holder";
            warn(&[Change::Delete], "deletes", released);
        }
        warn(&[Change::Unknown], "cannot read", "it may recreate them or overwrite newer values");
        warnings
    }

    pub(super) fn to_preview(
        &self,
        backup: &str,
        keyspace: &str,
        creates_keyspace: bool,
        warnings: Vec<String>,
    ) -> RestorePreview {
        let example = |key: &Vec<u8>| ExampleJson {
            key: key::to_json_text(key),
            key_b64: crate::encoding::to_base64(key),
        };
        let changes = Change::ALL.map(|(change, name)| ChangeJson {
            change: name,
            keys: self.count(change).to_string(),
            examples: self.list_examples(change).map(example).collect(),
        });
        let (backup, keyspace) = (backup.to_owned(), keyspace.to_owned());
        RestorePreview { backup, keyspace, creates_keyspace, changes: changes.into(), warnings }
    }
}

/// Builds the `--dry-run` table from the changes to each keyspace.
pub(super) fn build_table<'a>(keyspaces: impl Iterator<Item = (&'a str, &'a Changes)>) -> Table {
    let mut table = Table::new(&["KEYSPACE", "CHANGE", "KEYS", "EXAMPLES"]);
    for (keyspace, changes) in keyspaces {
        for (change, name) in Change::ALL.into_iter().filter(|(it, _)| changes.count(*it) > 0) {
            table.add_row(vec![
                keyspace.to_owned().into(),
                name.into(),
                changes.count(change).to_string().into(),
                changes.format_examples(&[change]).into(),
            ]);
        }
    }
    table
}
