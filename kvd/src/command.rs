//! The entry point of the `kvd` command, which either runs a subcommand or starts a node.

use crate::config::{
    CertsCommand, Cli, Command, Config, ConfigError, Flags, TokenCommand, inspect,
};
use crate::{certs, dev, exit, fork, salvage, server, token};
use anyhow::bail;
use kvd_runtime::threads::{peer_worker_count, set_parallelism, shut_down_runtime};
use kvd_runtime::{lock_times, logging, preemption, stderr};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// Maximum wait for the runtime's threads, because one that is reading standard input never exits.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// Parses the command line and runs the selected command. Returns exit code 0 on success or clean
/// shutdown, 2 for an error that needs an operator, and 1 for any other failure.
pub fn run() -> ExitCode {
    let cli = Cli::parse_or_exit();
    let _end = stderr::start();
    match cli.command {
        Some(Command::Dev(flags)) => match flags.validate() {
            Ok(()) => report_outcome(block_on(dev::run(flags, &cli.flags))),
            Err(error) => report_error(&error, exit::CONFIGURATION),
        },
        Some(Command::Fork(flags)) => report_outcome(block_on(fork::run(flags))),
        Some(Command::Salvage(flags)) => match salvage::run(flags) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => report_error(&format!("{error:#}"), exit::classify(&error)),
        },
        Some(Command::Certs { what: CertsCommand::Dev(flags) }) => {
            report_outcome(certs::run(&flags))
        }
        Some(Command::Token { what: TokenCommand::Create(flags) }) => match flags.rights() {
            Ok(rights) => report_outcome(token::run(&flags, rights)),
            Err(error) => report_error(&error, exit::CONFIGURATION),
        },
        Some(Command::Config { what }) => match inspect::run(what) {
            Err(error) if error.is::<ConfigError>() => report_error(&error, exit::CONFIGURATION),
            outcome => report_outcome(outcome),
        },
        None => run_node(cli.flags),
    }
}

fn run_node(flags: Flags) -> ExitCode {
    let file = flags.config.clone();
    let config = match Config::resolve(flags) {
        Ok(config) => config,
        Err(error) => return report_error(&error, exit::CONFIGURATION),
    };
    if let Err(error) = logging::start(config.log_format.unwrap_or_default(), &config.log) {
        return report_error(&error, exit::CONFIGURATION);
    }
    // The systemd unit and the container image set this variable, which is easy to overlook.
    if std::env::var_os("KVD_DATA_DIR").is_some_and(|dir| dir == config.data_dir)
        && let Some(file) = file
        && let Some(warning) = inspect::describe_ignored_data_dir(&file, &config.data_dir)
    {
        tracing::warn!("{warning}");
    }
    if let Some(threads) = config.threads {
        set_parallelism(threads.get() as usize);
    }
    // Once a package upgrade has replaced the file, the operating system no longer reports this path.
    let program = std::env::current_exe();
    let outcome = block_on(async {
        match server::run(config).await {
            Err(error) if error.is::<exit::DamageFound>() => {
                let failure = program.map_or_else(|error| error, restart);
                bail!("{error}; failed to restart automatically: {failure}")
            }
            outcome => outcome,
        }
    });
    lock_times::write_report();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_error(&format!("{error:#}"), exit::classify(&error)),
    }
}

/// Replaces this process with a new run of the same command, so that recovery needs no supervisor. The
/// store limits the number of rebuilds, and therefore of restarts.
fn restart(program: PathBuf) -> io::Error {
    tracing::warn!("restarting to rebuild a damaged database file");
    drop(stderr::FlushGuard);
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    std::process::Command::new(program).arg0(name).args(arguments).exec()
}

fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut threads = tokio::runtime::Builder::new_multi_thread();
    threads.on_thread_unpark(preemption::apply_policy);
    let runtime = threads.enable_all().worker_threads(peer_worker_count()).build()?;
    let outcome = runtime.block_on(work);
    shut_down_runtime(runtime, SHUTDOWN_TIMEOUT);
    outcome
}

fn report_outcome(outcome: anyhow::Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_error(&format!("{error:#}"), exit::FAILURE),
    }
}

fn report_error(error: &dyn std::fmt::Display, code: u8) -> ExitCode {
    stderr::print_line(&format!("kvd: {error}"));
    ExitCode::from(code)
}
