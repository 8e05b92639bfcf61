//! Example-based and property tests for layouts and layout changes.

use super::encoding::MAGIC;
use super::limits::{VERSION, VERSION_PLAIN};
use super::name::is_valid_address;
use super::samples::{sample_keyspace, sample_layout, sample_members};
use super::*;
use crate::placement::table::EMPTY;
use crate::value::Codec;
use proptest::prelude::*;
use test_support::tier::by_tier;

fn make_three_node_layout() -> Layout {
    sample_layout(&[1, 2, 3], 3)
}

fn make_initial_layout(members: Vec<Member>) -> Result<Layout, LayoutError> {
    Layout::genesis("test", members, sample_keyspace(DEFAULT_KEYSPACE, 3))
}

fn validation_error_for_keyspace_change(change: impl FnOnce(&mut Keyspace)) -> String {
    let mut default = sample_keyspace(DEFAULT_KEYSPACE, 3);
    change(&mut default);
    let refused = Layout::genesis("test", sample_members(&[1; 3], 1, 0), default);
    refused.unwrap_err().to_string()
}

fn validation_error_for_member_change(change: impl FnOnce(&mut Member)) -> String {
    let mut members = sample_members(&[1; 3], 1, 0);
    change(&mut members[0]);
    make_initial_layout(members).unwrap_err().to_string()
}

/// Returns `layout` with its zone spread setting reset to the default that applies to older
/// encodings.
fn with_legacy_spread(layout: Layout) -> Layout {
    Layout { spread: LEGACY_SPREAD, ..layout }.finalize().unwrap()
}

fn merge_layouts(a: &Layout, b: &Layout) -> Layout {
    Layout::merge(&[a, b]).unwrap()
}

#[test]
fn initial_layout_is_complete() {
    let layout = make_three_node_layout();
    assert_eq!((layout.depth(), layout.parents()), (1, &[][..]));
    assert_eq!(layout.keyspace("default").unwrap().stamp, 1);
    assert_eq!(layout.copies_by_slot(&TableKey::with_n(3)), [256; 3]);
    assert!(
        layout.fair_shares(&TableKey::with_n(3)).iter().all(|fair| fair.load_ppm(256) == 1_000_000)
    );
    for (slot, member) in layout.members().iter().enumerate() {
        assert_eq!(layout.member(member.uid), Some(member));
        assert_eq!(layout.member_named(&member.name), Some(member));
        assert_eq!(layout.slot(member.uid), Some(slot as u16));
    }
    let partition = layout.partition_of(Token(u128::MAX));
    assert_eq!((partition, layout.replicas(&TableKey::with_n(3), partition).count()), (255, 3));
}

#[test]
fn member_order_does_not_affect_layout_id() {
    let mut members = sample_members(&[1, 2, 3, 4], 2, 0);
    let layout = make_initial_layout(members.clone()).unwrap();
    members.reverse();
    assert_eq!(make_initial_layout(members).unwrap().id(), layout.id());
}

#[test]
fn validation_errors_state_the_allowed_range() {
    assert_eq!(
        validation_error_for_keyspace_change(|k| k.w = 4),
        "W=4 exceeds N=3 in keyspace default"
    );
    assert_eq!(
        validation_error_for_keyspace_change(|k| k.r = 4),
        "R=4 exceeds N=3 in keyspace default"
    );
    assert_eq!(
        validation_error_for_keyspace_change(|k| k.r = 0),
        "invalid R=0 for keyspace default: must be between 1 and N=3"
    );
    assert_eq!(
        validation_error_for_keyspace_change(|k| k.w = 0),
        "invalid W=0 for keyspace default: must be between 1 and N=3"
    );
    assert_eq!(
        validation_error_for_keyspace_change(|k| k.n = 8),
        "invalid N=8 for keyspace default: must be between 1 and 7"
    );
    let needs = "keyspace default with N=4 needs 4 nodes, but the cluster has 3";
    assert_eq!(validation_error_for_keyspace_change(|k| k.n = 4), needs);
    let limit =
        "invalid value size limit of 0 bytes for keyspace default: must be between 1 and 8388608";
    assert_eq!(validation_error_for_keyspace_change(|k| k.value_bytes_max = 0), limit);
    assert_eq!(
        validation_error_for_keyspace_change(|k| k.name = "x".into()),
        "every cluster must have a keyspace named `default`"
    );
    let name = "invalid keyspace name `a b`: must be 1 to 64 characters from A-Z a-z 0-9 . _ -";
    assert_eq!(validation_error_for_keyspace_change(|k| k.name = "a b".into()), name);
    assert_eq!(validation_error_for_member_change(|m| m.weight = 0), {
        let name = &sample_members(&[1; 3], 1, 0)[0].name;
        format!("invalid weight 0 for node {name}: must be between 1 and 1000000")
    });
    assert_eq!(make_initial_layout(Vec::new()).unwrap_err(), LayoutError::NoMembers);
    let many = make_initial_layout(sample_members(&vec![1; MEMBERS_MAX + 1], 1, 0)).unwrap_err();
    assert_eq!(many.to_string(), "too many members: 32769 exceeds the limit of 32768");
}

