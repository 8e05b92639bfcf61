//! Determines which nodes are safe to stop, how many failures a quorum setting tolerates, and which
//! data is lost with dead nodes. During rebalancing, every active replica set is taken into
//! account.

use crate::health::availability::{Nodes, Present, partitions};
use crate::health::lag::{Evidence, Gap};
use crate::id::{KeyspaceId, Uid};
use crate::placement::history::{Config, History};
use crate::placement::layout::{Keyspace, Layout, Mode};
use std::collections::{BTreeMap, BTreeSet};

/// The effect on availability of stopping one node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Safety {
    /// The number of partitions that would have fewer replicas than R or W in some keyspace,
    /// including those that already do.
    pub partitions: u32,
    /// The names of the affected keyspaces.
    pub keyspaces: BTreeSet<String>,
}

impl Safety {
    /// Returns whether every partition would keep its read and write quorums.
    pub fn is_safe(&self) -> bool {
        self.partitions == 0
    }
}

/// The partitions that have fewer replicas than R or W, and the names of the affected keyspaces.
type Below = (BTreeSet<u32>, BTreeSet<String>);

fn is_below(below: &mut Below, partition: u32, keyspace: &Keyspace) {
    below.0.insert(partition);
    if !below.1.contains(&keyspace.name) {
        below.1.insert(keyspace.name.clone());
    }
}

/// Returns, for each node that is up, the effect of stopping only that node. Fallbacks are not
/// counted, because storing writes elsewhere temporarily does not make it safe to stop a node.
pub fn without_each(history: &History, present: &Present) -> BTreeMap<Uid, Safety> {
    let nodes = Nodes::new(present);
    let (mut whoever_stops, mut by_node) = (Below::default(), BTreeMap::<Uid, Below>::new());
    for keyspace in history.head().keyspaces().values() {
        for (at, partition) in (0..).zip(partitions(history, keyspace)) {
            if partition.service(&nodes).is_short() {
                is_below(&mut whoever_stops, at, keyspace);
                continue;
            }
            // Stopping a non-replica does not affect this partition.
            for uid in partition.homes().iter().filter(|uid| present.up.contains(uid)) {
                if partition.service(&nodes.without(*uid)).is_short() {
                    is_below(by_node.entry(*uid).or_default(), at, keyspace);
                }
            }
        }
    }
    let safety = |uid: &Uid| {
        let (partitions, keyspaces) = by_node.remove(uid).unwrap_or_default();
        let safety = Safety {
            partitions: partitions.union(&whoever_stops.0).count() as u32,
            keyspaces: &keyspaces | &whoever_stops.1,
        };
        (*uid, safety)
    };
    present.up.iter().map(safety).collect()
}

/// The availability that a keyspace's R and W provide, given the current node states.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Meaning {
    /// The number of partitions in which gets fail.
    pub gets_fail: u32,
    /// The number of partitions in which puts fail.
    pub puts_fail: u32,
    /// The number of additional arbitrary nodes that can go down without any get failing.
    pub gets_survive: u8,
    /// The number of additional arbitrary nodes that can go down without any put failing.
    pub puts_survive: u8,
}

/// Evaluates the R and W of `keyspace` against the current replica placement. N is taken from the
/// newest layout.
pub fn meaning(history: &History, keyspace: &Keyspace, present: &Present) -> Meaning {
    let nodes = Nodes::new(present);
    let start = Meaning { gets_survive: u8::MAX, puts_survive: u8::MAX, ..Meaning::default() };
    partitions(history, keyspace).fold(start, |all, partition| {
        let (service, (gets, puts)) = (partition.service(&nodes), partition.survives(&nodes));
        Meaning {
            gets_fail: all.gets_fail + u32::from(service.gets.fail),
            puts_fail: all.puts_fail + u32::from(service.puts.fail),
            gets_survive: all.gets_survive.min(gets),
            puts_survive: all.puts_survive.min(puts),
        }
    })
}

