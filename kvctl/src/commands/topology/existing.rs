//! Checks for `--if-not-exists` that an existing node or keyspace has the requested settings. An
//! omitted option stands for its default.

use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::DEFAULT_N;
use crate::topology::{Entries, list_keyspace_settings, list_node_settings};
use proto::region::quorum_n;
use proto::v1::{Keyspace, Member, Mode, NOrigin, NewMember, Scope};
use std::collections::BTreeMap;

pub(super) fn check_member(requested: &NewMember, existing: &Member) -> Result<(), Failure> {
    let NewMember { name, address, region, zone, weight } = requested.clone();
    let zone = if zone.is_empty() { "default".into() } else { zone };
    let has_same_region = region.is_empty() || (region == "default" && existing.region.is_empty());
    let region = if has_same_region { existing.region.clone() } else { region };
    let wanted = Member { name, address, region, zone, weight: weight.max(1), ..existing.clone() };
    let subject = format!("node {}", existing.name);
    compare(&subject, list_node_settings(&wanted), list_node_settings(existing))
}

pub(super) fn check_keyspace(requested: &Keyspace, existing: &Keyspace) -> Result<(), Failure> {
    let mut wanted = requested.clone();
    // The cluster chooses the regions, the scope and the quorums that a request leaves open.
    let has_default_scope =
        existing.scope() != Scope::Global || existing.mode() == Mode::Linearizable;
    match wanted.regions.as_slice() {
        [] if has_default_scope => {
            wanted.regions.clone_from(&existing.regions);
            wanted.regions.iter_mut().for_each(|region| region.n = requested.n);
        }
        [only] if only.region == "default" && existing.regions.is_empty() => {
            wanted.n = only.n;
            wanted.regions.clear();
        }
        _ => {}
    }
    if wanted.scope() == Scope::Unspecified && has_default_scope {
        wanted.scope = existing.scope;
    }
    let majority = quorum_n(existing) / 2 + 1;
    for quorum in [&mut wanted.r, &mut wanted.w].into_iter().filter(|quorum| **quorum == 0) {
        *quorum = majority;
    }
    // An automatic N follows the size of each region.
    if requested.n_origin() == NOrigin::Automatic && requested.n < DEFAULT_N {
        let Keyspace { n, r, w, regions, .. } = existing.clone();
        wanted = Keyspace { n, r, w, regions, ..wanted };
    }
    let subject = format!("keyspace {}", existing.name);
    compare(&subject, list_keyspace_settings(&wanted), list_keyspace_settings(existing))
}

fn compare(subject: &str, wanted: Entries, existing: Entries) -> Result<(), Failure> {
    let mut values = BTreeMap::<_, [Option<String>; 2]>::new();
    for (side, entries) in [existing, wanted].into_iter().enumerate() {
        for (key, value) in entries {
            values.entry(key).or_default()[side] = Some(value.to_string());
        }
    }
    values.retain(|_, [existing, wanted]| existing != wanted);
    if values.is_empty() {
        return Ok(());
    }
    let differences = values.into_iter().map(|(key, sides)| {
        let [existing, wanted] = sides.map(|value| value.unwrap_or_else(|| "unset".into()));
        format!("{key} is {existing}, not {wanted}")
    });
    Err(mismatch_error(subject, Vec::from_iter(differences).join("; ")))
}

pub(super) fn mismatch_error(subject: &str, why: String) -> Failure {
    let what = format!("{subject} already exists with different settings");
    Failure::new(Exit::Conflict, "SETTINGS_DIFFER", what)
        .why(why)
        .state("nothing was changed")
        .advice("correct the options, or change the existing settings\nkvctl plan export")
}