#[test]
fn members_must_have_unique_uid_name_and_address() {
    let all = sample_members(&[1; 3], 1, 0);
    let last = all[2].clone();
    let same_uid = validation_error_for_member_change(|member| member.uid = last.uid);
    assert_eq!(same_uid, format!("two members have the same uid: {}", last.uid));
    let same_name = validation_error_for_member_change(|member| member.name = last.name.clone());
    assert_eq!(same_name, format!("two members have the same name: {}", last.name));
    let same_address =
        validation_error_for_member_change(|member| member.address = last.address.clone());
    assert_eq!(same_address, format!("two members have the same address: {}", last.address));
}

#[test]
fn address_must_have_host_and_port() {
    for address in ["a:1", "node-1.example:7400", "10.0.0.1:65535", "[::1]:7400"] {
        assert!(is_valid_address(address), "{address}");
    }
    let long = format!("{}:7400", "a".repeat(251));
    let bad = ["", "a", ":1", "a:", "a:0", "a:+1", "a:65536", "a b:1", "::1:7400", "[]:1", "é:1"];
    for address in bad.into_iter().chain([long.as_str()]) {
        assert!(!is_valid_address(address), "{address}");
    }
}

#[test]
fn adding_a_keyspace_creates_a_child_layout() {
    let first = make_three_node_layout();
    let child = first.with_keyspace(sample_keyspace("logs", 2)).unwrap();
    assert_eq!((child.depth(), child.parents()), (2, &[first.id()][..]));
    assert_eq!(child.keyspace("logs").unwrap().stamp, 2);
    assert_eq!(
        child.tables().keys().collect::<Vec<_>>(),
        [&TableKey::with_n(2), &TableKey::with_n(3)]
    );
    assert_eq!(child.row(&TableKey::with_n(3), 7), first.row(&TableKey::with_n(3), 7));
    assert_ne!(child.id(), first.id());
    let again = child.with_keyspace(sample_keyspace("logs", 1)).unwrap_err();
    assert_eq!(again, LayoutError::KeyspaceExists { name: "logs".into() });
}

#[test]
fn keyspace_limit_applies_to_creation_but_not_to_merges() {
    let fill = |side: &str| {
        let mut layout = make_three_node_layout();
        for i in 1..KEYSPACES_MAX {
            layout = layout.with_keyspace(sample_keyspace(&format!("{side}{i}"), 3)).unwrap();
        }
        layout
    };
    let (left, right) = (fill("left"), fill("right"));
    let full = left.with_keyspace(sample_keyspace("more", 3)).unwrap_err();
    assert_eq!(full.to_string(), "too many keyspaces: 257 exceeds the limit of 256");
    let both = merge_layouts(&left, &right);
    assert_eq!(both.keyspaces().len(), 2 * KEYSPACES_MAX - 1);
    assert_eq!(Layout::decode(&both.encode()).unwrap(), both);
}

