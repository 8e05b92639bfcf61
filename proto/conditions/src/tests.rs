//! Tests the conditions of constructed views. The system tests provoke each kind on real nodes.

use crate::{Facts, Kind, KindSet, assess, complete, restrict_stop};
use proto::v1::{
    ClusterView, Hot, HotGroup, Keyspace, KeyspaceView, Level, Mode, NodeSafety, NodeState,
    NodeStats, NodeView, OpSummary, RegionView, RemedyAction, Sickness, Stuck, Verdict,
};
use std::collections::BTreeSet;

const NOW_MS: u64 = 1_000_000;

/// Returns the view from n1 of a cluster whose nodes have these states, which began 192 seconds ago.
fn make_view(states: &[NodeState]) -> ClusterView {
    let nodes = (1_u32..).zip(states).map(|(number, state)| NodeView {
        name: format!("n{number}"),
        uid: number.to_be_bytes().to_vec().into(),
        state: (*state).into(),
        since_ms: NOW_MS - 192_000,
        stats: Some(NodeStats::default()),
        ..Default::default()
    });
    ClusterView {
        viewpoint: "n1".into(),
        observed_at_ms: NOW_MS,
        nodes: nodes.collect(),
        ..Default::default()
    }
}

fn make_keyspace(name: &str, [gets_fail, puts_fail, no_margin]: [u32; 3]) -> KeyspaceView {
    let mode = Mode::Strict.into();
    let keyspace =
        Some(Keyspace { name: name.into(), n: 3, r: 2, w: 2, mode, ..Default::default() });
    KeyspaceView { keyspace, partitions: 4, gets_fail, puts_fail, no_margin, ..Default::default() }
}

fn make_outage() -> ClusterView {
    let keyspaces = vec![make_keyspace("default", [4, 4, 0])];
    ClusterView { keyspaces, ..make_view(&[UP, DOWN, DOWN]) }
}

const UP: NodeState = NodeState::Up;
const DOWN: NodeState = NodeState::Down;

fn assess_with(mut view: ClusterView, facts: &Facts) -> (Verdict, Vec<String>) {
    assess(&mut view, facts);
    (view.verdict.clone().unwrap(), list_codes(&view))
}

fn get_verdict(view: ClusterView) -> Verdict {
    assess_with(view, &Facts::default()).0
}

fn list_codes(view: &ClusterView) -> Vec<String> {
    view.health.iter().flat_map(|it| &it.conditions).map(|it| it.code.clone()).collect()
}

fn stats(view: &mut ClusterView, node: usize) -> &mut NodeStats {
    view.nodes[node].stats.as_mut().unwrap()
}

#[test]
fn codes_are_unique_and_notices_come_last() {
    assert_eq!(BTreeSet::from_iter(Kind::ALL.iter().map(|it| it.code())).len(), Kind::ALL.len());
    assert!(Kind::ALL.is_sorted_by_key(|kind| kind.definition().level == Level::Ok));
    assert!(Kind::ALL.iter().all(|kind| Kind::from_code(kind.code()) == Some(*kind)));
}

#[test]
fn gossip_bits_are_stable_and_unknown_ones_are_ignored() {
    let kinds =
        KindSet::from_iter([Kind::DirectoryUnwritable, Kind::HotKey, Kind::CorruptionFound]);
    assert_eq!(kinds.to_gossip(), 0b1000_0100_0001);
    assert_eq!(KindSet::from_gossip(kinds.to_gossip() | 1 << 63), kinds);
}

#[test]
fn healthy_cluster_needs_no_action() {
    let (headline, impact) = ("all 3 nodes up".into(), "reads ok, writes ok".into());
    let expected = Verdict { level: Level::Ok.into(), headline, impact, next: String::new() };
    assert_eq!(assess_with(make_view(&[UP; 3]), &Facts::default()), (expected, Vec::new()));
}

#[test]
fn one_node_down_reduces_the_margin() {
    let keyspaces = vec![make_keyspace("default", [0, 0, 2])];
    let verdict = get_verdict(ClusterView { keyspaces, ..make_view(&[UP, DOWN, UP]) });
    assert_eq!((verdict.level(), verdict.headline.as_str()), (Level::Degraded, "n2 down 3m12s"));
    let impact =
        "reads ok, writes ok; no spare replica in 2/4 partitions of default (N3 R2 W2 strict)";
    assert_eq!((verdict.impact.as_str(), verdict.next.as_str()), (impact, "kvctl nodes show n2"));
}

#[test]
fn many_keyspaces_with_the_same_condition_are_abbreviated() {
    let mut keyspaces =
        Vec::from_iter((0..16).map(|it| make_keyspace(&format!("k{it}"), [0, 0, 2])));
    keyspaces.push(make_keyspace("billing", [0, 2, 0]));
    let impact = "In 2/4 partitions, writes of billing fail; reads ok; \
                  no spare replica in 2/4 partitions of keyspaces k0, k1 and 14 more";
    assert_eq!(get_verdict(ClusterView { keyspaces, ..make_view(&[UP, DOWN]) }).impact, impact);
}

#[test]
fn abbreviated_failures_name_the_other_keyspaces() {
    let keyspaces =
        (1..=4).rev().map(|count| make_keyspace(&count.to_string().repeat(30), [count, count, 0]));
    let impact =
        get_verdict(ClusterView { keyspaces: keyspaces.collect(), ..make_view(&[UP]) }).impact;
    assert!(
        impact.starts_with("All reads and writes of 444") && impact.ends_with("333 also fail"),
        "{impact}"
    );
}

