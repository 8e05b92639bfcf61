//! Example-based and property tests for layout transitions.

use super::*;
use crate::id::KeyspaceId;
use crate::placement::layout::samples::{sample_keyspace, sample_layout, sample_members};
use crate::placement::layout::{Change, Keyspace};
use proptest::prelude::*;
use proto_base::token::Token;
use test_support::tier::by_tier;

fn default_keyspace_id() -> KeyspaceId {
    KeyspaceId::from_name("default")
}

/// Returns a three-node cluster and a fourth node that has not joined yet.
fn make_cluster_and_new_member() -> (History, Member) {
    let first = sample_layout(&[1, 1, 1], 1);
    let mut fourth = sample_members(&[1; 4], 1, 0);
    fourth.retain(|member| first.member(member.uid).is_none());
    (History::new(first), fourth.remove(0))
}

fn make_child_layout(history: &History, change: Change) -> Layout {
    history.head().with_changes(&[change], Vec::new(), None).unwrap()
}

/// Performs every transition step available to `me`, assuming that all synchronization succeeds.
fn run_transition_steps(history: &History, me: Uid) -> History {
    let tasks = history.transitions().sync_tasks(me);
    let mut next = history.with_synced(me, &tasks);
    if let Some(closed) = next.with_closed(me) {
        next = closed;
    }
    if next.head().member(me).is_none() && next.acknowledged().get(&me) != Some(&next.head().id()) {
        let open = (0..1 << next.partition_bits())
            .any(|p| next.is_replica_of(me, default_keyspace_id(), p));
        if !open {
            next = next.with_handoff_complete(me);
        }
    }
    next.settle(7, &Default::default());
    next
}

fn run_to_completion(mut history: History) -> History {
    for _ in 0..8 {
        let everybody: Vec<Uid> = history.members().iter().map(|member| member.uid).collect();
        for me in everybody {
            history = run_transition_steps(&history, me);
        }
    }
    history
}

#[test]
fn adding_a_node_goes_through_learn_sync_flip_and_close() {
    let (first, fourth) = make_cluster_and_new_member();
    let next = first.with_child(make_child_layout(&first, Change::Add(fourth.clone()))).unwrap();
    assert_eq!(next.layouts().len(), 2);
    let token = (0..256).map(|p| Token::range(p, 8).0);
    let moved = token.clone().find(|token| next.configs(default_keyspace_id(), *token).len() == 2);
    let moved = moved.expect("the fourth node should receive a partition");
    let kept = token.clone().find(|token| next.configs(default_keyspace_id(), *token).len() == 1);
    let kept = kept.expect("some partition should keep its replicas");

    // Learn: a coordinator that does not know the new layout cannot write to the partitions that
    // move.
    let old = first.head().id();
    assert_eq!(
        next.fencing().check_write(old, &[], default_keyspace_id(), moved),
        ConfigCoverage::Stale
    );
    assert_eq!(
        next.fencing().check_write(old, &[], default_keyspace_id(), kept),
        ConfigCoverage::Known
    );
    assert_eq!(
        first.fencing().check_write(next.head().id(), &[], default_keyspace_id(), kept),
        ConfigCoverage::Ahead
    );

    // Sync: the fourth node must synchronize with two of the three old replicas.
    let tasks = next.transitions().sync_tasks(fourth.uid);
    let task = tasks.iter().find(|task| Token::range(task.partition, 8).0 == moved).unwrap();
    assert_eq!((task.needed, task.candidates.len(), task.is_new), (2, 3, true));
    assert_eq!((task.origin, task.source_layout), (next.head().id(), old));
    let new = |history: &History| history.configs(default_keyspace_id(), moved)[1].clone();
    let once = next.with_synced(fourth.uid, &tasks);
    assert!(!new(&once).is_readable, "one synced replica should not satisfy W=2");

    // Flip.
    let kept_by = new(&once).members.iter().copied().find(|uid| *uid != fourth.uid).unwrap();
    let twice = once.with_synced(kept_by, &once.transitions().sync_tasks(kept_by));
    assert!(new(&twice).is_readable && !twice.configs(default_keyspace_id(), moved)[0].is_retired);

    // Close: the replicas of the old set close it.
    let closed = twice.with_closed(kept_by).unwrap();
    assert_eq!(
        closed.fencing().check_read(kept_by, old, default_keyspace_id(), moved),
        ConfigCoverage::Stale
    );
    let new_id = next.head().id();
    assert_eq!(
        closed.fencing().check_read(kept_by, new_id, default_keyspace_id(), moved),
        ConfigCoverage::Known
    );
    let acknowledged = closed.with_closed(fourth.uid).unwrap();
    assert_eq!(
        acknowledged.marks(),
        closed.marks(),
        "the fourth node should have no old config to close"
    );
    assert!(acknowledged.with_closed(fourth.uid).is_none());
    let mut leaver = first.head().members().iter().map(|it| it.uid);
    let leaver = leaver.find(|uid| !new(&twice).members.contains(uid)).unwrap();
    let closed = closed.with_closed(leaver).unwrap();
    assert!(
        closed.configs(default_keyspace_id(), moved)[0].is_retired,
        "two closed replicas should retire a config with W=2"
    );

    // The layout settles once all nodes have finished.
    let end = run_to_completion(next);
    assert!(end.is_settled());
    assert_eq!(end.head().id(), new_id);
    assert_eq!(end.settled()[&new_id].past[0].id, old);
    assert!(end.marks().is_empty() && end.contains_layout(old));
    assert_eq!(
        end.fencing().check_write(old, &[], default_keyspace_id(), kept),
        ConfigCoverage::Stale
    );
}

