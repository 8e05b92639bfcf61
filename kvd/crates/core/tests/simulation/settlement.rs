//! Scripted histories in which layouts settle while members are absent.

use kvd_core::health::availability::NodeStates;
use kvd_core::health::safety::estimate_data_loss;
use kvd_core::id::{KeyspaceId, LayoutId, Uid};
use kvd_core::placement::history::{
    ConfigCoverage, Exemptions, History, HistoryError, PAST_LAYOUTS_MAX, WaitReason,
};
use kvd_core::placement::holders::find_holders;
use kvd_core::placement::layout::samples::{sample_keyspace, sample_layout};
use kvd_core::placement::layout::{
    Change, ConflictPolicy, KEYSPACES_MERGED_MAX, Keyspace, Layout, Member, Mode, OutageChange,
    ProvisionalChange,
};
use proto_base::token::Token;
use std::collections::BTreeSet;

fn keyspace() -> KeyspaceId {
    KeyspaceId::from_name("default")
}

/// Returns a settled history with a limit of one fallback, and its members.
fn start(members: usize) -> (History, Vec<Uid>) {
    let layout = sample_layout(&vec![1; members], 1);
    let layout = layout
        .with_changes(&[Change::StartChain, Change::FallbacksMax(Some(1))], Vec::new(), None)
        .unwrap();
    let uids = layout.members().iter().map(|it| it.uid).collect();
    (History::new(layout), uids)
}

fn change(history: &History, changes: &[Change]) -> History {
    history.with_child(history.head().with_changes(changes, Vec::new(), None).unwrap()).unwrap()
}

fn reweight(history: &History, uid: Uid, weight: u32) -> Change {
    Change::Set(Member { weight, ..history.head().member(uid).unwrap().clone() })
}

fn mark_out(uid: Uid) -> Change {
    Change::Outage(OutageChange::MarkOut { uid, now_ms: 1 })
}

/// Lets the live members take every step that they can, and then settles the history if possible.
fn advance(mut history: History, absent: &[Uid]) -> History {
    let live =
        Vec::from_iter(history.iter_members().map(|it| it.uid).filter(|it| !absent.contains(it)));
    for &uid in live.iter().cycle().take(3 * live.len()) {
        let mut tasks = history.transitions().sync_tasks(uid);
        tasks.retain(|task| {
            task.candidates.iter().filter(|it| live.contains(it)).count() >= task.needed
        });
        history = history.with_synced(uid, &tasks).with_handoff_report(uid);
        history = history.with_closed(uid).unwrap_or(history);
    }
    history
        .settle(1, &Exemptions { absent: absent.iter().copied().collect(), skips_handoffs: false });
    history
}

fn tokens() -> impl Iterator<Item = Token> {
    (0..512).map(|partition| Token::range(partition, 9).0)
}

fn held_by(history: &History, uid: Uid) -> BTreeSet<Token> {
    tokens()
        .filter(|it| find_holders(history.head(), keyspace(), *it).unwrap().contains(&uid))
        .collect()
}

fn queried_at(history: &History, uid: Uid) -> BTreeSet<Token> {
    assert!(history.is_settled());
    tokens()
        .filter(|it| {
            history.holders().find_tombstone_holders(keyspace(), *it).unwrap().contains(&uid)
        })
        .collect()
}

#[test]
fn prediction_matches_the_outcome_for_every_quorum() {
    for (r, w) in (1..=3).flat_map(|r| (1..=3).map(move |w| (r, w))) {
        let (first, uids) = start(5);
        let quorum = Change::SetKeyspace(Keyspace {
            r,
            w,
            ..first.head().keyspace("default").unwrap().clone()
        });
        let next = change(&advance(change(&first, &[quorum]), &[]), &[mark_out(uids[0])]);
        let must_wait = w == 3 || (r, w) == (3, 1);
        assert_eq!(
            next.settlement().find_wait_reason(uids[0], &[uids[0]].into()).is_some(),
            must_wait,
            "R={r} W={w}"
        );
        assert_eq!(!advance(next, &uids[..1]).is_settled(), must_wait, "R={r} W={w}");
    }
}

