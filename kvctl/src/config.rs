//! Resolves settings. In order of precedence, a setting comes from a flag, the environment, the
//! profile, the top level of the config file, or the built-in default. For the settings that select
//! the target and its credentials, an explicitly selected profile precedes the environment.

use crate::advice;
use crate::args::GlobalArgs;
use crate::args::format::{Color, Format};
use crate::args::units::parse_duration;
use crate::error::{ErrorFormat, Failure};
use crate::exit::Exit;
use crate::region::Locality;
use clap::ValueEnum;
use parking_lot::Mutex;
use proto::bearer::{TokenSettings, TokenSource, redact};
use proto::env::filled;
use proto::profile::{
    MISPLACED_PROTECTION, Profiles, RESOLVED_VARIABLE, config_path, parse_endpoint, read_config,
    tls_files,
};
use proto::tls::{ClientFiles, ClientTls};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use terminal_size::{Height, Width, terminal_size_of};

pub(crate) const DEFAULT_ENDPOINT: &str = "127.0.0.1:7400";
pub(crate) const DEFAULT_KEYSPACE: &str = "default";
/// The default request timeout.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The resolved settings for a command.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub endpoints: Vec<String>,
    /// Whether the endpoints were given on the command line rather than in the environment or a
    /// file.
    pub has_endpoint_flag: bool,
    /// Whether no endpoint is configured, so that [`DEFAULT_ENDPOINT`] is used.
    pub has_default_endpoint: bool,
    /// Whether `KVCTL_ENDPOINTS` replaces the endpoints of the default profile.
    pub is_profile_bypassed: bool,
    /// The name of the active profile.
    pub profile: Option<String>,
    /// The expected cluster ID, or a prefix of it. If set, kvctl refuses to use nodes of any other
    /// cluster.
    pub cluster_id: Option<String>,
    /// The cluster that the command reached first. Confirmations name it, and all of the command's
    /// later connections must lead to it. Clones of the settings share this value.
    pub connected: Arc<OnceLock<ConnectedCluster>>,
    pub keyspace: String,
    /// Whether the keyspace was given on the command line. If it was not, some commands apply to
    /// all keyspaces.
    pub has_keyspace_flag: bool,
    /// Whether the environment or the config file selects a keyspace.
    pub has_configured_keyspace: bool,
    pub format: Format,
    /// The output format given on the command line, if any. A command fails if it does not support
    /// this format. In contrast, an unsupported format from the environment or the config file is
    /// not an error.
    pub format_flag: Option<Format>,
    pub locality: Locality,
    /// Whether requests to a strict keyspace may use the quorum of another region than that of the
    /// first endpoint.
    pub allows_region_failover: bool,
    pub timeout: Duration,
    /// Whether the timeout was set by a flag, the environment or the config file.
    pub has_explicit_timeout: bool,
    /// The value of `--timeout`, if given. For commands that wait for a condition, this is the
    /// limit on the total wait time.
    pub wait_timeout: Option<Duration>,
    pub connect_timeout: Duration,
    pub stdout: StreamProperties,
    pub stderr: StreamProperties,
    /// Whether stdout is a terminal or kvtop's command pane.
    pub is_on_screen: bool,
    pub ascii: bool,
    pub quiet: bool,
    pub verbose: bool,
    /// Whether confirmation prompts are skipped because the user passed `--yes` or `--confirm`.
    pub yes: bool,
    /// The name of the active profile if that profile is marked `protected` in the config file, or
    /// `None` otherwise.
    pub protected: Option<String>,
    /// Whether prompting the user is impossible or disabled.
    pub unattended: bool,
    /// The directory that caches member addresses, or `None` if there is no home directory.
    pub seeds: Option<PathBuf>,
    /// The TLS configuration, or `None` for plaintext connections.
    pub tls: Option<ClientTls>,
    /// The files that the TLS configuration was loaded from.
    pub tls_files: ClientFiles,
    /// The bearer token to send with every request.
    pub token: Option<TokenSource>,
    pub interrupt_notice: InterruptNotice,
}

