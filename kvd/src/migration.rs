//! Checks the other members before a node migrates data from below protocol level 12, and answers their
//! checks in the meantime. The decision logic is in [`kvd_core::membership::migration`].
//!
//! The migration itself rewrites no record. Opening the store converts its files, and
//! [`raise_level`] then persists the level.

use crate::config::Config;
use crate::startup::StartupPorts;
use anyhow::{Context, anyhow};
use futures_util::future::join_all;
use kvd_cluster::membership::{exchange, forming, levels};
use kvd_cluster::node::Security;
use kvd_core::id::{ClusterId, Uid};
use kvd_core::membership::feature::Level;
use kvd_core::membership::migration::{MigrationCheck, MigrationDecision};
use kvd_core::placement::history::History;
use kvd_net::errors;
use kvd_runtime::systemd;
use kvd_storage::disk::RealDisk;
use kvd_storage::identity::{DataDirectory, DirectoryError, STORE_DIR};
use kvd_storage::{Store, legacy};
use prost::Message;
use proto::prose::format_names;
use proto::v1::replica_server::{Replica, ReplicaServer};
use proto::v1::{AdoptReply, AdoptRequest, Announcement, IdentifyReply, IdentifyRequest};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use tonic::service::Routes;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of connection errors in one log message.
const FAILURES_SHOWN: usize = 5;

/// The reason why a node has not migrated its data.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrationRefused {
    #[error(
        "cannot migrate this node from protocol level {0}, because these members run a release before \
         0.11.0 or are pinned below level {oldest}: {1}; nothing was changed, so you can restart this \
         node with its old release; either stop every node and then start this release on all of them, \
         or perform a rolling upgrade to kvd 0.11.0 first",
        oldest = Level::OLDEST
    )]
    OutdatedMembers(Level, String),
    #[error(
        "cannot migrate this node from protocol level {0}, because its list of members is unreadable; \
         nothing was changed; once no member runs a release before 0.11.0, add --force-migration"
    )]
    UnknownMembers(Level),
}

/// A member whose data must be migrated.
pub(crate) struct PendingMigration {
    directory: DataDirectory,
    cluster_id: ClusterId,
    history: History,
    /// The members whose last announcement had a sufficient level. They need not respond, so that a
    /// node that has only lost its identity file does not wait for them.
    upgraded: BTreeMap<Uid, Level>,
    /// Whether the operator has waived the majority.
    is_forced: bool,
}

impl PendingMigration {
    /// Returns `None` if the node may open its store without checking the other members.
    pub(crate) fn find(config: &Config) -> anyhow::Result<Option<Self>> {
        let directory = DataDirectory::open(&config.data_dir)?;
        let level = directory.protocol_level();
        if level >= Level::OLDEST || directory.is_new() {
            return Ok(None);
        }
        let store_dir = config.data_dir.join(STORE_DIR);
        let entries = RealDisk::new(&store_dir)
            .and_then(|disk| legacy::read_node_metadata(Arc::new(disk)))
            .with_context(|| format!("cannot read the store files in {}", store_dir.display()))?;
        let is_forced = config.force_migration == Some(true);
        let entries = entries.or_else(|| is_forced.then(BTreeMap::new));
        let entries = entries.ok_or(MigrationRefused::UnknownMembers(level))?;
        let stored =
            exchange::decode_cluster_state(|name| Ok(entries.get(name).map(|it| it.to_vec())))
                .map_err(|reason| anyhow!(reason))?;
        let Some((cluster_id, _, history)) = stored else { return Ok(None) };
        let announced = history.iter_members().filter_map(|member| {
            let entry = entries.get(&levels::announcement_entry_name(member.uid))?;
            Some((member.uid, Level(Announcement::decode(&entry[..]).ok()?.protocol_level)))
        });
        let upgraded = announced.filter(|(_, level)| *level >= Level::OLDEST).collect();
        Ok(Some(Self { directory, cluster_id, history, upgraded, is_forced }))
    }

