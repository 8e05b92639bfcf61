//! Compares the settings of an existing keyspace with those in the backup. A restore never changes
//! them, so each warning includes the command that resolves the difference.

use super::check_regions;
use crate::advice::{add_current_flags, format_rerun_command};
use crate::args::tunables::Tunables;
use crate::commands::bulk::backup::manifest::KeyspaceSettings;
use crate::config::DEFAULT_KEYSPACE;
use crate::connection::views::count_nodes;
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::DEFAULT_N;
use crate::keyspace::{compression_name, conflicts_name, max_value_bytes, mode_name};
use proto::region::{format_counts, scope_name};
use proto::shell::quoted;
use proto::ttl;
use proto::v1::{ClusterView, Conflicts, Keyspace, Mode, NOrigin, Scope};

/// The action that changes a setting.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Remedy {
    Recreate,
    QuorumSet,
    KeyspacesSet,
}

/// A setting, named after its flag. The values are `None` if the setting is unset.
struct Setting {
    flag: String,
    remedy: Remedy,
    existing: Option<String>,
    wanted: Option<String>,
}

impl Setting {
    fn differs(&self) -> bool {
        self.existing != self.wanted
    }

    fn describe(&self) -> String {
        let [existing, wanted] =
            [&self.existing, &self.wanted].map(|value| match value.as_deref() {
                // The flag's value for no TTL is 0.
                Some("0") if self.flag == "ttl" => "none",
                value => value.unwrap_or("unset"),
            });
        format!("{} is {existing}, but {wanted} in the backup", self.flag)
    }
}

/// Fails if `existing` does not give the guarantees of the backed-up keyspace, on which its
/// applications rely. `selector` has the arguments that select the backup.
pub(super) fn require_same_kind(
    backup: &KeyspaceSettings,
    existing: &Keyspace,
    selector: &str,
) -> Result<(), Failure> {
    let name = &existing.name;
    let wanted = backup.to_keyspace(name, u32::MAX)?;
    let (kind, wanted_kind) = (describe_kind(existing), describe_kind(&wanted));
    let (reason, remedy) = if kind != wanted_kind {
        let settings = list_settings(existing, &build_wanted(backup, existing).unwrap_or(wanted));
        let fixed = settings.iter().filter(|setting| setting.remedy == Remedy::Recreate);
        let remedy = advise_recreating(name, &format_flags(fixed), backup, selector);
        (format!("its kind is {kind}, but {wanted_kind} in the backup"), remedy)
    } else if wanted.mode() == Mode::Strict && existing.mode() != Mode::Strict {
        let reason = "its mode is sloppy, but strict in the backup".to_owned();
        (reason, format_command("quorum set", &format!("--keyspace {name}"), "--mode strict"))
    } else {
        return Ok(());
    };
    let message = format!("keyspace {name} has different guarantees than the backed-up keyspace");
    let rerun = format_rerun_command("--force=kind");
    Err(Failure::new(Exit::Refused, "PLAN_REFUSED", message)
        .why(reason)
        .state("nothing was changed")
        .advice(format!("{remedy}\n{rerun}")))
}

/// Fails if `created` has fewer replicas than the backed-up keyspace, unless it gets them back when the
/// cluster grows.
pub(super) fn require_recoverable_n(
    backup: &KeyspaceSettings,
    created: &Keyspace,
) -> Result<(), Failure> {
    let reduction = describe_reduction(backup, created);
    let Some(reduction) = reduction.filter(|_| !is_raised_later(backup, created)) else {
        return Ok(());
    };
    let message = format!("the cluster has too few nodes for keyspace {}", created.name);
    let rerun = format_rerun_command("--force=low-replication");
    Err(Failure::new(Exit::Refused, "PLAN_REFUSED", message)
        .why(reduction)
        .state("nothing was changed")
        .advice(format!("add nodes first, or accept fewer replicas\n{rerun}")))
}

