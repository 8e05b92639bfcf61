//! Cluster formation: creating a cluster from uninitialized (blank) nodes, and joining a cluster by
//! invitation.

use super::documents::{self, DecodedHistory};
use super::exchange::{merge_history_locked, persist_and_install};
use super::{levels, split};
use crate::node::events::EventCode;
use crate::node::features::require_compatible_level;
use crate::node::peer::Peer;
use crate::node::wire::keyspace_from_wire;
use crate::node::{Cluster, Node};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvd_core::health::rereplication::OUT_AFTER_DEFAULT_MS;
use kvd_core::id::{ClusterId, Uid};
use kvd_core::membership::feature;
use kvd_core::placement::history::{History, HistoryError};
use kvd_core::placement::layout::{DEFAULT_N, REPLICAS_MAX, RegionId};
use kvd_core::placement::layout::{Keyspace, Layout, Member, NOrigin};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use proto::channel::Channel;
use proto::dial::Dial;
use proto::v1::replica_client::ReplicaClient;
use proto::v1::{
    AdoptRequest, ErrorCode, IdentifyReply, IdentifyRequest, InitClusterRequest, Level, NewMember,
    Outcome,
};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for the RPCs that query an uninitialized node's identity and invite it to join the
/// cluster.
const INVITE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of nodes whose identity is requested concurrently.
const IDENTIFY_CALLS_MAX: usize = 256;

/// Maximum time that cluster creation waits for the next link, per [`IDENTIFY_CALLS_MAX`] members.
/// The remaining nodes join when they connect.
const NEXT_LINK_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a cluster from the uninitialized nodes listed in `request`. The list must include this
/// node.
#[boxed]
pub async fn init_cluster(node: &Arc<Node>, request: InitClusterRequest) -> Result<(), Failure> {
    let changing = node.layouts.changing.lock().await;
    if let Ok(cluster) = node.cluster() {
        let message =
            format!("this node already belongs to cluster {}", cluster.layout.cluster_name());
        return Err(suggest_replacement(node, errors::node_already_in_cluster(message)));
    }
    let members = identify_candidates(node, &request.members).await;
    let members = members.map_err(|failure| suggest_replacement(node, failure))?;
    let level = members.iter().map(|it| it.level).fold(node.features.supported, Ord::min);
    for Candidate { member, level, .. } in &members {
        require_compatible_level(|| member.name.clone(), *level, feature::Level::OLDEST)?;
    }
    if request.members.iter().any(|member| !member.region.is_empty())
        && let Some(unplaced) = request.members.iter().find(|member| member.region.is_empty())
    {
        let what = format!("{} has no region", unplaced.name);
        return Err(errors::invalid_argument(&what, "give either every node a region, or none"));
    }
    if request.members.iter().any(|member| !member.zone.is_empty())
        && let Some(unplaced) = request.members.iter().find(|member| member.zone.is_empty())
    {
        let what = format!("{} has no zone", unplaced.name);
        return Err(errors::invalid_argument(&what, "give either every node a zone, or none"));
    }
    let members: Vec<Member> = members.into_iter().map(|it| it.member).collect();
    if !members.iter().any(|member| member.uid == node.uid) {
        let reason = format!(
            "send the request to one of the listed members, or add this node ({}) to the list",
            node.address
        );
        return Err(errors::invalid_argument(
            "the node that received the request is not in the member list",
            reason,
        ));
    }
    let mut default = build_default_keyspace(request.default_keyspace, &members)?;
    if level < feature::Feature::NOrigins.level() {
        default.n_origin = NOrigin::default();
    }
    let layout = Layout::genesis(&request.name, members, default)
        .and_then(|layout| layout.into_ordered()?.with_out_after(OUT_AFTER_DEFAULT_MS))
        .map_err(|e| errors::layout_rejected(&e))?;
    let id = ClusterId(clock::random_u128());
    let secret = clock::random_u128().to_be_bytes();
    levels::initialize_active_level(node, level).await?;
    let history = History::new(layout);
    // A node joins only one cluster, so the member whose name sorts first arbitrates between
    // concurrent requests. Otherwise, each node that received one would create its own cluster.
    let first = history.head().members().iter().min_by_key(|member| &member.name);
    if let Some(first) = first.filter(|first| first.uid != node.uid) {
        let invitation = build_invitation(node, id, secret, &history, first.uid);
        invite_first_member(node, first, invitation).await?;
    }
    node.layouts.set_authored(history.head());
    persist_and_install(node, id, secret, history).await.map_err(mark_creation_unknown)?;
    let cluster = node.cluster()?;
    node.events.add(
        EventCode::Membership,
        Level::Ok,
        format!("created cluster {}, id {id}", request.name),
    );
    drop(changing);
    // Each link will find that its peer is blank and invite it.
    wait_for_links(&cluster).await
}

