//! The `config` subcommands, which validate the effective configuration or print it with the
//! source of each setting.

use super::{Bounded, Cli, Config, ConfigCommand, Flags, read_config_file};
use anyhow::Context;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command};
use kvd_runtime::platform;
use std::fmt::Write;
use std::path::Path;

/// Runs a `config` subcommand, which validates or prints the effective configuration.
///
/// # Errors
///
/// If the configuration is invalid, returns the same error that the node would report at startup.
pub fn run(subcommand: ConfigCommand) -> anyhow::Result<()> {
    match subcommand {
        ConfigCommand::Check(flags) => {
            Config::resolve(*flags)?.load_security_files()?;
            println!("configuration is valid");
            Ok(())
        }
        ConfigCommand::Show(flags) => {
            let path = flags.config.clone();
            let config = Config::resolve(*flags)?;
            let matches = proto::env::matches::<Cli>();
            let matches = matches.subcommand().and_then(|(_, config)| config.subcommand());
            let (_, matches) = matches.context("missing config subcommand")?;
            print!("{}", render_config(&config, matches, path.as_deref()));
            Ok(())
        }
    }
}

/// Returns a warning if `file` sets a data directory other than `effective`, the value of
/// `KVD_DATA_DIR`.
pub(crate) fn describe_ignored_data_dir(file: &Path, effective: &Path) -> Option<String> {
    let ignored = read_config_file(file).ok()?.data_dir.filter(|dir| dir != effective)?;
    let (file, ignored, effective) = (file.display(), ignored.display(), effective.display());
    Some(format!(
        "data_dir in {file} is ignored, because KVD_DATA_DIR overrides it: the data is stored in \
         {effective}, not in {ignored}. To move it, stop the node, move the directory, and set \
         KVD_DATA_DIR and ReadWritePaths with: systemctl edit kvd"
    ))
}

/// Renders the configuration as TOML, with the source of each setting in a trailing comment.
fn render_config(config: &Config, matches: &ArgMatches, file: Option<&Path>) -> String {
    let mut text = String::new();
    let contents = file.and_then(|path| std::fs::read_to_string(path).ok());
    let contents: toml::Table = contents.and_then(|text| text.parse().ok()).unwrap_or_default();
    let reduced = Flags::default().with_memory_limit(platform::memory_limit_bytes());
    let reduced = |key: &str| match key {
        "cache_mib" => reduced.cache_mib.map(Bounded::get),
        "client_mib" => reduced.client_mib.map(Bounded::get),
        "write_buffer_mib" => reduced.write_buffer_mib.map(Bounded::get),
        _ => None,
    };
    let developer_default = |key: &str| match key {
        _ if config.developer_mode != Some(true) => None,
        "write_buffer_mib" => Some(config.write_buffer_mib.get()),
        "disk_warn_percent" => Some(config.disk_warn_percent.get()),
        "disk_full_percent" => Some(config.disk_full_percent.get()),
        _ => None,
    };
    let flags = Flags::augment_args(Command::new("kvd"));
    for arg in flags.get_arguments().filter(|arg| !arg.is_hide_set()) {
        let key = arg.get_id().as_str();
        if key == "config" {
            continue;
        }
        let given = matches.get_raw(key).and_then(|mut words| words.next());
        let given = given.map(|word| word.to_string_lossy().into_owned());
        let (line, origin) = match (given, matches.value_source(key), contents.get(key)) {
            (Some(word), source, _) => {
                let origin = match source {
                    Some(ValueSource::EnvVariable) => {
                        arg.get_env().unwrap_or_default().to_string_lossy().into_owned()
                    }
                    _ => format!("--{}", key.replace('_', "-")),
                };
                (format_toml_line(key, &word), origin)
            }
            (None, _, Some(value)) => {
                let path = file.map(|path| path.display().to_string());
                (format!("{key} = {value}"), path.unwrap_or_default())
            }
            (None, _, None) if let Some(value) = developer_default(key) => {
                (format!("{key} = {value}"), "default in developer mode".to_owned())
            }
            (None, _, None) if let Some(mib) = reduced(key) => {
                (format!("{key} = {mib}"), "default, reduced to fit the memory limit".to_owned())
            }
            (None, _, None) if key == "hint_total_mib" => {
                let mib = config.hint_total_mib.map_or(0, Bounded::get);
                (format!("{key} = {mib}"), "default, derived from hint_mib".to_owned())
            }
            // In a file, this default would override the number of cores on another machine.
            (None, _, None) if key == "threads" => {
                let cores = kvd_runtime::threads::cpu_count();
                (format!("# {key} = {cores}"), "default, the number of cores".to_owned())
            }
            (None, _, None) => match extract_default_from_help(arg) {
                // In a file, this default would be an explicit setting, and so apply to Redis connections.
                Some(word) if key == "connection_age" => {
                    (format!("# {}", format_toml_line(key, &word)), "default".to_owned())
                }
                Some(word) => (format_toml_line(key, &word), "default".to_owned()),
                None => continue,
            },
        };
        let _ = writeln!(text, "{line:<40} # {origin}");
    }
    text
}

