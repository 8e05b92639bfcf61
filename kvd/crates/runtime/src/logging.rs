//! Log setup and filters.

use crate::stderr::{self, LogFormat};

/// Maps each log target name from earlier releases to the modules that now emit that target's
/// messages.
const LEGACY_TARGETS: &[(&str, &[&str])] = &[
    ("kvd::access", &["kvd_net::access"]),
    ("kvd::cluster", &["kvd_cluster", "kvd_coordinator", "kvd_maintenance"]),
    ("kvd::cluster::change", &["kvd_maintenance::change"]),
    ("kvd::cluster::heal", &["kvd_maintenance::repair"]),
    ("kvd::cluster::heal::expire", &["kvd_maintenance::repair::lease_expiry"]),
    ("kvd::cluster::heal::repair", &["kvd_maintenance::repair::scheduler"]),
    ("kvd::cluster::link", &["kvd_cluster::link"]),
    ("kvd::cluster::link::far_end", &["kvd_cluster::link::inbound"]),
    ("kvd::cluster::members", &["kvd_cluster::membership"]),
    ("kvd::cluster::moves", &["kvd_maintenance::rebalance"]),
    ("kvd::cluster::node", &["kvd_cluster::node"]),
    ("kvd::cluster::operate", &["kvd_maintenance::admin"]),
    ("kvd::cluster::replica", &["kvd_cluster::replica"]),
    ("kvd::cluster::replica::damaged", &["kvd_cluster::replica::corrupt"]),
    ("kvd::cluster::request", &["kvd_coordinator", "kvd_cluster::proposer"]),
    ("kvd::cluster::request::batch::sending", &["kvd_coordinator::replication"]),
    ("kvd::cluster::request::register::decide", &["kvd_cluster::proposer"]),
    ("kvd::cluster::request::scan::ask", &["kvd_coordinator::scan::replica"]),
    ("kvd::cluster::request::under_way", &["kvd_coordinator::replication"]),
    ("kvd::door", &["kvd_net::listener"]),
    ("kvd::door::intake", &["kvd_net::listener::admission"]),
    ("kvd::panics", &["kvd_runtime::panics"]),
    ("kvd::preemption", &["kvd_runtime::preemption"]),
    ("kvd::stderr", &["kvd_runtime::stderr"]),
    ("kvd::storage", &["kvd_storage"]),
    ("kvd::storage::engine::collecting", &["kvd_storage::engine::value_log_gc"]),
    ("kvd::supervisor", &["kvd_runtime::systemd"]),
    ("kvd::telemetry", &["kvd::telemetry", "kvd_net::spans"]),
    ("kvd::telemetry::spans", &["kvd_net::spans"]),
    ("kvd::threads", &["kvd_runtime::threads"]),
    ("kvd::tls", &["kvd_net::tls"]),
];

/// Starts logging to standard error. `filter` is a tracing filter such as `info` or `kvd=debug`.
/// Targets match by prefix, so `kvd` covers every crate of the daemon.
pub fn start(format: LogFormat, filter: &str) -> Result<(), String> {
    let filter = tracing_subscriber::EnvFilter::try_new(translate_legacy_targets(filter))
        .map_err(|error| format!("invalid log filter {filter:?}: {error}"))?;
    stderr::set_format(format);
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| stderr::Stderr)
        // The subscriber would print its internal errors directly, and panic if that failed.
        .log_internal_errors(false);
    let started = match format {
        LogFormat::Text => logs.with_target(false).with_ansi(false).try_init(),
        LogFormat::Json => logs.json().try_init(),
    };
    started.map_err(|error| error.to_string())
}

/// Rewrites a log filter by replacing targets from earlier releases with their current names. The
/// old targets would otherwise match nothing.
fn translate_legacy_targets(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        let matches = LEGACY_TARGETS
            .iter()
            .filter_map(|(released, current)| Some((directive.strip_prefix(released)?, current)));
        // The most specific target leaves the shortest remainder.
        match matches.min_by_key(|(rest, _)| rest.len()) {
            Some((rest, current)) => {
                directives.extend(current.iter().map(|target| format!("{target}{rest}")));
            }
            None => directives.push(directive.to_owned()),
        }
    }
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_log_targets_are_translated_to_current_modules() {
        for (released, current) in [
            ("kvd=debug,info", "kvd=debug,info"),
            ("kvd::api=trace,h2=off", "kvd::api=trace,h2=off"),
            ("warn,kvd::storage=debug", "warn,kvd_storage=debug"),
            ("kvd::cluster::heal::hints=off", "kvd_maintenance::repair::hints=off"),
            ("kvd::cluster::heal::repair", "kvd_maintenance::repair::scheduler"),
            ("kvd::cluster=off", "kvd_cluster=off,kvd_coordinator=off,kvd_maintenance=off"),
        ] {
            assert_eq!(translate_legacy_targets(released), current);
        }
    }
}
