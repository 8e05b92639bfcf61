//! Uses shortest augmenting paths to resolve the replica deficits that direct moves cannot resolve.
//!
//! The flow network has a vertex for each node, each partition and each (partition, zone) pair. A
//! path starts at a node that is below its target. That node enters a partition and displaces
//! another node, which in turn enters another partition. The path ends at a sink: an empty table
//! entry (a hole) or an overloaded node. Entering a partition costs one move, or nothing if the
//! node stored the partition before. Displacing a node that had moved into the partition refunds
//! one move.
//!
//! Each row of the table is divided into *parts*. Flow passes between a partition and its zones
//! below the cap at no cost, so these are merged into one vertex, the *open* part. Each zone at its
//! cap is a separate *full* part, which is reachable from the open part and leads only to that
//! zone's nodes.
//!
//! A vertex's label is its distance to the nearest sink. Labels are computed backwards from all
//! sinks by a bucket-based Dijkstra search, which corrects labels where a move is refunded. A
//! depth-first search then follows the arcs whose labels decrease by exactly the arc's cost, and
//! finds many row-disjoint shortest paths in one pass. This is a blocking flow, as in Dinic's
//! algorithm and the primal-dual algorithm (Ahuja, Magnanti, Orlin, *Network Flows*, ch. 9). Labels
//! are never negative, because no arc has a negative cost before the first move and shortest paths
//! only get longer.

use super::Plan;
use crate::placement::table::EMPTY;
use std::collections::BTreeMap;

/// The distance from a vertex to the nearest sink in the flow network. Distances are compared first
/// by the number of replica moves and then by the number of edges. Preferring fewer edges avoids
/// zero-cost detours, which would use up partitions that other paths need.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Distance {
    moves: u32,
    arcs: u32,
}

impl Distance {
    const SINK: Self = Self { moves: 0, arcs: 0 };
    /// The distance assigned to a vertex that has no known path to a sink.
    const INFINITE: Self = Self { moves: u32::MAX, arcs: u32::MAX };

    /// Returns this distance extended by one edge. `moves` is the cost of the edge, in replica
    /// moves.
    fn plus_arc(self, moves: u32) -> Self {
        Self { moves: self.moves + moves, arcs: self.arcs + 1 }
    }

    /// Returns this distance extended by one edge that undoes an earlier replica move, and
    /// therefore has a cost of -1.
    fn plus_refund_arc(self) -> Self {
        debug_assert!(self.moves > 0, "a path to a sink must not have a negative cost");
        Self { moves: self.moves.saturating_sub(1), arcs: self.arcs + 1 }
    }
}

/// Applies augmenting paths until every node has reached its target load, or until every remaining
/// path costs more than `moves_max` replica moves.
pub(super) fn augment(plan: &mut Plan<'_>, moves_max: u32) {
    if !plan.underloaded_slots().any(|_| true) {
        return;
    }
    let mut network = Network::new(plan);
    while let Some((labels, moves)) = network.compute_labels(moves_max, false) {
        if !network.apply_blocking_flow(&labels, moves) {
            let all = network.compute_labels(moves_max, true);
            let found =
                all.is_some_and(|(labels, moves)| network.apply_blocking_flow(&labels, moves));
            assert!(found, "an exhaustive labelling must yield an augmenting path");
        }
    }
    let left = network.plan.underloaded_slots().count();
    assert!(left == 0 || moves_max < u32::MAX, "targets within the caps must always be feasible");
}

impl Plan<'_> {
    fn underloaded_slots(&self) -> impl Iterator<Item = usize> {
        (0..self.members.len()).filter(|&slot| self.deficit(slot) > 0)
    }
}

/// A vertex in the planner's flow network.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Vertex {
    /// A cluster node, identified by its member index.
    Node(u32),
    /// A group of zones within one partition, as `(partition, part)`. Part 0 (the open part)
    /// represents all zones that are below the per-zone replica cap. Part `k` represents one zone
    /// that is at the cap, namely the zone whose first node is at position `k - 1` in the
    /// partition's row.
    Part(u32, u8),
}

/// The residual graph of the flow network. Edges are computed on demand from each node's partition
/// lists.
struct Network<'p, 'a> {
    plan: &'p mut Plan<'a>,
    /// For each node, the partitions that it kept from the previous table. The lists may contain
    /// stale entries for partitions that were reassigned later.
    kept: Vec<Vec<u32>>,
    /// For each node, the partitions newly assigned to it. The lists may contain stale entries for
    /// partitions that were reassigned later.
    gained: Vec<Vec<u32>>,
    /// For each node, the partitions taken away from it. The lists may contain stale entries for
    /// partitions that it regained later.
    lost: Vec<Vec<u32>>,
}

