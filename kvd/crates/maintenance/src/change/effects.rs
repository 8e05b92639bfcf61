//! What changes would do: how many copies move and how long that takes, what is lost with nodes that are
//! dead, and what to look at before.

use super::Planner;
use super::amounts::{Moved, Sizes, check_room};
use super::intent::Intent;
use kvd_cluster::node::wire::layout_ref;
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::health::lag::{Evidence, Gap};
use kvd_core::health::safety::{Loss, least_copies, least_copies_after, loss};
use kvd_core::health::summary::duration;
use kvd_core::id::Uid;
use kvd_core::placement::layout::{Change, Keyspace, Layout};
use kvd_core::placement::planner::fullest_ppm;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{self, Plan, PlanLoss, PlanNode};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};

/// Above this a plan says how full a disk would be.
const DISK_HIGH_RATIO: f64 = 0.85;

/// Changing sets of replicas takes at least so long.
const TRANSITION_SECONDS: u64 = 5;

/// Nodes that lack what a dead one has, at most, of which a plan says since when.
const GAPS_SHOWN: usize = 3;

const FORCE_DATA_LOSS: &str = "data-loss";

/// Of a linearizable keyspace no majority is left: beyond a broken network one may live on, and decide as well.
const FORCE_SECOND_MAJORITY: &str = "second-majority";

/// The plan of a change that leads to the layout `child`.
pub(super) fn describe(
    planner: &Planner,
    (cluster, sizes): (&Cluster, Sizes),
    intent: &Intent,
    changes: Vec<v1::Change>,
    child: &Layout,
) -> Result<Plan, Failure> {
    let layout = &cluster.layout;
    let hash: [u8; 32] = Sha256::digest(child.encode()).into();
    let sizes = sizes.with_newcomers(&intent.disks);
    let moved = Moved::between(layout, child, &sizes);
    let nodes = plan_nodes(cluster, child, &moved, &sizes);
    let mut lines = intent.lines.clone();
    let copies_moved = moved.arriving.values().map(|copies| u64::from(*copies)).sum();
    if lines.is_empty() && copies_moved > 0 {
        lines.push("rebalance".into());
    }
    if lines.is_empty() && intent.changes.iter().all(|change| *change == Change::Rebalance) {
        lines.clear(); // nothing would change
    }
    let bytes_moved = moved.bytes.values().sum();
    let rate = planner.moves.rate_in_force();
    let most = moved.bytes.values().max().copied().unwrap_or(0);
    let seconds = match moved.transitions {
        0 => 0,
        _ => most.checked_div(rate).unwrap_or(0) + TRANSITION_SECONDS,
    };
    let (losses, mut warnings) = losses(&planner.node, cluster, intent, child);
    let dropped = intent.changes.iter().filter_map(|change| match change {
        Change::DropKeyspace(id) => layout.keyspace_by_id(*id),
        _ => None,
    });
    let dropped = dropped.map(|it| format!("all that is in keyspace {} is lost", it.name));
    let dropped: Vec<String> = dropped.collect();
    let loses = !losses.is_empty() || !dropped.is_empty();
    warnings.extend(dropped);
    let mut forces = if loses { vec![FORCE_DATA_LOSS.to_owned()] } else { Vec::new() };
    let undecided = without_majority(cluster, intent, child, &presence::up(&planner.node, cluster));
    if !undecided.is_empty() {
        forces.push(FORCE_SECOND_MAJORITY.to_owned());
        warnings.extend(undecided);
    }
    let peak = nodes.iter().map(|it| it.disk_ratio_after).fold(0.0, f64::max);
    check_room(cluster, child, &moved, &sizes)?;
    let gets_full = |it: &&PlanNode| it.copies_in > 0 && it.disk_ratio_after > DISK_HIGH_RATIO;
    for node in nodes.iter().filter(gets_full) {
        let percent = node.disk_ratio_after * 100.0;
        warnings.push(format!("{}'s disk would be {percent:.0}% full", node.node));
    }
    let shown = child.keyspaces().values().map(|keyspace| keyspace.n).max().unwrap_or(1);
    let fullest = |spread| {
        let ppm = fullest_ppm(child.members(), shown, child.partition_bits(), spread);
        ppm.map_or(0.0, |ppm| ppm as f64 / 1e6)
    };
    let zones: BTreeSet<&String> = child.members().iter().map(|member| &member.zone).collect();
    let more_zones = zones.len() > usize::from(child.spread());
    let zones_now: BTreeSet<&String> = layout.members().iter().map(|it| &it.zone).collect();
    let spread = shown.min(child.spread());
    let asks_for = |change: &Change| matches!(change, Change::Spread(_));
    if zones.len() < spread.into() && intent.changes.iter().any(asks_for) {
        let why = format!("copies were to be in {spread} zones, and there are {}", zones.len());
        return Err(errors::plan_refused(why, "nodes in more zones first, or a smaller spread"));
    }
    if zones.len() < zones_now.len().min(spread.into()) {
        let left = zones.len();
        let noun = if left == 1 { "zone is" } else { "zones are" };
        warnings.push(format!("copies are to be in {spread} zones, and {left} {noun} left"));
    }
    if child.spread() != layout.spread() && fullest(child.spread()) > 1.1 {
        warnings.push(format!(
            "with a spread over {} zones a node would hold {:.2} times what its weight says",
            child.spread(),
            fullest(child.spread())
        ));
    }
    if cluster.history.control().paused && moved.transitions > 0 {
        warnings.push(match intent.cancels.is_empty() {
            true => "moves are paused, and so is this until they are resumed: kvctl ops resume OP"
                .into(),
            false => "moves are paused, and go on with this".into(),
        });
    }
    let (up, history) = (presence::up(&planner.node, cluster), &cluster.history);
    let live_now = least_copies(history, &up, &[]);
    let live = least_copies(history, &up, &intent.dead);
    let live = live.min(least_copies_after(history, child, &up, &intent.dead));
    Ok(Plan {
        digest: hash[..16].to_vec().into(),
        base: Some(layout_ref(layout)),
        cluster: layout.cluster_name().to_owned(),
        changes,
        lines,
        partition_bits_before: layout.partition_bits(),
        partition_bits_after: child.partition_bits(),
        nodes,
        copies_moved,
        copies_total: child
            .tables()
            .values()
            .map(|it| it.partitions() as u64 * u64::from(it.n()))
            .sum(),
        bytes_moved,
        seconds,
        bytes_per_second: rate,
        min_live_copies: live.min(live_now),
        min_live_copies_now: live_now,
        disk_peak_ratio: peak,
        zones_distinct: is_spread(child),
        spread: child.spread().into(),
        fullest_ratio: fullest(child.spread()),
        fullest_ratio_next: if more_zones { fullest(child.spread() + 1) } else { 0.0 },
        warnings,
        losses,
        forces,
        transitions: moved.transitions,
    })
}