#[test]
fn quorum_change_uses_the_same_transition_as_a_replica_change() {
    let first = History::new(sample_layout(&[1, 1, 1], 1));
    let mut tuned = first.head().keyspace("default").unwrap().clone();
    (tuned.r, tuned.w) = (1, 3);
    let next = first.with_child(make_child_layout(&first, Change::SetKeyspace(tuned))).unwrap();
    let configs = next.configs(default_keyspace_id(), Token(0));
    assert_eq!(configs.len(), 2);
    assert_eq!((configs[0].r, configs[0].w, configs[1].r, configs[1].w), (2, 2, 1, 3));
    assert!(configs[0].is_readable && !configs[1].is_readable);
    let me = configs[0].members[0];
    let task = &next.transitions().sync_tasks(me)[0];
    assert_eq!((task.needed, task.is_new), (2, false));
    assert!(task.candidates.contains(&me), "the node should be one of its own candidates");
    assert!(run_to_completion(next).is_settled());
}

#[test]
fn transition_waits_for_leaving_nodes_but_not_lost_ones() {
    let first = History::new(sample_layout(&[1, 1, 1, 1], 1));
    let removed_uid = first.head().members()[1].uid;
    let next = first
        .with_child(make_child_layout(&first, Change::Remove { uid: removed_uid, lost: false }))
        .unwrap();
    assert_eq!(
        next.members().len(),
        4,
        "a leaving node should remain until it has handed off its data"
    );
    let mut others = next.clone();
    for _ in 0..4 {
        for member in others.members().iter().filter(|member| member.uid != removed_uid) {
            others = run_transition_steps(&others, member.uid);
        }
    }
    assert!(!others.is_settled());
    let end = run_to_completion(others);
    assert!(end.is_settled() && end.members().len() == 3);

    let lost = first
        .with_child(make_child_layout(&first, Change::Remove { uid: removed_uid, lost: true }))
        .unwrap();
    assert_eq!(lost.members().len(), 3);
    assert!(run_to_completion(lost).is_settled());

    // The node dies while it is leaving gracefully.
    let died = next
        .with_child(make_child_layout(&next, Change::Remove { uid: removed_uid, lost: true }))
        .unwrap();
    let mut others = died;
    for _ in 0..4 {
        for member in others.members() {
            others = run_transition_steps(&others, member.uid);
        }
    }
    assert!(others.is_settled());
}

#[test]
fn histories_merge_after_network_partition() {
    let (first, fourth) = make_cluster_and_new_member();
    let left = first.with_child(make_child_layout(&first, Change::Add(fourth))).unwrap();
    let right = make_child_layout(&first, Change::CreateKeyspace(sample_keyspace("k", 2)));
    let right = first.with_child(right).unwrap();
    let both = left.merge(&right).unwrap();
    assert_eq!(both, right.merge(&left).unwrap());
    assert_eq!(both.layouts().len(), 4);
    assert_eq!(both.head().parents().len(), 2);
    assert_eq!((both.head().members().len(), both.head().keyspaces().len()), (4, 2));
    assert_eq!(both.merge(&left).unwrap(), both);
    let end = run_to_completion(both);
    assert!(end.is_settled());
    assert_eq!(
        end.merge(&left).unwrap().head().id(),
        end.head().id(),
        "merging a stale history should change nothing"
    );
}

#[test]
fn merge_does_not_reactivate_configs_retired_by_one_side() {
    let (first, fourth) = make_cluster_and_new_member();
    let settled = first.with_child(make_child_layout(&first, Change::Add(fourth.clone()))).unwrap();
    let settled = run_to_completion(settled);
    assert!(settled.is_settled());
    let other = make_child_layout(&first, Change::CreateKeyspace(sample_keyspace("k", 2)));
    let other = first.with_child(other).unwrap();
    let both = settled.merge(&other).unwrap();
    assert_eq!(both, other.merge(&settled).unwrap());
    // In partitions that moved to the fourth node, the first config is retired although the other
    // side never saw that change.
    let moved = (0..256).map(|p| Token::range(p, 8).0).find(|token| {
        settled.configs(default_keyspace_id(), *token)[0].members.contains(&fourth.uid)
    });
    let configs = both.configs(default_keyspace_id(), moved.unwrap());
    assert!(configs[0].is_retired && !configs[0].members.contains(&fourth.uid));
    assert!(configs[1].is_readable && !configs[1].is_retired);
    assert!(run_to_completion(both).is_settled());
}

#[test]
fn layout_settles_only_after_every_member_acknowledges_it() {
    let (first, fourth) = make_cluster_and_new_member();
    let change = || Change::CreateKeyspace(sample_keyspace("k", 2));
    let one = first.with_child(make_child_layout(&first, change())).unwrap();
    let me = one.head().members()[0].uid;
    let acknowledged = run_transition_steps(&one, me);
    assert!(!acknowledged.is_settled(), "another node may be making a concurrent change");
    // The other nodes do make one, and they close configs that the first change keeps.
    let mut other = first.with_child(make_child_layout(&first, Change::Add(fourth))).unwrap();
    for _ in 0..8 {
        for member in other.members().iter().filter(|member| member.uid != me) {
            other = run_transition_steps(&other, member.uid);
        }
    }
    assert!(!other.is_settled());
    let both = acknowledged.merge(&other).unwrap();
    let base = first.head().id();
    assert!(
        both.layouts().iter().any(|layout| layout.id() == base),
        "the base layout should be kept to identify config origins"
    );
    assert!(run_to_completion(both).is_settled());
    assert!(run_to_completion(acknowledged).is_settled());
}

