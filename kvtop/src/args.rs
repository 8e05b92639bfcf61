//! Parses command-line arguments and merges them with the environment and kvctl's configuration
//! file.

use crate::app::{INTERVAL_MAX, INTERVAL_MIN, Permissions, Screen};
use crate::state::Millis;
use crate::view::theme::{Background, Palette, Theme};
use clap::{Parser, ValueEnum};
use proto::bearer::{TokenSettings, TokenSource, redact};
use proto::dial::Dial;
use proto::env::filled;
use proto::profile::{
    MISPLACED_PROTECTION, Profiles, config_path, read_config, tls_files, with_port,
};
use proto::tls::{ClientFiles, ClientTls};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Live terminal dashboard for a kvd cluster.
///
/// Shows read and write availability, current risks and suggested actions. All data comes from one
/// node of the cluster. kvtop is read-only unless you pass --admin. Press ? for key bindings.
#[derive(Debug, Parser)]
#[command(name = "kvtop", version = proto::build::description(), after_help = EXIT_CODES)]
pub struct Args {
    /// Profile to use from kvctl's configuration file. Its endpoints and credentials override the
    /// environment [env: KVCTL_PROFILE]
    #[arg(long, value_name = "NAME")]
    pub profile: Option<String>,

    /// Address of a node to connect to; may be repeated. kvtop discovers the rest of the cluster
    /// from the first node that responds [default: the profile's endpoints, or ports 7400 to 7402
    /// on 127.0.0.1] [env: KVCTL_ENDPOINTS]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse_endpoint)]
    pub endpoint: Vec<String>,

    /// Connect over TLS and verify node certificates against the CA in this PEM file [env:
    /// KVCTL_TLS_CA]
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,

    /// Client certificate (PEM) to present if the cluster requires one [env: KVCTL_TLS_CERT]
    #[arg(long, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,

    /// Private key for the client certificate (PEM) [env: KVCTL_TLS_KEY]
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,

    /// Authenticate with the bearer token in this file [env: KVCTL_TOKEN_FILE, or KVCTL_TOKEN for
    /// the token itself]
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,

    /// Interval between samples of the cluster state, from 0.25s to 60s
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_interval)]
    pub interval: Millis,

    /// View to show at startup
    #[arg(long, value_name = "VIEW", default_value = "overview")]
    pub view: View,

    /// Show the cluster as it was at this time: an age such as 8h, or a timestamp such as
    /// 2026-11-23T02:00Z
    #[arg(long, value_name = "TIME", conflicts_with = "replay", value_parser = parse_past_time)]
    pub at: Option<Millis>,

    /// When to use color. Without color, symbols and text convey the same information
    #[arg(long, value_name = "WHEN", default_value = "auto")]
    pub color: ColorChoice,

    /// Background shade of the terminal. kvtop uses this to choose readable colors
    #[arg(long, value_name = "SHADE", default_value = "auto")]
    pub background: BackgroundChoice,

    /// Draw with ASCII characters only
    #[arg(long)]
    pub ascii: bool,

    /// Allow changes to the cluster. In the dashboard, press `a` to open the menu of admin actions
    #[arg(long, conflicts_with_all = ["replay", "once"])]
    pub admin: bool,

    /// Record all data received from the cluster to this file, for use with --replay
    #[arg(long, value_name = "FILE", conflicts_with_all = ["replay", "once"])]
    pub record: Option<PathBuf>,

    /// Replay a recording instead of connecting to a cluster
    #[arg(long, value_name = "FILE")]
    pub replay: Option<PathBuf>,

    /// Playback speed multiplier for --replay, from 0.1 to 1000
    #[arg(long, value_name = "FACTOR", default_value = "1", requires = "replay", value_parser = parse_speed)]
    pub speed: f64,

    /// Print the dashboard once and exit
    #[arg(long)]
    pub once: bool,

    /// Output format for --once
    #[arg(short, long, value_name = "FORMAT", default_value = "text", requires = "once")]
    pub output: OutputFormat,

    /// Output size for --once, in columns and rows [default: the terminal size, or 80x24]
    #[arg(long, value_name = "COLSxROWS", requires = "once", value_parser = parse_size)]
    pub size: Option<(u16, u16)>,

    /// How long --once collects samples before it prints the dashboard. Rates are shown only if at
    /// least two samples were collected
    #[arg(long = "for", value_name = "TIME", default_value = "2s", requires = "once", value_parser = parse_sampling_time)]
    pub sampling: Duration,
}

const EXIT_CODES: &str = "Exit codes with --once: 0 healthy, 11 unhealthy, 6 no node reachable,\n10 access denied, 2 usage \
     error.\nWithout --once, quitting with q exits with 0. Set NO_COLOR to disable color.";