fn plan_nodes(cluster: &Cluster, child: &Layout, moved: &Moved, sizes: &Sizes) -> Vec<PlanNode> {
    let layout = &cluster.layout;
    let copies = |layout: &Layout, uid: Uid| -> u32 {
        let Some(slot) = layout.slot(uid) else { return 0 };
        layout.tables().keys().map(|n| layout.copies(*n)[usize::from(slot)]).sum()
    };
    let total = |layout: &Layout| -> f64 {
        layout.tables().values().map(|it| (it.partitions() * usize::from(it.n())) as f64).sum()
    };
    let finer = 1 << (child.partition_bits() - layout.partition_bits());
    let all: BTreeSet<Uid> =
        layout.members().iter().chain(child.members()).map(|member| member.uid).collect();
    let mut nodes: Vec<PlanNode> = Vec::with_capacity(all.len());
    for uid in all {
        let (was, is) = (layout.member(uid), child.member(uid));
        let Some(member) = is.or(was) else { continue };
        // As partitions are counted afterwards.
        let (before, after) = (copies(layout, uid) * finer, copies(child, uid));
        let disk = sizes.disks.get(&uid).filter(|(total, _)| *total > 0);
        let (held, holds) = (sizes.held_by(uid, layout), sizes.held_by(uid, child));
        let grows = sizes.on_disk(holds.saturating_sub(held));
        let fair = is.map_or(0.0, |_| fair_ratio(child, uid));
        nodes.push(PlanNode {
            node: member.name.clone(),
            zone: was.map(|it| it.zone.clone()).unwrap_or_default(),
            zone_after: is.map(|it| it.zone.clone()).unwrap_or_default(),
            weight: was.map_or(0, |it| it.weight),
            weight_after: is.map_or(0, |it| it.weight),
            share_ratio: f64::from(before) / f64::from(finer) / total(layout),
            share_ratio_after: f64::from(after) / total(child),
            fair_ratio_after: fair,
            copies: before,
            copies_after: after,
            copies_in: moved.arriving.get(&uid).copied().unwrap_or(0),
            bytes_after: holds,
            disk_ratio: disk.map_or(0.0, |(total, used)| *used as f64 / *total as f64),
            disk_ratio_after: disk
                .map_or(0.0, |(total, used)| (*used + grows) as f64 / *total as f64),
            address: member.address.clone(),
        });
    }
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    nodes
}

/// What a member should hold, of all copies.
fn fair_ratio(layout: &Layout, uid: Uid) -> f64 {
    let Some(slot) = layout.slot(uid) else { return 0.0 };
    let (mut fair, mut total) = (0.0, 0.0);
    for (n, table) in layout.tables() {
        let share = layout.fair_ratio(*n)[usize::from(slot)];
        fair += share.num as f64 / share.den as f64;
        total += (table.partitions() * usize::from(*n)) as f64;
    }
    fair / total
}

/// Whether every partition touches as many zones as it must.
fn is_spread(layout: &Layout) -> bool {
    let zones: BTreeSet<&String> = layout.members().iter().map(|member| &member.zone).collect();
    layout.tables().keys().all(|n| {
        let must = usize::from((*n).min(layout.spread())).min(zones.len());
        (0..layout.partitions()).all(|p| {
            let touched: BTreeSet<&String> = layout.replicas(*n, p).map(|it| &it.zone).collect();
            touched.len() >= must
        })
    })
}