fn is_raised_later(backup: &KeyspaceSettings, created: &Keyspace) -> bool {
    created.n_origin() == NOrigin::Automatic && backup.n <= DEFAULT_N
}

fn describe_kind(keyspace: &Keyspace) -> &'static str {
    if keyspace.mode() == Mode::Linearizable {
        "linearizable"
    } else if keyspace.conflicts() == Conflicts::Newest {
        "last-write-wins"
    } else {
        "siblings"
    }
}

/// Returns one warning for each command that is needed to give `existing` the settings of `backup`.
/// `selector` has the arguments that select the backup.
pub(super) fn list_warnings(
    backup: &KeyspaceSettings,
    existing: &Keyspace,
    view: &ClusterView,
    selector: &str,
) -> Vec<String> {
    let name = &existing.name;
    let Some(wanted) = build_wanted(backup, existing) else {
        let advice = "to compare them, use a newer release";
        return vec![format!("keyspace {name} has unknown settings in the backup; {advice}")];
    };
    let settings = list_settings(existing, &wanted);

    let mut warnings = Vec::new();
    for remedy in [Remedy::Recreate, Remedy::QuorumSet, Remedy::KeyspacesSet] {
        let group = || settings.iter().filter(|setting| setting.remedy == remedy);
        let differing = || group().filter(|setting| setting.differs());
        let differences = Vec::from_iter(differing().map(Setting::describe)).join("; ");
        if differences.is_empty() {
            continue;
        }
        let advice = match remedy {
            Remedy::Recreate => advise_recreating(name, &format_flags(group()), backup, selector),
            Remedy::QuorumSet => {
                let fits =
                    count_nodes(view) >= wanted.n as usize && check_regions(&wanted, view).is_ok();
                let first = if fits { "" } else { ", add the missing nodes and run" };
                // N, R and W are validated together, so the command sets all of them.
                let (keyspace, flags) = (format!("--keyspace {name}"), format_flags(group()));
                format!(
                    "To match the backup{first}: {}",
                    format_command("quorum set", &keyspace, &flags)
                )
            }
            Remedy::KeyspacesSet => {
                let flags = format_flags(differing());
                format!("To match the backup: {}", format_command("keyspaces set", name, &flags))
            }
        };
        let advice = add_current_flags(&advice);
        warnings.push(format!("keyspace {name} keeps its settings: {differences}. {advice}"));
    }
    warnings
}

/// Returns a warning if `created` has fewer replicas than `backup`, because the cluster is smaller.
pub(super) fn describe_reduction(backup: &KeyspaceSettings, created: &Keyspace) -> Option<String> {
    let (KeyspaceSettings { n, r, w, .. }, name) = (backup, &created.name);
    let remedy = if is_raised_later(backup, created) {
        format!("N is raised automatically when the cluster has {DEFAULT_N} nodes")
    } else {
        format!(
            "To match the backup, add the missing nodes and run: \
             kvctl quorum set --keyspace {name} --n {n} --r {r} --w {w}"
        )
    };
    (created.n < *n).then(|| {
        add_current_flags(&format!(
            "keyspace {name} gets N{} R{} W{} instead of the backup's N{n} R{r} W{w}, because the \
             cluster has too few nodes. {remedy}",
            created.n, created.r, created.w
        ))
    })
}

/// Returns the backup's settings, or `None` if a newer kvctl wrote values that this one lacks.
fn build_wanted(backup: &KeyspaceSettings, existing: &Keyspace) -> Option<Keyspace> {
    let mut wanted = backup.tunables.apply_to(backup.to_keyspace(&existing.name, u32::MAX).ok()?);
    if wanted.regions.is_empty() {
        // A backup of a cluster without regions specifies only the size of a quorum's replica set.
        wanted.regions.clone_from(&existing.regions);
        wanted.regions.iter_mut().for_each(|region| region.n = backup.n);
        if existing.scope() == Scope::Global {
            wanted.regions.truncate(1);
        } else {
            wanted.scope = existing.scope;
        }
    }
    Some(wanted)
}

