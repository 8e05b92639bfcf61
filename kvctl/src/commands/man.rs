//! `man`: generates man pages from the argument definitions.

use crate::command::{Properties, READ, Run, TEXT_ONLY};
use crate::commands::help::find_command;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{self, Schema};
use clap::Args;
use clap_mangen::Man;
use std::path::PathBuf;

/// Print a man page, or write all man pages to a directory
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl man nodes add | man -l -\n  kvctl man --out-dir /usr/local/share/man/man1"
)]
pub(crate) struct ManArgs {
    /// Command to print the man page for, such as `nodes add` [default: the top-level page]
    #[arg(value_name = "COMMAND")]
    command: Vec<String>,
    /// Write the man pages for all commands to this directory
    #[arg(long, value_name = "DIR", conflicts_with = "command")]
    out_dir: Option<PathBuf>,
}

impl Run for ManArgs {
    const PROPERTIES: Properties = READ.printing(TEXT_ONLY);
    const SCHEMAS: &[Schema] = &[];

    async fn run(self, _: &Settings, _: &Connection) -> Result<Exit, Failure> {
        let (command, out_dir) = (self.command.as_slice(), self.out_dir.as_deref());
        if let Some(folder) = out_dir {
            let command = find_command(&[])?;
            let written = std::fs::create_dir_all(folder)
                .and_then(|()| clap_mangen::generate_to(command, folder));
            written.map_err(|error| Failure::file(folder, &error))?;
            return Ok(Exit::Ok);
        }
        let mut page = Vec::new();
        let written = Man::new(find_command(command)?).render(&mut page);
        written.map_err(|error| Failure::internal(error.to_string()))?;
        output::write(&page)?;
        Ok(Exit::Ok)
    }
}