/// A view that can be selected with `--view`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum View {
    Overview,
    Ring,
    Lag,
    Nodes,
    Keyspaces,
    Requests,
    Moves,
    Log,
    Regions,
    Traffic,
}

impl View {
    /// Returns the screen that shows this view.
    pub fn screen(self) -> Screen {
        match self {
            Self::Overview => Screen::Overview,
            Self::Ring => Screen::Ring,
            Self::Lag => Screen::Lag,
            Self::Nodes => Screen::Nodes,
            Self::Keyspaces => Screen::Keyspaces,
            Self::Requests => Screen::Requests,
            Self::Moves => Screen::Moves,
            Self::Log => Screen::Log,
            Self::Regions => Screen::Regions,
            Self::Traffic => Screen::Traffic,
        }
    }
}

/// The values of `--color`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ColorChoice {
    /// Use color unless NO_COLOR is set or TERM is dumb
    Auto,
    Always,
    Never,
}

/// The values of `--background`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BackgroundChoice {
    /// Detect the background from COLORFGBG. If that variable is unset, use colors that suit both
    /// dark and light backgrounds
    Auto,
    Dark,
    Light,
}

/// The output format of `--once`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Print the dashboard as plain text
    Text,
    /// Print the dashboard as text with ANSI colors
    Ansi,
    /// Print the dashboard's data as JSON, for use in scripts
    Json,
}

/// Options for connecting to the cluster.
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    /// The seed endpoints, from which the other nodes are discovered.
    pub endpoints: Vec<String>,
    pub dial: Dial,
    /// The paths of the TLS files, for the kvctl commands that kvtop runs.
    pub tls: ClientFiles,
    pub token: Option<TokenSource>,
    /// Name of the profile in use, if there is one.
    pub profile: Option<String>,
    /// Whether the user must type the profile name to confirm a change.
    pub protected: bool,
    /// The expected prefix of the cluster ID. An empty prefix matches any cluster.
    pub cluster_id: String,
    /// The environment variables that the profile overrides, which kvctl must not inherit.
    pub overridden_variables: Vec<&'static str>,
}

/// The `protected` setting of each profile in the configuration file.
#[derive(Debug, Default, Deserialize)]
struct ProfileProtections {
    /// Invalid if set, because only a named profile can be protected.
    #[serde(default)]
    protected: bool,
    #[serde(default)]
    profiles: BTreeMap<String, ProfileProtection>,
}

#[derive(Debug, Default, Deserialize)]
struct ProfileProtection {
    #[serde(default)]
    protected: bool,
}

impl ConnectOptions {
    /// Creates options for plaintext connections to `endpoints`.
    pub fn plaintext(endpoints: Vec<String>) -> Self {
        Self {
            endpoints,
            dial: Dial::default(),
            tls: ClientFiles::default(),
            token: None,
            profile: None,
            protected: false,
            cluster_id: String::new(),
            overridden_variables: Vec::new(),
        }
    }
}

impl Args {
    /// Parses the command line and the environment. Exits the process on a usage error.
    pub fn from_command_line() -> Self {
        proto::env::parse()
    }

