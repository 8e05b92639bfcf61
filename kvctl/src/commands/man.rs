//! `man`: generates man pages from the argument definitions.

use crate::commands::help::find_command;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output;
use clap_mangen::Man;
use std::path::Path;

pub(crate) fn run(command: &[String], out_dir: Option<&Path>) -> Result<Exit, Failure> {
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
