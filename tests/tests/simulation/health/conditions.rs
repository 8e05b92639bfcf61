//! Provokes the conditions that last only seconds or take too long to begin on real processes, and tests
//! how conditions spread in a sparse cluster. `faults::conditions` has the other kinds.

use crate::simulation::Simulation;
use kvd_conditions::Kind;
use proto::page::GetClusterPage;
use proto::v1::{ClusterSettings, Condition, GetClusterRequest, GetSafetyRequest, Level, NodePage};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::{eventually, time};

impl Simulation {
    /// Waits until the node `via` reports the condition, and returns it.
    pub(crate) fn expect_condition(&self, kind: Kind, via: usize, subject: &str) -> Condition {
        eventually(kind.code(), || {
            let view = self.view(via);
            let mut conditions = view.health?.conditions.into_iter();
            let condition = conditions.find(|condition| condition.code == kind.code())?;
            assert_eq!(condition.subjects, [subject]);
            assert!(view.verdict?.headline.contains(&condition.summary));
            let node = view.nodes.iter().find(|node| node.name == subject)?;
            assert!(node.conditions.contains(&condition.code), "{node:?}");
            Some(condition)
        })
    }

    fn list_safe_nodes(&self, via: usize) -> Vec<String> {
        let reply = self.block_on(self.client(via).admin().get_safety(GetSafetyRequest::default()));
        let nodes = reply.unwrap().into_inner().nodes.into_iter();
        nodes.filter(|node| node.safe).map(|node| node.node).collect()
    }
}

#[test]
fn node_is_suspect_and_then_down_for_a_long_time() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &["--gc-after", "5s"]);
    simulation.configure(ClusterSettings { out_after_ms: Some(0), ..Default::default() });
    simulation.put(0, "default", "key", None).unwrap();
    let request = proto::v1::DeleteRequest { key: "key".into(), ..Default::default() };
    simulation.block_on(simulation.client(0).kv().delete(request)).unwrap();
    simulation.crash(2);
    let crashed_at_ms = simulation.view(0).observed_at_ms;
    simulation.expect_condition(Kind::NodeSuspect, 0, "n3");
    assert!(simulation.list_safe_nodes(0).iter().all(|name| name == "n3"));

    time::sleep(Duration::from_secs(31 * 60));
    let down = simulation.expect_condition(Kind::NodeDown, 0, "n3");
    assert!((crashed_at_ms..crashed_at_ms + 5000).contains(&down.since_ms), "{down:?}");
    let off = simulation.expect_condition(Kind::RereplicationOff, 0, "n3");
    assert_eq!(off.remedy.unwrap().command, "kvctl cluster set --out-after 30m");
    let blocked = simulation.expect_condition(Kind::CollectionBlocked, 0, "n3");
    assert!(blocked.impact.contains("2 deleted or expired records"), "{blocked:?}");
    assert_eq!(simulation.list_safe_nodes(0), [""; 0]);
}

#[test]
fn restarted_node_is_never_critical_while_its_peers_are_up() {
    let mut simulation = Simulation::start(5, choose_test_seed(), &[]);
    simulation.stop(0);
    // The peers are slow to accept n1's links.
    let peers =
        Vec::from_iter((1..5).map(|it| simulation.machines[it].running().unwrap().process.clone()));
    peers.iter().for_each(|process| process.pause());
    simulation.restart(0);
    tests::assert_throughout(Duration::from_secs(1), || {
        let verdict = simulation.view(0).verdict.unwrap();
        assert!(
            verdict.level() == Level::Unspecified && !verdict.next.contains("--dead"),
            "{verdict:?}"
        );
    });
    peers.iter().for_each(|process| process.resume());
    eventually("n1 to learn that its peers are up", || {
        let verdict = simulation.view(0).verdict.unwrap();
        assert_ne!(verdict.level(), Level::Critical, "{verdict:?}");
        (verdict.level() == Level::Ok).then_some(())
    });
}

/// A request for an empty page polls no node, so it shows what gossip alone has delivered.
#[test(long)]
fn condition_reaches_every_node_of_a_sparse_cluster_without_polling() {
    let regions = Simulation::SPARSE_REGIONS;
    let simulation =
        Simulation::start_in_regions(&regions, Duration::ZERO, choose_test_seed(), &[]);
    simulation.make_sparse();
    let last = simulation.machines.len() - 1;
    let list_codes = |via: usize| {
        let page = NodePage { names: vec![String::new()], ..Default::default() };
        let request = GetClusterPage(GetClusterRequest::default(), page);
        let view = simulation.block_on(simulation.client(via).call(request, None)).unwrap();
        let peer = &simulation.node(via).cluster().unwrap().peers[&simulation.node(last).uid];
        let codes = view.health.unwrap().conditions.into_iter().map(|condition| condition.code);
        (Vec::from_iter(codes), peer.stats().is_some())
    };
    simulation.node(last).stats.connection_shortage.record("has reached a limit".into());
    time::sleep(Duration::from_secs(30));
    let reports = Vec::from_iter((0..last).map(list_codes));
    assert!(reports.iter().any(|(_, has_stats)| !has_stats));
    assert!(reports.iter().all(|(codes, _)| *codes == ["RESOURCE_SHORTAGE"]), "{reports:?}");

    time::sleep(Duration::from_secs(90));
    assert!((0..last).all(|via| list_codes(via).0.is_empty()));
}