#[test]
fn later_layout_acknowledgement_wins() {
    // The same changes are merged in different orders, so the later layout need not have the
    // greater ID.
    let first = History::new(sample_layout(&[1, 1, 1, 1], 1));
    let side = |name: &str| {
        let change = Change::CreateKeyspace(sample_keyspace(name, 2));
        first.with_child(make_child_layout(&first, change)).unwrap()
    };
    let me = first.head().members()[0].uid;
    for names in ["abc", "def", "ghi", "jkl", "mno", "pqr"] {
        let [one, two, three] = [0, 1, 2].map(|at| side(&names[at..=at]));
        let early = one.merge(&two).unwrap().with_closed(me).unwrap();
        let late = early.merge(&three).unwrap().with_closed(me).unwrap();
        let received = late.merge(&early).unwrap();
        assert!(received.has_acknowledged_head(me) && received == early.merge(&late).unwrap());
    }
}

/// Builds three layout histories for tests: a base history, a merge of two concurrent changes, and
/// a merge of three concurrent changes. The three-way merge does not descend from the two-way
/// merge.
fn make_overlapping_merges() -> (History, History, History) {
    let first = History::new(sample_layout(&[1; 5], 1));
    let mut more = sample_members(&[1; 8], 1, 0);
    more.retain(|member| first.head().member(member.uid).is_none());
    let side = |at: usize| {
        first.with_child(make_child_layout(&first, Change::Add(more[at].clone()))).unwrap()
    };
    let (one, two, three) = (side(0), side(1), side(2));
    let less = one.merge(&two).unwrap();
    let all = three.merge(&two).unwrap().merge(&one).unwrap();
    (first, less, all)
}

#[test]
fn coordinator_missing_an_intermediate_merge_is_stale() {
    let (first, less, all) = make_overlapping_merges();
    assert!(!all.contains_layout(less.head().id()));
    let replica = less.merge(&all).unwrap();
    assert_eq!(replica.head().id(), all.head().id());
    let me = first.head().members()[0].uid;
    let mut missed = 0;
    for token in (0..256).map(|p| Token::range(p, 8).0) {
        let received = all.configs(default_keyspace_id(), token);
        let open = replica.configs(default_keyspace_id(), token);
        let is_received =
            |config: &ReplicaConfig| received.iter().any(|it| it.origin == config.origin);
        if open.iter().any(|config| !config.is_retired && !is_received(config)) {
            missed += 1;
            let covers =
                replica.fencing().check_write(all.head().id(), &[], default_keyspace_id(), token);
            assert_eq!(covers, ConfigCoverage::Stale);
            // A node also cannot be a sync source for a config that it does not know.
            let origin = open.iter().find(|config| !is_received(config)).unwrap().origin;
            let may = |history: &History, under: &ReplicaConfig| {
                history.fencing().check_sync_source(
                    me,
                    origin,
                    under.origin,
                    default_keyspace_id(),
                    token,
                )
            };
            assert_eq!(may(&all, &received[0]), ConfigCoverage::Ahead);
            assert_eq!(may(&replica, &open[0]), ConfigCoverage::Known);
            // A coordinator that knows the configs lists them in its write, because its newest
            // layout alone does not prove that.
            let parties = crate::placement::preference::compute_replica_sets(
                &replica,
                default_keyspace_id(),
                token,
                None,
            );
            let origins = parties.unwrap().origins;
            assert_eq!(
                replica.fencing().check_write(
                    replica.head().id(),
                    &origins,
                    default_keyspace_id(),
                    token
                ),
                ConfigCoverage::Known
            );
        }
    }
    assert!(missed > 0, "the smaller merge should have its own config for some partition");
}

#[test]
fn sync_is_recorded_under_the_current_config_origin() {
    let (_, less, all) = make_overlapping_merges();
    let mut renamed = 0;
    for member in all.head().members() {
        // The node starts synchronizing before it learns of the smaller merge and finishes
        // afterwards.
        let tasks = all.transitions().sync_tasks(member.uid);
        let done = all.merge(&less).unwrap().with_synced(member.uid, &tasks);
        let of_less = |((layout, ..), _): (&(LayoutId, _, _), _)| *layout == less.head().id();
        renamed += done.marks().iter().filter(|it| of_less(*it)).count();
        // A peer that receives this history must derive the same marks. Otherwise the two would
        // exchange layouts forever.
        let (layouts, settled) = (done.layouts().to_vec(), done.settled().clone());
        let (marks, left) = (done.marks().clone(), done.acknowledged().clone());
        let received = History::from_parts(layouts, settled, marks, left, done.control()).unwrap();
        assert_eq!(received, done);
        assert_eq!(received.merge(&done).unwrap(), done.merge(&received).unwrap());
    }
    assert!(renamed > 0, "the smaller merge should have its own config for some partition");
}