#[test]
fn stale_coordinator_is_rejected_before_and_after_settlement() {
    let (first, uids) = start(5);
    let token = Token::range(first.partitions_of(uids[0], keyspace())[0], first.partition_bits()).0;
    let next = change(&first, &[mark_out(uids[0])]);
    for history in [advance(next.clone(), &uids[..1]), next] {
        assert_eq!(
            history.fencing().check_write(first.head().id(), &[], keyspace(), token),
            ConfigCoverage::Stale
        );
    }
}

#[test]
fn former_holder_is_queried_until_it_reports() {
    let (first, uids) = start(8);
    let mut history = advance(change(&first, &[mark_out(uids[0])]), &uids[..1]);
    history = advance(change(&history, &[reweight(&history, uids[1], 2)]), &uids[..1]);
    assert_eq!(queried_at(&history, uids[0]), held_by(&first, uids[0]));
    let reported = history.clone().with_handoff_report(uids[0]);
    assert!(queried_at(&history.merge(&reported).unwrap(), uids[0]).is_empty());
}

#[test]
fn holder_under_a_pruned_intermediate_layout_is_still_queried() {
    let (first, uids) = start(8);
    let intermediate = change(&first, &[reweight(&first, uids[0], 2)]);
    let last = advance(change(&intermediate, &[mark_out(uids[0])]), &uids[..1]);
    assert!(queried_at(&last, uids[0]).is_superset(&held_by(&intermediate, uids[0])));
}

#[test]
fn handoff_report_does_not_cover_partitions_that_were_regained() {
    let (first, uids) = start(8);
    let reported = change(&first, &[mark_out(uids[0])]).with_handoff_report(uids[0]);
    let regained =
        change(&reported, &[Change::Outage(OutageChange::MarkIn { uid: uids[0], now_ms: 2 })]);
    let last = advance(change(&regained, &[mark_out(uids[0])]), &uids[..1]);
    assert!(queried_at(&last, uids[0]).is_superset(&held_by(&regained, uids[0])));
}

#[test]
fn new_fallback_stores_nothing_until_a_previous_holder_knows_it() {
    let (first, _) = start(12);
    let old = find_holders(first.head(), keyspace(), Token(0)).unwrap();
    let next = change(&first, &[Change::FallbacksMax(Some(2))]);
    let new = find_holders(next.head(), keyspace(), Token(0)).unwrap().pop().unwrap();
    assert!(!advance(next.clone(), &old).holders().may_store(new, keyspace(), Token(0)));
    assert!(advance(next, &old[1..]).holders().may_store(new, keyspace(), Token(0)));
}

#[test]
fn copy_from_before_a_dead_removal_is_rejected_before_the_removal_settles() {
    let (first, uids) = start(5);
    let next = change(&first, &[Change::Remove { uid: uids[0], lost: true }]);
    assert!(next.fencing().predates_dead_removal(keyspace(), first.head().depth()));
    assert!(!change(&next, &[]).fencing().predates_dead_removal(keyspace(), next.head().depth()));
}

#[test]
fn layout_does_not_settle_with_an_empty_replica() {
    let (first, uids) = start(5);
    let grow = reweight(&first, uids[0], 2);
    let blocked = advance(change(&first, std::slice::from_ref(&grow)), &uids[..1]);
    assert_eq!(
        blocked.settlement().find_wait_reason(uids[0], &[uids[0]].into()),
        Some(WaitReason::NewReplica(keyspace()))
    );
    let deferred = advance(change(&first, &[grow, Change::Avoid([uids[0]].into())]), &uids[..1]);
    assert!(deferred.is_settled() && deferred.head().outage(uids[0]).has_deferred_moves);
}

#[test]
fn partitions_without_a_quorum_stay_in_place() {
    let (first, uids) = start(8);
    let grow = reweight(&first, uids[7], 2);
    assert!(!advance(change(&first, std::slice::from_ref(&grow)), &uids[..2]).is_settled());
    assert!(
        advance(change(&first, &[grow, Change::Avoid([uids[0], uids[1]].into())]), &uids[..2])
            .is_settled()
    );
}

