//! The keyspace entries of a topology file.

use super::{Difference, describe_change};
use crate::args::tunables::Tunables;
use crate::args::units::{parse_rate_limit, parse_size_limit};
use crate::args::{KeyspaceOptions, RegionOptions};
use crate::error::Failure;
use crate::keyspace::{
    DEFAULT_N, compression_name, conflicts_name, keyspace_from_options, max_value_bytes, mode_name,
};
use crate::region::scope_from_wire;
use clap::ValueEnum;
use proto::region::{format_counts, parse_count, parse_scope, quorum_n};
use proto::ttl;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{ConfigureKeyspace, Keyspace, NOrigin, SetKeyspace};
use serde::Deserialize;
use std::num::NonZeroU32;

/// A keyspace entry in the topology file. If a setting is omitted, an existing keyspace keeps its
/// current value and a new keyspace gets the default.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeclaredKeyspace {
    pub name: String,
    n: Option<u32>,
    r: Option<u32>,
    w: Option<u32>,
    mode: Option<String>,
    /// Replica counts in the form `eu=3`.
    #[serde(default)]
    regions: Vec<String>,
    scope: Option<String>,
    conflicts: Option<String>,
    compression: Option<String>,
    ttl: Option<toml::Value>,
    ttl_max: Option<toml::Value>,
    group_by: Option<char>,
    value_bytes_max: Option<NonZeroU32>,
    rate_max: Option<toml::Value>,
    size_max: Option<toml::Value>,
}

impl DeclaredKeyspace {
    /// Parses the entry into the equivalent flags of `keyspaces create`.
    pub(super) fn options(&self) -> Result<KeyspaceOptions, String> {
        let parse = || {
            self.parse_tunables()?;
            Ok(KeyspaceOptions {
                n: self.n,
                r: self.r,
                w: self.w,
                placement: self.placement()?,
                mode: parse_choice("mode", self.mode.as_deref())?,
                compression: parse_choice("compression", self.compression.as_deref())?,
                conflicts: parse_choice("conflicts", self.conflicts.as_deref())?,
                ttl: parse_ttl("ttl", self.ttl.as_ref())?,
                ttl_max: parse_ttl("ttl_max", self.ttl_max.as_ref())?,
                group_by: self.group_by,
            })
        };
        parse().map_err(|reason: String| format!("keyspace {}: {reason}", self.name))
    }

    /// Checks that the entry does not change a setting that is fixed when a keyspace is created.
    pub(super) fn check_fixed_settings(&self, keyspaces: &[Keyspace]) -> Result<(), Failure> {
        let Some(current) = self.find_in(keyspaces) else { return Ok(()) };
        let [declared, existing] = [&self.settings(), current].map(|it| {
            let group_by = if it.group_by.is_empty() { "none" } else { &it.group_by };
            [conflicts_name(it.conflicts()).into(), format_ttl(it.ttl_max_ms), group_by.into()]
        });
        let settings = [
            ("conflicts", self.conflicts.is_some()),
            ("ttl_max", self.ttl_max.is_some()),
            ("group_by", self.group_by.is_some()),
        ];
        for ((setting, is_declared), (new, old)) in
            settings.iter().zip(declared.iter().zip(existing))
        {
            if *is_declared && *new != old {
                let message = format!(
                    "cannot change {setting} of keyspace {} from {old} to {new}",
                    self.name
                );
                return Err(Failure::usage(message)
                    .why("this setting is fixed when a keyspace is created")
                    .advice(
                        "correct the file, or create another keyspace and copy the data into it",
                    ));
            }
        }
        Ok(())
    }

    /// Returns the changes that make the cluster match this entry.
    pub(super) fn diff(&self, keyspaces: &[Keyspace]) -> Vec<Difference> {
        let declared = self.settings();
        let Some(current) = self.find_in(keyspaces) else { return vec![self.creation(declared)] };
        let replication = self.diff_replication(&declared, current);
        replication.into_iter().chain(self.diff_value_settings(&declared, current)).collect()
    }

    fn parse_tunables(&self) -> Result<Tunables, String> {
        Ok(Tunables {
            rate_max: parse_limit("rate_max", self.rate_max.as_ref(), parse_rate_limit)?,
            size_max_bytes: parse_limit("size_max", self.size_max.as_ref(), parse_size_limit)?,
        })
    }