    /// Resolves the connection options from flags, the environment and kvctl's configuration file.
    ///
    /// # Errors
    ///
    /// Returns a message if the configuration file, the profile, the TLS files or the token are
    /// unusable.
    pub fn resolve_connect_options(
        &self,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<ConnectOptions, String> {
        let variable = filled(variable);
        let mut profiles = Profiles::default();
        let mut guards = ProfileProtections::default();
        let mut tokens = TokenSettings::default();
        let mut folder = None;
        if let Some((path, must_exist)) = config_path(&variable) {
            let config_error =
                |reason: String| format!("config file {}: {}", path.display(), redact(&reason));
            let text = read_config(&path, must_exist).map_err(config_error)?;
            profiles = toml::from_str(&text).map_err(|error| config_error(error.to_string()))?;
            guards = toml::from_str(&text).map_err(|error| config_error(error.to_string()))?;
            tokens = toml::from_str(&text).map_err(|error| config_error(error.to_string()))?;
            folder = path.parent().map(Path::to_owned);
        }
        if guards.protected {
            return Err(MISPLACED_PROTECTION.into());
        }
        let requested = self.profile.clone().or_else(|| variable("KVCTL_PROFILE"));
        let profile = profiles.get(requested.as_deref())?;
        let overridden_variables =
            profiles.list_overridden_variables(self.profile.as_deref(), &tokens, &variable);
        let variable =
            |name: &str| variable(name).filter(|_| !overridden_variables.contains(&name));
        let given = ClientFiles {
            ca: self.tls_ca.clone(),
            cert: self.tls_cert.clone(),
            key: self.tls_key.clone(),
        };
        let defaults = &profiles.defaults;
        let tls = tls_files(given, variable, folder.as_deref(), &profile.tls, &defaults.tls);
        let dial =
            Dial { tls: ClientTls::load(&tls).map_err(|error| error.to_string())?, from: None };
        let endpoints = match self.endpoint.as_slice() {
            [] => variable("KVCTL_ENDPOINTS")
                .map(|list| list.split_terminator(',').map(str::to_owned).collect())
                .or(profile.endpoints)
                .or_else(|| defaults.endpoints.clone()),
            given => Some(given.to_vec()),
        };
        let endpoints = endpoints.unwrap_or_else(list_dev_endpoints);
        let endpoints = endpoints
            .iter()
            .map(|endpoint| proto::profile::parse_endpoint(endpoint, dial.tls.is_some()))
            .collect::<Result<_, _>>()?;
        let name = requested.or_else(|| profiles.profile.clone());
        let configured = tokens.token_file(name.as_deref(), folder.as_deref());
        let token = TokenSource::resolve(self.token_file.clone(), variable, configured)
            .map_err(|error| error.to_string())?;
        let guard = name.as_ref().and_then(|name| guards.profiles.get(name));
        let protected = guard.is_some_and(|guard| guard.protected);
        let cluster_id = variable("KVCTL_CLUSTER_ID").or(profile.cluster_id);
        let cluster_id = cluster_id.or_else(|| defaults.cluster_id.clone()).unwrap_or_default();
        Ok(ConnectOptions {
            endpoints,
            dial,
            tls,
            token,
            profile: name,
            protected,
            cluster_id,
            overridden_variables,
        })
    }

    /// Returns the permissions that determine which kvctl commands the user may run from kvtop.
    pub fn permissions(&self, options: &ConnectOptions) -> Permissions {
        match (&self.replay, self.admin) {
            (Some(_), _) => Permissions::None,
            (None, false) => Permissions::Read,
            (None, true) => Permissions::Admin {
                cluster_id: options.cluster_id.clone(),
                protected: options.profile.clone().filter(|_| options.protected),
            },
        }
    }

    /// Selects the theme from the flags and the environment variables.
    pub fn select_theme(&self, variable: impl Fn(&str) -> Option<String>) -> Theme {
        let set = filled(variable);
        let term = set("TERM").unwrap_or_default();
        let mono = match self.color {
            ColorChoice::Never => true,
            ColorChoice::Always => false,
            ColorChoice::Auto => set("NO_COLOR").is_some() || term == "dumb",
        };
        let truecolor =
            set("COLORTERM").is_some_and(|depth| depth == "truecolor" || depth == "24bit");
        let palette = match () {
            () if mono => Palette::Mono,
            () if truecolor => Palette::Rgb,
            () if term.contains("256color") => Palette::Indexed,
            () => Palette::Ansi16,
        };
        // The format is "foreground;background". Colors 7 and 9 to 15 are light.
        let background_index =
            set("COLORFGBG").and_then(|it| it.rsplit(';').next()?.parse::<u8>().ok());
        let background = match (self.background, background_index) {
            (BackgroundChoice::Dark, _) | (BackgroundChoice::Auto, Some(0..=6 | 8)) => {
                Background::Dark
            }
            (BackgroundChoice::Light, _) | (BackgroundChoice::Auto, Some(7 | 9..=15)) => {
                Background::Light
            }
            (BackgroundChoice::Auto, _) => Background::Unknown,
        };
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"]
            .into_iter()
            .find_map(&set)
            .unwrap_or_default()
            .to_lowercase();
        let utf8 = locale.contains("utf-8") || locale.contains("utf8");
        Theme { palette, background, ascii: self.ascii || !utf8 || term == "linux" }
    }
}

fn parse_endpoint(text: &str) -> Result<String, String> {
    let address = text.split_once("://").map_or(text, |(_, address)| address);
    match with_port(address.trim_end_matches('/')).rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
            Ok(text.to_owned())
        }
        _ => Err("expected HOST or HOST:PORT".into()),
    }
}

fn parse_interval(text: &str) -> Result<Millis, String> {
    let millis = parse_duration(text)?.as_millis() as Millis;
    if (INTERVAL_MIN..=INTERVAL_MAX).contains(&millis) {
        Ok(millis)
    } else {
        Err("expected an interval between 0.25s and 60s".into())
    }
}

fn parse_sampling_time(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    if time <= Duration::from_secs(3_600) {
        Ok(time)
    } else {
        Err("expected a duration of at most 1h".into())
    }
}