/// The display properties of an output stream.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StreamProperties {
    /// The terminal width in columns, or `None` if the stream is not a terminal. Output is fitted
    /// to the width only on a terminal.
    pub columns: Option<usize>,
    pub color: bool,
}

/// The message to print if a signal interrupts the command. The message tells the user which work
/// is still running in the cluster and how to resume it or clean up.
#[derive(Clone, Debug, Default)]
pub(crate) struct InterruptNotice {
    message: Arc<Mutex<Option<String>>>,
    ignores_interrupts: Arc<AtomicBool>,
}

impl InterruptNotice {
    /// Sets the message to print if a signal arrives.
    pub(crate) fn set(&self, text: String) {
        *self.message.lock() = Some(text);
    }

    /// Sets whether Ctrl-C is ignored. It is ignored while a child process, such as an editor, is
    /// using the terminal.
    pub(crate) fn ignore_interrupts(&self, ignore: bool) {
        self.ignores_interrupts.store(ignore, Ordering::SeqCst);
    }

    /// Returns whether Ctrl-C is currently ignored.
    pub(crate) fn is_ignoring_interrupts(&self) -> bool {
        self.ignores_interrupts.load(Ordering::SeqCst)
    }

    /// Prints the interrupt message, if one is set. The message starts on a new line because a
    /// progress bar may occupy the current line.
    pub(crate) fn print(&self) {
        if let Some(text) = &*self.message.lock() {
            let _ = writeln!(
                io::stderr(),
                "\n{}",
                crate::printable::escape_control_chars(&advice::add_current_flags(text))
            );
        }
    }
}

/// The parsed config file. Unknown keys are ignored because the file is shared with kvtop. Each field
/// is parsed from the whole file, because their keys overlap.
#[derive(Debug, Default)]
struct ConfigFile {
    options: FileOptions,
    profiles: Profiles,
    tokens: TokenSettings,
}

/// The kvctl-specific settings of a profile, or of the top level of the config file.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct FileOptions {
    output: Option<String>,
    timeout: Option<String>,
    connect_timeout: Option<String>,
    color: Option<String>,
    /// Applies only in a profile.
    protected: bool,
    /// Applies only at the top level.
    profiles: BTreeMap<String, FileOptions>,
}

impl FileOptions {
    /// Returns the settings of the named profile, with these top-level settings as defaults.
    fn select_profile(mut self, name: Option<&str>) -> Self {
        let profile = name.and_then(|name| self.profiles.remove(name)).unwrap_or_default();
        Self {
            output: profile.output.or(self.output),
            timeout: profile.timeout.or(self.timeout),
            connect_timeout: profile.connect_timeout.or(self.connect_timeout),
            color: profile.color.or(self.color),
            ..profile
        }
    }
}

/// The identity of a cluster that a command has reached.
#[derive(Clone, Debug)]
pub(crate) struct ConnectedCluster {
    pub name: String,
    /// The cluster ID, in hexadecimal.
    pub id: String,
    /// The address through which the cluster was first reached.
    pub address: String,
}

impl fmt::Display for ConnectedCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {} ({:.8}) at {}", self.name, self.id, self.address)
    }
}