#[test]
#[ignore = "slow without optimizations; .ci/run runs this test"]
fn ancestor_is_replaced_and_other_branch_is_rejected_after_any_number_of_changes() {
    let (first, uids) = start(3);
    let majority = change(&first, &[]);
    let mut recovered =
        first.with_child(Layout::clone(majority.head()).into_recovery().unwrap()).unwrap();
    for _ in 0..PAST_LAYOUTS_MAX + 4 {
        assert_eq!(majority.merge(&recovered), Err(HistoryError::Diverged));
        recovered = advance(change(&recovered, &[]), &uids[..1]);
    }
    assert_eq!(first.merge(&recovered).unwrap(), recovered);
    assert_eq!(recovered.merge(&first).unwrap(), recovered);
}

#[test]
fn marker_needs_every_member() {
    let marker = change(&History::new(sample_layout(&[1; 3], 1)), &[Change::StartChain]);
    let absent = [marker.head().members()[0].uid];
    assert!(!advance(marker.clone(), &absent).is_ordered());
    assert!(advance(marker, &[]).is_ordered());
}

#[test]
fn layout_with_outage_records_round_trips_and_survives_corruption() {
    let (first, uids) = start(4);
    let hold = Change::Outage(OutageChange::Hold { uid: uids[1], until_ms: 9 });
    let history = change(&first, &[mark_out(uids[0]), hold, Change::Resolve(LayoutId(5))]);
    let bytes = history.head().encode();
    assert_eq!(Layout::decode(&bytes).unwrap(), **history.head());
    for bit in 0..300 * 8 {
        let mut corrupt = bytes.clone();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        assert!(Layout::decode(&corrupt).ok().is_none_or(|it| it.encode() == corrupt));
    }
}

#[test]
fn recreated_keyspace_gets_a_new_id_after_its_drop_was_forgotten() {
    let create_and_drop = |name: &str| {
        [
            Change::CreateKeyspace(sample_keyspace(name, 3)),
            Change::DropKeyspace(KeyspaceId::from_name(name)),
        ]
    };
    let dropped = change(&start(3).0, &create_and_drop("old"));
    let others =
        (0..KEYSPACES_MERGED_MAX).flat_map(|number| create_and_drop(&format!("k{number}")));
    let forgotten = change(&dropped, &Vec::from_iter(others));
    let recreated = forgotten.head().with_keyspace(sample_keyspace("old", 3)).unwrap();
    assert_ne!(recreated.keyspace("old").unwrap().id(), KeyspaceId::from_name("old"));
}

#[test]
fn removing_an_absent_former_replica_as_dead_reports_the_loss() {
    for limit in [None, Some(1)] {
        let (first, uids) = start(5);
        let weak = Keyspace { r: 1, w: 1, ..first.head().keyspace("default").unwrap().clone() };
        let first =
            advance(change(&first, &[Change::SetKeyspace(weak), Change::FallbacksMax(limit)]), &[]);
        let moved = advance(change(&first, &[mark_out(uids[0])]), &uids[..1]);
        assert!(moved.is_settled());
        let up = BTreeSet::from_iter(uids[1..].iter().copied());
        let states = NodeStates { read_eligible: up.clone(), up, ..NodeStates::default() };
        let count_at_risk = |history: &History| {
            estimate_data_loss(history, keyspace(), &states, &[uids[0]].into(), &[].into())
                .below_quorum
        };
        assert!(count_at_risk(&moved) >= count_at_risk(&first).max(1));
        assert_eq!(count_at_risk(&moved.with_handoff_report(uids[0])), 0);
    }
}