/// Extracts the default value of a flag from its help text.
fn extract_default_from_help(arg: &clap::Arg) -> Option<String> {
    let help = arg.get_help()?.to_string();
    let (_, value) = help.rsplit_once("Default: ")?;
    Some(value.trim().trim_end_matches('.').to_owned())
}

/// Formats a `key = value` TOML line. The value is quoted unless the configuration parser accepts
/// it without quotes.
fn format_toml_line(key: &str, word: &str) -> String {
    let bare = format!("{key} = {word}");
    match toml::from_str::<Flags>(&bare).is_ok() {
        true => bare,
        false => format!("{key} = {}", toml::Value::String(word.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::FromArgMatches;

    #[test]
    fn developer_mode_changes_only_the_defaults() {
        let args = ["kvd", "--developer-mode", "--disk-warn-percent", "50"];
        let matches = Flags::augment_args(Command::new("kvd")).try_get_matches_from(args).unwrap();
        let config = Config::resolve(Flags::from_arg_matches(&matches).unwrap()).unwrap();
        assert_eq!((config.disk_warn_percent.get(), config.disk_full_percent.get()), (50, 101));
        let printed = toml::from_str(&render_config(&config, &matches, None)).unwrap();
        assert_eq!(Config::resolve(printed).unwrap(), config);
    }

    #[test]
    fn total_hint_limit_follows_the_limit_per_peer_unless_it_is_set() {
        for (flag, mib) in [("--hint-mib", 48_u64), ("--hint-total-mib", 3)] {
            let command = Flags::augment_args(Command::new("kvd"));
            let matches = command.try_get_matches_from(["kvd", "--data-dir", "a", flag, "3"]);
            let matches = matches.unwrap();
            let config = Config::resolve(Flags::from_arg_matches(&matches).unwrap()).unwrap();
            assert_eq!(config.hint_total_mib.unwrap().bytes(), mib << 20);
            let text = render_config(&config, &matches, None);
            assert!(text.contains(&format!("hint_total_mib = {mib} ")), "{text}");
        }
    }

    #[test]
    fn printed_configuration_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let (one, other) = (dir.path().join("kvd.toml"), dir.path().join("shown.toml"));
        std::fs::write(&one, "listen = \"127.0.0.1:9000\"\ncache_mib = 7\ngc_after = \"1d\"\n")
            .unwrap();
        let resolve = |words: &[&str]| {
            let command = Flags::augment_args(Command::new("kvd"));
            let matches = command.try_get_matches_from(words).unwrap();
            (Config::resolve(Flags::from_arg_matches(&matches).unwrap()).unwrap(), matches)
        };
        let words =
            ["kvd", "--config", one.to_str().unwrap(), "--cache-mib", "8", "--data-dir", "a \"b\""];
        let (expected, matches) = resolve(&words);
        let text = render_config(&expected, &matches, Some(&one));
        std::fs::write(&other, &text).unwrap();
        assert_eq!(resolve(&["kvd", "--config", other.to_str().unwrap()]).0, expected, "{text}");
        let origin = |key: &str| {
            let line = text.lines().find(|line| line.starts_with(&format!("{key} = ")));
            line.unwrap().rsplit_once(" # ").unwrap().1.to_owned()
        };
        assert_eq!(origin("cache_mib"), "--cache-mib");
        assert_eq!(origin("gc_after"), one.display().to_string());
        assert_eq!(origin("scrub_every"), "default");
    }
}