impl Settings {
    /// Resolves all settings. `env` looks up an environment variable.
    pub(crate) fn resolve(
        flags: &GlobalArgs,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, Failure> {
        let env = filled(env);
        let (file, folder) = read_config_file(&env)?;
        let requested = flags.profile.clone().or_else(|| env("KVCTL_PROFILE"));
        let named = requested.clone().or_else(|| file.profiles.profile.clone());
        if file.options.protected {
            return Err(Failure::new(Exit::Usage, "CONFIG", MISPLACED_PROTECTION));
        }
        let options = file.options.select_profile(named.as_deref());
        let protected = named.clone().filter(|_| options.protected);
        let profile = file.profiles.get(requested.as_deref());
        let profile = profile.map_err(|reason| Failure::new(Exit::Usage, "CONFIG", reason))?;
        let overridden =
            file.profiles.list_overridden_variables(flags.profile.as_deref(), &file.tokens, &env);
        let env = |name: &str| env(name).filter(|_| !overridden.contains(&name));
        let defaults = file.profiles.defaults;
        let given = ClientFiles {
            ca: flags.tls_ca.clone(),
            cert: flags.tls_cert.clone(),
            key: flags.tls_key.clone(),
        };
        let files = tls_files(given, env, folder.as_deref(), &profile.tls, &defaults.tls);
        let tls = ClientTls::load(&files).map_err(|error| {
            Failure::new(Exit::Usage, "CONFIG", error.to_string()).advice(
                "use --tls-ca FILE, and add --tls-cert FILE and --tls-key FILE if the cluster \
                 requires a client certificate",
            )
        })?;
        let configured = file.tokens.token_file(named.as_deref(), folder.as_deref());
        let token =
            TokenSource::resolve(flags.token_file.clone(), env, configured).map_err(|error| {
                Failure::new(Exit::Usage, "CONFIG", error.to_string()).advice(
                    "pass the path of a file that `kvd token create` wrote in --token-file or \
                     KVCTL_TOKEN_FILE, or its contents in KVCTL_TOKEN",
                )
            })?;

        let exported =
            env("KVCTL_ENDPOINTS").and_then(|list| none_if_empty(split_comma_list(&list)));
        let in_file = profile.endpoints.or(defaults.endpoints);
        let is_profile_bypassed = flags.endpoint.is_empty()
            && exported.is_some()
            && in_file.is_some()
            && exported != in_file
            && env(RESOLVED_VARIABLE).is_none();
        let yes = is_confirmed(flags, named.as_deref(), protected.is_some())?;
        if is_profile_bypassed && let Some(name) = &flags.confirm {
            return Err(bypassed_profile_error(name));
        }
        let endpoints = none_if_empty(flags.endpoint.clone()).or(exported).or(in_file);
        let has_default_endpoint = endpoints.is_none();
        let endpoints = endpoints.unwrap_or_else(|| vec![DEFAULT_ENDPOINT.to_owned()]);
        let endpoints = endpoints.iter().map(|endpoint| parse_endpoint(endpoint, tls.is_some()));
        let endpoints = endpoints.collect::<Result<_, _>>().map_err(Failure::usage)?;
        let timeout = parse_duration_setting("timeout", env("KVCTL_TIMEOUT").or(options.timeout))?;
        let connect_timeout = parse_duration_setting("connect_timeout", options.connect_timeout)?;
        let color = resolve_color(flags, &env, options.color)?;
        let format = parse_enum_setting("output", env("KVCTL_OUTPUT").or(options.output))?;
        let stream = |columns: Option<(Width, Height)>, is_terminal: bool| StreamProperties {
            columns: columns.map(|(Width(columns), _)| columns.into()),
            color: match color {
                Color::Always => true,
                Color::Never => false,
                Color::Auto => is_terminal,
            },
        };
        Ok(Self {
            has_configured_keyspace: env("KVCTL_KEYSPACE").is_some()
                || profile.keyspace.is_some()
                || defaults.keyspace.is_some(),
            endpoints,
            has_endpoint_flag: !flags.endpoint.is_empty(),
            has_default_endpoint,
            is_profile_bypassed,
            profile: named,
            cluster_id: env("KVCTL_CLUSTER_ID").or(profile.cluster_id).or(defaults.cluster_id),
            connected: Arc::default(),
            keyspace: flags
                .keyspace
                .clone()
                .or_else(|| env("KVCTL_KEYSPACE"))
                .or(profile.keyspace)
                .or(defaults.keyspace)
                .unwrap_or_else(|| DEFAULT_KEYSPACE.to_owned()),
            has_keyspace_flag: flags.keyspace.is_some(),
            format: flags.output.or(format).unwrap_or_default(),
            format_flag: flags.output,
            locality: Locality {
                consistency: flags.consistency.unwrap_or_default(),
                region: flags.local_region.clone().unwrap_or_default(),
            },
            allows_region_failover: flags.allow_region_failover,
            timeout: flags.timeout.or(timeout).unwrap_or(DEFAULT_TIMEOUT),
            has_explicit_timeout: flags.timeout.or(timeout).is_some(),
            wait_timeout: flags.timeout,
            connect_timeout: flags
                .connect_timeout
                .or(connect_timeout)
                .unwrap_or(DEFAULT_CONNECT_TIMEOUT),
            stdout: stream(terminal_size_of(io::stdout()), io::stdout().is_terminal()),
            stderr: stream(terminal_size_of(io::stderr()), io::stderr().is_terminal()),
            is_on_screen: io::stdout().is_terminal() || flags.from_kvtop.is_some(),
            ascii: flags.ascii,
            quiet: flags.quiet,
            verbose: flags.verbose,
            yes,
            protected,
            unattended: flags.no_input
                || env("CI").is_some_and(|ci| ci == "true")
                || !(io::stdin().is_terminal() && io::stderr().is_terminal()),
            seeds: resolve_xdg_directory(&env, "XDG_STATE_HOME", ".local/state")
                .map(|dir| dir.join("seeds")),
            tls,
            tls_files: files,
            token,
            interrupt_notice: InterruptNotice::default(),
        })
    }

    /// Returns the format for printing errors.
    pub(crate) fn error_format(&self) -> ErrorFormat {
        ErrorFormat { json: self.format.is_json(), verbose: self.verbose, color: self.stderr.color }
    }
}

/// Reads the config file. Returns the parsed settings and the directory that contains the file.
fn read_config_file(
    env: &impl Fn(&str) -> Option<String>,
) -> Result<(ConfigFile, Option<PathBuf>), Failure> {
    let Some((path, must_exist)) = config_path(env) else {
        return Ok(Default::default());
    };
    let text = read_config(&path, must_exist).map_err(|reason| config_error(&path, &reason))?;
    let unusable = |error: toml::de::Error| config_error(&path, &redact(&error.to_string()));
    let file = ConfigFile {
        tokens: toml::from_str(&text).map_err(unusable)?,
        options: toml::from_str(&text).map_err(unusable)?,
        profiles: toml::from_str(&text).map_err(unusable)?,
    };
    Ok((file, path.parent().map(Path::to_owned)))
}

/// Returns whether the action was confirmed by a command-line flag. For a protected profile,
/// `--yes` is not sufficient and `--confirm PROFILE` is required.
fn is_confirmed(
    flags: &GlobalArgs,
    profile: Option<&str>,
    protected: bool,
) -> Result<bool, Failure> {
    match &flags.confirm {
        None => Ok(flags.yes && !protected),
        Some(named) if profile == Some(named) => Ok(true),
        Some(named) => {
            let is = profile.map_or_else(
                || "no profile is active".to_owned(),
                |it| format!("the active profile is {it}"),
            );
            let message = format!("--confirm {named} does not match the active profile");
            Err(Failure::usage(message).why(is).state("nothing was changed"))
        }
    }
}

/// Returns the error for `--confirm` with a default profile whose endpoints are not in use.
fn bypassed_profile_error(profile: &str) -> Failure {
    Failure::usage(format!("cannot verify that profile {profile} is the selected cluster"))
        .why(format!("KVCTL_ENDPOINTS replaces the endpoints of the default profile {profile}"))
        .state("nothing was changed")
        .advice(format!(
            "name a node of the intended cluster with --endpoint, or add --profile {profile} to \
             use the profile's cluster instead"
        ))
}

fn config_error(path: &Path, reason: &str) -> Failure {
    Failure::new(Exit::Usage, "CONFIG", format!("cannot use config file {}", path.display()))
        .why(reason.trim())
}

fn resolve_xdg_directory(
    env: &impl Fn(&str) -> Option<String>,
    xdg: &str,
    fallback: &str,
) -> Option<PathBuf> {
    let base = env(xdg).map(PathBuf::from).or_else(|| {
        let home = env("HOME")?;
        Some(Path::new(&home).join(fallback))
    });
    base.map(|base| base.join("kvctl"))
}

fn none_if_empty(list: Vec<String>) -> Option<Vec<String>> {
    let list: Vec<String> = list.into_iter().filter(|item| !item.is_empty()).collect();
    (!list.is_empty()).then_some(list)
}

fn split_comma_list(list: &str) -> Vec<String> {
    list.split(',').map(|item| item.trim().to_owned()).collect()
}

fn resolve_color(
    flags: &GlobalArgs,
    env: &impl Fn(&str) -> Option<String>,
    file: Option<String>,
) -> Result<Color, Failure> {
    if let Some(color) = flags.color {
        return Ok(color);
    }
    if env("NO_COLOR").is_some() {
        return Ok(Color::Never);
    }
    if env("CLICOLOR_FORCE").is_some_and(|force| force != "0") {
        return Ok(Color::Always);
    }
    Ok(parse_enum_setting("color", file)?.unwrap_or_default())
}

fn parse_duration_setting(name: &str, text: Option<String>) -> Result<Option<Duration>, Failure> {
    text.map(|text| {
        parse_duration(&text)
            .map_err(|reason| Failure::usage(format!("invalid {name} setting {text:?}: {reason}")))
    })
    .transpose()
}

fn parse_enum_setting<T: ValueEnum>(
    name: &str,
    text: Option<String>,
) -> Result<Option<T>, Failure> {
    text.map(|text| {
        T::from_str(&text, false)
            .map_err(|_| Failure::usage(format!("invalid {name} setting {text:?}")))
    })
    .transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
        endpoints = ["file:1"]
        keyspace = "of-file"
        timeout = "3s"
        something_of_kvtop = true
        [profiles.prod]
        endpoints = ["prod:1", "prod2"]
        cluster_id = "5d0c91e2"
        timeout = "7s"
        connect_timeout = "1s"
        output = "wide"
        color = "always"
        [profiles.live]
        protected = true
    "#;

    fn resolve_with_env(flags: &GlobalArgs, vars: &[(&str, &str)]) -> Result<Settings, Failure> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.toml");
        std::fs::write(&path, FILE).unwrap();
        let env = |name: &str| match name {
            "KVCTL_CONFIG" => Some(path.display().to_string()),
            name => vars.iter().find(|(var, _)| *var == name).map(|(_, value)| (*value).to_owned()),
        };
        Settings::resolve(flags, &env)
    }