fn list_settings(existing: &Keyspace, wanted: &Keyspace) -> Vec<Setting> {
    let setting = |flag: &str, remedy, read: fn(&Keyspace) -> Option<String>| Setting {
        flag: flag.to_owned(),
        remedy,
        existing: read(existing),
        wanted: read(wanted),
    };
    // The immutable settings restrict the quorums and the default TTL.
    let is_linearizable = |keyspace: &Keyspace| keyspace.mode() == Mode::Linearizable;
    let can_set_quorum = is_linearizable(existing) == is_linearizable(wanted);
    let quorum = if can_set_quorum { Remedy::QuorumSet } else { Remedy::Recreate };
    let can_set_ttl = existing.ttl_max_ms == 0 || wanted.ttl_ms <= existing.ttl_max_ms;
    let default_ttl = if can_set_ttl { Remedy::KeyspacesSet } else { Remedy::Recreate };
    let (fixed, mutable) = (Remedy::Recreate, Remedy::KeyspacesSet);
    let mut settings = vec![
        setting("n", quorum, |keyspace| {
            keyspace.regions.is_empty().then(|| keyspace.n.to_string())
        }),
        setting("regions", quorum, |keyspace| {
            (!keyspace.regions.is_empty()).then(|| format_counts(&keyspace.regions))
        }),
        setting("scope", quorum, |keyspace| scope_name(keyspace.scope()).map(str::to_owned)),
        setting("r", quorum, |keyspace| Some(keyspace.r.to_string())),
        setting("w", quorum, |keyspace| Some(keyspace.w.to_string())),
        setting("mode", quorum, |keyspace| Some(mode_name(keyspace.mode()).to_owned())),
        setting("ttl-max", fixed, |keyspace| {
            (keyspace.ttl_max_ms > 0).then(|| ttl::text(keyspace.ttl_max_ms))
        }),
        setting("conflicts", fixed, |keyspace| {
            Some(conflicts_name(keyspace.conflicts()).to_owned())
        }),
        setting("group-by", fixed, |keyspace| {
            (!keyspace.group_by.is_empty()).then(|| keyspace.group_by.clone())
        }),
        setting("ttl", default_ttl, |keyspace| Some(ttl::text(keyspace.ttl_ms))),
        setting("compression", mutable, |keyspace| {
            Some(compression_name(keyspace.compression()).to_owned())
        }),
        setting("value-bytes-max", mutable, |keyspace| Some(max_value_bytes(keyspace).to_string())),
    ];

    let [old, new] = [existing, wanted].map(|keyspace| Tunables::from_keyspace(keyspace).format());
    settings.extend(old.into_iter().zip(new).map(|(old, new)| Setting {
        flag: old.flag(),
        remedy: mutable,
        existing: Some(old.value),
        wanted: Some(new.value),
    }));
    settings
}

pub(super) fn format_command(subcommand: &str, keyspace: &str, flags: &str) -> String {
    ["kvctl", subcommand, keyspace, flags].join(" ")
}

fn format_flags<'a>(settings: impl Iterator<Item = &'a Setting>) -> String {
    let flags = settings.filter_map(|setting| {
        Some(format!("--{} {}", setting.flag, quoted(setting.wanted.as_ref()?)))
    });
    Vec::from_iter(flags).join(" ")
}

fn advise_recreating(name: &str, flags: &str, backup: &KeyspaceSettings, selector: &str) -> String {
    // The default keyspace cannot be deleted, and gets its settings when the cluster is created.
    let recreate = if name == DEFAULT_KEYSPACE {
        format!("create a new cluster by passing {flags} to `cluster init`")
    } else {
        format!("delete the keyspace and its data with `kvctl keyspaces delete {name}`")
    };
    format!(
        "At least one of these settings cannot be changed. Either {recreate} and repeat the \
         restore, or restore into a new keyspace: \
         kvctl backup restore {selector} --keyspace {} --into {name}-restored",
        backup.name
    )
}
