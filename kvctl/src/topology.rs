//! Parses a declarative topology file (TOML) and compares it with the cluster.

mod export;
mod keyspace;

pub(crate) use export::{Entries, export, list_keyspace_settings, list_node_settings};

use crate::args::{parse_fallbacks_max, parse_out_after};
use crate::error::Failure;
use keyspace::DeclaredKeyspace;
use proto::natural;
use proto::plan::{format_interval, format_limit};
use proto::profile::with_port;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{Change, ClusterSettings, LayoutView, Member, NewMember, RemoveNode, SetNode};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Name of the default keyspace, which exists in every cluster.
const DEFAULT: &str = "default";

/// The cluster topology declared in a topology file. If a section is omitted, that part of the
/// cluster is left unchanged. If a section is present, any node or keyspace that it does not list
/// is removed.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Topology {
    spread: Option<u32>,
    fallbacks_max: Option<FallbackLimit>,
    full_mesh_max: Option<u32>,
    out_after: Option<OutAfter>,
    nodes: Option<Vec<DeclaredNode>>,
    keyspaces: Option<Vec<DeclaredKeyspace>>,
}

/// A fallback limit, written as a number or `"any"`. Holds the protobuf value.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "toml::Value")]
struct FallbackLimit(u32);

impl TryFrom<toml::Value> for FallbackLimit {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        let number = value.as_integer().map(|number| number.to_string());
        parse_fallbacks_max(number.as_deref().or(value.as_str()).unwrap_or_default()).map(Self)
    }
}

/// The `out_after` setting, written as a duration or `"off"`. Holds the protobuf value.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "toml::Value")]
struct OutAfter(u64);

impl TryFrom<toml::Value> for OutAfter {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        parse_out_after(value.as_str().unwrap_or_default()).map(Self)
    }
}

/// A node entry in the topology file. If the zone or weight is omitted, an existing node keeps its
/// current value. A new node gets weight 1 and the only zone of its region.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DeclaredNode {
    name: String,
    address: String,
    region: Option<String>,
    zone: Option<String>,
    weight: Option<u32>,
}

/// One difference between the cluster and the topology file. Holds a description of the difference
/// and the cluster change that resolves it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Difference {
    pub change: Change,
    pub description: String,
}

impl Difference {
    fn new(desired: ChangeKind, words: String) -> Self {
        Self { change: Change { change: Some(desired) }, description: words }
    }
}

