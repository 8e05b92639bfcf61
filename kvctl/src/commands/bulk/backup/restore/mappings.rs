//! Restores the Redis database mappings of a keyspace.

use super::source::Origin;
use crate::commands::bulk::backup::manifest::KeyspaceBackup;
use crate::commands::topology::redis::{format_map_command, map_if_free};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::print_note;
use proto::v1::RedisDatabase;

/// The backed-up mappings of one keyspace that the cluster lacks.
#[derive(Default)]
pub(super) struct MappingPlan {
    /// The mappings that the restore creates.
    pub additions: Vec<RedisDatabase>,
    /// A warning for each mapping that the restore does not create.
    pub warnings: Vec<String>,
    /// Whether the restore is partial without those mappings. It is not if the user has renamed the
    /// keyspace, or has changed the mappings since the backup.
    pub is_partial: bool,
}

impl MappingPlan {
    /// Compares the backup with the cluster's `current` mappings. `exists` is true if the keyspace
    /// `destination` existed before the restore.
    pub(super) fn new(
        backup: &KeyspaceBackup,
        destination: &str,
        exists: bool,
        origin: Origin,
        current: &[RedisDatabase],
    ) -> Self {
        let (mut plan, original) = (Self::default(), backup.policy.name.as_str());
        for mapping in backup.redis_databases.iter().map(|it| it.to_wire(destination)) {
            let reason = match current.iter().find(|it| it.number == mapping.number) {
                Some(it) if it.keyspace == destination || it.keyspace == original => continue,
                Some(it) => format!("the database is mapped to keyspace {}", it.keyspace),
                None if destination != original => {
                    format!("keyspace {original} is being restored as {destination}")
                }
                None if exists => "the keyspace already exists".to_owned(),
                None => {
                    plan.additions.push(mapping);
                    continue;
                }
            };
            plan.is_partial = destination == original && !(exists && origin == Origin::ThisCluster);
            let (number, command) = (mapping.number, format_map_command(&mapping));
            plan.warnings.push(format!(
                "the mapping of Redis database {number} is not restored, because {reason}; \
                 to map it: {command}"
            ));
        }
        plan
    }

    /// Creates the mappings if all values were loaded. A failure does not stop the restore, but
    /// makes it partial.
    pub(super) async fn apply(
        &self,
        settings: &Settings,
        connection: &Connection,
        is_loaded: bool,
    ) -> Exit {
        let mut problems = if self.is_partial { self.warnings.clone() } else { Vec::new() };
        for mapping in &self.additions {
            let number = mapping.number;
            let result = if is_loaded {
                map_if_free(connection, mapping).await.map_err(|failure| failure.summary())
            } else {
                Err("some values were not restored".to_owned())
            };
            match result {
                Ok(()) => print_note(settings, &format!("mapped Redis database {number}")),
                Err(reason) => problems.push(format!(
                    "failed to map Redis database {number}: {reason}; to map it: {}",
                    format_map_command(mapping)
                )),
            }
        }
        if problems.is_empty() {
            return Exit::Ok;
        }
        Failure::new(Exit::Partial, "INCOMPLETE", "some Redis databases were not mapped")
            .advice(problems.join("\n"))
            .report(settings.error_format())
    }
}