impl<'p, 'a> Network<'p, 'a> {
    fn new(plan: &'p mut Plan<'a>) -> Self {
        let empty = vec![Vec::new(); plan.members.len()];
        let mut network = Self { plan, kept: empty.clone(), gained: empty.clone(), lost: empty };
        for partition in 0..network.plan.q {
            for position in 0..network.plan.n {
                let slot = network.plan.row(partition)[position];
                if slot != EMPTY {
                    network.record_assignment(partition, usize::from(slot));
                }
            }
            if let Some(previous) = network.plan.previous {
                for &slot in previous.row(partition as u32) {
                    if network.is_lost(partition, usize::from(slot)) {
                        network.lost[usize::from(slot)].push(partition as u32);
                    }
                }
            }
        }
        network
    }

    /// Returns whether `partition` was taken away from the member at index `slot`. The caller must
    /// ensure that the member stored the partition in the previous table.
    fn is_lost(&self, partition: usize, slot: usize) -> bool {
        slot < self.plan.members.len() && !self.plan.holds(partition, slot)
    }

    fn record_assignment(&mut self, partition: usize, slot: usize) {
        let before = self.plan.was_replica(partition, slot);
        let list = if before { &mut self.kept } else { &mut self.gained };
        list[slot].push(partition as u32);
    }

    /// Returns whether `zone` already holds the maximum number of replicas of `partition` allowed
    /// per zone.
    fn is_zone_full(&self, partition: usize, zone: usize) -> bool {
        self.plan.count_replicas_in_zone(partition, zone) >= self.plan.zones.cap
    }

    /// Returns the part index of the [`Vertex::Part`] that represents `zone` in `partition`. All
    /// zones below the per-zone replica cap share index 0. Each zone at the cap has its own index.
    fn part_of_zone(&self, partition: usize, zone: usize) -> u8 {
        if !self.is_zone_full(partition, zone) {
            return 0;
        }
        let row = self.plan.row(partition).iter();
        let of = |slot: u16| slot != EMPTY && self.plan.zones.zone_of(usize::from(slot)) == zone;
        1 + row.take_while(|&&slot| !of(slot)).count() as u8
    }

    /// Returns the zone represented by the vertex `Vertex::Part(partition, part)`. `part` must be
    /// nonzero.
    fn zone_of(&self, partition: usize, part: u8) -> usize {
        let first = self.plan.row(partition)[usize::from(part) - 1];
        self.plan.zones.zone_of(usize::from(first))
    }

    fn has_hole(&self, partition: usize) -> bool {
        self.plan.row(partition).contains(&EMPTY)
    }

    fn is_overloaded(&self, slot: usize) -> bool {
        self.plan.load[slot] > self.plan.target[slot]
    }

    /// Computes each vertex's distance to the nearest sink. Returns the distance labels and the
    /// cost, in replica moves, of the cheapest path from an underloaded node. Returns `None` if
    /// there is no such path or if its cost exceeds `moves_max`.
    ///
    /// If `exhaustive` is false, the search takes a shortcut: vertices with the same nonzero cost
    /// as the nearest underloaded node are expanded only along negative-cost edges. In rare cases
    /// this leaves a stale label, because a vertex's label is lowered and the change is not
    /// propagated to its neighbors.
    fn compute_labels(&self, moves_max: u32, exhaustive: bool) -> Option<(Labels, u32)> {
        let mut labels = Labels::new(self.plan);
        for partition in (0..self.plan.q).filter(|&partition| self.has_hole(partition)) {
            labels.lower_part(partition, 0, Distance::SINK);
        }
        for slot in (0..self.plan.members.len()).filter(|&slot| self.is_overloaded(slot)) {
            labels.lower_node(slot, Distance::SINK);
        }
        let mut nearest = u32::MAX;
        while let Some((distance, vertex)) = labels.pop_nearest()
            && distance.moves <= moves_max.min(nearest)
        {
            // Once a path is known, only equally short paths are useful, and those are mostly
            // reached by refunding a move. Paths with no moves have nothing to refund, so they are
            // searched fully.
            let last = distance.moves == nearest && nearest > 0 && !exhaustive;
            match vertex {
                Vertex::Node(slot) => {
                    self.label_from_node(&mut labels, slot as usize, distance, last)
                }
                Vertex::Part(..) if last => {}
                Vertex::Part(p, part) => {
                    self.label_from_part(&mut labels, p as usize, part, distance)
                }
            }
            nearest = labels.nearest.moves;
        }
        (nearest <= moves_max && nearest < u32::MAX).then_some((labels, nearest))
    }