    fn tunables(&self) -> Tunables {
        self.parse_tunables().unwrap_or_default() // validated when the file was read
    }

    fn find_in<'a>(&self, keyspaces: &'a [Keyspace]) -> Option<&'a Keyspace> {
        keyspaces.iter().find(|keyspace| keyspace.name == self.name)
    }

    /// Returns the declared settings, with defaults for the omitted ones.
    fn settings(&self) -> Keyspace {
        let options = self.options().unwrap_or_default(); // validated when the file was read
        let value_bytes_max = self.value_bytes_max.map_or(0, NonZeroU32::get);
        let keyspace = keyspace_from_options(&self.name, &options, DEFAULT_N);
        self.tunables().apply_to(Keyspace { value_bytes_max, ..keyspace })
    }

    /// Parses the declared regions and scope.
    fn placement(&self) -> Result<RegionOptions, String> {
        let regions = self.regions.iter().map(|text| parse_count(text));
        let regions = regions.collect::<Result<Vec<_>, _>>()?;
        match (regions.is_empty(), self.n, self.scope.as_deref().map(parse_scope)) {
            (false, Some(_), _) => Err("specify either n or regions, but not both".into()),
            (true, _, Some(_)) => Err("a scope requires regions".into()),
            (.., scope) => Ok(RegionOptions { regions, scope: scope.transpose()? }),
        }
    }

    fn creation(&self, declared: Keyspace) -> Difference {
        let (name, mode) = (&self.name, mode_name(declared.mode()));
        let mut description = match format_counts(&declared.regions) {
            regions if regions.is_empty() => {
                format!(
                    "+ keyspace {name} N={} R={} W={} {mode}",
                    declared.n, declared.r, declared.w
                )
            }
            regions => format!("+ keyspace {name} {regions} {mode}"),
        };
        for (setting, value) in [
            ("scope", self.scope.clone()),
            ("conflicts", self.conflicts.clone()),
            ("compression", self.compression.clone()),
            ("ttl", self.ttl.as_ref().map(|_| format_ttl(declared.ttl_ms))),
            ("ttl_max", self.ttl_max.as_ref().map(|_| format_ttl(declared.ttl_max_ms))),
            ("group_by", self.group_by.map(String::from)),
            ("value_bytes_max", self.value_bytes_max.map(|bytes| bytes.to_string())),
        ] {
            description.extend(value.map(|value| format!(" {setting} {value}")));
        }
        for setting in self.tunables().format().iter().filter(|setting| setting.is_specified) {
            description += &format!(" {} {}", setting.key, setting.value);
        }
        Difference::new(ChangeKind::CreateKeyspace(declared), description)
    }

    fn diff_replication(&self, declared: &Keyspace, current: &Keyspace) -> Option<Difference> {
        let name = self.name.clone();
        let scope = self.scope.as_ref().map(|_| declared.scope).filter(|it| *it != current.scope);
        let is_moved = scope.is_some() || declared.regions != current.regions;
        let mut set = SetKeyspace {
            name: name.clone(),
            regions: if is_moved { declared.regions.clone() } else { Vec::new() },
            scope: scope.unwrap_or_default(),
            n: self.n.filter(|n| *n != quorum_n(current)),
            r: self.r.filter(|r| *r != current.r),
            w: self.w.filter(|w| *w != current.w),
            mode: self.mode.as_ref().map(|_| declared.mode).filter(|mode| *mode != current.mode),
            ..SetKeyspace::default()
        };
        let mut description = format!("~ keyspace {name}");
        description += &describe_change("N", &quorum_n(current), set.n.as_ref());
        let [old, new] = [current, declared].map(|it| format_counts(&it.regions));
        let old = if old.is_empty() { "none".to_owned() } else { old };
        description += &describe_change(
            "regions",
            &old,
            Some(&new).filter(|it| !it.is_empty() && **it != old),
        );
        let [old, new] = [current, declared]
            .map(|it| scope_from_wire(it.scope()).unwrap_or_else(|| "none".into()));
        description += &describe_change("scope", &old, scope.map(|_| &new));
        description += &describe_change("R", &current.r, set.r.as_ref());
        description += &describe_change("W", &current.w, set.w.as_ref());
        let mode = set.mode.map(|_| mode_name(set.mode()));
        description += &describe_change("mode", &mode_name(current.mode()), mode.as_ref());

        // A declared value must not be raised automatically, or the next run would lower it again.
        let pins_values = current.n_origin() == NOrigin::Automatic
            && (self.n.or(self.r).or(self.w).is_some() || !declared.regions.is_empty());
        if pins_values {
            (set.n, set.regions) = (self.n, declared.regions.clone());
            description += " (N is no longer raised automatically)";
        }
        // The cluster adjusts an omitted R or W to a new N.
        if pins_values || set.n.is_some() || !set.regions.is_empty() {
            (set.r, set.w) = (self.r, self.w);
        }
        let same = set == SetKeyspace { name, ..Default::default() };
        (!same).then(|| Difference::new(ChangeKind::SetKeyspace(set), description))
    }

    fn diff_value_settings(&self, declared: &Keyspace, current: &Keyspace) -> Option<Difference> {
        let (name, limit) = (self.name.clone(), max_value_bytes(current));
        let [codec, new_codec] = [current, declared].map(|it| compression_name(it.compression()));
        let tunables = self.tunables().without_current(current);
        let set = ConfigureKeyspace {
            ttl_ms: self.ttl.as_ref().map(|_| declared.ttl_ms).filter(|ms| *ms != current.ttl_ms),
            compression: (self.compression.is_some() && codec != new_codec)
                .then_some(declared.compression),
            value_bytes_max: self.value_bytes_max.map(NonZeroU32::get).filter(|it| *it != limit),
            ..tunables.to_change(name.clone())
        };
        let mut description = format!("~ keyspace {name}");
        let ttl = set.ttl_ms.map(format_ttl);
        description += &describe_change("ttl", &format_ttl(current.ttl_ms), ttl.as_ref());
        description += &describe_change("compression", &codec, set.compression.map(|_| &new_codec));
        description += &describe_change("value_bytes_max", &limit, set.value_bytes_max.as_ref());
        for (old, new) in Tunables::from_keyspace(current).format().iter().zip(tunables.format()) {
            description +=
                &describe_change(old.key, &old.value, new.is_specified.then_some(&new.value));
        }
        let same = set == ConfigureKeyspace { name, ..Default::default() };
        (!same).then(|| Difference::new(ChangeKind::ConfigureKeyspace(set), description))
    }
}