#[test]
fn losing_a_synced_replica_does_not_make_config_readable() {
    let mut tuned = sample_keyspace("default", 3);
    (tuned.r, tuned.w) = (1, 3);
    let default = crate::placement::layout::Keyspace { name: "default".into(), ..tuned };
    let first = Layout::genesis("test", sample_members(&[1; 5], 1, 0), default).unwrap();
    let mut more = sample_members(&[1; 6], 1, 0);
    more.retain(|member| first.member(member.uid).is_none());
    let first = History::new(first);
    let next = first.with_child(make_child_layout(&first, Change::Add(more.remove(0)))).unwrap();
    let token = (0..256).map(|p| Token::range(p, 8).0);
    let mut open = token.filter(|token| next.configs(default_keyspace_id(), *token).len() == 2);
    let moved = open.next().expect("the sixth node should receive a partition");
    let of = |history: &History| history.configs(default_keyspace_id(), moved)[1].clone();
    let [lost_node, synced, empty] = of(&next).members[..] else { panic!("expected 3 replicas") };
    let next = next.with_synced(lost_node, &next.transitions().sync_tasks(lost_node));
    let next = next.with_synced(synced, &next.transitions().sync_tasks(synced));
    assert!(!of(&next).is_readable);
    let next = next
        .with_child(make_child_layout(&next, Change::Remove { uid: lost_node, lost: true }))
        .unwrap();
    assert_eq!(of(&next).write_quorum(3), 2);
    assert!(!of(&next).is_readable, "a read with R=1 could reach the empty replica");
    let next = next.with_synced(empty, &next.transitions().sync_tasks(empty));
    assert!(of(&next).is_readable);
}

#[test]
fn active_layout_limit_rejects_changes_except_removals() {
    let mut history = History::new(sample_layout(&[1, 1, 1, 1], 1));
    let reweigh = |history: &History, weight| {
        let member = Member { weight, ..history.head().members()[1].clone() };
        history.with_child(make_child_layout(history, Change::Set(member)))
    };
    for i in 1..ACTIVE_LAYOUTS_MAX {
        history = with_new_keyspace(&history, &format!("k{i}")).unwrap();
        history = reweigh(&history, i as u32 + 1).unwrap();
    }
    assert!(matches!(reweigh(&history, 1), Err(HistoryError::TooMany { found: 17, .. })));
    assert!(with_new_keyspace(&history, "more").is_ok());
    let uid = history.head().members()[0].uid;
    let removal = make_child_layout(&history, Change::Remove { uid, lost: true });
    assert!(history.with_child(removal).is_ok());
    // An operator must be able to lower a quorum during an outage.
    let mut lowered = history.clone();
    for i in 0..=ACTIVE_LAYOUTS_FOR_QUORUM_MAX - ACTIVE_LAYOUTS_MAX {
        let keyspace =
            Keyspace { w: 1, ..lowered.head().keyspace(&format!("k{}", i + 1)).unwrap().clone() };
        let next = lowered.with_child(make_child_layout(&lowered, Change::SetKeyspace(keyspace)));
        assert_eq!(next.is_ok(), i < ACTIVE_LAYOUTS_FOR_QUORUM_MAX - ACTIVE_LAYOUTS_MAX);
        lowered = next.unwrap_or(lowered);
    }
    // A node that returns at a new address must still be reachable, so address changes have a
    // higher limit.
    let mut elsewhere = history.head().members()[0].clone();
    for i in 0..=ACTIVE_LAYOUTS_FOR_ADDRESS_MAX - ACTIVE_LAYOUTS_MAX {
        elsewhere.address = format!("10.9.9.{i}:7400");
        let next = history.with_child(make_child_layout(&history, Change::Set(elsewhere.clone())));
        assert_eq!(next.is_ok(), i < ACTIVE_LAYOUTS_FOR_ADDRESS_MAX - ACTIVE_LAYOUTS_MAX);
        history = next.unwrap_or(history);
    }
    let heavier = Member { weight: 2, ..elsewhere };
    let heavier = make_child_layout(&history, Change::Set(heavier));
    assert!(matches!(history.with_child(heavier), Err(HistoryError::TooMany { .. })));
}

#[test]
fn splitting_partitions_preserves_configs() {
    let first = History::new(sample_layout(&[1; 12], 3));
    let mut more = sample_members(&[1; 13], 3, 0);
    more.retain(|member| first.head().member(member.uid).is_none());
    let next = first.with_child(make_child_layout(&first, Change::Add(more.remove(0)))).unwrap();
    assert_eq!((next.head().partition_bits(), next.partition_bits()), (9, 9));
    let mut open = 0;
    next.transitions().for_each_in_transition(|_, _, _| open += 1);
    assert!((1..=140).contains(&open), "{open} of 512 partitions moved when the 13th node joined");
    assert!(run_to_completion(next).is_settled());
}

#[test]
fn sync_marks_keep_their_range_when_partitions_split() {
    let first = History::new(sample_layout(&[1; 12], 3));
    let mut more = sample_members(&[1; 13], 3, 0);
    more.retain(|member| first.head().member(member.uid).is_none());
    let mut tuned = first.head().keyspace("default").unwrap().clone();
    (tuned.r, tuned.w) = (1, 3);
    let next = first.with_child(make_child_layout(&first, Change::SetKeyspace(tuned))).unwrap();
    let me = next.head().members()[0].uid;
    let task =
        next.transitions().sync_tasks(me).into_iter().find(|task| task.partition > 1).unwrap();
    // The node learns of a new member while it is synchronizing.
    let finer = next.with_child(make_child_layout(&next, Change::Add(more.remove(0)))).unwrap();
    assert_eq!((next.partition_bits(), finer.partition_bits()), (8, 9));
    let done = finer.with_synced(me, std::slice::from_ref(&task));
    for partition in 0..512 {
        let configs = done.partition_configs(default_keyspace_id(), partition);
        let config = configs.iter().find(|config| config.origin == task.origin).unwrap();
        let is_there = config.synced.contains(&me);
        assert_eq!(is_there, partition / 2 == task.partition, "{partition} of {task:?}");
    }
}