/// What goes with the dead: where fewer replicas are left than together have every write that W of
/// all acknowledged, and where all that are left are known to lack something.
fn losses(
    node: &Node,
    cluster: &Cluster,
    intent: &Intent,
    child: &Layout,
) -> (Vec<PlanLoss>, Vec<String>) {
    let (mut losses, mut warnings, mut is_ahead) = (Vec::new(), Vec::new(), false);
    if intent.dead.is_empty() {
        return (losses, warnings);
    }
    let present = presence::present(node, cluster, presence::up(node, cluster));
    let dead = intent.dead.iter().copied().collect();
    let names = cluster.names_of(&intent.dead).join(", ");
    let keyspaces = cluster.layout.keyspaces().values();
    for keyspace in keyspaces.filter(|it| child.keyspace_by_id(it.id()).is_some()) {
        let Loss { gone, thin, ahead } =
            loss(&cluster.history, keyspace.id(), &present, &dead, &intent.gaps);
        is_ahead |= ahead > 0;
        if gone + thin + ahead > 0 {
            if gone > 0 {
                warnings.push(format!(
                    "{gone} partitions of keyspace {} have no live copy but those of {names}: all \
                     in them is lost",
                    keyspace.name
                ));
            }
            if thin > 0 {
                warnings.push(format!(
                    "in {thin} partitions of keyspace {} a write that only {names} acknowledged \
                     (W={}) is lost",
                    keyspace.name, keyspace.w
                ));
            }
            if ahead > 0 {
                warnings.push(format!(
                    "in {ahead} partitions of keyspace {} what only {names} has is lost",
                    keyspace.name
                ));
            }
            let (keyspace, thin) = (keyspace.name.clone(), thin + ahead);
            losses.push(PlanLoss { keyspace, partitions: gone, thin, node: names.clone() });
        }
    }
    if is_ahead {
        warnings.extend(gaps_in_words(cluster, &intent.gaps));
    }
    (losses, warnings)
}

/// Linearizable keyspaces of which the dead, with others that are not there, are a majority.
fn without_majority(
    cluster: &Cluster,
    intent: &Intent,
    child: &Layout,
    up: &BTreeSet<Uid>,
) -> Vec<String> {
    if intent.dead.is_empty() {
        return Vec::new();
    }
    let layout = &cluster.layout;
    let keyspaces = layout.keyspaces().values().filter(|it| it.is_linearizable());
    let keyspaces = keyspaces.filter(|it| child.keyspace_by_id(it.id()).is_some());
    let in_words = |keyspace: &Keyspace| {
        let is_left = |uid: Uid| up.contains(&uid) && !intent.dead.contains(&uid);
        let has_majority = |partition: &u32| {
            let replicas = layout.replicas(keyspace.n, *partition);
            2 * replicas.filter(|it| is_left(it.uid)).count() > usize::from(keyspace.n)
        };
        let lost = (0..layout.partitions()).filter(|it| !has_majority(it)).count();
        (lost > 0).then(|| {
            format!(
                "in {lost} partitions of linearizable keyspace {} no majority is left: should the others live \
                 on beyond a broken network, both sides decide, and one side's writes are lost",
                keyspace.name
            )
        })
    };
    keyspaces.filter_map(in_words).collect()
}

/// Since when the others may lack what the dead have: a line for each of these.
fn gaps_in_words(cluster: &Cluster, gaps: &BTreeMap<(Uid, Uid), Gap>) -> Vec<String> {
    let now_ms = clock::now_ms();
    let mut of_each: BTreeMap<Uid, Vec<(Uid, Gap)>> = BTreeMap::new();
    for ((of, dead), gap) in gaps {
        of_each.entry(*dead).or_default().push((*of, *gap));
    }
    let in_words = |(dead, mut gaps): (Uid, Vec<(Uid, Gap)>)| {
        let dead = cluster.name_of(dead);
        gaps.sort_by_key(|(of, gap)| (gap.matched_at_ms, *of)); // the longest ago first
        let one = |(of, gap): &(Uid, Gap)| match (gap.matched_at_ms, gap.by) {
            (Some(at_ms), _) => {
                let ago = duration(now_ms.saturating_sub(at_ms));
                format!("{} was last found level with {dead} {ago} ago", cluster.name_of(*of))
            }
            (None, Evidence::Silence) => {
                format!("{} has not heard {dead} since it started", cluster.name_of(*of))
            }
            (None, _) => format!("{} was not found level with {dead} yet", cluster.name_of(*of)),
        };
        let known: Vec<String> = gaps.iter().take(GAPS_SHOWN).map(one).collect();
        let more = match gaps.len().saturating_sub(GAPS_SHOWN) {
            0 => String::new(),
            more => format!(", and {more} more lack something"),
        };
        let since = match gaps.iter().all(|(_, gap)| gap.matched_at_ms.is_some()) {
            true => "took since then",
            false => "has",
        };
        format!("{}{more}: what only {dead} {since} is lost with it", known.join(", "))
    };
    of_each.into_iter().map(in_words).collect()
}
