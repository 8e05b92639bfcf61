//! Resolves settings. In order of precedence, a setting comes from a flag, the environment, the
//! profile, the top level of the config file, or the built-in default.

use crate::advice;
use crate::args::Global;
use crate::args::format::{Color, Format};
use crate::args::units::parse_duration;
use crate::error::{Failure, Shape};
use crate::exit::Exit;
use clap::ValueEnum;
use proto::env::filled;
use proto::profile::{Profiles, config_path, read_config, tls_files, with_port};
use proto::tls::{ClientFiles, ClientTls};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use terminal_size::{Height, Width, terminal_size_of};

const KEYSPACE: &str = "default";
/// The default request timeout.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The resolved settings for a command.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub endpoints: Vec<String>,
    /// Whether the endpoints were given on the command line rather than in the environment or a
    /// file.
    pub endpoints_typed: bool,
    /// A prefix of the ID of the only cluster that the profile may connect to.
    pub cluster_id: Option<String>,
    pub keyspace: String,
    /// Whether the keyspace was given on the command line. Otherwise some commands apply to all
    /// keyspaces.
    pub keyspace_typed: bool,
    pub format: Format,
    /// The format given on the command line. A format from the environment or a file is only a
    /// preference, which commands that do not support it ignore.
    pub typed_format: Option<Format>,
    pub timeout: Duration,
    /// The timeout given on the command line. For a command that waits, it limits the total wait.
    pub wait_timeout: Option<Duration>,
    pub connect_timeout: Duration,
    pub stdout: Stream,
    pub stderr: Stream,
    pub ascii: bool,
    pub quiet: bool,
    pub verbose: bool,
    /// Whether confirmation prompts have already been answered by a flag.
    pub yes: bool,
    /// The name of the active profile, if it is protected.
    pub protected: Option<String>,
    /// Whether prompting the user is impossible or disabled.
    pub unattended: bool,
    /// The directory that caches member addresses, or `None` if there is no home directory.
    pub seeds: Option<PathBuf>,
    /// The TLS configuration, or `None` for plaintext connections.
    pub tls: Option<ClientTls>,
    /// The files that the TLS configuration was loaded from.
    pub tls_files: ClientFiles,
    pub parting: Parting,
}

/// The display properties of an output stream.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stream {
    /// The terminal width, or `None` if the stream is not a terminal and output is not narrowed.
    pub columns: Option<usize>,
    pub color: bool,
}

/// The message printed when a signal ends the command, which explains what continues and how to
/// return to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Parting {
    words: Arc<Mutex<Option<String>>>,
    held: Arc<AtomicBool>,
}

impl Parting {
    /// Sets the message to print if a signal arrives.
    pub(crate) fn set(&self, words: String) {
        if let Ok(mut kept) = self.words.lock() {
            *kept = Some(words);
        }
    }

    /// Sets whether Ctrl-C is ignored because a child process is using the terminal.
    pub(crate) fn hold(&self, held: bool) {
        self.held.store(held, Ordering::SeqCst);
    }

    /// Returns whether Ctrl-C is currently ignored.
    pub(crate) fn is_held(&self) -> bool {
        self.held.load(Ordering::SeqCst)
    }

    /// Prints the message on a new line, because a progress bar may occupy the current one.
    pub(crate) fn say(&self) {
        if let Ok(kept) = self.words.lock()
            && let Some(words) = &*kept
        {
            let _ =
                writeln!(io::stderr(), "\n{}", crate::printable::printable(&advice::here(words)));
        }
    }
}

/// The config file. Unknown keys are ignored because kvtop reads the same file.
#[derive(Debug, Default, Deserialize)]
struct File {
    output: Option<String>,
    timeout: Option<String>,
    connect_timeout: Option<String>,
    color: Option<String>,
    #[serde(flatten)]
    profiles: Profiles,
}

