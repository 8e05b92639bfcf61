//! Formats a layout as a topology file.

use crate::args::tunables::Tunables;
use crate::keyspace::{compression_name, conflicts_name, max_value_bytes, mode_name};
use proto::plan::format_interval;
use proto::region::{quorum_n, scope_name};
use proto::v1::{Keyspace, LayoutView, Member, NOrigin};
use proto::{natural, ttl};
use toml::Value;

/// The keys and values of one section, in the order in which they are printed.
pub(crate) type Entries = Vec<(&'static str, Value)>;

/// Returns a topology file that matches `layout`.
pub(crate) fn export(layout: &LayoutView) -> String {
    let mut settings: Entries = vec![("spread", layout.spread.into())];
    if let Some(cluster) = layout.settings {
        let fallbacks = Some(cluster.fallbacks_max()).filter(|max| *max > 0);
        settings.extend([
            ("fallbacks_max", fallbacks.map_or("any".into(), Value::from)),
            ("full_mesh_max", cluster.full_mesh_max().into()),
            ("out_after", format_interval(cluster.out_after_ms()).into()),
        ]);
    }
    let mut members = Vec::from_iter(&layout.members);
    natural::sort_by_name(&mut members, |member| &member.name);
    let mut text = format_section("", settings);
    for member in members {
        text += &format_section("\n[[nodes]]\n", list_node_settings(member));
    }
    for keyspace in &layout.keyspaces {
        let mut entries = list_keyspace_settings(keyspace);
        let mut heading = "\n[[keyspaces]]\n".to_owned();
        // Declaring these values would keep them from being raised when the file adds nodes.
        if keyspace.n_origin() == NOrigin::Automatic {
            entries.retain(|(key, _)| !["n", "regions", "scope", "r", "w"].contains(key));
            heading +=
                "# The replicas and quorums are omitted, so that they grow with the cluster.\n";
        }
        text += &format_section(&heading, entries);
    }
    text
}

pub(crate) fn list_node_settings(member: &Member) -> Entries {
    let Member { name, address, region, zone, .. } = member;
    let texts = [("name", name), ("address", address), ("region", region), ("zone", zone)];
    let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
    let entries = texts.map(|(key, text)| (key, text.as_str().into()));
    entries.chain([("weight", member.weight.into())]).collect()
}

pub(crate) fn list_keyspace_settings(keyspace: &Keyspace) -> Entries {
    let mut entries: Entries = vec![("name", keyspace.name.as_str().into())];
    if keyspace.regions.is_empty() {
        entries.push(("n", quorum_n(keyspace).into()));
    } else {
        let counts = keyspace.regions.iter().map(|count| format!("{}={}", count.region, count.n));
        entries.push(("regions", Vec::from_iter(counts).into()));
        entries.extend(scope_name(keyspace.scope()).map(|scope| ("scope", scope.into())));
    }
    entries.extend([
        ("r", keyspace.r.into()),
        ("w", keyspace.w.into()),
        ("mode", mode_name(keyspace.mode()).into()),
        ("conflicts", conflicts_name(keyspace.conflicts()).into()),
        ("compression", compression_name(keyspace.compression()).into()),
        ("ttl", ttl::text(keyspace.ttl_ms).into()),
        ("ttl_max", ttl::text(keyspace.ttl_max_ms).into()),
        ("value_bytes_max", max_value_bytes(keyspace).into()),
    ]);
    let tunables = Tunables::from_keyspace(keyspace).format();
    entries.extend(tunables.into_iter().map(|setting| (setting.key, setting.value.into())));
    if !keyspace.group_by.is_empty() {
        entries.push(("group_by", keyspace.group_by.as_str().into()));
    }
    entries
}

fn format_section(heading: &str, entries: Entries) -> String {
    let lines = entries.into_iter().map(|(key, value)| format!("{key} = {value}\n"));
    heading.to_owned() + &String::from_iter(lines)
}