#[test]
fn corrupt_encoding_is_rejected_with_a_specific_error() {
    let bytes = with_legacy_spread(make_three_node_layout()).encode();
    let error = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = bytes.clone();
        change(&mut bytes);
        Layout::decode(&bytes).unwrap_err()
    };
    assert_eq!(error(&|b| b[0] = b'X'), LayoutError::Magic);
    assert_eq!(error(&|b| b[4] = VERSION + 1), LayoutError::Version { found: VERSION + 1 });
    assert_eq!(error(&|b| b[4] = 0), LayoutError::Version { found: 0 });
    assert_eq!(error(&|b| b.push(0)), LayoutError::Trailing { bytes: 1 });
    assert!(matches!(error(&|b| b.truncate(b.len() - 1)), LayoutError::Truncated { .. }));
    let depth_zero = LayoutError::Depth { depth: 0, parents: 0 };
    assert_eq!(error(&|b| b[13] = 0), depth_zero);
    let bits = 4 + 1 + 1 + 8 + 1 + "test".len();
    assert_eq!(error(&|b| b[bits] = 7), LayoutError::PartitionBits { found: 7 });
    assert_eq!(error(&|b| b[bits] = 21), LayoutError::PartitionBits { found: 21 });
    assert_eq!(error(&|b| b[bits + 1..][..2].fill(0)), LayoutError::NoMembers);
    let crowd = error(&|b| b[bits + 1..][..2].fill(0xff));
    assert_eq!(crowd, LayoutError::TooManyMembers { found: 65535 });
    let twice = error(&|b| {
        let end = b.len();
        b.copy_within(end - 2..end, end - 4);
    });
    assert!(matches!(twice, LayoutError::Row { n: 3, partition: 255, .. }), "{twice}");
    let nobody = error(&|b| *b.last_mut().unwrap() = 3);
    assert!(matches!(nobody, LayoutError::Row { .. }), "{nobody}");
}

fn with_compression(keyspace: Keyspace, number: usize) -> Keyspace {
    let compression = [None, Some(Codec::Lz4), Some(Codec::Zstd)][number % 3];
    Keyspace { compression, ..keyspace }
}

#[test]
fn layout_uses_the_oldest_sufficient_version() {
    let newest = make_three_node_layout().with_keyspace(sample_keyspace("k", 1)).unwrap();
    assert_eq!(newest.encode()[4], 3, "the zone spread should require version 3");
    let plain = with_legacy_spread(newest);
    assert_eq!(plain.encode()[4], 1);
    assert_eq!(Layout::decode(&plain.encode()).unwrap(), plain);
    let lz4 = make_three_node_layout()
        .with_keyspace(with_compression(sample_keyspace("k", 1), 1))
        .unwrap();
    let lz4 = with_legacy_spread(lz4);
    let mut bytes = lz4.encode();
    assert_eq!(bytes[4], 2);
    // Find the encoding of keyspace `k`: name, N, R, W and mode, followed by the compression byte.
    let k = bytes.windows(6).position(|bytes| bytes == b"\x01k\x01\x01\x01\x00").unwrap();
    bytes[k + 6] = 3;
    let unknown = LayoutError::Compression { keyspace: "k".into(), found: 3 };
    assert_eq!(Layout::decode(&bytes), Err(unknown));
    bytes[k + 6] = 0;
    assert_eq!(Layout::decode(&bytes), Err(LayoutError::NonCanonicalVersion { found: 2 }));
}

/// Returns a layout with three nodes in the default region, which is renamed to `eu`, and two in
/// `us`. The keyspace `both` has two replicas in each.
fn make_two_region_layout() -> Layout {
    let (us, mut both) = (RegionId::new("us"), sample_keyspace("both", 2));
    both.set_regions(vec![(us.clone(), 2), (RegionId::DEFAULT, 2)], false);
    let added = sample_members(&[1; 5], 2, 50).into_iter().filter(|it| it.name.as_str() > "n2");
    let mut changes =
        Vec::from_iter(added.map(|it| Change::Add(Member { region: us.clone(), ..it })));
    changes.extend([Change::RenameDefaultRegion("eu".into()), Change::CreateKeyspace(both)]);
    make_three_node_layout().with_changes(&changes, Vec::new(), None).unwrap()
}

#[test]
fn replicas_stay_in_their_regions_and_a_new_region_moves_no_other_data() {
    let (before, after) = (make_three_node_layout(), make_two_region_layout());
    let (plain, both) = (TableKey::with_n(3), after.keyspace("both").unwrap().table());
    assert_eq!(before.partitions(), after.partitions());
    for partition in 0..after.partitions() {
        assert!(before.replicas(&plain, partition).eq(after.replicas(&plain, partition)));
        let regions = after.replicas(&both, partition).map(|it| after.region_name(&it.region));
        assert_eq!(Vec::from_iter(regions), ["us", "us", "eu", "eu"]);
    }
    assert_eq!(Layout::decode(&after.encode()).unwrap(), after);
}