/// Returns, for each partition of a keyspace, the number of complete copies on nodes that are up.
pub fn copies(history: &History, keyspace: &Keyspace, up: &BTreeSet<Uid>) -> Vec<u8> {
    partitions(history, keyspace).map(|partition| partition.copies(up)).collect()
}

/// Returns the lowest number of copies of any partition in any keyspace, counting only nodes that
/// are in `up` and not in `dead`.
pub fn least_copies(history: &History, up: &BTreeSet<Uid>, dead: &[Uid]) -> u32 {
    let left = up.iter().copied().filter(|uid| !dead.contains(uid)).collect();
    let keyspaces = history.head().keyspaces().values();
    let least = keyspaces.flat_map(|keyspace| copies(history, keyspace, &left)).min();
    least.unwrap_or(0).into()
}

/// Returns the lowest number of live copies of any partition once the transition to `child` is
/// complete. Joining nodes are assumed to be up.
pub fn least_copies_after(
    history: &History,
    child: &Layout,
    up: &BTreeSet<Uid>,
    dead: &[Uid],
) -> u32 {
    let is_there = |uid: Uid| {
        let comes = history.head().member(uid).is_none();
        (up.contains(&uid) || comes) && !dead.contains(&uid)
    };
    let copies = |n: u8, p: u32| child.replicas(n, p).filter(|it| is_there(it.uid)).count() as u32;
    let all = child.tables().keys();
    all.flat_map(|n| (0..child.partitions()).map(move |p| copies(*n, p))).min().unwrap_or(0)
}

/// The data that is lost or at risk if dead nodes are removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Loss {
    /// The number of partitions that have no live copy left.
    pub gone: u32,
    /// The number of partitions with too few remaining replicas to be sure of holding every write
    /// that W replicas acknowledged.
    pub thin: u32,
    /// The number of other partitions in which every remaining replica is known to lack data that a
    /// dead node had.
    pub ahead: u32,
}