#[test]
fn outage_in_one_region_is_described_once() {
    let impact = |failing: &[&str]| {
        let region = |name: &str| RegionView {
            name: name.into(),
            nodes_up: 1,
            failing_keyspaces: Vec::from_iter(failing.contains(&name).then(|| "default".into())),
            ..Default::default()
        };
        get_verdict(ClusterView { regions: ["ap", "eu", "us"].map(region).into(), ..make_outage() })
            .impact
    };
    assert_eq!(
        impact(&["us"]),
        "All reads and writes of default fail in us. ap and eu are unaffected"
    );
    assert_eq!(
        impact(&["ap", "us"]),
        "In 4/4 partitions, reads and writes of default fail. \
         The failures affect clients in ap and us. eu is unaffected"
    );
}

#[test]
fn conditions_are_listed_worst_first_and_remedies_follow_the_table() {
    let mut view = make_view(&[UP; 3]);
    *stats(&mut view, 0) = NodeStats { throttling: true, lost_keys: 2, ..Default::default() };
    stats(&mut view, 1).draining = true;
    let (verdict, codes) = assess_with(view, &Facts::default());
    assert_eq!(codes, ["KEYS_LOST", "NODE_DRAINED", "CLIENTS_THROTTLED"]);
    assert_eq!(
        (verdict.level(), verdict.next.as_str()),
        (Level::Critical, "kvctl nodes undrain n2")
    );
}

#[test]
fn stalled_operation_and_hot_key_degrade_the_cluster() {
    let op = OpSummary { id: "op-1".into(), stuck: Some(Stuck::default()), ..Default::default() };
    let verdict = get_verdict(ClusterView { ops: vec![op], ..make_view(&[UP; 3]) });
    assert_eq!((verdict.level(), verdict.headline.as_str()), (Level::Degraded, "op-1 is stalled"));
    assert_eq!(verdict.next, "kvctl ops show op-1");

    let headline = |state, limits| {
        let mut view = make_view(&[UP, state]);
        let group = HotGroup {
            keyspace: "events".into(),
            is_group: true,
            share_ratio: 0.714,
            ..Default::default()
        };
        stats(&mut view, 1).hot = Some(Hot { groups: vec![group], limits, ..Default::default() });
        get_verdict(view).headline
    };
    assert_eq!(headline(UP, true), "n2 has a hot group in events: 71% of its requests");
    assert_eq!([headline(UP, false), headline(DOWN, true)], ["all 2 nodes up", "n2 down 3m12s"]);
}

#[test]
fn only_a_node_that_can_judge_its_peers_suggests_removing_them() {
    let suggests_removal = |change: fn(&mut ClusterView)| {
        let mut view = make_outage();
        change(&mut view);
        assess(&mut view, &Facts { lacks_majority: true, ..Facts::default() });
        let conditions = view.health.unwrap().conditions;
        conditions
            .iter()
            .flat_map(|it| &it.remedy)
            .any(|it| it.action() == RemedyAction::RemoveDead)
    };
    assert!(suggests_removal(|_| {}));
    assert!(!suggests_removal(|view| view.nodes[2].set_state(NodeState::Unknown)));
    assert!(!suggests_removal(|view| view.nodes[0].set_sickness(Sickness::Process)));
    assert!(!suggests_removal(|view| view.nodes[0].set_sickness(Sickness::Network)));
    assert!(!suggests_removal(|view| stats(view, 0).directory_unwritable = true));
}

#[test]
fn outage_of_thousands_of_nodes_has_a_bounded_description() {
    let mut view = make_view(&[[UP].as_slice(), &[DOWN; 20_000]].concat());
    assess(&mut view, &Facts { lacks_majority: true, ..Facts::default() });
    let health = view.health.unwrap();
    let down = health.conditions.iter().find(|it| it.code == "NODE_DOWN").unwrap();
    assert_eq!((down.subjects.len(), down.subject_count), (100, 20_000));
    assert!(format!("{health:?}").len() < 4096);
}

#[test]
fn older_view_is_never_better_than_its_own_verdict() {
    let derive = |level: Option<Level>, states: &[NodeState]| {
        let verdict = level.map(|level| Verdict { level: level.into(), ..Default::default() });
        let mut view = ClusterView { verdict, ..make_view(states) };
        complete(&mut view);
        let once = view.clone();
        complete(&mut view);
        assert_eq!(view, once);
        (view.verdict.as_ref().unwrap().level(), list_codes(&view).join(" "))
    };
    assert_eq!(derive(Some(Level::Ok), &[UP]), (Level::Ok, String::new()));
    assert_eq!(derive(None, &[UP]), (Level::Unspecified, "UNCLASSIFIED".into()));
    assert_eq!(derive(Some(Level::Degraded), &[UP, DOWN]), (Level::Degraded, "NODE_DOWN".into()));
    assert_eq!(
        derive(Some(Level::Critical), &[UP, DOWN]),
        (Level::Critical, "UNCLASSIFIED NODE_DOWN".into())
    );
}

#[test]
fn node_of_an_older_view_is_not_safe_to_stop_without_statistics() {
    let mut view = make_view(&[UP; 3]);
    view.nodes[1].stats = None;
    complete(&mut view);
    let is_safe = |name: &str| {
        let mut safety = NodeSafety { safe: true, ..Default::default() };
        restrict_stop(&view, &[name], &mut safety);
        safety.safe
    };
    assert_eq!(["n1", "n2", "n9"].map(is_safe), [true, false, false]);
}