fn parse_past_time(text: &str) -> Result<Millis, String> {
    kvd_history::time::resolve_past_time(text, unix_time_millis())
}

/// Returns the local clock's time.
pub fn unix_time_millis() -> Millis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as Millis)
}

fn parse_speed(text: &str) -> Result<f64, String> {
    let speed = text.parse().ok().filter(|speed| (0.1..=1000.0).contains(speed));
    speed.ok_or_else(|| "expected a speed factor between 0.1 and 1000".into())
}

/// Parses a duration. A number without a unit is in seconds.
fn parse_duration(text: &str) -> Result<Duration, String> {
    proto::duration::parse_or_seconds(text)
        .ok_or_else(|| "expected a duration such as 2s or 250ms".into())
}

fn parse_size(text: &str) -> Result<(u16, u16), String> {
    let sides = text
        .split_once('x')
        .and_then(|(columns, rows)| Some((columns.parse().ok()?, rows.parse().ok()?)));
    match sides {
        Some((columns @ 1..=1000, rows @ 1..=1000)) => Ok((columns, rows)),
        _ => Err("expected COLSxROWS, such as 120x40".into()),
    }
}

#[cfg(test)]
use test_support::documented_commands;

/// Returns the first nodes of a default `kvd dev` cluster, any of which may be down.
fn list_dev_endpoints() -> Vec<String> {
    let ports = proto::DEFAULT_PORT..proto::DEFAULT_PORT + proto::DEV_ENDPOINTS;
    ports.map(|port| format!("127.0.0.1:{port}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select_theme_with(args: &[&str], variables: &[(&str, &str)]) -> Theme {
        let args = Args::parse_from([&["kvtop"], args].concat());
        let find = |name: &str| {
            variables.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
        };
        args.select_theme(find)
    }

    #[test]
    fn argument_definitions_are_valid() {
        use clap::CommandFactory;
        Args::command().debug_assert();
    }

    #[test]
    fn documented_kvtop_commands_parse() {
        let mut commands = documented_commands::find_all("kvtop");
        // Without a flag after the program name, the text is prose rather than a command.
        commands.retain(|it| it.words[1].starts_with('-'));
        documented_commands::assert_all_parse(&commands, 2, |it| {
            let words = it.words.iter().map(|word| word.replace("HOST:PORT", "host:7400"));
            Args::try_parse_from(words).map(drop)
        });
    }

    #[test]
    fn color_flag_overrides_environment_variables() {
        let utf8 = ("LANG", "en_US.UTF-8");
        assert_eq!(select_theme_with(&[], &[utf8, ("NO_COLOR", "1")]).palette, Palette::Mono);
        assert_eq!(
            select_theme_with(&["--color", "always"], &[utf8, ("NO_COLOR", "1")]).palette,
            Palette::Ansi16
        );
        assert_eq!(
            select_theme_with(&["--color", "never"], &[("COLORTERM", "truecolor")]).palette,
            Palette::Mono
        );
        assert_eq!(select_theme_with(&[], &[("TERM", "xterm-256color")]).palette, Palette::Indexed);
        assert_eq!(
            select_theme_with(&[], &[("NO_COLOR", ""), ("COLORTERM", "24bit")]).palette,
            Palette::Rgb
        );
    }

    #[test]
    fn ascii_is_used_if_terminal_does_not_support_unicode() {
        assert!(select_theme_with(&[], &[]).ascii);
        assert!(select_theme_with(&[], &[("LANG", "C")]).ascii);
        assert!(select_theme_with(&[], &[("LANG", "en_US.UTF-8"), ("TERM", "linux")]).ascii);
        assert!(!select_theme_with(&[], &[("LC_ALL", "C.utf8"), ("LANG", "C")]).ascii);
    }

    #[test]
    fn durations_sizes_and_endpoints_are_validated() {
        assert_eq!(parse_interval("1s"), Ok(1_000));
        assert_eq!(parse_interval("250ms"), Ok(250));
        assert!(
            parse_interval("0.1s").is_err()
                && parse_interval("2m").is_err()
                && parse_interval("-1s").is_err()
        );
        assert_eq!(parse_duration("1.5"), Ok(Duration::from_millis(1_500)));
        assert!(
            parse_duration("soon").is_err()
                && parse_duration("NaN").is_err()
                && parse_sampling_time("9e99s").is_err()
        );
        assert_eq!(parse_size("120x40"), Ok((120, 40)));
        assert!(parse_size("0x40").is_err() && parse_size("120").is_err());
        assert!(
            parse_endpoint("[::1]:7400").is_ok()
                && parse_endpoint("host").is_ok()
                && parse_endpoint("host:port").is_err()
                && parse_endpoint(":1").is_err()
        );
    }
}
