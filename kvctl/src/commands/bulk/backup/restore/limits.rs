//! Restores the limits of a keyspace that the restore created. They are set after the values have been
//! loaded, because a full keyspace could not be restored under its own size limit.

use super::differences::format_command;
use crate::args::tunables::Tunables;
use crate::commands::bulk::backup::manifest::KeyspaceSettings;
use crate::commands::topology::propose::{apply_unattended, create_plan, retry_while_unsettled};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::print_note;
use proto::v1::Change;
use proto::v1::change::Change as ChangeKind;

/// Sets the limits of the keyspace in `settings`. A failure does not stop the restore, but makes it
/// partial.
pub(super) async fn restore(
    settings: &Settings,
    connection: &Connection,
    backup: &KeyspaceSettings,
) -> Exit {
    if backup.tunables == Tunables::default() {
        return Exit::Ok;
    }
    let name = &settings.keyspace;
    let flags = backup.tunables.format().into_iter();
    let flags =
        Vec::from_iter(flags.map(|setting| format!("--{} {}", setting.flag(), setting.value)))
            .join(" ");

    let set = backup.tunables.to_change(name.clone());
    let change = Change { change: Some(ChangeKind::ConfigureKeyspace(set)) };
    let apply = || async {
        apply_unattended(connection, &create_plan(connection, vec![change.clone()]).await?).await
    };
    match retry_while_unsettled(connection, apply).await {
        Ok(()) => {
            print_note(settings, &format!("restored the limits: {flags}"));
            Exit::Ok
        }
        Err(failure) => {
            let message = format!("failed to restore the limits of keyspace {name}");
            Failure::new(Exit::Partial, "INCOMPLETE", message)
                .why(failure.summary())
                .advice(format_command("keyspaces set", name, &flags))
                .report(settings.error_format())
        }
    }
}