#[test]
fn a_region_keeps_enough_nodes_for_its_replicas() {
    let layout = make_two_region_layout();
    let remove = Change::Remove { uid: layout.member_named("n4").unwrap().uid, lost: false };
    let error = layout.with_changes(&[remove], Vec::new(), None).unwrap_err();
    assert_eq!(
        error.to_string(),
        "keyspace both needs 2 nodes in region us, but the region would have 1"
    );
}

#[test]
fn merge_keeps_a_region_that_a_concurrently_created_keyspace_needs() {
    let change = |layout: &Layout, changes: &[Change]| {
        layout.with_changes(changes, Vec::new(), None).unwrap()
    };
    let (us, with_both) = (RegionId::new("us"), make_two_region_layout());
    let base =
        change(&with_both, &[Change::DropKeyspace(with_both.keyspace("both").unwrap().id())]);
    let mut private = sample_keyspace("private", 2);
    private.set_regions(vec![(us.clone(), 2)], false);
    let created = change(&base, &[Change::CreateKeyspace(private.clone())]);
    let removals =
        base.members_in(&us).into_iter().map(|it| Change::Remove { uid: it.uid, lost: false });
    let removed = change(&base, &Vec::from_iter(removals));
    let merged = Layout::merge(&[&created, &removed]).unwrap();
    assert_eq!(merged.keyspace("private").unwrap().regions, private.regions);
    assert_eq!(merged.members(), base.members());
    assert_eq!(Layout::merge(&[&removed, &created]).unwrap(), merged);
    // A keyspace that the removing side dropped does not keep its region.
    let drop_private = Change::DropKeyspace(created.keyspace("private").unwrap().id());
    let removals =
        base.members_in(&us).into_iter().map(|it| Change::Remove { uid: it.uid, lost: false });
    let removed = change(&created, &Vec::from_iter(removals.chain([drop_private])));
    let unrelated = change(&created, &[Change::Spread(1)]);
    assert!(Layout::merge(&[&removed, &unrelated]).unwrap().members_in(&us).is_empty());
}

#[test]
fn layout_with_more_than_255_tables_round_trips() {
    let region = |index: usize| RegionId::new(&format!("r{index}"));
    let added = sample_members(&[1; 20], 1, 50).into_iter().enumerate().map(|(index, member)| {
        let (name, address) = (format!("m{index}"), format!("m{index}:1"));
        Change::Add(Member { name, address, region: region(index), ..member })
    });
    let pairs = (0..20).flat_map(|a| (0..20).map(move |b| (a, b))).filter(|(a, b)| a != b);
    let created = pairs.take(KEYSPACES_MAX - 1).map(|(a, b)| {
        let mut keyspace = sample_keyspace(&format!("k{a}-{b}"), 1);
        keyspace.set_regions(vec![(region(a), 1), (region(b), 1)], false);
        Change::CreateKeyspace(keyspace)
    });
    let changes = Vec::from_iter(added.chain(created));
    let layout = make_three_node_layout().with_changes(&changes, Vec::new(), None).unwrap();
    assert_eq!(layout.tables().len(), 256);
    assert_eq!(Layout::decode(&layout.encode()).unwrap(), layout);
}

#[test]
fn every_bit_flip_is_rejected_or_changes_the_id() {
    let layout = make_three_node_layout().with_keyspace(sample_keyspace("k", 1)).unwrap();
    assert_bit_flips_are_detected(
        &layout.with_keyspace(with_compression(sample_keyspace("z", 1), 2)).unwrap(),
    );
    assert_bit_flips_are_detected(&make_two_region_layout());
}