/// Estimates the data loss from removing the nodes in `dead`. Every replica set that may be read is
/// considered, because the oldest set may already have dropped its copies. `gaps` records which
/// nodes are known to lack data of which dead node.
pub fn loss(
    history: &History,
    keyspace: KeyspaceId,
    present: &Present,
    dead: &BTreeSet<Uid>,
    gaps: &BTreeMap<(Uid, Uid), Gap>,
) -> Loss {
    let mut loss = Loss::default();
    let is_sloppy =
        history.head().keyspace_by_id(keyspace).is_some_and(|it| it.mode == Mode::Sloppy);
    // A live node that lost data does not count as a copy, however much it has recovered so far.
    let is_lossy = |uid: &Uid| present.up.contains(uid) && !present.voting.contains(uid);
    for partition in 0..1_u32 << history.bits() {
        let configs = history.configs_of(keyspace, partition);
        let mut others: BTreeSet<Uid> = BTreeSet::new();
        // A node that has yet to receive the partition does not count as a copy.
        let is_copy = |uid: &&Uid| {
            configs.iter().any(|it: &Config| it.members.contains(uid) && it.has_all(**uid))
        };
        let (mut is_hit, mut is_thin, mut is_gone) = (false, false, true);
        for config in configs.iter().filter(|config| config.flipped && !config.certified) {
            let is_left =
                |uid: &&Uid| !dead.contains(uid) && !config.lost.contains(uid) && !is_lossy(uid);
            let left = config.members.iter().filter(is_left);
            let copies = left.clone().filter(is_copy);
            is_gone &= !copies.clone().any(|uid| present.up.contains(uid));
            others.extend(copies);
            if config.members.iter().any(|uid| dead.contains(uid)) {
                is_hit = true;
                is_thin |= left.count() < config.members.len() + 1 - usize::from(config.w);
            }
        }
        // A fallback may hold writes that no replica has.
        let is_ahead = |dead: &Uid| {
            let is_replica = configs.iter().any(|config| config.members.contains(dead));
            let counts = |gap: &Gap| is_replica || (is_sloppy && gap.by == Evidence::Kept);
            others.iter().all(|uid| gaps.get(&(*uid, *dead)).is_some_and(counts))
        };
        match () {
            () if is_hit && is_gone => loss.gone += 1,
            () if is_hit && is_thin => loss.thin += 1,
            () if !others.is_empty() && dead.iter().any(is_ahead) => loss.ahead += 1,
            () => {}
        }
    }
    loss
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::samples::{keyspace, layout, members};
    use crate::placement::layout::{Change, Member, Mode};

    fn default_of(history: &History) -> Keyspace {
        history.head().keyspace("default").unwrap().clone()
    }

    fn all_of(history: &History) -> Present {
        let up: BTreeSet<Uid> = history.members().iter().map(|member| member.uid).collect();
        Present { voting: up.clone(), up, ..Present::default() }
    }

    fn without(present: &Present, gone: Uid) -> Present {
        let mut left = present.clone();
        left.up.remove(&gone);
        left.voting.remove(&gone);
        left
    }

    fn with_quorum(n: u8, r: u8, w: u8, nodes: usize) -> History {
        let default = Keyspace { n, r, w, mode: Mode::Strict, ..keyspace("default", 3) };
        let members = members(&vec![1; nodes], 1, 0);
        History::new(Layout::genesis("test", members, default).unwrap())
    }

    /// Returns a three-node cluster with R=W=2 and a fourth node that was just added and has no
    /// data yet.
    fn joining() -> (History, Member) {
        let first = layout(&[1, 1, 1], 1);
        let mut fourth = members(&[1; 4], 1, 0);
        fourth.retain(|member| first.member(member.uid).is_none());
        let fourth = fourth.remove(0);
        let first = History::new(first);
        let child = first.head().changed(&[Change::Add(fourth.clone())], Vec::new(), None);
        (first.with_child(child.unwrap()).unwrap(), fourth)
    }

    #[test]
    fn of_three_nodes_one_may_stop_and_then_none() {
        let history = History::new(layout(&[1, 1, 1], 1));
        let all = all_of(&history);
        assert!(without_each(&history, &all).values().all(Safety::is_safe));
        let down = *all.up.first().unwrap();
        let two = without(&all, down);
        let each = without_each(&history, &two);
        assert!(!each.contains_key(&down));
        for safety in each.values() {
            assert_eq!((safety.partitions, safety.keyspaces.len()), (256, 1));
        }
        let one = without(&two, *two.up.first().unwrap());
        let last = *one.up.first().unwrap();
        assert_eq!(without_each(&history, &one)[&last].partitions, 256, "the partitions are already below quorum");
    }

    #[test]
    fn the_smaller_quorum_may_fall_where_the_larger_has() {
        // With one of three nodes down, a quorum of 3 already fails, and a quorum of 2 would fail
        // if another node stopped.
        for (r, w) in [(2, 3), (3, 2)] {
            let history = with_quorum(3, r, w, 3);
            let all = all_of(&history);
            let two = without(&all, *all.up.first().unwrap());
            for (uid, safety) in without_each(&history, &two) {
                assert_eq!(safety.partitions, 256, "{uid}: R={r} W={w}");
            }
        }
    }

    #[test]
    fn a_full_or_drained_node_does_not_stand_in_for_one_that_stops() {
        let history = with_quorum(3, 2, 2, 3);
        let all = all_of(&history);
        let full = *all.up.first().unwrap();
        let present = Present { full: [full].into(), ..all.clone() };
        for (uid, safety) in without_each(&history, &present) {
            assert_eq!(safety.is_safe(), uid == full, "{uid}: {safety:?}");
        }
        assert_eq!(meaning(&history, &default_of(&history), &present).puts_survive, 0);
        // Only one node still accepts client requests.
        let drained: BTreeSet<Uid> = all.up.iter().skip(1).copied().collect();
        let present = Present { drained: drained.clone(), ..all };
        for (uid, safety) in without_each(&history, &present) {
            assert_eq!(safety.is_safe(), drained.contains(&uid), "{uid}: {safety:?}");
        }
    }

    #[test]
    fn fallbacks_serve_and_are_no_reason_to_stop_a_node() {
        let history = History::new(layout(&[1; 8], 1));
        let (all, sloppy) = (all_of(&history), default_of(&history));
        let row: Vec<Uid> = history.head().replicas(3, 0).map(|member| member.uid).collect();
        let one_left = without(&without(&all, row[0]), row[1]);
        let now = meaning(&history, &sloppy, &one_left);
        assert_eq!((now.gets_fail, now.puts_fail), (0, 0));
        assert!(without_each(&history, &one_left).values().all(|safety| !safety.is_safe()));
        let strict = Keyspace { mode: Mode::Strict, ..sloppy };
        assert!(meaning(&history, &strict, &one_left).puts_fail > 0);
    }

    #[test]
    fn who_has_no_vote_does_not_answer_for_another() {
        let history = History::new(layout(&[1, 1, 1], 1));
        let mut present = all_of(&history);
        let voteless = present.voting.pop_first().unwrap();
        let strict = Keyspace { mode: Mode::Strict, ..default_of(&history) };
        let asked = meaning(&history, &strict, &present);
        assert_eq!((asked.gets_survive, asked.puts_survive), (0, 1));
        let sloppy = Keyspace { mode: Mode::Sloppy, ..strict.clone() };
        assert_eq!(meaning(&history, &sloppy, &present).gets_survive, 1);
        let history = with_quorum(3, 2, 2, 3);
        for (uid, safety) in without_each(&history, &present) {
            assert_eq!(safety.is_safe(), uid == voteless, "{uid}");
        }
    }

    #[test]
    fn the_old_set_is_needed_until_it_is_closed_and_the_new_one_is_no_copy_yet() {
        let (history, fourth) = joining();
        let all = all_of(&history);
        let open = history.open_parts().len() as u32;
        let old = history.head().members().iter().find(|it| it.uid != fourth.uid).unwrap().uid;
        // With one node of the old set {1,2,3} down, writes need both of the others. The fourth
        // node does not help.
        let three = without(&all, old);
        let each = without_each(&history, &three);
        for (uid, safety) in &each {
            match *uid == fourth.uid {
                true => assert!(safety.partitions < open, "only partitions whose new set has two of three nodes up should be affected"),
                false => assert!(safety.partitions >= open, "{uid}: {safety:?} of {open}"),
            }
        }
        assert_eq!(least_copies(&history, &three.up, &[]), 2);
        assert_eq!(meaning(&history, &default_of(&history), &three).puts_survive, 0);
        let two = least_copies(&history, &all.up, &[old]);
        assert_eq!((two, least_copies(&history, &all.up, &[fourth.uid])), (2, 3));
    }

    #[test]
    fn fewer_copies_are_fewer_live_copies() {
        let history = with_quorum(5, 3, 3, 6);
        let fewer = Keyspace { n: 3, r: 2, w: 2, ..default_of(&history) };
        let child = history.head().changed(&[Change::SetKeyspace(fewer)], Vec::new(), None);
        let (child, up) = (child.unwrap(), all_of(&history).up);
        assert_eq!(least_copies(&history, &up, &[]), 5);
        assert_eq!(least_copies_after(&history, &child, &up, &[]), 3);
    }

    #[test]
    fn what_goes_with_the_dead_is_what_those_sets_have_that_are_read() {
        let (history, fourth) = joining();
        let id = default_of(&history).id();
        // Complete the transition. With N=3 and W=2, any two replicas together hold every write.
        let mut moved = history.clone();
        for _ in 0..3 {
            for member in moved.members() {
                moved = moved.with_synced(member.uid, &moved.to_sync(member.uid));
                moved = moved.with_closed(member.uid).unwrap_or(moved);
            }
        }
        let all = all_of(&moved);
        let loss_of = |history: &History, dead: &[Uid]| {
            loss(history, id, &all, &dead.iter().copied().collect(), &BTreeMap::new())
        };
        let of_one = Loss::default();
        assert_eq!(loss_of(&moved, &[fourth.uid]), of_one);
        let other = moved.head().members().iter().find(|it| it.uid != fourth.uid).unwrap().uid;
        let both = loss_of(&moved, &[fourth.uid, other]);
        let rows = 0..256_u32;
        let has = |uid: Uid, p: u32| moved.head().replicas(3, p).any(|it| it.uid == uid);
        let shared = rows.filter(|p| has(fourth.uid, *p) && has(other, *p)).count() as u32;
        assert_eq!((both.gone, both.thin), (0, shared));
        // Losing the new node before it has received data loses nothing.
        assert_eq!(loss_of(&history, &[fourth.uid]), Loss::default());
    }

    #[test]
    fn what_all_that_are_left_lack_goes_with_the_dead() {
        // With N=2 and W=2, a write is on a single replica only if the request asked for W=1.
        let history = with_quorum(2, 1, 2, 3);
        let (id, all) = (default_of(&history).id(), all_of(&history));
        let [dead, one, other] = [0, 1, 2].map(|at: usize| history.head().members()[at].uid);
        let gap = |by| Gap { by, matched_at_ms: Some(7) };
        let ahead = |lacking: &[Uid], by| {
            let gaps = lacking.iter().map(|uid| ((*uid, dead), gap(by))).collect();
            let loss = loss(&history, id, &all, &[dead].into(), &gaps);
            assert_eq!((loss.gone, loss.thin), (0, 0));
            loss.ahead
        };
        let shared = |with: Uid| {
            let row = |p: &u32| -> Vec<Uid> {
                history.head().replicas(2, *p).map(|member| member.uid).collect()
            };
            (0..256).filter(|p| row(p).contains(&dead) && row(p).contains(&with)).count() as u32
        };
        assert_eq!(ahead(&[], Evidence::Kept), 0, "the other nodes are not known to lack data");
        assert_eq!(ahead(&[one], Evidence::Compared), shared(one));
        assert_eq!(ahead(&[one, other], Evidence::Silence), shared(one) + shared(other));
        // With three copies, one complete surviving replica is enough.
        let three = with_quorum(3, 2, 2, 3);
        let gaps = [((one, dead), gap(Evidence::Kept))].into();
        assert_eq!(loss(&three, id, &all, &[dead].into(), &gaps), Loss::default());
    }

    #[test]
    fn a_copy_of_a_node_that_lost_data_is_no_copy_that_is_left() {
        let history = with_quorum(2, 1, 2, 2);
        let mut present = all_of(&history);
        let id = default_of(&history).id();
        let [dead, lossy] = [0, 1].map(|at: usize| history.head().members()[at].uid);
        let lost =
            |present: &Present| loss(&history, id, present, &[dead].into(), &BTreeMap::new());
        assert_eq!(lost(&present), Loss::default());
        present.voting.remove(&lossy);
        assert_eq!(lost(&present).gone, 256, "the remaining replica may be empty");
    }

    #[test]
    fn a_quorum_means_what_the_worst_partition_says() {
        let history = with_quorum(3, 2, 3, 6);
        let (strict, all) = (default_of(&history), all_of(&history));
        let before = meaning(&history, &strict, &all);
        assert_eq!((before.puts_fail, before.gets_survive, before.puts_survive), (0, 1, 0));
        let now = meaning(&history, &strict, &without(&all, *all.up.first().unwrap()));
        assert_eq!((now.gets_fail, now.gets_survive), (0, 0));
        assert!((100..=160).contains(&now.puts_fail), "about half of the partitions should fail: {}", now.puts_fail);
        let what_if = Keyspace { r: 1, w: 1, ..strict };
        assert_eq!(meaning(&history, &what_if, &all).puts_survive, 2);
    }
}