impl Topology {
    /// Reads and validates a topology file.
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        let unusable = |reason: String| {
            Failure::usage(format!("cannot use topology file {}", path.display())).why(reason)
        };
        let text = crate::text::read(path).map_err(|error| unusable(error.to_string()))?;
        Self::parse(&text).map_err(|reason| unusable(reason.trim().to_owned()))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let topology: Self = toml::from_str(text).map_err(|error| error.to_string())?;
        let nodes = topology.nodes.iter().flatten().map(|node| &node.name);
        check_unique("node", nodes)?;
        let keyspaces = topology.keyspaces.iter().flatten();
        check_unique("keyspace", keyspaces.clone().map(|keyspace| &keyspace.name))?;
        keyspaces.clone().try_for_each(|keyspace| keyspace.options().map(drop))?;
        let has_setting = topology.spread.or(topology.full_mesh_max).is_some()
            || topology.fallbacks_max.is_some()
            || topology.out_after.is_some();
        if !has_setting && topology.nodes.is_none() && topology.keyspaces.is_none() {
            return Err("the file declares nothing; expected nodes, keyspaces or a setting".into());
        }
        Ok(topology)
    }

    /// Returns the additions, modifications and removals needed to make the cluster match the
    /// topology file.
    pub(crate) fn diff(&self, layout: &LayoutView) -> Vec<Difference> {
        let mut found = Vec::new();
        if let Some(nodes) = &self.nodes {
            let members = index_members(layout);
            found.extend(nodes.iter().filter_map(|node| node.diff(&members)));
            let names = BTreeSet::from_iter(nodes.iter().map(|node| node.name.as_str()));
            let listed = |member: &&Member| names.contains(member.name.as_str());
            let mut gone: Vec<&Member> = layout.members.iter().filter(|it| !listed(it)).collect();
            natural::sort_by_name(&mut gone, |member| &member.name);
            found.extend(gone.into_iter().map(|member| {
                let remove = RemoveNode { node: member.name.clone(), dead: false };
                Difference::new(ChangeKind::Remove(remove), format!("- node {}", member.name))
            }));
        }
        if let Some(keyspaces) = &self.keyspaces {
            found.extend(keyspaces.iter().flat_map(|one| one.diff(&layout.keyspaces)));
            let listed = |name: &str| keyspaces.iter().any(|keyspace| keyspace.name == name);
            let names = layout.keyspaces.iter().map(|keyspace| &keyspace.name);
            let gone = names.filter(|name| *name != DEFAULT && !listed(name));
            found.extend(gone.map(|name| {
                Difference::new(
                    ChangeKind::DropKeyspace(name.clone()),
                    format!("- keyspace {name}"),
                )
            }));
        }
        if let Some(spread) = self.spread.filter(|spread| *spread != layout.spread) {
            let description = format!("~ spread {} -> {spread}", layout.spread);
            found.push(Difference::new(ChangeKind::Spread(spread), description));
        } else if let Some(spread) = self.spread
            && found.iter().flat_map(|difference| &difference.change.change).any(assigns_zone)
        {
            // The cluster would otherwise raise the declared value.
            found.push(Difference::new(ChangeKind::Spread(spread), format!("= spread {spread}")));
        }
        found.extend(self.diff_settings(layout.settings.unwrap_or_default()));
        found
    }

    fn diff_settings(&self, current: ClusterSettings) -> Option<Difference> {
        let (fallbacks, mesh) = (current.fallbacks_max(), current.full_mesh_max());
        let set = ClusterSettings {
            fallbacks_max: self.fallbacks_max.map(|it| it.0).filter(|max| *max != fallbacks),
            full_mesh_max: self.full_mesh_max.filter(|max| *max != mesh),
            out_after_ms: self.out_after.map(|it| it.0).filter(|ms| *ms != current.out_after_ms()),
        };
        let desired = set.fallbacks_max.map(format_limit);
        let description = format!(
            "~ cluster{}{}{}",
            describe_change("fallbacks_max", &format_limit(fallbacks), desired.as_ref()),
            describe_change("full_mesh_max", &mesh, set.full_mesh_max.as_ref()),
            describe_change(
                "out_after",
                &format_interval(current.out_after_ms()),
                set.out_after_ms.map(format_interval).as_ref()
            ),
        );
        (set != ClusterSettings::default())
            .then(|| Difference::new(ChangeKind::SetCluster(set), description))
    }
}

impl Topology {
    /// Checks that the file does not change a setting that is fixed when a node or keyspace is
    /// created.
    pub(crate) fn check_fixed_settings(&self, layout: &LayoutView) -> Result<(), Failure> {
        for keyspace in self.keyspaces.iter().flatten() {
            keyspace.check_fixed_settings(&layout.keyspaces)?;
        }
        let members = index_members(layout);
        for node in self.nodes.iter().flatten() {
            let Some(member) = members.get(node.name.as_str()) else {
                continue;
            };
            let current = if member.region.is_empty() { DEFAULT } else { &member.region };
            if let Some(region) = node.region.as_ref().filter(|region| *region != current) {
                let message =
                    format!("cannot move node {} from region {current} to {region}", node.name);
                return Err(Failure::usage(message)
                    .why("a node's region never changes")
                    .advice(format!("add a new node in {region}, or rename the region\nkvctl regions rename {current} {region}")));
            }
        }
        Ok(())
    }
}