/// The `protected` flag of each profile in the config file.
#[derive(Debug, Default, Deserialize)]
struct Guards {
    #[serde(default)]
    profiles: BTreeMap<String, Guard>,
}

#[derive(Debug, Default, Deserialize)]
struct Guard {
    #[serde(default)]
    protected: bool,
}

impl Settings {
    /// Resolves all settings. `env` looks up an environment variable.
    pub(crate) fn resolve(
        flags: &Global,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, Failure> {
        let env = filled(env);
        let (file, guards, folder) = read(&env)?;
        let wanted = flags.profile.clone().or_else(|| env("KVCTL_PROFILE"));
        let named = wanted.clone().or_else(|| file.profiles.profile.clone());
        let guard = |name: &String| guards.profiles.get(name).is_some_and(|guard| guard.protected);
        let protected = named.clone().filter(guard);
        let profile = file.profiles.get(wanted.as_deref());
        let profile = profile.map_err(|why| Failure::new(Exit::Usage, "CONFIG", why))?;
        let defaults = file.profiles.defaults;
        let given = ClientFiles {
            ca: flags.tls_ca.clone(),
            cert: flags.tls_cert.clone(),
            key: flags.tls_key.clone(),
        };
        let files = tls_files(given, &env, folder.as_deref(), &profile.tls, &defaults.tls);
        let tls = ClientTls::load(&files).map_err(|error| {
            Failure::new(Exit::Usage, "CONFIG", error.to_string()).advice(
                "use --tls-ca FILE, and add --tls-cert FILE and --tls-key FILE if the cluster \
                 requires a client certificate",
            )
        })?;

        let endpoints = some_of(flags.endpoint.clone())
            .or_else(|| env("KVCTL_ENDPOINTS").and_then(|list| some_of(split(&list))))
            .or(profile.endpoints)
            .or(defaults.endpoints)
            .unwrap_or_else(|| vec!["127.0.0.1".to_owned()]);
        let timeout = duration("timeout", env("KVCTL_TIMEOUT").or(file.timeout))?;
        let connect_timeout = duration("connect_timeout", file.connect_timeout)?;
        let color = color(flags, &env, file.color)?;
        let format = choice("output", env("KVCTL_OUTPUT").or(file.output))?;
        let stream = |columns: Option<(Width, Height)>, is_terminal: bool| Stream {
            columns: columns.map(|(Width(columns), _)| columns.into()),
            color: match color {
                Color::Always => true,
                Color::Never => false,
                Color::Auto => is_terminal,
            },
        };
        Ok(Self {
            endpoints: endpoints.iter().map(|endpoint| with_port(endpoint)).collect(),
            endpoints_typed: !flags.endpoint.is_empty(),
            cluster_id: profile.cluster_id.or(defaults.cluster_id),
            keyspace: flags
                .keyspace
                .clone()
                .or_else(|| env("KVCTL_KEYSPACE"))
                .or(profile.keyspace)
                .or(defaults.keyspace)
                .unwrap_or_else(|| KEYSPACE.to_owned()),
            keyspace_typed: flags.keyspace.is_some(),
            format: flags.output.or(format).unwrap_or_default(),
            typed_format: flags.output,
            timeout: flags.timeout.or(timeout).unwrap_or(TIMEOUT),
            wait_timeout: flags.timeout,
            connect_timeout: flags.connect_timeout.or(connect_timeout).unwrap_or(CONNECT_TIMEOUT),
            stdout: stream(terminal_size_of(io::stdout()), io::stdout().is_terminal()),
            stderr: stream(terminal_size_of(io::stderr()), io::stderr().is_terminal()),
            ascii: flags.ascii,
            quiet: flags.quiet,
            verbose: flags.verbose,
            yes: assented(flags, named.as_deref(), protected.is_some())?,
            protected,
            unattended: flags.no_input
                || env("CI").is_some_and(|ci| ci == "true")
                || !(io::stdin().is_terminal() && io::stderr().is_terminal()),
            seeds: directory(&env, "XDG_STATE_HOME", ".local/state").map(|dir| dir.join("seeds")),
            tls,
            tls_files: files,
            parting: Parting::default(),
        })
    }

    /// Returns the format for printing errors.
    pub(crate) fn shape(&self) -> Shape {
        Shape { json: self.format.is_json(), verbose: self.verbose, color: self.stderr.color }
    }
}

/// Reads the config file. Returns its contents, its protected profiles and its directory.
fn read(env: &impl Fn(&str) -> Option<String>) -> Result<(File, Guards, Option<PathBuf>), Failure> {
    let Some((path, must_exist)) = config_path(env) else {
        return Ok(Default::default());
    };
    let text = read_config(&path, must_exist).map_err(|why| config_error(&path, &why))?;
    let unusable = |error: toml::de::Error| config_error(&path, &error.to_string());
    let file = toml::from_str(&text).map_err(unusable)?;
    let guards = toml::from_str(&text).map_err(unusable)?;
    Ok((file, guards, path.parent().map(Path::to_owned)))
}

/// Returns whether a flag confirms the action. A protected profile requires `--confirm` with its
/// name.
fn assented(flags: &Global, profile: Option<&str>, protected: bool) -> Result<bool, Failure> {
    match &flags.confirm {
        None => Ok(flags.yes && !protected),
        Some(named) if profile == Some(named) => Ok(true),
        Some(named) => {
            let is = profile.map_or_else(|| "no profile is active".to_owned(), |it| format!("the active profile is {it}"));
            let what = format!("--confirm {named} does not match the active profile");
            Err(Failure::usage(what).why(is).state("nothing was changed"))
        }
    }
}

fn config_error(path: &Path, why: &str) -> Failure {
    Failure::new(Exit::Usage, "CONFIG", format!("cannot use config file {}", path.display()))
        .why(why.trim())
}

fn directory(env: &impl Fn(&str) -> Option<String>, xdg: &str, usual: &str) -> Option<PathBuf> {
    let base = env(xdg).map(PathBuf::from).or_else(|| {
        let home = env("HOME")?;
        Some(Path::new(&home).join(usual))
    });
    base.map(|base| base.join("kvctl"))
}

fn some_of(list: Vec<String>) -> Option<Vec<String>> {
    let list: Vec<String> = list.into_iter().filter(|item| !item.is_empty()).collect();
    (!list.is_empty()).then_some(list)
}

fn split(list: &str) -> Vec<String> {
    list.split(',').map(|item| item.trim().to_owned()).collect()
}

fn color(
    flags: &Global,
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
    Ok(choice("color", file)?.unwrap_or_default())
}

fn duration(name: &str, text: Option<String>) -> Result<Option<Duration>, Failure> {
    text.map(|text| {
        parse_duration(&text).map_err(|why| Failure::usage(format!("{name} {text:?} {why}")))
    })
    .transpose()
}

fn choice<T: ValueEnum>(name: &str, text: Option<String>) -> Result<Option<T>, Failure> {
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
        [profiles.live]
        protected = true
    "#;

    fn resolve(flags: &Global, vars: &[(&str, &str)]) -> Result<Settings, Failure> {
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
    fn flag_then_environment_then_profile_then_file() {
        let mut flags = Global::default();
        let settings = resolve(&flags, &[]).unwrap();
        assert_eq!(settings.endpoints, ["file:1"]);
        assert_eq!(settings.keyspace, "of-file");
        assert_eq!(settings.timeout, Duration::from_secs(3));

        let prod = ("KVCTL_PROFILE", "prod");
        let settings = resolve(&flags, &[prod]).unwrap();
        assert_eq!(settings.endpoints, ["prod:1", "prod2:7400"]);
        assert_eq!(settings.cluster_id.as_deref(), Some("5d0c91e2"));
        assert_eq!(settings.keyspace, "of-file");

        let vars = [
            prod,
            ("KVCTL_ENDPOINTS", "a:1, b:2"),
            ("KVCTL_KEYSPACE", "of-env"),
            ("KVCTL_TIMEOUT", "500ms"),
            ("KVCTL_OUTPUT", "json"),
        ];
        let settings = resolve(&flags, &vars).unwrap();
        assert_eq!(settings.endpoints, ["a:1", "b:2"]);
        assert_eq!(settings.keyspace, "of-env");
        assert_eq!(settings.format, Format::Json);
        assert_eq!(settings.timeout, Duration::from_millis(500));

        flags.endpoint = vec!["[::1]".into()];
        flags.keyspace = Some("of-flag".into());
        flags.output = Some(Format::Tsv);
        let settings = resolve(&flags, &vars).unwrap();
        assert_eq!(settings.endpoints, ["[::1]:7400"]);
        assert_eq!(settings.keyspace, "of-flag");
        assert_eq!(settings.format, Format::Tsv);
    }

    #[test]
    fn a_protected_profile_is_confirmed_by_its_name_alone() {
        let flags = |yes: bool, confirm: Option<&str>| Global {
            yes,
            confirm: confirm.map(str::to_owned),
            ..Global::default()
        };
        let yes = |flags: &Global, profile: &str| {
            let settings = resolve(flags, &[("KVCTL_PROFILE", profile)])?;
            Ok::<_, Failure>((settings.yes, settings.protected))
        };
        let live = Some("live".to_owned());
        assert_eq!(yes(&flags(true, None), "live").unwrap(), (false, live.clone()));
        assert_eq!(yes(&flags(false, Some("live")), "live").unwrap(), (true, live));
        assert_eq!(yes(&flags(true, None), "prod").unwrap(), (true, None));
        assert_eq!(yes(&flags(false, Some("prod")), "prod").unwrap(), (true, None));
        assert_eq!(yes(&flags(true, Some("prod")), "live").unwrap_err().exit, Exit::Usage);
        let nameless = resolve(&flags(false, Some("live")), &[]);
        assert_eq!(nameless.unwrap_err().exit, Exit::Usage);
    }

    #[test]
    fn what_is_built_in_needs_no_file_and_no_home() {
        let settings = Settings::resolve(&Global::default(), &|_| None).unwrap();
        assert_eq!(settings.endpoints, ["127.0.0.1:7400"]);
        assert_eq!(settings.keyspace, "default");
        assert!(settings.seeds.is_none());
    }

    #[test]
    fn colour_is_on_or_off_as_the_nearest_level_says() {
        let colored = |flags: &Global, vars: &[(&str, &str)]| {
            let settings = resolve(flags, vars).unwrap();
            (settings.stdout.color, settings.stderr.color)
        };
        let force = ("CLICOLOR_FORCE", "1");
        let mut flags = Global::default();
        assert_eq!(colored(&flags, &[force]), (true, true));
        assert_eq!(colored(&flags, &[force, ("NO_COLOR", "1")]), (false, false));
        flags.color = Some(Color::Always);
        assert_eq!(colored(&flags, &[("NO_COLOR", "1")]), (true, true));
    }

    #[test]
    fn what_cannot_be_used_is_said_in_words() {
        let exit = |vars: &[(&str, &str)]| resolve(&Global::default(), vars).unwrap_err().exit;
        assert_eq!(exit(&[("KVCTL_PROFILE", "nope")]), Exit::Usage);
        assert_eq!(exit(&[("KVCTL_TIMEOUT", "soon")]), Exit::Usage);
        assert_eq!(exit(&[("KVCTL_OUTPUT", "xml")]), Exit::Usage);
        let missing = |name: &str| (name == "KVCTL_CONFIG").then(|| "/nonexistent/c".to_owned());
        let failure = Settings::resolve(&Global::default(), &missing).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
    }
}
