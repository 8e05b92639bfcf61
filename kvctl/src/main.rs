//! `kvctl`, the scriptable command-line client for kvd. The entry point parses the arguments, runs
//! one subcommand and exits with the subcommand's exit code.

mod advice;
mod args;
mod change;
mod command;
mod commands;
mod config;
mod confirm;
mod connection;
mod context;
mod counter;
mod default_limit;
mod encoding;
mod error;
mod exit;
mod http;
mod key;
mod keyspace;
mod legacy;
mod name_guard;
mod output;
mod plan_file;
mod poller;
mod printable;
mod region;
mod replica;
mod scratch;
mod seeds;
mod signals;
mod slips;
mod text;
mod time;
mod topology;
mod tsv;
mod value;

use crate::args::translate::{Suggestion, find_note, process_args};
use crate::commands::parser::{self, ParseError};
use crate::commands::{Dispatch, runner};
use crate::config::Settings;
use crate::error::{ErrorFormat, Failure};
use crate::exit::Exit;
use crate::signals::ReceivedSignal;
use clap::CommandFactory;
use proto_base::shutdown::shut_down_runtime;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Grace period for a command to stop after SIGINT or SIGTERM. A time limit is needed because the
/// command may be blocked writing to a full pipe.
const STOP_TIMEOUT: Duration = Duration::from_millis(200);

fn main() -> ExitCode {
    proto::build::set_commit(env!("KVD_BUILD_COMMIT"));
    advice::set_parser(parser::ADVICE_PARSER);
    if commands::completions::complete_if_requested() {
        return Exit::Ok.into();
    }
    let cli = match parser::parse_process_args() {
        Ok(cli) => cli,
        Err(ParseError::Clap(error)) => return handle_clap_error(&error).into(),
        Err(ParseError::Foreign(suggestion)) => return reject_spelling(&suggestion).into(),
    };
    if let Some(permissions) = cli.global.from_kvtop
        && let Err(failure) = runner::check_allowed_in_kvtop(&cli.command, permissions)
    {
        return failure.report(early_error_format()).into();
    }
    if let Err(failure) = cli.command.validate() {
        return failure.report(early_error_format()).into();
    }
    let settings = match Settings::resolve(&cli.global, &|name| std::env::var(name).ok()) {
        Ok(settings) => settings,
        Err(failure) => return failure.report(early_error_format()).into(),
    };
    let received = ReceivedSignal::default();
    let exit = match tokio::runtime::Runtime::new() {
        Ok(runtime) => {
            let exit = run(&runtime, settings.clone(), cli.command, &received);
            // A pending read from stdin must not keep the process alive.
            shut_down_runtime(runtime, STOP_TIMEOUT);
            exit
        }
        Err(error) => Err(Failure::internal(format!("failed to start the async runtime: {error}"))),
    };
    let exit = exit.unwrap_or_else(|failure| failure.report(settings.error_format()));
    received.raise_again();
    if exit != Exit::Ok {
        mention_similar_command(&settings);
    }
    exit.into()
}

fn reject_spelling(suggestion: &Suggestion) -> Exit {
    Failure::usage(format!("use a different command to {}", suggestion.purpose))
        .state("nothing was run")
        .advice(&suggestion.command)
        .report(early_error_format())
}

/// Explains a command such as `kvctl get nodes`, which names keys although it resembles kubectl's.
fn mention_similar_command(settings: &Settings) {
    if let Some(Suggestion { purpose, command }) =
        find_note(&commands::Cli::command(), &process_args())
        && !settings.format.is_json()
    {
        let note = format!("note: the arguments were treated as keys. To {purpose}: {command}");
        output::print_note(settings, &note);
    }
}

/// Runs the command and handles SIGINT and SIGTERM. The command runs in its own task, so that a
/// blocked write to a full pipe cannot delay Ctrl-C. Shutting down the runtime drops the command's
/// future, which removes its temporary files.
fn run(
    runtime: &tokio::runtime::Runtime,
    settings: Settings,
    command: commands::Command,
    received: &ReceivedSignal,
) -> Result<Exit, Failure> {
    runtime.block_on(async {
        let (Ok(mut interrupt), Ok(mut terminate), Ok(())) = (
            signal(SignalKind::interrupt()),
            signal(SignalKind::terminate()),
            received.start_recording(),
        ) else {
            return Err(Failure::internal("failed to install signal handlers"));
        };
        let interrupt_notice = settings.interrupt_notice.clone();
        let mut running = tokio::spawn(runner::run(settings, command));
        let exit = loop {
            tokio::select! {
                done = &mut running => return done.unwrap_or_else(|panic| Err(Failure::internal(panic.to_string()))),
                _ = interrupt.recv() => if interrupt_notice.is_ignoring_interrupts() { received.clear() } else { break Exit::Interrupted },
                _ = terminate.recv() => break Exit::Terminated,
            }
        };
        running.abort();
        // Wait for the task, because clearing its progress bar would erase a message printed below
        // the bar.
        let _ = tokio::time::timeout(STOP_TIMEOUT, running).await;
        interrupt_notice.print();
        Ok(exit)
    })
}

/// Handles an error from clap. Help and version requests are printed to stdout, and all other
/// errors are reported as usage errors.
fn handle_clap_error(error: &clap::Error) -> Exit {
    if error.use_stderr() {
        return error::report_usage_error(error, output::is_json_requested());
    }
    match output::write(error.render().to_string().as_bytes()) {
        Ok(()) => Exit::Ok,
        Err(failure) => failure.report(early_error_format()),
    }
}

/// Returns the error format to use before the settings are resolved.
fn early_error_format() -> ErrorFormat {
    ErrorFormat { json: output::is_json_requested(), ..ErrorFormat::default() }
}