    /// Returns once the node may migrate. Until then, it answers only health probes and peers' checks.
    pub(crate) async fn wait(
        self,
        security: &Security,
        ports: &StartupPorts<'_>,
    ) -> anyhow::Result<()> {
        let identity = IdentifyReply {
            uid: self.directory.uid().to_bytes().to_vec().into(),
            cluster_id: self.cluster_id.to_bytes().to_vec().into(),
            version: proto::build::VERSION.into(),
            protocol_level: ports.config.protocol_level().0,
            ..IdentifyReply::default()
        };
        let routes = Routes::new(ReplicaServer::new(WaitingReplica(identity)));
        tokio::select! {
            outcome = self.check_members(security) => Ok(outcome?),
            Err(error) = ports.serve(errors::node_waiting_to_migrate, Some(routes)) => Err(error),
        }
    }

    async fn check_members(&self, security: &Security) -> Result<(), MigrationRefused> {
        let (history, level) = (&self.history, self.directory.protocol_level());
        let check = MigrationCheck::new(history, self.directory.uid());
        let peers =
            Vec::from_iter(history.iter_members().filter(|it| check.peers().contains(&it.uid)));
        let list_names = |uids: &[Uid]| {
            let members = peers.iter().filter(|member| uids.contains(&member.uid));
            let mut names = Vec::from_iter(members.map(|member| member.name.clone()));
            names.sort();
            format_names(&names, "", "").unwrap_or_default()
        };
        let mut reported = None;
        loop {
            let requests = peers.iter().map(|member| async {
                let address = history.address_of(member);
                let reply = forming::identify_at(&security.dial_options(address), address).await;
                match reply {
                    Ok(reply) if reply.uid[..] == member.uid.to_bytes() => {
                        Ok((member.uid, Level(reply.protocol_level)))
                    }
                    Ok(_) => Err(format!("{} at {address}: another node responded", member.name)),
                    Err(reason) => Err(format!("{} at {address}: {reason}", member.name)),
                }
            });
            let responses = join_all(requests).await;
            let mut supported = self.upgraded.clone();
            supported.extend(responses.iter().flatten().copied());
            let failures = responses.iter().filter_map(|response| response.as_ref().err());
            let why = Vec::from_iter(failures.take(FAILURES_SHOWN).map(String::as_str)).join("; ");
            match check.decide(&supported) {
                MigrationDecision::Proceed => return Ok(()),
                MigrationDecision::Refuse(outdated) => {
                    return Err(MigrationRefused::OutdatedMembers(level, list_names(&outdated)));
                }
                MigrationDecision::Wait(_) if self.is_forced => {
                    tracing::warn!(
                        why,
                        "migrating without a majority because of --force-migration"
                    );
                    return Ok(());
                }
                MigrationDecision::Wait(absent) if reported.as_ref() != Some(&absent) => {
                    tracing::warn!(
                        unreachable = list_names(&absent),
                        why,
                        "waiting to migrate from protocol level {level} until a majority of the members \
                         runs this release; if the unreachable members are permanently lost or have \
                         new addresses, restart with --force-migration"
                    );
                    // An operator who starts the nodes one at a time must be able to continue.
                    systemd::notify_ready();
                    reported = Some(absent);
                }
                MigrationDecision::Wait(_) => {}
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Raises the protocol level of a new or migrated node to the lowest one at which this build runs.
/// Returns whether the level has changed.
pub(crate) fn raise_level(
    directory: &mut DataDirectory,
    store: &Store,
) -> Result<bool, DirectoryError> {
    let is_lower = directory.protocol_level() < Level::OLDEST;
    if is_lower {
        directory.set_protocol_level(Level::OLDEST)?;
        store.set_protocol_level(Level::OLDEST);
    }
    Ok(is_lower)
}

struct WaitingReplica(IdentifyReply);

#[tonic::async_trait]
impl Replica for WaitingReplica {
    async fn identify(
        &self,
        _: tonic::Request<IdentifyRequest>,
    ) -> Result<tonic::Response<IdentifyReply>, Status> {
        Ok(tonic::Response::new(self.0.clone()))
    }

    async fn adopt(
        &self,
        _: tonic::Request<AdoptRequest>,
    ) -> Result<tonic::Response<AdoptReply>, Status> {
        Err(proto::error::status(&errors::node_waiting_to_migrate()))
    }
}