    #[test]
    fn precedence_is_flag_then_selected_profile_then_environment_then_file() {
        let mut flags = GlobalArgs::default();
        let settings = resolve_with_env(&flags, &[]).unwrap();
        assert_eq!(settings.endpoints, ["file:1"]);
        assert_eq!(settings.keyspace, "of-file");
        assert_eq!(settings.timeout, Duration::from_secs(3));

        let prod = ("KVCTL_PROFILE", "prod");
        let settings = resolve_with_env(&flags, &[prod]).unwrap();
        assert_eq!(settings.endpoints, ["prod:1", "prod2:7400"]);
        assert_eq!(settings.cluster_id.as_deref(), Some("5d0c91e2"));
        assert_eq!([settings.timeout, settings.connect_timeout], [7, 1].map(Duration::from_secs));
        assert_eq!((settings.format, settings.stdout.color), (Format::Wide, true));
        assert_eq!(settings.keyspace, "of-file");

        let vars = [
            prod,
            ("KVCTL_ENDPOINTS", "a:1, b:2"),
            ("KVCTL_KEYSPACE", "of-env"),
            ("KVCTL_TIMEOUT", "500ms"),
            ("KVCTL_OUTPUT", "json"),
        ];
        let settings = resolve_with_env(&flags, &vars).unwrap();
        assert_eq!(settings.endpoints, ["prod:1", "prod2:7400"]);
        assert_eq!(settings.keyspace, "of-file");
        let settings = resolve_with_env(&flags, &vars[1..]).unwrap();
        assert_eq!(settings.endpoints, ["a:1", "b:2"]);
        assert_eq!(settings.keyspace, "of-env");
        assert_eq!(settings.format, Format::Json);
        assert_eq!(settings.timeout, Duration::from_millis(500));

        flags.endpoint = vec!["[::1]".into()];
        flags.keyspace = Some("of-flag".into());
        flags.output = Some(Format::Tsv);
        let settings = resolve_with_env(&flags, &vars).unwrap();
        assert_eq!(settings.endpoints, ["[::1]:7400"]);
        assert_eq!(settings.keyspace, "of-flag");
        assert_eq!(settings.format, Format::Tsv);
    }