    /// Relaxes the edges that lead into node `slot`. There is one such edge from each partition
    /// that the node currently stores, and it represents removing the node from that partition. The
    /// edge costs -1 if the removal undoes an earlier replica move, and 0 otherwise. If `back_only`
    /// is set, only the negative-cost edges are relaxed.
    fn label_from_node(
        &self,
        labels: &mut Labels,
        slot: usize,
        distance: Distance,
        back_only: bool,
    ) {
        let zone = self.plan.zones.zone_of(slot);
        let mut lower = |partitions: &[u32], label: fn(Distance) -> Distance| {
            for partition in partitions.iter().map(|&partition| partition as usize) {
                if self.plan.holds(partition, slot) {
                    labels.lower_part(
                        partition,
                        self.part_of_zone(partition, zone),
                        label(distance),
                    );
                }
            }
        };
        lower(&self.gained[slot], Distance::plus_refund_arc);
        if !back_only {
            lower(&self.kept[slot], |distance| distance.plus_arc(0));
        }
    }

    /// Relaxes the edges that lead into the vertex `Vertex::Part(partition, part)`. An edge from a
    /// node costs one replica move, or zero if the node stored the partition before. An edge
    /// between two vertices of the same partition costs zero.
    fn label_from_part(&self, labels: &mut Labels, partition: usize, part: u8, distance: Distance) {
        if part > 0 {
            labels.lower_part(partition, 0, distance.plus_arc(0));
        }
        let only = (part > 0).then(|| self.zone_of(partition, part));
        labels.record_part(distance, partition, part, only);
        let enters =
            |zone| only.map_or_else(|| !self.is_zone_full(partition, zone), |only| only == zone);
        let fits = |slot| !self.plan.holds(partition, slot);
        labels.lower_entering_nodes(distance.plus_arc(1), only, enters, fits);
        let Some(previous) = self.plan.previous else {
            return;
        };
        for &slot in previous.row(partition as u32) {
            let slot = usize::from(slot);
            if self.is_lost(partition, slot) && enters(self.plan.zones.zone_of(slot)) {
                labels.lower_node(slot, distance.plus_arc(0));
            }
        }
    }

    /// Applies shortest augmenting paths until none remain, using each partition in at most one
    /// path. Returns whether any path was found.
    fn apply_blocking_flow(&mut self, labels: &Labels, moves: u32) -> bool {
        let mut walk = PathSearch::new(self.plan, labels);
        let sources: Vec<usize> = self.plan.underloaded_slots().collect();
        for slot in sources.into_iter().filter(|&slot| labels.node[slot].moves == moves) {
            while self.plan.deficit(slot) > 0
                && let Some(path) = walk.find_path(self, slot)
            {
                self.apply_path(&path);
                walk.mark_used(&path);
            }
        }
        walk.found
    }

    /// Applies an augmenting path to the table. Each node on the path replaces the next node in the
    /// partition that connects them. The last node may fill an empty entry instead.
    fn apply_path(&mut self, path: &[Vertex]) {
        let (mut taker, mut at) = (None, 0);
        for &vertex in path {
            match vertex {
                Vertex::Node(slot) => {
                    let slot = slot as usize;
                    if let Some(taker) = taker {
                        self.assign(at, self.plan.position_in_row(at, slot), taker);
                    }
                    taker = Some(slot);
                }
                Vertex::Part(partition, _) => at = partition as usize,
            }
        }
        if let Some(Vertex::Part(..)) = path.last() {
            let hole = self.plan.row(at).iter().position(|&slot| slot == EMPTY);
            let hole = hole.expect("a path that ends in a row should end at a hole");
            self.assign(at, hole, taker.expect("a path should start at a node"));
        }
    }

    fn assign(&mut self, partition: usize, position: usize, slot: usize) {
        let pushed = usize::from(self.plan.row(partition)[position]);
        self.plan.set(partition, position, Some(slot));
        self.record_assignment(partition, slot);
        if self.is_lost(partition, pushed) && self.plan.was_replica(partition, pushed) {
            self.lost[pushed].push(partition as u32);
        }
    }
}