/// Creates the cluster on `member`, which then invites the other members even if this node fails.
async fn invite_first_member(
    node: &Node,
    member: &Member,
    invitation: AdoptRequest,
) -> Result<(), Failure> {
    let unreachable = |reason: &str| errors::node_unreachable(&member.name, reason);
    let client = connect_replica_client(node, &member.address).await;
    let adopted = client.map_err(|reason| unreachable(&reason))?.adopt(invitation).await;
    adopted.map(drop).map_err(|status| match proto::error::detail(&status) {
        Some(detail) if detail.code() == ErrorCode::ClusterExists => {
            let what = format!("{} already belongs to a cluster", member.name);
            suggest_replacement(node, errors::node_already_in_cluster(what))
        }
        _ => mark_creation_unknown(unreachable(status.message())),
    })
}

fn mark_creation_unknown(mut failure: Failure) -> Failure {
    failure.outcome = Outcome::Unknown.into();
    failure.state = "the cluster may have been created (outcome: unknown)".into();
    failure
}

/// Changes the advice for an attempt to create a cluster from nodes that already belong to one. The
/// operator may be trying to recover a member that lost its data directory, in which case the usual
/// advice to use empty data directories would destroy the remaining replicas.
fn suggest_replacement(node: &Node, mut failure: Failure) -> Failure {
    if failure.code() == ErrorCode::ClusterExists {
        failure.advice = match node.check_not_emptied() {
            Err(emptied) => emptied.advice,
            Ok(()) => format!(
                "a new cluster needs new nodes; if a member lost its data directory, replace that \
                 member instead\n{}",
                proto::shell::REPLACE_DEAD
            ),
        };
    }
    failure
}

