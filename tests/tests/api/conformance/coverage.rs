//! Coverage tracking for the conformance test. Tracks the untested entries of the API support
//! matrix (operation, transport, keyspace kind and option) and the untested pairs of features.

use super::spec::Spec;
use super::step::{
    Keyspace, KeyspaceKind, Op, Placement, RequestOption, Step, Transport, TtlPolicy,
};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Feature {
    Op(Op),
    Transport(Transport),
    AtReplica(bool),
    Kind(KeyspaceKind),
    Strict(bool),
    Ttl(TtlPolicy),
    Groups(bool),
    Compression(bool),
    Placement(Placement),
    Option(RequestOption),
}

/// One cell of the API support matrix: a combination of operation, transport, keyspace kind and at
/// most one request option.
type Cell = (Op, Transport, KeyspaceKind, Option<RequestOption>);

#[derive(Clone, Default, Debug)]
pub(crate) struct Coverage {
    pairs: BTreeSet<(Feature, Feature)>,
    /// The untested cells of the API support matrix. Each cell maps to `true` if the specification
    /// supports that combination.
    cells: BTreeMap<Cell, bool>,
}

impl Coverage {
    pub(crate) fn from_spec(spec: &Spec, keyspaces: &[Keyspace]) -> Self {
        let mut all = Self::default();
        for (keyspace, op) in keyspaces.iter().flat_map(|it| Op::SPECIFIED.map(|op| (it, op))) {
            for transport in spec.transports(op) {
                let options =
                    RequestOption::ALL.into_iter().filter(|it| transport.can_send(op, *it));
                let options: Vec<RequestOption> = options.collect();
                for route in [false, true].map(Feature::AtReplica) {
                    all.pairs.extend(list_feature_pairs(keyspace, op, transport, route, &options));
                }
                for cell @ (.., option) in list_cells(keyspace, op, transport, &options) {
                    let accepts = |option| spec.accepts(op, option, transport, keyspace.kind);
                    let is_supported = spec.allows(op, keyspace) && option.is_none_or(accepts);
                    *all.cells.entry(cell).or_default() |= is_supported;
                }
            }
        }
        all
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.pairs.is_empty() && self.cells.is_empty()
    }

    /// Returns the number of untested combinations that `step` would cover.
    pub(crate) fn count_newly_covered(&self, keyspace: &Keyspace, step: &Step) -> usize {
        let (pairs, cells) = list_combinations(keyspace, step);
        pairs.iter().filter(|pair| self.pairs.contains(pair)).count()
            + cells.iter().filter(|cell| self.is_covered_by(cell, step, None)).count()
    }

    /// Marks the feature combinations that `step` exercises as tested. `has_succeeded` is `None` if
    /// the step is planned but has not run yet.
    pub(crate) fn record(&mut self, keyspace: &Keyspace, step: &Step, has_succeeded: Option<bool>) {
        let (pairs, cells) = list_combinations(keyspace, step);
        pairs.iter().for_each(|pair| _ = self.pairs.remove(pair));
        for cell in cells {
            if self.is_covered_by(&cell, step, has_succeeded) {
                self.cells.remove(&cell);
            }
        }
    }

    /// Returns whether running `step` counts as testing the feature combination `cell`.
    ///
    /// A supported combination counts unless the request failed. An unsupported combination counts
    /// only if the request has no options other than the one in `cell`, because another option
    /// could have caused the rejection.
    fn is_covered_by(&self, cell: &Cell, step: &Step, has_succeeded: Option<bool>) -> bool {
        self.cells.get(cell).is_some_and(|is_supported| match is_supported {
            true => has_succeeded != Some(false),
            false => step.settings.len() == cell.3.iter().len() && step.header.is_none(),
        })
    }

    pub(crate) fn format_size(&self) -> String {
        format!("{} cells and {} pairs of features", self.cells.len(), self.pairs.len())
    }
}

fn list_combinations(keyspace: &Keyspace, step: &Step) -> (Vec<(Feature, Feature)>, Vec<Cell>) {
    if !Op::SPECIFIED.contains(&step.op) {
        return Default::default();
    }
    let options: Vec<RequestOption> =
        step.settings.iter().map(|setting| setting.option()).collect();
    (
        list_feature_pairs(
            keyspace,
            step.op,
            step.transport,
            Feature::AtReplica(step.at_replica),
            &options,
        ),
        list_cells(keyspace, step.op, step.transport, &options),
    )
}

fn list_cells(
    keyspace: &Keyspace,
    op: Op,
    transport: Transport,
    options: &[RequestOption],
) -> Vec<Cell> {
    let options = options.iter().copied().map(Some).chain([None]);
    options.map(|option| (op, transport, keyspace.kind, option)).collect()
}

fn list_feature_pairs(
    keyspace: &Keyspace,
    op: Op,
    transport: Transport,
    route: Feature,
    options: &[RequestOption],
) -> Vec<(Feature, Feature)> {
    let mut features = vec![
        Feature::Op(op),
        Feature::Transport(transport),
        route,
        Feature::Kind(keyspace.kind),
        Feature::Strict(keyspace.is_strict),
        Feature::Ttl(keyspace.ttl),
        Feature::Groups(keyspace.has_groups),
        Feature::Compression(keyspace.is_compressed),
        Feature::Placement(keyspace.placement),
    ];
    features.extend(options.iter().copied().map(Feature::Option));
    let with_later = |at: usize| features[at + 1..].iter().map(move |later| (at, *later));
    (0..features.len()).flat_map(with_later).map(|(at, later)| (features[at], later)).collect()
}