/// The distance of each vertex to the nearest sink. Distances are upper bounds until the search
/// ends.
struct Labels {
    node: Vec<Distance>,
    /// The distance labels of the [`Vertex::Part`] vertices, with `n + 1` entries per partition.
    part: Vec<Distance>,
    width: usize,
    /// The bucket queue of vertices that have yet to be expanded, keyed by distance.
    buckets: BTreeMap<Distance, Vec<Vertex>>,
    /// The shortest distance from any underloaded node to a sink.
    nearest: Distance,
    is_underloaded: Vec<bool>,
    /// The number of zones in the cluster.
    zones: usize,
    of_slot: Vec<u16>,
    /// For each distance, the nodes whose labels can still be lowered to that distance.
    farther: BTreeMap<Distance, UnlabelledNodes>,
    /// The labelled [`Vertex::Part`] vertices, grouped by distance. For each distance, the first
    /// list holds the vertices for zones below the replica cap. It is followed by one list per
    /// zone, holding the vertices in which that zone is at the cap.
    reached: BTreeMap<Distance, Vec<Vec<(u32, u8)>>>,
}

/// The nodes whose distance labels exceed a given distance, grouped by zone. These lists shrink
/// quickly. Almost any node can be assigned to almost any partition, so expanding the first few
/// partitions labels every node that is not already one of their replicas.
struct UnlabelledNodes {
    by_zone: Vec<Vec<u32>>,
    /// The zones whose lists in `by_zone` may still contain nodes.
    zones: Vec<usize>,
}

impl Labels {
    fn new(plan: &Plan<'_>) -> Self {
        let nodes = plan.members.len();
        Self {
            node: vec![Distance::INFINITE; nodes],
            part: vec![Distance::INFINITE; plan.q * (plan.n + 1)],
            width: plan.n + 1,
            buckets: BTreeMap::new(),
            nearest: Distance::INFINITE,
            is_underloaded: (0..nodes).map(|slot| plan.deficit(slot) > 0).collect(),
            zones: plan.zones.sizes.len(),
            of_slot: plan.zones.of_slot.clone(),
            farther: BTreeMap::new(),
            reached: BTreeMap::new(),
        }
    }

    fn index(&self, partition: usize, part: u8) -> usize {
        partition * self.width + usize::from(part)
    }

    fn lower_node(&mut self, slot: usize, label: Distance) {
        if label < self.node[slot] {
            self.node[slot] = label;
            if self.is_underloaded[slot] {
                self.nearest = self.nearest.min(label);
            }
            self.buckets.entry(label).or_default().push(Vertex::Node(slot as u32));
        }
    }

    fn lower_part(&mut self, partition: usize, part: u8, label: Distance) {
        let index = self.index(partition, part);
        if label < self.part[index] {
            self.part[index] = label;
            self.buckets.entry(label).or_default().push(Vertex::Part(partition as u32, part));
        }
    }

    /// Pops the nearest vertex that has not been expanded with its current label.
    fn pop_nearest(&mut self) -> Option<(Distance, Vertex)> {
        loop {
            let mut bucket = self.buckets.first_entry()?;
            let distance = *bucket.key();
            let Some(vertex) = bucket.get_mut().pop() else {
                bucket.remove();
                continue;
            };
            let label = match vertex {
                Vertex::Node(slot) => self.node[slot as usize],
                Vertex::Part(partition, part) => self.part[self.index(partition as usize, part)],
            };
            if label == distance {
                return Some((label, vertex));
            }
        }
    }

    /// Records that the vertex `Vertex::Part(partition, part)` was reached at `distance`. `zone` is
    /// the zone that the vertex represents, or `None` if it represents all zones below the replica
    /// cap.
    fn record_part(&mut self, distance: Distance, partition: usize, part: u8, zone: Option<usize>) {
        let lists = self.reached.entry(distance).or_default();
        lists.resize(self.zones + 1, Vec::new());
        lists[zone.map_or(0, |zone| zone + 1)].push((partition as u32, part));
    }