#[test]
fn config_with_only_lost_replicas_does_not_block_settling() {
    let default =
        crate::placement::layout::Keyspace { n: 1, r: 1, w: 1, ..sample_keyspace("default", 3) };
    let first = Layout::genesis("test", sample_members(&[1; 4], 1, 0), default.clone()).unwrap();
    let first = History::new(first);
    let lost_node = first.head().members()[1].uid;
    let lost = first
        .with_child(make_child_layout(&first, Change::Remove { uid: lost_node, lost: true }))
        .unwrap();
    assert!(run_to_completion(lost.clone()).is_settled());
    // Both replicas of a partition are lost.
    let two = crate::placement::layout::Keyspace { n: 2, r: 1, w: 2, ..default };
    let first = Layout::genesis("test", sample_members(&[1; 4], 1, 0), two).unwrap();
    let mut history = History::new(first);
    for at in [1, 0] {
        let uid = history.head().members()[at].uid;
        let lost_node = make_child_layout(&history, Change::Remove { uid, lost: true });
        history = history.with_child(lost_node).unwrap();
    }
    assert!(run_to_completion(history).is_settled());
}

#[test]
fn sync_prefers_an_intact_config_over_a_newer_degraded_one() {
    let default =
        crate::placement::layout::Keyspace { n: 1, r: 1, w: 1, ..sample_keyspace("default", 3) };
    let first = Layout::genesis("test", sample_members(&[1; 3], 1, 0), default).unwrap();
    let mut more = sample_members(&[1; 4], 1, 0);
    more.retain(|member| first.member(member.uid).is_none());
    let first = History::new(first);
    let fourth = more.remove(0);
    let next = first.with_child(make_child_layout(&first, Change::Add(fourth.clone()))).unwrap();
    // The new node dies after its copies have become readable but before the old configs are
    // closed.
    let flipped = next.with_synced(fourth.uid, &next.transitions().sync_tasks(fourth.uid));
    let lost_node = Change::Remove { uid: fourth.uid, lost: true };
    let dead = flipped.with_child(make_child_layout(&flipped, lost_node)).unwrap();
    let mut again = 0;
    for member in dead.head().members() {
        for task in dead.transitions().sync_tasks(member.uid) {
            let token = Token::range(task.partition, task.bits).0;
            let old = &dead.configs(default_keyspace_id(), token)[0];
            assert_eq!((task.source_layout, task.needed), (old.origin, 1), "{task:?}");
            again += 1;
        }
    }
    assert!(again > 0, "another node should take over the fourth node's partitions");
    assert!(run_to_completion(dead).is_settled());
}

#[test]
fn a_surviving_old_replica_is_a_sync_source_if_all_its_successors_are_lost() {
    let keyspace = default_keyspace_id();
    let first = History::new(sample_layout(&[1; 7], 1));
    let token = Token::range(0, first.partition_bits()).0;
    let survivor = first.configs(keyspace, token)[0].members[0];
    let leave = Change::Remove { uid: survivor, lost: false };
    let moving = first.with_child(make_child_layout(&first, leave)).unwrap();
    let successors = moving.configs(keyspace, token).pop().unwrap().members;
    let removals = Vec::from_iter(successors.iter().map(|&uid| Change::Remove { uid, lost: true }));
    let recovery = moving.head().with_changes(&removals, Vec::new(), None).unwrap();
    let recovered = moving.with_child(recovery).unwrap();

    // The survivor has the only copy, and closes whatever it can before the others sync.
    let recovered = recovered.with_closed(survivor).unwrap_or(recovered);

    for replica in recovered.configs(keyspace, token).pop().unwrap().members {
        let tasks = recovered.transitions().sync_tasks_among(replica, [(keyspace, 0)]);
        let [task] = &tasks[..] else { panic!("expected one task, found {tasks:?}") };
        assert_eq!(task.candidates, [survivor]);
        let fencing = recovered.fencing();
        assert_eq!(
            fencing.check_sync_source(survivor, task.origin, task.source_layout, keyspace, token),
            ConfigCoverage::Known
        );
    }
    assert!(run_to_completion(recovered).is_settled());
}

#[test]
fn rebalance_settings_merge_commutatively_and_reset_on_settling() {
    let (first, fourth) = make_cluster_and_new_member();
    let open = first.with_child(make_child_layout(&first, Change::Add(fourth))).unwrap();
    let (paused, slow) = (open.with_control(Some(true), None), open.with_control(None, Some(7)));
    let both = paused.merge(&slow).unwrap();
    assert_eq!(both, slow.merge(&paused).unwrap());
    assert_eq!(both.control(), both.merge(&slow).unwrap().merge(&paused).unwrap().control());
    // Settings changed while no transition is in progress apply to the next one.
    let ahead = first.with_control(None, Some(7));
    assert_eq!(ahead.merge(&first).unwrap().control().bytes_per_second, Some(7));
    let end = run_to_completion(both.clone());
    assert!(end.is_settled());
    let control = end.control();
    assert_eq!((control.paused, control.bytes_per_second), (false, None));
    assert_eq!(
        end.merge(&both).unwrap().control(),
        control,
        "merging stale settings should change nothing"
    );
}

