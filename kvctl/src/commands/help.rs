//! `help`: prints the help for a command, the exit codes, or the health conditions.

use crate::args::translate::translate;
use crate::command::{Properties, READ, Run, TEXT_ONLY};
use crate::commands::help_groups::build_command_for_help;
use crate::config::{Settings, StreamProperties};
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::{EXIT_CODE_MEANINGS, Exit};
use crate::output::table::Table;
use crate::output::{self, Schema};
use clap::{Args, Command};
use kvd_conditions::{Definition, Kind, level_name, rank_level};
use proto::v1::StopEffect;
use std::cmp::Reverse;

/// Show help for a command, or list the exit codes
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl help put\n  kvctl help exit-codes\n  kvctl help NODE_DOWN"
)]
pub(crate) struct HelpArgs {
    /// Help topic: a command such as `nodes list`, `exit-codes`, `conditions`, or the code of a condition
    topic: Vec<String>,
}

impl Run for HelpArgs {
    const PROPERTIES: Properties = READ.printing(TEXT_ONLY);
    const SCHEMAS: &[Schema] = &[];

    async fn run(self, settings: &Settings, _: &Connection) -> Result<Exit, Failure> {
        let topic = self.topic.as_slice();
        let text = match topic {
            [only] if only == "exit-codes" => format_exit_codes(settings.stdout),
            [only] if only == "conditions" => format_conditions(settings.stdout),
            [code] if let Some(kind) = Kind::from_code(code) => {
                explain_condition(kind.definition())
            }
            path => find_command(path)?.render_long_help().to_string(),
        };
        output::write(text.as_bytes())?;
        Ok(Exit::Ok)
    }
}

fn format_exit_codes(stdout: StreamProperties) -> String {
    let mut table = Table::new(&["CODE", "MEANING"]);
    for (exit, meaning) in EXIT_CODE_MEANINGS {
        table.add_row(vec![(exit as u8).to_string().into(), meaning.into()]);
    }
    table.render(false, stdout)
}

fn format_conditions(stdout: StreamProperties) -> String {
    let mut definitions = Vec::from_iter(Kind::ALL.iter().map(|kind| kind.definition()));
    definitions.sort_by_key(|it| (Reverse(rank_level(it.level)), it.code));
    let mut table = Table::new(&["CODE", "LEVEL", "MEANING"]);
    for Definition { code, level, meaning, .. } in definitions {
        table.add_row(vec![(*code).into(), level_name(*level).into(), (*meaning).into()]);
    }
    table.render(false, stdout)
}

fn explain_condition(definition: &Definition) -> String {
    let Definition { code, level, stop_effect, alert, meaning, remedy, page, .. } = *definition;
    let stopping = match stop_effect {
        StopEffect::Unspecified => {
            "No effect of its own. To check a node, run `kvctl check --require safe-to-stop:NODE`."
        }
        StopEffect::WeakensQuorums => {
            "Some quorums cannot rely on the affected nodes, so other nodes may not be safe to stop."
        }
        StopEffect::CountsAsStopped => {
            "The affected nodes count as stopped, so other nodes may not be safe to stop."
        }
        StopEffect::KeepRunning => "The affected nodes are not safe to stop.",
    };
    format!(
        "{code} ({})\n\n{meaning}\n\nRemedy:    {remedy}\nStopping:  {stopping}\nAlert:     {}\n\
         Manual:    docs/{page}\n",
        level_name(level),
        alert.rule().unwrap_or("none"),
    )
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
                .advice("kvctl help\nkvctl help exit-codes\nkvctl help conditions")
        })?;
    }
    Ok(command.clone())
}