#[test]
fn provisional_change_that_outlives_the_resolution_records_keeps_its_keyspace() {
    let (first, _) = start(3);
    let default = first.head().keyspace("default").unwrap().clone();
    let changes = [
        Change::CreateKeyspace(Keyspace { name: "new".into(), ..default.clone() }),
        Change::SetKeyspace(Keyspace { ttl_ms: 1000, ..default }),
    ];
    let pending = ProvisionalChange::new(LayoutId(u128::MAX), first.head(), &changes, Vec::new());
    let later = change(&first, &Vec::from_iter((0..1024).map(|id| Change::Resolve(LayoutId(id)))));
    let effective =
        std::sync::Arc::new(later.clone().with_provisional(pending.clone())).effective(None);
    let created = effective.head().keyspace("new").unwrap();
    assert_eq!(effective.head().keyspace("default"), first.head().keyspace("default"));

    // The change may have been applied before, and its keyspace may have been dropped since.
    let applied = change(&later, &[Change::CreateKeyspace(created.clone())]);
    assert_eq!(pending.keyspaces_for(applied.head()), []);
    let dropped = change(&applied, &[Change::DropKeyspace(created.id())]);
    assert_eq!(pending.keyspaces_for(dropped.head()), []);
}

fn create_locks() -> (Change, KeyspaceId) {
    let conflicts = ConflictPolicy::Linearizable;
    let locks = Keyspace { conflicts, mode: Mode::Strict, ..sample_keyspace("locks", 3) };
    let id = locks.id();
    (Change::CreateKeyspace(locks), id)
}

/// Returns the tokens whose tombstones cannot be collected without `uid`.
fn awaiting(history: &History, keyspace: KeyspaceId, uid: Uid) -> BTreeSet<Token> {
    let holders = |token| history.holders().find_tombstone_holders(keyspace, token);
    tokens().filter(|token| holders(*token).is_none_or(|it| it.contains(&uid))).collect()
}

fn owned_by(history: &History, keyspace: KeyspaceId, uid: Uid) -> BTreeSet<Token> {
    tokens().filter(|token| history.holders().may_store(uid, keyspace, *token)).collect()
}

#[test]
fn linearizable_tombstones_wait_only_for_replicas_and_former_replicas() {
    for limit in [None, Some(1)] {
        let ((first, uids), (create, locks)) = (start(6), create_locks());
        let created = change(&first, &[create, Change::FallbacksMax(limit)]);
        let created = advance(created.with_former_replicas_tracked().unwrap(), &[]);
        let (absent, owned) = (uids[0], owned_by(&created, locks, uids[0]));
        assert_eq!((owned.len(), &awaiting(&created, locks, absent)), (256, &owned));

        // Later layouts inherit the record.
        let out = advance(change(&created, &[mark_out(absent)]), &[absent]);
        let later = advance(change(&out, &[reweight(&out, uids[1], 2)]), &[absent]);
        assert!(later.is_settled() && owned_by(&later, locks, absent).is_empty());
        assert_eq!(awaiting(&later, locks, absent), owned);
        assert!(later.holders().needs_handoff_report(absent));
        let reported = later.merge(&later.clone().with_handoff_report(absent)).unwrap();
        assert!(awaiting(&reported, locks, absent).is_empty());

        let recovery = later.head().with_changes(&[], Vec::new(), None).unwrap();
        let recovered = later.with_child(recovery.into_recovery().unwrap()).unwrap();
        assert!(awaiting(&recovered, locks, absent).len() > owned.len());
    }
}

#[test]
fn member_of_an_upgraded_cluster_may_store_any_linearizable_key_until_it_reports() {
    let ((first, uids), (create, locks)) = (start(6), create_locks());
    let untracked = advance(change(&first, &[create, Change::FallbacksMax(None)]), &[]);
    let tracked = untracked.with_former_replicas_tracked().unwrap();
    let reported = tracked.clone().with_handoff_report(uids[0]);
    assert_eq!(reported.with_former_replicas_tracked(), None);
    for other in [untracked, tracked] {
        assert_eq!(awaiting(&other, locks, uids[0]).len(), tokens().count());
        for merged in [other.merge(&reported), reported.merge(&other)].map(Result::unwrap) {
            assert_eq!(awaiting(&merged, locks, uids[0]), owned_by(&merged, locks, uids[0]));
            assert_eq!(awaiting(&merged, locks, uids[1]).len(), tokens().count());
        }
    }
}