/// Tests the race in which one node completes a layout transition while an operator pauses that
/// transition on another node.
#[test]
fn late_pause_does_not_affect_next_transition() {
    let (first, fourth) = make_cluster_and_new_member();
    let open = first.with_child(make_child_layout(&first, Change::Add(fourth))).unwrap();
    let paused = open.with_control(Some(true), Some(7));
    let end = run_to_completion(open);
    assert!(end.is_settled());
    for both in [end.merge(&paused).unwrap(), paused.merge(&end).unwrap()] {
        assert_eq!((both.control().paused, both.control().bytes_per_second), (false, None));
    }
    assert!(end.with_control(Some(true), None).merge(&paused).unwrap().control().paused);
}

/// Tests progress reporting during a node replacement, in which the new node fetches every
/// partition and the old node hands off all its data.
#[test]
fn progress_is_monotonic_and_continues_after_the_transfer() {
    let (first, fourth) = make_cluster_and_new_member();
    let removed_uid = first.head().members()[0].uid;
    let changes = [Change::Add(fourth.clone()), Change::Remove { uid: removed_uid, lost: false }];
    let child = first.head().with_changes(&changes, Vec::new(), None).unwrap();
    let mut now = first.with_child(child).unwrap();
    let (op, open) = (now.head().id(), now.clone());
    let mut seen = vec![0.0];
    let mut copied = 0.0;
    let mut observe = |history: &History| {
        if history.is_settled() {
            return true;
        }
        let at = history.layouts().iter().position(|layout| layout.id() == op).unwrap();
        let progress = &history.transitions().compute_progress(|_| KeyspaceSizes::new())[at];
        let (ratio, last) = (progress.ratio(), *seen.last().unwrap());
        assert!(ratio >= last && ratio < 1.0, "{ratio} after {last}: {progress:?}");
        assert_eq!((progress.copies, progress.leaving_nodes.0), (256, 1));
        if progress.copies_done < progress.copies {
            copied = ratio;
        }
        seen.push(ratio);
        false
    };
    for _ in 0..8 {
        for me in now.members().iter().map(|member| member.uid) {
            for tasks in now.transitions().sync_tasks(me).chunks(32) {
                now = now.with_synced(me, tasks);
                observe(&now);
            }
            now = run_transition_steps(&now, me);
            observe(&now);
        }
    }
    assert!(observe(&now));
    // Copies that are fetched but not yet synced count too, and are never counted twice.
    let ratio = |history: &History, fetched: f64| {
        let mut progress =
            history.transitions().compute_progress(|_| KeyspaceSizes::new()).remove(1);
        progress.by_node.get_mut(&fourth.uid).unwrap().report.fetched.copies = fetched;
        progress.ratio()
    };
    assert_eq!([0.0, 128.0, 999.0].map(|fetched| ratio(&open, fetched)), [0.0, 0.475, 0.95]);
    let all = open.with_synced(fourth.uid, &open.transitions().sync_tasks(fourth.uid));
    assert_eq!(ratio(&all, 256.0), ratio(&all, 0.0));
    let steps = seen.windows(2).filter(|pair| pair[0] < pair[1]).count();
    assert_eq!(steps, 256 / 32, "each batch of copies should advance the ratio: {seen:?}");
    assert!(
        (0.951..0.989).contains(seen.last().unwrap()),
        "the later steps should count: {seen:?}"
    );
    assert_eq!(copied, 0.95 * 224.0 / 256.0);
}

#[test]
fn removal_needs_confirmation_from_a_majority_of_remaining_nodes() {
    let first = History::new(sample_layout(&[1; 5], 1));
    let uids: Vec<Uid> = first.head().members().iter().map(|member| member.uid).collect();
    let leave = uids[2..].iter().map(|uid| Change::Remove { uid: *uid, lost: false });
    let leave: Vec<Change> = leave.collect();
    let mut default = first.head().keyspace("default").unwrap().clone();
    (default.n, default.r, default.w) = (2, 1, 2);
    let mut changes = vec![Change::SetKeyspace(default)];
    changes.extend(leave);
    let two =
        first.with_child(first.head().with_changes(&changes, Vec::new(), None).unwrap()).unwrap();
    let received = |at: &[usize]| at.iter().map(|at| uids[*at]).collect::<BTreeSet<Uid>>();
    assert!(
        two.topology().is_removal_confirmed(uids[4], &received(&[0, 1])),
        "both remaining nodes confirm the removal"
    );
    assert!(
        !two.topology().is_removal_confirmed(uids[4], &received(&[0])),
        "one confirmation should not be a majority"
    );
    assert!(
        !two.topology().is_removal_confirmed(uids[4], &received(&[2, 3])),
        "leaving nodes should not count"
    );
    // A node that has not seen the change needs a majority of all the members that it knows.
    assert!(!first.topology().is_removal_confirmed(uids[4], &received(&[0, 1])));
    assert!(first.topology().is_removal_confirmed(uids[4], &received(&[0, 1, 2])));
    assert!(!first.topology().is_removal_confirmed(uids[4], &received(&[])));
}

