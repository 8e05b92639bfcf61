//! Tests the guards of automatic re-replication.

use kvd_core::health::rereplication::{Guard, Observation, RegionOutage, is_confirmed};
use kvd_core::placement::history::History;
use kvd_core::placement::layout::samples::{sample_keyspace, sample_layout};
use kvd_core::placement::layout::{Change, Keyspace, OutageChange};

fn start(members: usize, zones: usize) -> History {
    History::new(sample_layout(&vec![1; members], zones).into_ordered().unwrap())
}

/// Checks the first of the members in `down`.
fn check(history: &History, down: &[&str]) -> Result<(), Guard> {
    let down = Vec::from_iter(down.iter().map(|name| history.head().member_named(name).unwrap()));
    RegionOutage::new(history, down[0], &down.iter().map(|it| it.uid).collect())
        .check_out(down[0], 0)
}

#[test]
fn each_guard_prevents_the_change() {
    assert_eq!(check(&start(20, 10), &["n0", "n1"]), Ok(()));
    assert_eq!(check(&start(20, 10), &["n0", "n10"]), Err(Guard::ZoneDown("z0".into())));
    assert!(matches!(check(&start(19, 1), &["n0", "n1"]), Err(Guard::TooManyDown { .. })));
    assert_eq!(check(&start(3, 1), &["n0"]), Err(Guard::TooFewNodes("default".into())));
    assert_eq!(check(&start(5, 3), &["n2"]), Err(Guard::TooFewZones("default".into())));
    assert_eq!(check(&start(5, 1).with_control(Some(true), None), &["n0"]), Err(Guard::Paused));

    let first = start(20, 1);
    let with = |changes: &[Change]| {
        first.with_child(first.head().with_changes(changes, Vec::new(), None).unwrap()).unwrap()
    };
    let all = Change::CreateKeyspace(Keyspace { w: 3, ..sample_keyspace("all", 3) });
    assert_eq!(check(&with(&[all]), &["n0"]), Err(Guard::Quorum("all".into())));
    let [avoided, uid] = ["n0", "n1"].map(|name| first.head().member_named(name).unwrap().uid);
    let running = with(&[
        Change::Outage(OutageChange::MarkOut { uid, now_ms: 1 }),
        Change::Avoid([avoided].into()),
    ]);
    assert_eq!(check(&running, &["n0"]), Err(Guard::Busy));
}

#[test]
fn outage_needs_a_majority_of_the_neighbors_and_no_objection() {
    let [long, short] = [10, 9].map(|for_ms| Observation::Down { for_ms });
    assert!(is_confirmed(long, &[long, long, short], 3));
    assert!(!is_confirmed(long, &[long, long, short], 4));
    assert!(!is_confirmed(long, &[long, long, Observation::Up { for_ms: 0 }], 3));
}
