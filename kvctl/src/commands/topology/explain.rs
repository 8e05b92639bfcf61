//! Describes the guarantees of a keyspace's quorum settings in sentences.

use proto::format::counted;
use proto::plan::describe_staleness;
use proto::v1::{Mode, QuorumMeaning};
use schemars::JsonSchema;
use serde::Serialize;

/// The explanation of one aspect of the quorum settings.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema, Serialize)]
pub(super) struct Sentence {
    pub about: &'static str,
    pub text: String,
}

pub(super) fn build_explanation(meaning: &QuorumMeaning, partitions: u32) -> Vec<Sentence> {
    let QuorumMeaning { n, r, w, .. } = *meaning;
    let is_sloppy = !matches!(meaning.mode(), Mode::Strict | Mode::Linearizable);
    let nodes = |count: u32| counted(count.into(), "node");
    let away = |needed: u32| match n.saturating_sub(needed) {
        0 => "all replicas must be available".to_owned(),
        may => format!("{may} of them may be unavailable"),
    };
    let mut put =
        format!("succeeds once it is on disk on {} out of {n} (W={w}): {}", nodes(w), away(w));
    if is_sloppy {
        put += ", unless fallback nodes accept the write instead (sloppy)";
    }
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
    let mut sentences = vec![
        sentence("key", format!("is stored on {} (N={n})", nodes(n))),
        sentence("put", put),
        sentence(
            "get",
            format!("returns after a response from {} out of {n} (R={r}): {}", nodes(r), away(r)),
        ),
        sentence("last put", format!("gets {}", describe_staleness(meaning, ""))),
        sentence("now", now),
    ];
    if meaning.per_region {
        let text = "all of the above applies to each region separately; a get in another region may miss the last put, unless the get or the put uses --consistency each";
        sentences.push(sentence("regions", text.into()));
    }
    sentences
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explain_settings(n: u32, r: u32, w: u32, mode: Mode) -> Vec<String> {
        let (overlaps, mode) = (r + w > n && mode != Mode::Sloppy, mode as i32);
        let meaning =
            QuorumMeaning { n, r, w, mode, overlaps, gets_survive: 1, ..Default::default() };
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
        assert_eq!(strict[3], "gets see the last write");
        let sloppy = explain_settings(3, 2, 3, Mode::Sloppy);
        assert!(sloppy[1].ends_with(
            "all replicas must be available, unless fallback nodes accept the write instead \
             (sloppy)"
        ));
        assert!(sloppy[3].contains("only after a failure"), "{}", sloppy[3]);
        let few = explain_settings(3, 1, 1, Mode::Strict);
        assert_eq!(
            few[3],
            "gets can miss the last write even if all nodes are up (R+W is at most N)"
        );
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