impl DeclaredNode {
    fn diff(&self, members: &BTreeMap<&str, &Member>) -> Option<Difference> {
        let name = self.name.clone();
        let address = with_port(&self.address);
        let Some(member) = members.get(name.as_str()) else {
            let zone = self.zone.clone().unwrap_or_default();
            let weight = self.weight.unwrap_or_default();
            let region = self.region.clone().unwrap_or_default();
            let mut description = format!("+ node {name} {address}");
            for (setting, value) in [("region", &region), ("zone", &zone)] {
                if !value.is_empty() {
                    description += &format!(" {setting} {value}");
                }
            }
            description += &format!(" weight {}", weight.max(1));
            return Some(Difference::new(
                ChangeKind::Add(NewMember { name, address, region, zone, weight }),
                description,
            ));
        };
        let set = SetNode {
            node: name.clone(),
            weight: self.weight.filter(|weight| *weight != member.weight),
            zone: self.zone.clone().filter(|zone| *zone != member.zone),
            address: Some(address).filter(|address| *address != member.address),
        };
        let mut description = format!("~ node {name}");
        description += &describe_change("address", &member.address, set.address.as_ref());
        description += &describe_change("zone", &member.zone, set.zone.as_ref());
        description += &describe_change("weight", &member.weight, set.weight.as_ref());
        let same = set == SetNode { node: name, ..Default::default() };
        (!same).then(|| Difference::new(ChangeKind::Set(set), description))
    }
}

fn index_members(layout: &LayoutView) -> BTreeMap<&str, &Member> {
    layout.members.iter().map(|member| (member.name.as_str(), member)).collect()
}

fn describe_change<T: std::fmt::Display>(
    setting: &str,
    current: &T,
    desired: Option<&T>,
) -> String {
    desired.map_or_else(String::new, |desired| format!(" {setting} {current} -> {desired}"))
}

fn check_unique<'a>(noun: &str, mut names: impl Iterator<Item = &'a String>) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    match names.find(|name| !seen.insert(*name)) {
        Some(twice) => Err(format!("{noun} {twice} is listed twice")),
        None => Ok(()),
    }
}