#[test]
fn concurrently_created_keyspace_syncs_from_both_replica_sets() {
    let first = History::new(sample_layout(&[1; 4], 1));
    let side = |r: u8, w: u8| {
        let made = crate::placement::layout::Keyspace { r, w, ..sample_keyspace("k", 3) };
        first.with_child(make_child_layout(&first, Change::CreateKeyspace(made))).unwrap()
    };
    let (left, right) = (side(2, 2), side(1, 3));
    let both = left.merge(&right).unwrap();
    let id = both.head().keyspace("k").unwrap().id();
    let me = both.head().members()[0].uid;
    let tasks: Vec<SyncTask> =
        both.transitions().sync_tasks(me).into_iter().filter(|task| task.keyspace == id).collect();
    assert!(!tasks.is_empty());
    for task in &tasks {
        let mut from: Vec<LayoutId> =
            task.extra_sources.iter().map(|source| source.source_layout).collect();
        from.push(task.source_layout);
        let made = BTreeSet::from([left.head().id(), right.head().id()]);
        assert_eq!(from.into_iter().collect::<BTreeSet<_>>(), made);
        assert!(task.extra_sources.iter().all(|source| source.needed > 0));
    }
    assert!(
        both.transitions()
            .sync_tasks(me)
            .iter()
            .all(|task| task.keyspace == id || task.extra_sources.is_empty())
    );
    assert!(run_to_completion(both).is_settled());
}

#[test]
fn concurrent_changes_on_many_nodes_converge() {
    // Each node receives the other nodes' changes one at a time, in a different order, and merges
    // them as they arrive.
    let first = History::new(sample_layout(&[1; 3], 1));
    let side = |at: usize| {
        let change = Change::CreateKeyspace(sample_keyspace(&format!("k{at}"), 3));
        first.with_child(make_child_layout(&first, change)).unwrap()
    };
    let nodes = 11;
    let sides: Vec<History> = (0..nodes).map(side).collect();
    let heard = |me: usize| {
        let stride = 1 + me % (nodes - 1); // 11 is prime, so every node is visited once
        let order = (1..nodes).map(|step| (me + step * stride) % nodes);
        order.fold(sides[me].clone(), |all, at| all.merge(&sides[at]).unwrap())
    };
    let mut all = heard(0);
    for me in 1..nodes {
        all = all.merge(&heard(me)).unwrap();
    }
    assert!(all.layouts().len() > 64, "{} layouts", all.layouts().len());
    assert!((0..nodes).all(|me| heard(me).head().id() == all.head().id()));
    assert!(run_to_completion(all).is_settled());
}

#[test]
fn old_replica_no_longer_owns_key_after_transition() {
    let (first, fourth) = make_cluster_and_new_member();
    let next = first.with_child(make_child_layout(&first, Change::Add(fourth.clone()))).unwrap();
    let token = |part: &KeyspacePartition| Token::range(part.1, 8).0;
    let moved = next.transitions().partitions_in_transition().iter().map(token).next().unwrap();
    let old = next.configs(default_keyspace_id(), moved)[0].members.clone();
    let new = next.configs(default_keyspace_id(), moved)[1].members.clone();
    let leaver = *old.iter().find(|uid| !new.contains(uid)).unwrap();
    let foreign =
        |history: &History, uid| history.is_foreign_key(uid, default_keyspace_id(), moved);
    assert!(!foreign(&next, leaver), "the old replica should still serve reads");
    assert!(foreign(&first, fourth.uid) && !foreign(&next, fourth.uid));
    let end = run_to_completion(next);
    assert!(foreign(&end, leaver) && new.iter().all(|uid| !foreign(&end, *uid)));
    // A node cannot tell whether it is a replica in a keyspace that it does not know.
    assert!(!end.is_foreign_key(leaver, KeyspaceId(7), moved));
}

#[test]
fn any_number_of_concurrent_changes_is_merged() {
    let first = History::new(sample_layout(&[1; 3], 1));
    let side = |at: usize| {
        let change = Change::CreateKeyspace(sample_keyspace(&format!("k{at}"), 3));
        first.with_child(make_child_layout(&first, change)).unwrap()
    };
    let sides: Vec<History> = (0..crate::placement::layout::PARENTS_MAX + 4).map(side).collect();
    let all = |order: &mut dyn Iterator<Item = &History>| {
        let first = order.next().unwrap().clone();
        order.fold(first, |all, one| all.merge(one).unwrap())
    };
    let layouts = sides.iter().flat_map(|it| it.layouts().iter().cloned()).collect();
    let settled = first.settled().clone();
    let (marks, left, control) = Default::default();
    let at_once = History::from_parts(layouts, settled, marks, left, control).unwrap();
    assert_eq!(at_once.head().keyspaces().len(), sides.len() + 1);
    let (up, down) = (all(&mut sides.iter()), all(&mut sides.iter().rev()));
    let both = up.merge(&down).unwrap();
    assert_eq!(both, down.merge(&up).unwrap());
    assert_eq!(both.head().keyspaces().len(), sides.len() + 1);
    assert!(run_to_completion(both.merge(&at_once).unwrap()).is_settled());
}

#[test]
fn partition_set_works_at_any_granularity() {
    let mut parts = PartitionSet::default();
    assert!(parts.insert(8, 3) && !parts.insert(8, 3));
    assert!(
        parts.contains(8, 3)
            && parts.contains(9, 6)
            && parts.contains(9, 7)
            && !parts.contains(9, 8)
    );
    assert!(!parts.contains(7, 1), "only half of the partition is in the set");
    assert!(
        parts.insert(9, 4) && parts.contains(9, 4) && !parts.contains(8, 2) && parts.contains(8, 3)
    );
    assert!(parts.insert(8, 2) && parts.contains(7, 1));
    assert_eq!(PartitionSet::from_sorted(9, 4..8), Some(parts));
    assert_eq!(PartitionSet::from_sorted(9, [512]), None);
    assert_eq!(PartitionSet::from_sorted(9, [2, 2]), None);
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Create { node: usize, number: u8 },
    Remove { node: usize, which: usize },
    SetControl { node: usize, paused: bool, rate: Option<u64> },
    RunSteps { node: usize },
    Exchange { from: usize, to: usize },
}