    /// Lowers the distance label of every node that can be assigned to a partition vertex, setting
    /// it to `label`. `enters` filters the eligible zones, and `fits` filters the eligible nodes.
    /// If `only` is set, only that zone is considered.
    fn lower_entering_nodes(
        &mut self,
        label: Distance,
        only: Option<usize>,
        enters: impl Fn(usize) -> bool,
        fits: impl Fn(usize) -> bool,
    ) {
        let mut farther =
            self.farther.remove(&label).unwrap_or_else(|| self.collect_nodes_farther_than(label));
        let mut lower = |nodes: &mut Vec<u32>| {
            nodes.retain(|&slot| {
                let fits = fits(slot as usize);
                if fits {
                    self.lower_node(slot as usize, label);
                }
                !fits
            });
        };
        match only {
            Some(zone) => lower(&mut farther.by_zone[zone]),
            None => farther.zones.retain(|&zone| {
                if enters(zone) {
                    lower(&mut farther.by_zone[zone]);
                }
                !farther.by_zone[zone].is_empty()
            }),
        }
        self.farther.insert(label, farther);
    }

    /// Returns all nodes whose labels exceed `label`.
    fn collect_nodes_farther_than(&self, label: Distance) -> UnlabelledNodes {
        let mut by_zone = vec![Vec::new(); self.zones];
        for (slot, &zone) in self.of_slot.iter().enumerate() {
            if self.node[slot] > label {
                by_zone[usize::from(zone)].push(slot as u32);
            }
        }
        UnlabelledNodes { by_zone, zones: (0..self.zones).collect() }
    }
}

/// A depth-first search for shortest augmenting paths, guided by the distance labels. Dead-end
/// vertices are not revisited.
struct PathSearch<'l> {
    labels: &'l Labels,
    node_seen: Vec<bool>,
    part_seen: Vec<bool>,
    /// For each partition, whether an augmenting path has already used it. The distance labels of a
    /// used partition are no longer valid.
    row_used: Vec<bool>,
    /// The scan cursors for the lists in [`Labels::reached`], keyed by `(distance, zone of the
    /// scanning node, list index)`.
    cursors: BTreeMap<(Distance, usize, usize), Cursor>,
    /// Whether any path has been found.
    found: bool,
}

/// A scan position in a list of partition vertices, shared by all nodes in one zone. Sharing the
/// cursor avoids rescanning entries that no node in the zone can use.
#[derive(Default)]
struct Cursor {
    next: usize,
    /// The list entries that were skipped because the scanning node already stores the partition.
    /// Another node may still use them.
    passed: Vec<usize>,
}

/// A stack frame of the depth-first search. Holds a vertex and the index of its next edge to try.
struct Frame {
    vertex: Vertex,
    step: u8,
    next: usize,
}

impl Frame {
    fn new(vertex: Vertex) -> Self {
        Self { vertex, step: 0, next: 0 }
    }
}

impl<'l> PathSearch<'l> {
    fn new(plan: &Plan<'_>, labels: &'l Labels) -> Self {
        Self {
            labels,
            node_seen: vec![false; plan.members.len()],
            part_seen: vec![false; labels.part.len()],
            row_used: vec![false; plan.q],
            cursors: BTreeMap::new(),
            found: false,
        }
    }

    /// Finds a shortest augmenting path from node `slot`, avoiding visited vertices and partitions
    /// that earlier paths used.
    fn find_path(&mut self, network: &Network<'_, '_>, slot: usize) -> Option<Vec<Vertex>> {
        let mut stack = vec![Frame::new(Vertex::Node(slot as u32))];
        if self.node_seen[slot] {
            return None;
        }
        self.node_seen[slot] = true;
        while let Some(frame) = stack.last_mut() {
            let next = match frame.vertex {
                Vertex::Node(slot) => self.next_part_to_enter(network, slot as usize, frame),
                Vertex::Part(p, part) => {
                    self.next_vertex_to_displace(network, p as usize, part, &mut frame.next)
                }
            };
            let Some(vertex) = next else {
                stack.pop();
                continue;
            };
            stack.push(Frame::new(vertex));
            if self.visit(network, vertex) {
                return Some(stack.into_iter().map(|frame| frame.vertex).collect());
            }
        }
        None
    }

    /// Marks a vertex as visited and returns whether it is a sink.
    fn visit(&mut self, network: &Network<'_, '_>, vertex: Vertex) -> bool {
        match vertex {
            Vertex::Node(slot) => {
                self.node_seen[slot as usize] = true;
                network.is_overloaded(slot as usize)
            }
            Vertex::Part(partition, part) => {
                let index = self.labels.index(partition as usize, part);
                self.part_seen[index] = true;
                part == 0 && network.has_hole(partition as usize)
            }
        }
    }