async fn wait_for_links(cluster: &Cluster) -> Result<(), Failure> {
    let invited = cluster.linked_peers();
    let timeout = NEXT_LINK_TIMEOUT * (1 + invited.len() / IDENTIFY_CALLS_MAX) as u32;
    let (mut fewest_absent, mut until) = (invited.len(), clock::now() + timeout);
    loop {
        let is_absent = |peer: &&Arc<Peer>| !peer.is_usable() || !peer.has_ever_responded();
        let absent_count = invited.iter().filter(is_absent).count();
        if absent_count < fewest_absent {
            (fewest_absent, until) = (absent_count, clock::now() + timeout);
        }
        let Some(absent) = invited.iter().find(is_absent) else {
            return Ok(());
        };
        absent.keep_linked_for(INVITE_TIMEOUT);
        if clock::now() > until {
            let name = cluster.name_of(absent.uid);
            let mut failure = errors::node_unreachable(&name, &absent.health().unavailable_reason);
            failure.outcome = Outcome::Applied.into();
            failure.state = format!(
                "the cluster was created; {name} will join as soon as it is reachable, unless it \
                 has joined another cluster"
            );
            return Err(failure);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The state of a node's disk, as the node reports it.
#[derive(Clone, Copy, Debug)]
pub struct DiskUsage {
    /// The size of the disk, or 0 if it is unknown.
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// See [`proto::disk_threshold_percent`].
    pub warn_percent: u32,
}

impl DiskUsage {
    /// Returns the fraction of the disk in use after `added_bytes` have been stored, or 0 if it is unknown.
    pub fn ratio_with(self, added_bytes: u64) -> f64 {
        let used = self.total_bytes.saturating_sub(self.free_bytes) + added_bytes;
        if self.total_bytes == 0 { 0.0 } else { used as f64 / self.total_bytes as f64 }
    }
}

/// An uninitialized node that is about to be added to the cluster.
pub struct Candidate {
    /// The node's entry in the layout.
    pub member: Member,
    /// The node's disk size and usage.
    pub disk: DiskUsage,
    /// The highest protocol level that the node supports.
    pub level: feature::Level,
}

/// Queries the identity of each prospective member. Fails if any of them is unreachable or already
/// belongs to a cluster.
#[boxed]
pub async fn identify_candidates(
    node: &Node,
    members: &[NewMember],
) -> Result<Vec<Candidate>, Failure> {
    let requests = members.iter().map(|member| async move {
        let identity = request_identity(node, &member.address).await;
        let member_label = format!("{} at {}", member.name, member.address);
        let identity: IdentifyReply =
            identity.map_err(|reason| errors::node_unreachable(&member_label, &reason))?;
        if !identity.cluster_id.is_empty() {
            return Err(errors::node_already_in_cluster(format!(
                "{member_label} already belongs to a cluster"
            )));
        }
        let uid = Uid::from_slice(&identity.uid)
            .ok_or_else(|| errors::internal_error("invalid node UID: expected 16 bytes"))?;
        let disk = DiskUsage {
            total_bytes: identity.disk_total_bytes,
            free_bytes: identity.disk_free_bytes,
            warn_percent: identity.disk_warn_percent,
        };
        let zone = if member.zone.is_empty() { "default".into() } else { member.zone.clone() };
        let (name, address) = (member.name.clone(), member.address.clone());
        let region = RegionId::new(&member.region);
        let member = Member { uid, name, address, region, zone, weight: member.weight.max(1) };
        let level = feature::Level(identity.protocol_level);
        Ok(Candidate { member, disk, level })
    });
    stream::iter(Vec::from_iter(requests)).buffered(IDENTIFY_CALLS_MAX).try_collect().await
}

fn build_default_keyspace(
    requested: Option<proto::v1::Keyspace>,
    members: &[Member],
) -> Result<Keyspace, Failure> {
    let mut keyspace =
        proto::v1::Keyspace { name: "default".into(), ..requested.unwrap_or_default() };
    let mut sizes = BTreeMap::<RegionId, u8>::new();
    for member in members {
        let size = sizes.entry(member.region.clone()).or_default();
        *size = size.saturating_add(1);
    }
    if keyspace.regions.is_empty() {
        let (n, mut total) = (std::mem::take(&mut keyspace.n), 0);
        if n == 0 {
            // Raising N would also change the quorums, so the operator decides if either is given.
            keyspace.set_n_origin(match (keyspace.r, keyspace.w) {
                (0, 0) => proto::v1::NOrigin::Automatic,
                _ => proto::v1::NOrigin::Unconfirmed,
            });
        }
        let is_linearizable = keyspace.mode() == proto::v1::Mode::Linearizable;
        let mut seen = BTreeSet::new();
        for region in members.iter().map(|member| &member.region).filter(|it| seen.insert(*it)) {
            let n = if n == 0 { sizes[region].min(DEFAULT_N).into() } else { n };
            let fits = !is_linearizable && n.saturating_add(total) <= REPLICAS_MAX.into();
            if total == 0 || fits {
                keyspace
                    .regions
                    .push(proto::v1::RegionReplicas { region: region.as_str().into(), n });
                total += n;
            }
        }
    }
    let mut keyspace = keyspace_from_wire(keyspace, None)?;
    keyspace.raise_automatic_n(&sizes);
    Ok(keyspace)
}

async fn connect_replica_client(
    node: &Node,
    address: &str,
) -> Result<ReplicaClient<Channel>, String> {
    let dial = node.security.dial_options(address);
    dial_replica_client(&dial, &node.resolver.substitute_if_failing(address)).await
}

async fn dial_replica_client(dial: &Dial, address: &str) -> Result<ReplicaClient<Channel>, String> {
    let channel = dial.channel(address, INVITE_TIMEOUT, |it| it.timeout(INVITE_TIMEOUT)).await;
    let channel = channel.map_err(|refused| refused.why)?;
    Ok(ReplicaClient::new(channel))
}

pub(super) async fn request_identity(node: &Node, address: &str) -> Result<IdentifyReply, String> {
    identify(&mut connect_replica_client(node, address).await?).await
}

/// Requests the identity of the node at `address`. Every release supports this call.
pub async fn identify_at(dial: &Dial, address: &str) -> Result<IdentifyReply, String> {
    identify(&mut dial_replica_client(dial, address).await?).await
}

async fn identify(client: &mut ReplicaClient<Channel>) -> Result<IdentifyReply, String> {
    let reply = client.identify(IdentifyRequest {}).await;
    Ok(reply.map_err(|status| status.message().to_owned())?.into_inner())
}

/// Invites an uninitialized member to join the cluster. On failure, returns a description of the
/// error.
#[boxed]
pub async fn invite(node: &Arc<Node>, peer: &Peer) -> Result<(), String> {
    send_snapshot(node, peer.uid, &peer.address).await
}

/// Sends the history to a member that is too far behind to open or accept a link. All the members
/// that it knows may have moved or been replaced. Does nothing if this node sent one recently.
pub(crate) fn spawn_introduction(node: &Arc<Node>, uid: Uid, address: String) {
    let this = Arc::clone(node);
    node.spawn(async move {
        let Some(_introducing) = this.invitations.try_start_introduction() else { return };
        let is_member = |identity: IdentifyReply| {
            identity.uid[..] == uid.to_bytes()
                && this.cluster().is_ok_and(|ours| identity.cluster_id[..] == ours.id.to_bytes())
        };
        if request_identity(&this, &address).await.is_ok_and(is_member)
            && let Err(why) = send_snapshot(&this, uid, &address).await
        {
            tracing::debug!(why, address, "failed to send the layout history");
        }
        tokio::time::sleep(INVITE_TIMEOUT).await;
    });
}

fn build_invitation(
    node: &Node,
    id: ClusterId,
    secret: [u8; 16],
    history: &History,
    invitee: Uid,
) -> AdoptRequest {
    AdoptRequest {
        cluster_id: id.to_bytes().to_vec().into(),
        cluster_name: history.head().cluster_name().to_owned(),
        secret: secret.to_vec().into(),
        history: Some(node.offload(|| documents::to_wire(history, &BTreeSet::new()))),
        expected_uid: invitee.to_bytes().to_vec().into(),
        active_level: node.features.active_level().0,
        sender_uid: node.uid.to_bytes().to_vec().into(),
    }
}

/// Sends the cluster's history and secret to the member `uid`.
async fn send_snapshot(node: &Arc<Node>, uid: Uid, address: &str) -> Result<(), String> {
    let _permit = node.invitations.acquire().await;
    let cluster = node.cluster().map_err(|blank| blank.what)?;
    let mut client = connect_replica_client(node, address).await?;
    let invitation = || build_invitation(node, cluster.id, cluster.secret, &cluster.decided, uid);

    // The address may have been reassigned, and only the member itself may learn the secret.
    let identity = identify(&mut client).await?;
    if identity.uid[..] == uid.to_bytes() {
        let adopted = client.adopt(invitation()).await;
        return adopted.map(drop).map_err(|status| status.message().to_owned());
    }

    let is_dns_failing = node.resolver.get(address).error.is_some();
    if !identity.cluster_id.is_empty() || is_unrelated(&identity.address, address, is_dns_failing) {
        return Err(format!(
            "is not running at the last known IP address of {address}, which now belongs to an \
             unrelated node"
        ));
    }

    // The node rejects this invitation, but learns from it which member it can replace.
    let _ = client.adopt(AdoptRequest { secret: Default::default(), ..invitation() }).await;
    let name = cluster.name_of(uid);
    Err(format!(
        "the node at {address} is blank; start {name} with its data directory, or if that has been \
         lost, run kvctl nodes replace {name} --dead --with {name}={address}"
    ))
}

/// Returns whether a blank node that advertises `advertised` was reached at `member_address` only
/// because the member's host name maps to an outdated IP address. If the member is registered by IP
/// address, a reused address cannot be distinguished from a lost data directory.
fn is_unrelated(advertised: &str, member_address: &str, is_dns_failing: bool) -> bool {
    let is_host_name =
        |address: &str| !address.is_empty() && address.parse::<SocketAddr>().is_err();
    is_host_name(member_address)
        && advertised != member_address
        && (is_dns_failing || is_host_name(advertised))
}

/// Handles an invitation to join a cluster. An uninitialized node becomes a member of the sender's
/// cluster. A member merges the history if the sender knows the cluster secret.
#[boxed]
pub async fn accept_invitation(node: &Arc<Node>, request: AdoptRequest) -> Result<(), Failure> {
    let malformed = |message| errors::invalid_argument("malformed join request", message);
    let id = ClusterId::from_slice(&request.cluster_id)
        .ok_or_else(|| malformed("invalid cluster ID"))?;
    let history = request.history.ok_or_else(|| malformed("missing layout history"))?;
    let history = match documents::from_wire(&history, |_| None) {
        Ok(DecodedHistory::Complete(history)) => history,
        Ok(DecodedHistory::Missing(_)) => return Err(malformed("incomplete layout history")),
        Err(reason) => {
            return Err(errors::invalid_argument("malformed join request", reason));
        }
    };
    let is_member = history.members().iter().any(|member| member.uid == node.uid);
    if request.expected_uid[..] != node.uid.to_bytes() || !is_member {
        let expected = Uid::from_slice(&request.expected_uid).filter(|_| node.cluster().is_err());
        if let Some(error) = expected.and_then(|uid| node.predecessor.record(&history, uid)) {
            let message = format!("{}: {}; try {}", error.what, error.why, error.advice);
            node.events.add(EventCode::Membership, Level::Critical, message);
        }
        return Err(errors::sender_not_a_member(
            "node ID mismatch: the join request is for another node",
        ));
    }
    let secret = request.secret[..].try_into().map_err(|_| malformed("invalid cluster secret"))?;

    let _changing = node.layouts.changing.lock().await;
    if let Ok(cluster) = node.cluster() {
        if (cluster.id, cluster.secret) == (id, secret) {
            levels::adopt_level(node, feature::Level(request.active_level)).await?;
            if node.offload(|| cluster.decided.merge(&history)) == Err(HistoryError::Diverged) {
                let sender = Uid::from_slice(&request.sender_uid);
                return split::rejoin_or_report(node, &cluster, sender, &history).await;
            }
            return merge_history_locked(node, &cluster, &history).await;
        }
        return Err(errors::node_already_in_cluster(
            "this node already belongs to another cluster",
        ));
    }
    levels::initialize_active_level(node, feature::Level(request.active_level)).await?;
    persist_and_install(node, id, secret, history).await?;
    node.events.add(
        EventCode::Membership,
        Level::Ok,
        format!("joined cluster {}, id {id}", request.cluster_name),
    );
    Ok(())
}