fn assert_bit_flips_are_detected(layout: &Layout) {
    let mut bytes = layout.encode();
    for bit in (0..bytes.len() * 8).step_by(by_tier(61, 1)) {
        bytes[bit / 8] ^= 1 << (bit % 8);
        if let Ok(other) = Layout::decode(&bytes) {
            assert_ne!(other.id(), layout.id(), "bit {bit}");
            assert_eq!(other.encode(), bytes, "bit {bit}");
        }
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
}

proptest! {
    #[test]
    fn encoding_round_trips(
        weights in prop::collection::vec(1u32..=WEIGHT_MAX, 5..20),
        zones in 1usize..6,
        copies in prop::collection::vec(1u8..=5, 0..4),
    ) {
        let mut layout = sample_layout(&weights, zones);
        for (i, &n) in copies.iter().enumerate() {
            let mut keyspace = with_compression(sample_keyspace(&format!("k{i}"), n), i + usize::from(n));
            if i % 2 == 0 {
                keyspace.mode = Mode::Strict;
                keyspace.ttl_ms = u64::from(n) / 3;
            }
            if n % 4 == 0 {
                keyspace.conflicts = ConflictPolicy::LastWriteWins;
            }
            layout = layout.with_keyspace(keyspace).unwrap();
        }
        let decoded = Layout::decode(&layout.encode()).unwrap();
        prop_assert_eq!(decoded.id(), layout.id());
        prop_assert_eq!(decoded, layout);
    }

    #[test]
    fn random_bytes_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(Layout::decode(&bytes).is_err());
        for version in [VERSION_PLAIN, VERSION] {
            let headed = [&MAGIC[..], &[version, 0], &1u64.to_be_bytes(), &bytes].concat();
            prop_assert!(Layout::decode(&headed).is_err());
        }
    }

    #[test]
    fn decoding_corrupt_bytes_never_panics(
        spots in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
        cut in any::<prop::sample::Index>(),
    ) {
        let whole = make_three_node_layout().with_keyspace(with_compression(sample_keyspace("k", 1), 1)).unwrap().encode();
        let mut bytes = whole.clone();
        for (spot, byte) in spots {
            *spot.get_mut(&mut bytes) = byte;
        }
        if let Ok(layout) = Layout::decode(&bytes) {
            prop_assert_eq!(layout.encode(), bytes.clone());
        }
        prop_assert!(Layout::decode(&whole[..cut.index(whole.len())]).is_err());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(by_tier(6, 64)))]

    #[test]
    fn delta_round_trips_between_any_two_layouts(
        nodes in 3..40_usize,
        change in 0..4_u8,
        at in 0..40_usize,
        is_back in any::<bool>(),
    ) {
        let base = sample_layout(&vec![1; nodes], 3);
        let of_it = base.members()[at % nodes].clone();
        let child = match change {
            0 => Change::Add(Member { uid: Uid(at as u128), name: "new".into(), address: "new:1".into(), ..of_it }),
            1 if nodes > 3 => Change::Remove { uid: of_it.uid, lost: false },
            2 => Change::Set(Member { zone: "elsewhere".into(), ..of_it }),
            _ => Change::Set(Member { weight: 5, ..of_it }),
        };
        let child = base.with_changes(&[child], b"a note".to_vec(), None).unwrap();
        let (from, to) = if is_back { (&child, &base) } else { (&base, &child) };
        let delta = to.encode_delta(from);
        prop_assert_eq!(&Layout::from_delta(from, &delta).unwrap(), to);
        for cut in 0..delta.len().min(64) {
            prop_assert!(Layout::from_delta(from, &delta[..cut]).is_err());
        }
    }
}

#[test]
fn delta_for_an_added_node_is_small() {
    let base = sample_layout(&vec![1; 200], 5);
    let new = sample_members(&vec![1; 201], 5, 0).pop().unwrap();
    let new = Member { uid: Uid(7), name: "new".into(), address: "new:1".into(), ..new };
    let child = base.with_changes(&[Change::Add(new)], Vec::new(), None).unwrap();
    let (whole, delta) = (child.encode().len(), child.encode_delta(&base).len());
    assert!(delta < whole / 20, "{delta} of {whole} bytes");
}