    /// Marks the partitions on an augmenting path as used. Later paths may reuse its nodes, but not
    /// its partitions.
    fn mark_used(&mut self, path: &[Vertex]) {
        self.found = true;
        for &vertex in path {
            match vertex {
                Vertex::Node(slot) => self.node_seen[slot as usize] = false,
                Vertex::Part(partition, _) => self.row_used[partition as usize] = true,
            }
        }
    }

    /// Returns the next partition vertex that can follow node `slot` on a shortest path to a sink.
    fn next_part_to_enter(
        &mut self,
        network: &Network<'_, '_>,
        slot: usize,
        frame: &mut Frame,
    ) -> Option<Vertex> {
        let (label, zone) = (self.labels.node[slot], network.plan.zones.zone_of(slot));
        let back = Distance { arcs: label.arcs.checked_sub(1)?, ..label };
        if frame.step == 0 {
            let lost = network.lost[slot].iter().skip(frame.next);
            for &partition in lost {
                frame.next += 1;
                let part = network.part_of_zone(partition as usize, zone);
                if self.is_usable(partition as usize, part, back)
                    && !network.plan.holds(partition as usize, slot)
                {
                    return Some(Vertex::Part(partition, part));
                }
            }
            (frame.step, frame.next) = (1, 0);
        }
        let next =
            Distance { moves: label.moves.checked_sub(1)?, arcs: label.arcs.checked_sub(1)? };
        while frame.step < 3 {
            let list = if frame.step == 1 { 0 } else { 1 + zone };
            if let Some(vertex) =
                self.next_part_from_list(network, slot, next, list, &mut frame.next)
            {
                return Some(vertex);
            }
            (frame.step, frame.next) = (frame.step + 1, 0);
        }
        None
    }

    /// Returns the next partition vertex in the given list to which node `slot` can be assigned.
    /// `tried` is the number of previously skipped entries that the node has already examined.
    fn next_part_from_list(
        &mut self,
        network: &Network<'_, '_>,
        slot: usize,
        distance: Distance,
        list: usize,
        tried: &mut usize,
    ) -> Option<Vertex> {
        let parts = self.labels.reached.get(&distance)?.get(list)?;
        let zone = network.plan.zones.zone_of(slot);
        let mut cursor = self.cursors.remove(&(distance, zone, list)).unwrap_or_default();
        let found = loop {
            let new = *tried == cursor.passed.len();
            let at = if new { cursor.next } else { cursor.passed[*tried] };
            let Some(&(row, part)) = parts.get(at) else { break None };
            let partition = row as usize;
            let usable = self.is_usable(partition, part, distance)
                && network.part_of_zone(partition, zone) == part;
            let held = network.plan.holds(partition, slot);
            if new {
                cursor.next += 1;
                cursor.passed.extend((usable && held).then_some(at));
            }
            *tried += usize::from(!new || (usable && held));
            if usable && !held {
                break Some(Vertex::Part(row, part));
            }
        };
        self.cursors.insert((distance, zone, list), cursor);
        found
    }

    /// Returns whether the vertex `Vertex::Part(partition, part)` can extend the current path. The
    /// vertex must be unvisited and have the distance `label`, and no earlier path may have used
    /// its partition.
    fn is_usable(&self, partition: usize, part: u8, label: Distance) -> bool {
        let index = self.labels.index(partition, part);
        !self.row_used[partition] && !self.part_seen[index] && self.labels.part[index] == label
    }

    /// Returns the next vertex that can follow a partition vertex on a shortest path to a sink.
    fn next_vertex_to_displace(
        &self,
        network: &Network<'_, '_>,
        partition: usize,
        part: u8,
        position: &mut usize,
    ) -> Option<Vertex> {
        let label = self.labels.part[self.labels.index(partition, part)];
        while let Some(&slot) = network.plan.row(partition).get(*position) {
            *position += 1;
            if slot == EMPTY {
                continue;
            }
            let slot = usize::from(slot);
            let own = network.part_of_zone(partition, network.plan.zones.zone_of(slot));
            if own != part {
                let next = Distance { arcs: label.arcs.checked_sub(1)?, ..label };
                if part == 0 && self.is_usable(partition, own, next) {
                    return Some(Vertex::Part(partition as u32, own));
                }
                continue;
            }
            let back = u32::from(!network.plan.was_replica(partition, slot));
            let next = Distance { moves: label.moves + back, arcs: label.arcs.checked_sub(1)? };
            if !self.node_seen[slot] && self.labels.node[slot] == next {
                return Some(Vertex::Node(slot as u32));
            }
        }
        None
    }
}
