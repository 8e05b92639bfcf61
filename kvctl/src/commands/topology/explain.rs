//! `quorum explain`: describes the guarantees provided by a keyspace's replication factor (N), read
//! and write quorums (R and W) and quorum mode.

use crate::args::{QuorumFlags, QuorumOverrides};
use crate::command::{Properties, READ_KEYSPACE, Run};
use crate::commands::cluster::safety::{QuorumGuarantees, fetch_with_view};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, Names, Schema};
use clap::Args;
use proto::v1::{Mode, QuorumMeaning, Scope};
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::enveloped::<QuorumExplanation>("kvctl.quorum.explain/v1");

/// The JSON output of `quorum explain`.
#[derive(Debug, JsonSchema, Serialize)]
struct QuorumExplanation {
    keyspace: String,
    sentences: Vec<Sentence>,
    meaning: QuorumGuarantees,
}

/// The explanation of one aspect of the quorum settings.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema, Serialize)]
struct Sentence {
    about: &'static str,
    text: String,
}

/// Explain a keyspace's current or proposed quorum settings in plain language
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl quorum explain -k billing\n  kvctl quorum explain --r 1 --w 1"
)]
pub(crate) struct ExplainQuorumArgs {
    #[command(flatten)]
    what: QuorumOverrides,
}

impl Run for ExplainQuorumArgs {
    const PROPERTIES: Properties = READ_KEYSPACE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let QuorumOverrides { n, r, w, mode } = self.what;
        let flags = QuorumFlags { n, r, w, mode };
        let keyspace = &settings.keyspace;
        let (view, reply) = fetch_with_view(connection, keyspace, flags).await?;
        let meaning = reply.then.or(reply.now).unwrap_or_default();
        let mut sentences = build_explanation(&meaning, reply.partitions);
        let mut keyspaces = view.keyspaces.iter().filter_map(|it| it.keyspace.as_ref());
        if keyspaces.any(|it| it.name == *keyspace && it.scope() == Scope::Regional) {
            let text = "all of the above applies to each region separately; a get in another region may miss the last put, unless the get or the put uses --consistency each";
            sentences.push(Sentence { about: "regions", text: text.into() });
        }
        let mut table = Table::new(&["ABOUT", "MEANING"]);
        for Sentence { about, text } in &sentences {
            table.add_row(vec![(*about).into(), text.as_str().into()]);
        }
        let meaning = QuorumGuarantees::from_proto(&meaning, reply.partitions);
        let data = QuorumExplanation { keyspace: keyspace.clone(), sentences, meaning };
        let answer = CommandResult {
            envelope: &Envelope::from_view(SCHEMA.name, &view, data),
            heading: String::new(),
            table,
            names: Names::one(keyspace.clone()),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

fn build_explanation(meaning: &QuorumMeaning, partitions: u32) -> Vec<Sentence> {
    let QuorumMeaning { n, r, w, .. } = *meaning;
    let is_sloppy = !matches!(meaning.mode(), Mode::Strict | Mode::Linearizable);
    let nodes = |count: u32| match count {
        1 => "1 node".to_owned(),
        count => format!("{count} nodes"),
    };
    let away = |needed: u32| match n.saturating_sub(needed) {
        0 => "all replicas must be available".to_owned(),
        may => format!("{may} of them may be unavailable"),
    };
    let mut put =
        format!("succeeds once it is on disk on {} out of {n} (W={w}): {}", nodes(w), away(w));
    if is_sloppy {
        put += ", unless fallback nodes accept the write instead (sloppy)";
    }
    let last = match (r + w > n, is_sloppy) {
        (true, false) => {
            format!(
                "a get sees the last successful put, because R+W={} is greater than N={n}",
                r + w
            )
        }
        (true, true) => format!(
            "a get sees the last successful put while all {n} replicas are reachable; after a \
             put to fallback nodes, it may see an older value"
        ),
        (false, _) => {
            format!("a get may miss the last put, because R+W={} is not greater than N={n}", r + w)
        }
    };
    let now = match (meaning.gets_fail, meaning.puts_fail) {
        (0, 0) => format!(
            "all requests can be served; additional node failures tolerated: {} for gets, {} for \
             puts",
            meaning.gets_survive, meaning.puts_survive
        ),
        (gets, puts) => {
            format!("gets fail in {gets} of {partitions} partitions, and puts in {puts}")
        }
    };
    let sentence = |about, text| Sentence { about, text };
    vec![
        sentence("key", format!("is stored on {} (N={n})", nodes(n))),
        sentence("put", put),
        sentence(
            "get",
            format!("returns after a response from {} out of {n} (R={r}): {}", nodes(r), away(r)),
        ),
        sentence("last put", last),
        sentence("now", now),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explain_settings(n: u32, r: u32, w: u32, mode: Mode) -> Vec<String> {
        let mode = mode as i32;
        let meaning = QuorumMeaning { n, r, w, mode, gets_survive: 1, ..Default::default() };
        build_explanation(&meaning, 256).into_iter().map(|sentence| sentence.text).collect()
    }

    #[test]
    fn read_guarantee_depends_on_r_w_and_mode() {
        let strict = explain_settings(3, 2, 2, Mode::Strict);
        assert_eq!(strict[0], "is stored on 3 nodes (N=3)");
        assert_eq!(
            strict[1],
            "succeeds once it is on disk on 2 nodes out of 3 (W=2): 1 of them may be unavailable"
        );
        assert_eq!(
            strict[3],
            "a get sees the last successful put, because R+W=4 is greater than N=3"
        );
        let sloppy = explain_settings(3, 2, 3, Mode::Sloppy);
        assert!(sloppy[1].ends_with(
            "all replicas must be available, unless fallback nodes accept the write instead \
             (sloppy)"
        ));
        assert!(sloppy[3].contains("an older value"), "{}", sloppy[3]);
        let few = explain_settings(3, 1, 1, Mode::Strict);
        assert_eq!(few[3], "a get may miss the last put, because R+W=2 is not greater than N=3");
        assert_eq!(
            few[4],
            "all requests can be served; additional node failures tolerated: 1 for gets, 0 for \
             puts"
        );
    }

    #[test]
    fn linearizable_mode_is_not_described_as_sloppy() {
        assert_eq!(
            explain_settings(3, 2, 2, Mode::Linearizable),
            explain_settings(3, 2, 2, Mode::Strict)
        );
    }
}
