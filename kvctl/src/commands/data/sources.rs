//! Decides which regions a backup or dump reads, and detects problems that no scan page reveals.

use crate::commands::data::gaps::{Backlog, survey};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::poller::Poller;
use crate::region::Locality;
use proto::v1::{
    ClusterView, Consistency, GetKeyspaceUsageRequest, Keyspace, KeyspaceView, LayoutRef,
    LayoutView, Member, Scope,
};
use std::collections::{BTreeMap, BTreeSet};

/// A keyspace to export.
pub(crate) struct Source {
    pub keyspace: Keyspace,
    pub partitions: u32,
    pub locality: Locality,
    /// The region to read, if the keyspace has others that are not read.
    pub local_region: Option<String>,
    /// The nodes that may hold acknowledged writes that a read quorum lacks.
    pub gaps: BTreeSet<String>,
}

impl Source {
    fn new(view: KeyspaceView, requested: &Locality) -> Self {
        let keyspace = view.keyspace.unwrap_or_default();
        let is_local =
            requested.consistency == Consistency::Local && keyspace.scope() == Scope::Regional;
        // A region without replicas forwards its requests to the first region.
        let own = keyspace.regions.iter().find(|it| it.region == requested.region);
        let local_region =
            own.or(keyspace.regions.first()).filter(|_| is_local).map(|it| it.region.clone());
        let locality = requested.for_keyspace(&keyspace);
        Self {
            keyspace,
            partitions: view.partitions,
            locality,
            local_region,
            gaps: BTreeSet::new(),
        }
    }
}

/// Plans the export of `keyspaces`, and waits up to the timeout for their gaps to close.
pub(crate) async fn plan(
    settings: &Settings,
    connection: &Connection,
    view: &ClusterView,
    layout: &LayoutView,
    keyspaces: Vec<KeyspaceView>,
) -> Result<Vec<Source>, Failure> {
    let mut requested = settings.locality.or_each();
    if requested.consistency == Consistency::Local && requested.region.is_empty() {
        // Naming the region keeps a failover from switching to another one.
        let is_first_endpoint = |member: &&Member| {
            !settings.allows_region_failover && settings.endpoints.first() == Some(&member.address)
        };
        let connected = layout.members.iter().find(|it| it.name == view.viewpoint);
        let home = layout.members.iter().find(is_first_endpoint).or(connected);
        requested.region =
            home.or(layout.members.first()).map(|it| it.region.clone()).unwrap_or_default();
    }
    let mut sources = Vec::from_iter(keyspaces.into_iter().map(|it| Source::new(it, &requested)));
    if settings.has_keyspace_flag {
        sources.iter().try_for_each(|it| settings.locality.check_keyspace(&it.keyspace))?;
    }
    let mut poller = Poller::new(Some(settings.timeout));
    loop {
        let backlog = Backlog::fetch(connection, view.observed_at_ms).await?;
        for source in &mut sources {
            source.gaps =
                backlog.find_gaps(layout, &source.keyspace, source.local_region.as_deref());
        }
        if sources.iter().all(|it| it.gaps.is_empty()) || !poller.sleep_until_next_poll().await {
            return Ok(sources);
        }
    }
}

/// Waits up to the timeout for the gaps of the keyspace in `settings` to close. Returns the nodes that
/// may still hold the only copies of acknowledged writes.
pub(crate) async fn wait_for_gaps(
    settings: &Settings,
    connection: &Connection,
    view: &ClusterView,
) -> Result<BTreeSet<String>, Failure> {
    let layout = crate::commands::cluster::ring::fetch_layout(connection).await?;
    let mut keyspaces = view.keyspaces.clone();
    keyspaces.retain(|listed| {
        listed.keyspace.as_ref().is_some_and(|keyspace| keyspace.name == settings.keyspace)
    });
    let sources = plan(settings, connection, view, &layout, keyspaces).await?;
    Ok(sources.into_iter().flat_map(|source| source.gaps).collect())
}

/// Detects truncations. A backup scans each partition separately, so no cursor spans a keyspace.
#[derive(Default)]
pub(crate) struct Generations {
    layout: Option<LayoutRef>,
    by_keyspace: BTreeMap<String, u32>,
}

impl Generations {
    /// Returns the current generation of a keyspace, if it exists.
    pub(crate) async fn fetch(
        &mut self,
        connection: &Connection,
        keyspace: &str,
    ) -> Result<Option<u32>, Failure> {
        let layout = connection.fetch_metadata().await?.layout;
        if layout != self.layout {
            let usage =
                survey::<GetKeyspaceUsageRequest>(connection, "fetching the keyspace generations")
                    .await?;
            let keyspaces = usage.keyspaces.into_iter();
            *self = Self {
                layout,
                by_keyspace: keyspaces.map(|it| (it.name, it.generation)).collect(),
            };
        }
        Ok(self.by_keyspace.get(keyspace).copied())
    }
}