    #[test]
    fn protected_profile_is_confirmed_only_by_name() {
        let flags = |yes: bool, confirm: Option<&str>| GlobalArgs {
            yes,
            confirm: confirm.map(str::to_owned),
            ..GlobalArgs::default()
        };
        let yes = |flags: &GlobalArgs, profile: &str| {
            let settings = resolve_with_env(flags, &[("KVCTL_PROFILE", profile)])?;
            Ok::<_, Failure>((settings.yes, settings.protected))
        };
        let live = Some("live".to_owned());
        assert_eq!(yes(&flags(true, None), "live").unwrap(), (false, live.clone()));
        assert_eq!(yes(&flags(false, Some("live")), "live").unwrap(), (true, live));
        assert_eq!(yes(&flags(true, None), "prod").unwrap(), (true, None));
        assert_eq!(yes(&flags(false, Some("prod")), "prod").unwrap(), (true, None));
        assert_eq!(yes(&flags(true, Some("prod")), "live").unwrap_err().exit, Exit::Usage);
        let nameless = resolve_with_env(&flags(false, Some("live")), &[]);
        assert_eq!(nameless.unwrap_err().exit, Exit::Usage);
    }

    #[test]
    fn defaults_need_no_config_file_or_home_directory() {
        let settings = Settings::resolve(&GlobalArgs::default(), &|_| None).unwrap();
        assert_eq!(settings.endpoints, ["127.0.0.1:7400"]);
        assert_eq!(settings.keyspace, "default");
        assert!(settings.seeds.is_none());
    }

