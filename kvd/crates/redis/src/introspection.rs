//! The commands that describe the server: `HELLO`, `INFO`, `CONFIG` and `COMMAND`.

use crate::argument::is_word;
use crate::backend::Backend;
use crate::command::table::{self, COMMANDS, Spec};
use crate::error::{Error, unknown_subcommand_error};
use crate::glob::Glob;
use crate::reply::{Protocol, Reply};
use crate::server::Server;
use bytes::Bytes;
use kvd_runtime::{clock, platform};
use std::time::Duration;

/// The Redis version whose behavior kvd follows. Clients use it to decide which commands to send.
const REDIS_VERSION: &str = "7.0.0";

/// The time for which a plain `INFO` reuses the key counts, and the time that it waits for new ones.
/// Some clients send this command on every new connection.
const KEY_COUNTS_AGE_MAX: Duration = Duration::from_secs(10);
const KEY_COUNTS_WAIT_MAX: Duration = Duration::from_millis(250);

/// The Redis settings that describe kvd's behavior.
const SETTINGS: [(&str, &str); 9] = [
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("cluster-enabled", "no"),
    ("databases", "256"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("notify-keyspace-events", ""),
    ("save", ""),
    ("timeout", "0"),
];

pub(crate) fn describe_connection(protocol: Protocol, id: u64) -> Reply {
    Reply::map([
        ("server", Reply::text("kvd")),
        ("version", Reply::text(REDIS_VERSION)),
        ("proto", Reply::Integer(protocol as i64)),
        ("id", Reply::Integer(id as i64)),
        ("mode", Reply::text("standalone")),
        ("role", Reply::text("master")),
        ("modules", Reply::Array(Vec::new())),
    ])
}

/// Executes `INFO`.
pub(crate) async fn describe_server(
    server: &Server,
    backend: &impl Backend,
    requested: &[Bytes],
) -> Reply {
    let (version, uptime) = (env!("CARGO_PKG_VERSION"), server.started_at.elapsed().as_secs());
    let (commands, errors) = (server.commands.get(), server.errors.get());
    let (connections, memory) =
        (server.total_connections(), platform::resident_bytes().unwrap_or(0));
    let sections = [
        (
            "Server",
            format!(
                "redis_version:{REDIS_VERSION} kvd_version:{version} redis_mode:standalone \
                 uptime_in_seconds:{uptime}"
            ),
        ),
        ("Clients", format!("connected_clients:{} blocked_clients:0", server.connections())),
        ("Memory", format!("used_memory:{memory} maxmemory:0 maxmemory_policy:noeviction")),
        ("Persistence", "loading:0".into()),
        (
            "Stats",
            format!(
                "total_connections_received:{connections} total_commands_processed:{commands} \
                 total_error_replies:{errors}"
            ),
        ),
        ("Replication", "role:master connected_slaves:0".into()),
        ("Cluster", "cluster_enabled:0".into()),
    ];
    let is_requested = |name: &str| {
        let names = [name, "all", "default", "everything"];
        requested.is_empty()
            || requested.iter().any(|it| names.iter().any(|name| is_word(it, name)))
    };
    let sections = sections.iter().filter(|(name, _)| is_requested(name));
    let sections =
        sections.map(|(name, fields)| format!("# {name}\r\n{}\r\n", fields.replace(' ', "\r\n")));
    let mut sections = Vec::from_iter(sections);
    if requested.is_empty() {
        let section = describe_keyspace(server, backend, KEY_COUNTS_AGE_MAX);
        sections.extend(tokio::time::timeout(KEY_COUNTS_WAIT_MAX, section).await.ok().flatten());
    } else if is_requested("keyspace") {
        sections.extend(describe_keyspace(server, backend, Duration::ZERO).await);
    }
    Reply::text(sections.join("\r\n"))
}

/// Lists the databases that have keys and that the client may read. Concurrent callers share one poll of the nodes.
async fn describe_keyspace(
    server: &Server,
    backend: &impl Backend,
    age_max: Duration,
) -> Option<String> {
    let started = clock::now();
    let mut cached = server.key_counts.lock().await;
    if cached.as_ref().is_none_or(|(at, _)| *at + age_max <= started) {
        let counts = backend.estimate_keys().await.ok()?;
        *cached = Some((clock::now(), counts));
    }
    let (_, counts) = cached.as_ref()?;
    let lines = (0..=u8::MAX).filter_map(|number| {
        let database = backend.database(number).ok()??;
        backend.check_permission(&database, false).ok()?;
        let count = counts.iter().find(|it| it.keyspace == database.keyspace && it.keys > 0)?;
        Some(format!("db{number}:keys={},expires={},avg_ttl=0\r\n", count.keys, count.expiring))
    });
    Some(format!("# Keyspace\r\n{}", String::from_iter(lines)))
}

/// Executes `CONFIG`.
pub(crate) fn describe_settings(arguments: &[Bytes]) -> Result<Reply, Error> {
    if !is_word(&arguments[0], "get") || arguments.len() == 1 {
        return Err(unknown_subcommand_error(&arguments[0], "only CONFIG GET"));
    }
    let mut found = std::collections::BTreeMap::new();
    for pattern in &arguments[1..] {
        let pattern = pattern.to_ascii_lowercase();
        let glob = Glob::parse(&pattern)?;
        found.extend(SETTINGS.into_iter().filter(|(name, _)| glob.matches(name.as_bytes())));
    }
    Ok(Reply::map(found.into_iter().map(|(name, value)| (name, Reply::text(value)))))
}

/// Executes `COMMAND`.
pub(crate) fn describe_commands(arguments: &[Bytes]) -> Result<Reply, Error> {
    let all = |describe: fn(&Spec) -> Reply| Reply::Array(COMMANDS.iter().map(describe).collect());
    Ok(match arguments {
        [] => all(describe_command),
        [name] if is_word(name, "info") => all(describe_command),
        [name] if is_word(name, "count") => Reply::Integer(COMMANDS.len() as i64),
        [name] if is_word(name, "list") => all(|spec| Reply::text(spec.name)),
        [name, ..] if is_word(name, "docs") => Reply::Map(Vec::new()),
        [name, names @ ..] if is_word(name, "info") && names.len() <= 16 * COMMANDS.len() => {
            let describe = |name: &Bytes| table::find(name).map_or(Reply::Null, describe_command);
            Reply::Array(names.iter().map(describe).collect())
        }
        [name, ..] => return Err(unknown_subcommand_error(name, "COUNT, DOCS, INFO and LIST")),
    })
}

fn describe_command(spec: &Spec) -> Reply {
    let mut fields = vec![Reply::text(spec.name), Reply::Integer(spec.arity.into())];
    fields.push(Reply::Array(vec![Reply::status(spec.flag)]));
    fields.extend(spec.keys.map(|index| Reply::Integer(index.into())));
    // The ACL categories, tips, key specifications and subcommands.
    fields.extend(std::iter::repeat_n(Reply::Array(Vec::new()), 4));
    Reply::Array(fields)
}
