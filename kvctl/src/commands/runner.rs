//! Checks the global options against a command's properties, and runs the command.

use super::group::Dispatch;
use crate::args::KvtopPermissions;
use crate::args::format::Format;
use crate::command::Properties;
use crate::commands::Command;
use crate::config::{DEFAULT_TIMEOUT, Settings};
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::region::Locality;
use crate::signals::wait_until_stdout_is_closed;
use clap::ValueEnum;

/// Runs a parsed kvctl subcommand and returns its exit code.
pub(crate) async fn run(settings: Settings, command: Command) -> Result<Exit, Failure> {
    let properties = command.properties();
    let supported = properties.formats;
    if let Some(requested) = settings.format_flag {
        check_format_supported(requested, supported)?;
    }
    if settings.locality != Locality::default() && !properties.sends_key_requests {
        let message = "this command does not support --consistency or --local-region";
        return Err(
            Failure::usage(message).why("they apply only to commands that read or write keys")
        );
    }
    if settings.allows_region_failover && !properties.sends_key_requests {
        return Err(Failure::usage("this command does not support --allow-region-failover")
            .why("it applies only to commands that read or write keys"));
    }
    let settings =
        cap_request_timeout(fall_back_to_supported_format(supported, settings), properties);
    let connection = Connection::new(&settings);
    let done = tokio::select! {
        biased;
        done = command.start(&settings, &connection) => done,
        () = wait_until_stdout_is_closed(), if properties.streams => Err(Failure::broken_pipe()),
    };
    // With JSON output, an error must be the only text on stderr.
    if done.is_ok() || !settings.format.is_json() {
        connection.report_failover();
    }
    // An error response such as "key not found" also shows that the cluster is reachable.
    connection.refresh_seed_cache().await;
    done
}

fn check_format_supported(requested: Format, supported: &[Format]) -> Result<(), Failure> {
    if supported.contains(&requested) {
        return Ok(());
    }
    let name = |format: &Format| {
        let name = format.to_possible_value();
        name.map(|name| name.get_name().to_owned()).unwrap_or_default()
    };
    let supported: Vec<String> = supported.iter().map(name).collect();
    let message = format!("this command does not support -o {}", name(&requested));
    Err(Failure::usage(message).why(format!("supported formats: {}", supported.join(", "))))
}

/// Switches the output format to `table` if the command does not support the configured format. A
/// JSON format is kept even if the command has no JSON output, so that errors are still printed as
/// JSON.
fn fall_back_to_supported_format(supported: &[Format], settings: Settings) -> Settings {
    let keeps = supported.contains(&settings.format) || settings.format.is_json();
    Settings { format: if keeps { settings.format } else { Format::Table }, ..settings }
}

/// Caps the per-request timeout for commands that wait for a condition. For these commands
/// `--timeout` limits the total wait, so without the cap a single unresponsive node could consume
/// the entire timeout.
fn cap_request_timeout(settings: Settings, properties: Properties) -> Settings {
    if !properties.waits {
        return settings;
    }
    Settings { timeout: settings.timeout.min(DEFAULT_TIMEOUT), ..settings }
}

/// Rejects a command that kvtop may not run.
pub(crate) fn check_allowed_in_kvtop(
    command: &Command,
    permissions: KvtopPermissions,
) -> Result<(), Failure> {
    let properties = command.properties();
    if properties.needs_terminal {
        return Err(Failure::usage("cannot run an editor inside kvtop")
            .why("the editor needs its own terminal")
            .state("nothing was run")
            .advice("run the same command in a shell"));
    }
    if permissions == KvtopPermissions::ReadOnly && !properties.is_read_only {
        return Err(Failure::usage("this command may change the cluster, and kvtop is read-only")
            .state("nothing was run")
            .advice("run the same command in a shell, or restart kvtop with --admin"));
    }
    Ok(())
}