    #[test]
    fn colour_follows_the_highest_precedence_setting() {
        let colored = |flags: &GlobalArgs, vars: &[(&str, &str)]| {
            let settings = resolve_with_env(flags, vars).unwrap();
            (settings.stdout.color, settings.stderr.color)
        };
        let force = ("CLICOLOR_FORCE", "1");
        let mut flags = GlobalArgs::default();
        assert_eq!(colored(&flags, &[force]), (true, true));
        assert_eq!(colored(&flags, &[force, ("NO_COLOR", "1")]), (false, false));
        flags.color = Some(Color::Always);
        assert_eq!(colored(&flags, &[("NO_COLOR", "1")]), (true, true));
    }

    #[test]
    fn invalid_settings_are_usage_errors() {
        let exit = |vars: &[(&str, &str)]| {
            resolve_with_env(&GlobalArgs::default(), vars).unwrap_err().exit
        };
        assert_eq!(exit(&[("KVCTL_PROFILE", "nope")]), Exit::Usage);
        assert_eq!(exit(&[("KVCTL_TIMEOUT", "soon")]), Exit::Usage);
        assert_eq!(exit(&[("KVCTL_OUTPUT", "xml")]), Exit::Usage);
        let missing = |name: &str| (name == "KVCTL_CONFIG").then(|| "/nonexistent/c".to_owned());
        let failure = Settings::resolve(&GlobalArgs::default(), &missing).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
    }
}
