//! `help`: prints the help for a command, or the list of exit codes.

use crate::args::translate::translate;
use crate::config::{Settings, StreamProperties};
use crate::error::Failure;
use crate::exit::{EXIT_CODE_MEANINGS, Exit};
use crate::help_groups::build_command_for_help;
use crate::output;
use crate::output::table::Table;
use clap::Command;

pub(crate) fn run(settings: &Settings, topic: &[String]) -> Result<Exit, Failure> {
    let text = match topic {
        [only] if only == "exit-codes" => format_exit_codes(settings.stdout),
        path => find_command(path)?.render_long_help().to_string(),
    };
    output::write(text.as_bytes())?;
    Ok(Exit::Ok)
}

fn format_exit_codes(stdout: StreamProperties) -> String {
    let mut table = Table::new(&["CODE", "MEANING"]);
    for (exit, meaning) in EXIT_CODE_MEANINGS {
        table.add_row(vec![(exit as u8).to_string().into(), meaning.into()]);
    }
    table.render(false, stdout)
}

/// Returns the definition of a command such as `nodes add`, or of the top-level command if `path`
/// is empty.
pub(super) fn find_command(path: &[String]) -> Result<Command, Failure> {
    let root = build_command_for_help();
    // `--help` keeps a noun from standing for its default command.
    let words = ["kvctl"].into_iter().chain(path.iter().map(String::as_str)).chain(["--help"]);
    let args = translate(&root, words.map(Into::into).collect()).args;

    let mut command = &root;
    for name in &args[1..args.len() - 1] {
        command = command.find_subcommand(name).ok_or_else(|| {
            Failure::usage(format!("unknown help topic: {}", path.join(" ")))
                .advice("kvctl help\nkvctl help exit-codes")
        })?;
    }
    Ok(command.clone())
}
