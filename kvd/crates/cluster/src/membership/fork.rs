//! Moves a copy of a member's data directory to a new cluster, which the original cluster rejects.

use super::{claims, exchange, own_address, unknown_layouts};
use crate::node::Node;
use kvd_core::id::ClusterId;
use kvd_runtime::task::boxed;
use proto::prose::format_names;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Makes a stopped node a member of the cluster `name`, whose members have the given addresses.
/// Repeating a fork has no effect.
///
/// The cluster ID is derived from the new layout. Copies with the same layout therefore form one
/// cluster without any coordination, and copies that disagree about the layout never do.
#[boxed]
pub async fn fork_cluster(
    node: &Arc<Node>,
    name: &str,
    addresses: &BTreeMap<String, String>,
) -> Result<(), String> {
    let cluster = node.cluster().map_err(|_| "it does not belong to a cluster")?;
    let layout = &cluster.layout;
    if layout.cluster_name() == name {
        let is_repeated = cluster.id.0 == layout.id().0
            && layout.members().iter().all(|it| addresses.get(&it.name) == Some(&it.address));
        let error = format!("it already belongs to a cluster named {name}; choose another --name");
        return if is_repeated { Ok(()) } else { Err(error) };
    }
    if !cluster.history.is_settled() || !cluster.history.undecided().changes.is_empty() {
        return Err("it was copied while an operation was in progress; copy it again after all \
                    operations have completed"
            .into());
    }
    if let Some(unknown) = addresses.keys().find(|name| layout.member_named(name).is_none()) {
        return Err(format!("cluster {} has no member named {unknown}", layout.cluster_name()));
    }
    let missing = layout.members().iter().filter(|it| !addresses.contains_key(&it.name));
    let missing = Vec::from_iter(missing.map(|it| it.name.clone()));
    if let Some(names) = format_names(&missing, " has", " have") {
        return Err(format!("{names} no new address; list every member as NAME=HOST:PORT"));
    }
    let forked = layout.fork(name, addresses).map_err(|error| error.to_string())?;
    let persist = async {
        let _changing = node.layouts.changing.lock().await;
        for entry in [own_address::ADDRESS_HISTORY_ENTRY, unknown_layouts::ENTRY] {
            exchange::put_metadata(node, entry, Vec::new()).await?;
        }
        let id = ClusterId(forked.id().0);
        exchange::persist_and_install(node, id, cluster.secret, cluster.decided.fork(forked))
            .await?;
        exchange::put_metadata(node, claims::COPY_ENTRY, Vec::new()).await
    };
    persist.await.map_err(|it| format!("{}: {}; run the command again", it.what, it.why))
}