#[test]
fn recreated_keyspace_gets_a_new_id() {
    let with = |layout: &Layout| layout.with_keyspace(sample_keyspace("logs", 2)).unwrap();
    let without = |layout: &Layout| {
        let id = layout.keyspace("logs").unwrap().id();
        layout.with_changes(&[Change::DropKeyspace(id)], Vec::new(), None).unwrap()
    };
    let first = with(&make_three_node_layout());
    let second = with(&without(&first));
    let third = with(&without(&second));
    let id = |layout: &Layout| layout.keyspace("logs").unwrap().id();
    assert_eq!(BTreeSet::from([id(&first), id(&second), id(&third)]).len(), 3);
    assert_eq!(third.dropped().collect::<BTreeSet<_>>(), [id(&first), id(&second)].into());
    assert_eq!(Layout::decode(&third.encode()).unwrap(), third);
    // A side that has not seen the drop keeps changing the old keyspace.
    let tuned = Keyspace { r: 2, ..first.keyspace("logs").unwrap().clone() };
    let mut beside = first.clone();
    for r in [1, 2, 1, 2] {
        let tuned = Change::SetKeyspace(Keyspace { r, ..tuned.clone() });
        beside = beside.with_changes(&[tuned], Vec::new(), None).unwrap();
    }
    let one = merge_layouts(&beside, &second);
    assert_eq!(id(&one), id(&second));
    assert_eq!((one.keyspaces().len(), one.dropped().collect::<Vec<_>>()), (2, vec![id(&first)]));
    assert_eq!(one, merge_layouts(&second, &beside));
}

#[test]
fn relabelling_preserves_empty_entries() {
    let layout = make_three_node_layout();
    let two = &layout.members()[..2];
    let without = layout.tables()[&TableKey::with_n(3)].relabelled(layout.members(), two);
    assert!(without.row(0).contains(&EMPTY));
    assert_eq!(without.relabelled(two, two), without);
}

#[test]
fn dropped_keyspace_cannot_be_changed() {
    let layout = make_three_node_layout().with_keyspace(sample_keyspace("logs", 2)).unwrap();
    let logs = layout.keyspace("logs").unwrap().clone();
    let changes = [Change::DropKeyspace(logs.id()), Change::SetKeyspace(logs)];
    let refused = layout.with_changes(&changes, Vec::new(), None).unwrap_err();
    assert_eq!(refused, LayoutError::NoSuchKeyspace { name: "logs".into() });
}

#[test]
fn merge_keeps_both_keyspaces_created_with_the_same_name() {
    let with = |group_by| {
        let events = Keyspace { group_by, ..sample_keyspace("events", 2) };
        make_three_node_layout().with_keyspace(events).unwrap()
    };
    let (plain, grouped) = (with(None), with(Some(b'/')));
    let one = merge_layouts(&plain, &grouped);
    assert_eq!(one, merge_layouts(&grouped, &plain));
    assert_eq!(Layout::decode(&one.encode()).unwrap(), one);
    let ids = |layout: &Layout| layout.keyspaces().keys().copied().collect::<BTreeSet<_>>();
    assert_eq!(ids(&one), &ids(&plain) | &ids(&grouped), "both keyspaces should survive the merge");
    let named = one.keyspace("events").unwrap().id();
    let other = one.keyspaces().values().find(|it| it.original_name.is_some()).unwrap();
    assert_ne!(other.id(), named);
    assert_eq!(other.name, format!("{:016x}", other.id().0));
    // The renamed keyspace can be dropped without affecting the other.
    let dropped = one.with_changes(&[Change::DropKeyspace(other.id())], Vec::new(), None).unwrap();
    assert_eq!(dropped.keyspaces().len(), 2);
}

#[test]
fn oldest_removal_records_are_trimmed_until_a_setting_is_changed() {
    let mut base = sample_layout(&[1; 4], 1);
    let record = super::RemovedNode { name: "old".into(), stamp: 1, lost: true };
    base.removed.extend((0..super::REMOVED_MAX as u128).map(|uid| (Uid(uid), record.clone())));
    let uid = base.members()[0].uid;
    let changes = [Change::Remove { uid, lost: true }, Change::FallbacksMax(Some(4))];
    for (count, keeps_oldest) in [(1, false), (2, true)] {
        let child = base.with_changes(&changes[..count], Vec::new(), None).unwrap();
        assert_eq!([Uid(0), Uid(1), uid].map(|it| child.is_lost(it)), [keeps_oldest, true, true]);
    }
}

#[test]
fn change_that_would_trim_its_own_removal_records_is_rejected() {
    let (found, allowed) = (REMOVED_MAX + 1, REMOVED_MAX);
    let mut base = sample_layout(&[1; 3], 1);
    let dead = sample_members(&vec![1; found], 1, 100);
    let changes = Vec::from_iter(dead.iter().map(|it| Change::Remove { uid: it.uid, lost: true }));
    base.members.extend(dead);
    let error = base.with_changes(&changes, Vec::new(), None).unwrap_err();
    assert_eq!(error, LayoutError::TooManyRemovals { found, allowed });
}
