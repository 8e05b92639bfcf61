//! Reports which replicas took part in a request.

use crate::output::table::{Cell, Table, Tone};
use crate::replica::ReplicaResponse;
use proto::v1::{self, ReplicaAnswer};
use schemars::JsonSchema;
use serde::Serialize;

/// The JSON output for the quorum of a completed request. `r` is set for reads, and `w` is set for
/// writes.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct QuorumJson {
    pub n: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub r: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub w: Option<u32>,
    pub replied: Vec<String>,
    pub missing: Vec<String>,
    pub repaired: Vec<String>,
    pub hinted: Vec<String>,
}

impl QuorumJson {
    /// Builds the JSON output for the read quorum of a get.
    pub(crate) fn from_get(quorum: v1::Quorum) -> Self {
        Self {
            n: quorum.n,
            r: Some(quorum.needed),
            w: None,
            replied: quorum.replied,
            missing: quorum.missing,
            repaired: quorum.repaired,
            hinted: quorum.hinted,
        }
    }

    /// Builds the JSON output for the write quorum of a put or delete.
    pub(crate) fn from_write(quorum: v1::Quorum) -> Self {
        let needed = quorum.needed;
        Self { r: None, w: Some(needed), ..Self::from_get(quorum) }
    }
}

/// Builds the `--explain` table of each replica's response.
pub(crate) fn build_explain_table(answers: &[ReplicaAnswer]) -> Table {
    let mut table = Table::new(&["NODE", "RESPONSE", "LATENCY", "REPAIRED", "CLOCK", "ERROR"]);
    for replica in answers.iter().map(ReplicaResponse::from_answer) {
        let tone = match replica.verdict {
            "match" | "acked" => Tone::Plain,
            "failed" => Tone::Alarm,
            _ => Tone::Warning,
        };
        let latency = replica.format_latency();
        table.add_row(vec![
            replica.node.into(),
            Cell::with_tone(replica.verdict, tone),
            latency.into(),
            if replica.repaired { "yes" } else { "no" }.into(),
            replica.clock.into(),
            replica.error.into(),
        ]);
    }
    table
}