fn assigns_zone(change: &ChangeKind) -> bool {
    match change {
        ChangeKind::Add(_) => true,
        ChangeKind::Set(node) => node.zone.is_some(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Keyspace, Mode};

    fn sample_layout() -> LayoutView {
        let member = |name: &str, zone: &str, weight| Member {
            name: name.into(),
            address: format!("{name}:7400"),
            zone: zone.into(),
            weight,
            ..Default::default()
        };
        let keyspace = |name: &str| Keyspace {
            name: name.into(),
            n: 3,
            r: 2,
            w: 2,
            mode: Mode::Sloppy as i32,
            ..Default::default()
        };
        LayoutView {
            members: vec![member("n1", "a", 1), member("n2", "b", 1)],
            keyspaces: vec![keyspace("default"), keyspace("logs")],
            spread: 2,
            settings: Some(ClusterSettings {
                fallbacks_max: Some(4),
                full_mesh_max: Some(128),
                out_after_ms: Some(0),
            }),
            ..Default::default()
        }
    }

    fn describe_differences(text: &str) -> Vec<String> {
        let found = Topology::parse(text).unwrap().diff(&sample_layout());
        found.into_iter().map(|difference| difference.description).collect()
    }

    #[test]
    fn matching_topology_has_no_differences() {
        assert_eq!(
            describe_differences("spread = 2"),
            [""; 0],
            "omitted sections must cause no changes"
        );
        let same = r#"
            spread = 2
            nodes = [{ name = "n1", address = "n1", zone = "a", weight = 1 }, { name = "n2", address = "n2:7400" }]
            [[keyspaces]]
            name = "default"
            w = 2
            mode = "sloppy"
            [[keyspaces]]
            name = "logs"
        "#;
        assert_eq!(describe_differences(same), [""; 0]);
    }

    #[test]
    fn diff_lists_the_additions_removals_and_updates_needed_to_match_the_file() {
        let other = r#"
            spread = 3
            nodes = [{ name = "n1", address = "n1", zone = "c", weight = 2 }, { name = "n3", address = "n3" }]
            [[keyspaces]]
            name = "billing"
            w = 3
            mode = "strict"
            [[keyspaces]]
            name = "logs"
            r = 1
        "#;
        let expected = [
            "~ node n1 zone a -> c weight 1 -> 2",
            "+ node n3 n3:7400 weight 1",
            "- node n2",
            "+ keyspace billing N=3 R=2 W=3 strict",
            "~ keyspace logs R 2 -> 1",
            "~ spread 2 -> 3",
        ];
        assert_eq!(describe_differences(other), expected);
        let found = Topology::parse(other).unwrap().diff(&sample_layout());
        let set =
            SetNode { node: "n1".into(), weight: Some(2), zone: Some("c".into()), address: None };
        assert_eq!(found[0].change.change, Some(ChangeKind::Set(set)));
        let none: &[Difference] = &[];
        assert_ne!(found, none);
    }

    #[test]
    fn value_settings_are_changed_and_fixed_settings_are_rejected() {
        let logs = |settings: &str| format!("keyspaces = [{{ name = \"logs\", {settings} }}]");
        let same =
            r#"ttl = 0, compression = "off", conflicts = "siblings", value_bytes_max = 8388608"#;
        assert_eq!(describe_differences(&logs(same)), [""; 0]);
        assert_eq!(
            describe_differences(&logs(r#"w = 3, ttl = "1d", compression = "zstd""#)),
            ["~ keyspace logs W 2 -> 3", "~ keyspace logs ttl none -> 1d compression off -> zstd"]
        );
        for fixed in [r#"conflicts = "newest""#, r#"ttl_max = "1d""#, r#"group_by = "/""#] {
            let topology = Topology::parse(&logs(fixed)).unwrap();
            assert!(topology.check_fixed_settings(&sample_layout()).is_err(), "{fixed}");
        }
    }

    #[test]
    fn cluster_settings_are_compared() {
        assert_eq!(describe_differences("out_after = 'off'"), [""; 0]);
        assert_eq!(describe_differences("out_after = '30m'"), ["~ cluster out_after off -> 30m"]);
        assert!(Topology::parse("out_after = 0").is_err());
        assert_eq!(describe_differences("fallbacks_max = 4\nfull_mesh_max = 128"), [""; 0]);
        assert_eq!(
            describe_differences("fallbacks_max = 'any'\nfull_mesh_max = 64"),
            ["~ cluster fallbacks_max 4 -> any full_mesh_max 128 -> 64"]
        );
    }

    #[test]
    fn default_keyspace_is_kept_even_if_unlisted() {
        assert_eq!(describe_differences("keyspaces = []"), ["- keyspace logs"]);
    }

    #[test]
    fn invalid_topology_is_rejected() {
        for bad in [
            "",
            "# only a comment\n",
            "colour = 1",
            "fallbacks_max = 0",
            "fallbacks_max = true",
            "keyspaces = [{ name = \"k\", ttl = \"soon\" }]",
            "keyspaces = [{ name = \"k\", compression = \"gzip\" }]",
            "keyspaces = [{ name = \"k\", group_by = \"//\" }]",
            "keyspaces = [{ name = \"k\", value_bytes_max = 0 }]",
            "nodes = [{ name = \"n1\" }]",
            "nodes = [{ name = \"n1\", address = \"a\" }, { name = \"n1\", address = \"b\" }]",
            "keyspaces = [{ name = \"k\", mode = \"loose\" }]",
            "keyspaces = [{ name = \"k\" }, { name = \"k\" }]",
        ] {
            assert!(Topology::parse(bad).is_err(), "{bad}");
        }
    }
}