/// Parses a setting that accepts the same names as its command-line flag.
fn parse_choice<T: ValueEnum>(setting: &str, text: Option<&str>) -> Result<Option<T>, String> {
    let Some(text) = text else { return Ok(None) };
    T::from_str(text, false).map(Some).map_err(|_| {
        let choices = T::value_variants().iter().filter_map(T::to_possible_value);
        let choices = Vec::from_iter(choices.map(|choice| choice.get_name().to_owned()));
        format!("invalid {setting} {text}: expected one of {}", choices.join(", "))
    })
}

/// Parses a limit, which is a number or the same text as its command-line flag.
fn parse_limit<T>(
    setting: &str,
    value: Option<&toml::Value>,
    parse: fn(&str) -> Result<T, String>,
) -> Result<Option<T>, String> {
    let text = value.map(|it| it.as_str().map_or_else(|| it.to_string(), str::to_owned));
    text.map(|text| parse(&text).map_err(|reason| format!("invalid {setting} {text}: {reason}")))
        .transpose()
}

/// Parses a TTL, which is a duration or the number 0.
fn parse_ttl(setting: &str, value: Option<&toml::Value>) -> Result<Option<u64>, String> {
    let ttl_ms = match value {
        None => return Ok(None),
        Some(toml::Value::Integer(0)) => Some(0),
        Some(value) => value.as_str().and_then(ttl::parse),
    };
    ttl_ms
        .map(Some)
        .ok_or_else(|| format!("invalid {setting}: expected a quoted duration: {}", ttl::WANTED))
}

fn format_ttl(ttl_ms: u64) -> String {
    if ttl_ms == 0 { "none".into() } else { ttl::text(ttl_ms) }
}