fn arbitrary_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        (0usize..5, 0u8..4).prop_map(|(node, number)| Event::Create { node, number }),
        (0usize..5, 0usize..5).prop_map(|(node, which)| Event::Remove { node, which }),
        (0usize..5, any::<bool>(), prop::option::of(1u64..3))
            .prop_map(|(node, paused, rate)| Event::SetControl { node, paused, rate }),
        (0usize..5).prop_map(|node| Event::RunSteps { node }),
        (0usize..5, 0usize..5).prop_map(|(from, to)| Event::Exchange { from, to }),
        (0usize..5, 0usize..5).prop_map(|(from, to)| Event::Exchange { from, to }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(by_tier(2, 16)))]

    #[test]
    fn random_changes_converge_to_one_layout(
        events in prop::collection::vec(arbitrary_event(), 0..14)
    ) {
        let first = History::new(sample_layout(&[1; 5], 2));
        let uids: Vec<Uid> = first.head().members().iter().map(|member| member.uid).collect();
        let mut nodes = vec![first; 5];
        for event in events {
            match event {
                Event::Create { node, number } => {
                    let change = Change::CreateKeyspace(sample_keyspace(&format!("k{number}"), 1 + number));
                    if let Ok(child) = nodes[node].head().with_changes(&[change], vec![node as u8], None) {
                        nodes[node] = nodes[node].with_child(child).unwrap();
                    }
                }
                Event::Remove { node, which } => {
                    let change = Change::Remove { uid: uids[which], lost: false };
                    if let Ok(child) = nodes[node].head().with_changes(&[change], vec![node as u8], None) {
                        nodes[node] = nodes[node].with_child(child).unwrap();
                    }
                }
                Event::SetControl { node, paused, rate } => {
                    nodes[node] = nodes[node].with_control(Some(paused), rate);
                }
                Event::RunSteps { node } => nodes[node] = run_transition_steps(&nodes[node], uids[node]),
                Event::Exchange { from, to } => {
                    let joined = nodes[to].merge(&nodes[from]).unwrap();
                    prop_assert_eq!(&joined, &nodes[from].merge(&nodes[to]).unwrap());
                    prop_assert_eq!(&joined.merge(&nodes[from]).unwrap(), &joined);
                    prop_assert_eq!(&joined.merge(&nodes[to]).unwrap(), &joined);
                    nodes[to] = joined;
                }
            }
        }
        for round in 0..30 {
            for to in 0..5 {
                for from in 0..5 {
                    nodes[to] = nodes[to].merge(&nodes[from]).unwrap();
                }
            }
            if nodes.iter().all(|it| *it == nodes[0]) && nodes[0].is_settled() {
                return Ok(());
            }
            for node in 0..5 {
                nodes[node] = run_transition_steps(&nodes[node], uids[node]);
            }
            prop_assert!(round < 29, "history did not settle: {} active layouts", nodes[0].layouts().len());
        }
    }
}

fn with_new_keyspace(history: &History, name: &str) -> Result<History, HistoryError> {
    history.with_child(make_child_layout(history, Change::CreateKeyspace(sample_keyspace(name, 3))))
}

#[test]
fn keyspace_creations_have_their_own_limit_and_leave_other_keyspaces_stable() {
    let (first, fourth) = make_cluster_and_new_member();
    let mut history = first.clone();
    for number in 0..KEYSPACE_LAYOUTS_MAX {
        history = with_new_keyspace(&history, &format!("k{number}")).unwrap();
    }
    assert!(matches!(with_new_keyspace(&history, "more"), Err(HistoryError::TooMany { .. })));
    assert_eq!(history.placement_layout_count(), 1);
    assert_eq!(history.stable_origin(default_keyspace_id()), Some(first.head().id()));
    assert_eq!(
        history.stable_origin(KeyspaceId::from_name("k9")),
        Some(history.layouts()[10].id())
    );
    assert!(history.transitions().partitions_in_transition().is_empty());

    let grown =
        history.with_child(make_child_layout(&history, Change::Add(fourth.clone()))).unwrap();
    assert_eq!(grown.stable_origin(default_keyspace_id()), None);
    let own = grown.transitions().partitions_in_transition_of(fourth.uid);
    assert!(!own.is_empty() && own == grown.transitions().partitions_in_transition());
    assert_eq!(grown.transitions().released_partition_count(first.head().members()[0].uid), 0);
}

#[test]
#[ignore = "slow without optimizations; .ci/run runs this test"]
fn long_concurrent_histories_merge_and_settle() {
    let first = History::new(sample_layout(&[1, 1, 1], 1));
    let [left, right] = ["left", "right"].map(|side| {
        let create = |history, number| with_new_keyspace(&history, &format!("{side}{number}"));
        (0..100).try_fold(first.clone(), create).unwrap()
    });
    let merged = left.merge(&right).unwrap();
    assert_eq!(merged, right.merge(&left).unwrap());
    assert_eq!((merged.layouts().len(), merged.head().keyspaces().len()), (202, 201));
    for name in ["default", "left0", "right99"] {
        assert_eq!(merged.configs(KeyspaceId::from_name(name), Token(7)).len(), 1, "{name}");
    }
    assert!(run_to_completion(merged).is_settled());
}
