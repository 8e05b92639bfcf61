//! Starts the scripted peers, and makes the calls that they initiate.

use crate::addresses::Addresses;
use crate::layouts::{id_field, layout_ids};
use crate::links::{self, CALL_TIMEOUT, Link};
use crate::script::{CLUSTER_ID, Script, is_sparse, list_neighbors};
use bytes::Bytes;
use kvd_cluster::membership::documents;
use kvd_cluster::node::wire::keyspace_from_wire;
use kvd_core::id::Uid;
use kvd_core::membership::feature::Level;
use kvd_core::membership::gossip::GossipIdentity;
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{DEFAULT_KEYSPACE, Layout, Member, RegionId};
use proto::v1::replica_client::ReplicaClient;
use proto::v1::{self, answer, call};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tests::{eventually, random_bytes};
use tokio::net::TcpSocket;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, oneshot};
use tonic::transport::{Channel, Endpoint};

const CLUSTER_NAME: &str = "members";
const ZONES: usize = 3;
const QUEUED_CALLS_MAX: usize = 64;

/// The scripted peers of one daemon. They stop when this value is dropped.
pub(crate) struct Peers {
    pub(crate) script: Arc<Script>,
    daemon_address: SocketAddr,
    runtime: Runtime,
    _refusing: Vec<TcpSocket>,
}

impl Peers {
    /// Plans a cluster of `size` members that includes the blank daemon at `address`, and starts the
    /// other members. Also returns two running peers that are not members yet.
    pub(crate) fn start(address: &str, size: usize) -> (Self, [Member; 2]) {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let daemon_address: SocketAddr = address.parse().unwrap();
        let identity = runtime.block_on(async {
            connect(daemon_address).await.identify(v1::IdentifyRequest {}).await
        });
        let daemon = Uid::from_slice(&identity.unwrap().into_inner().uid).unwrap();
        let (mut addresses, mut down) = (Addresses::new(), BTreeSet::new());
        let mut members = vec![build_member(0, daemon, address.into())];
        for index in 1..size + 2 {
            let _context = runtime.enter();
            let uid = Uid::from_slice(&random_bytes(16)).unwrap();
            // The peers that are down share a zone, so every partition keeps its quorum.
            let address = if index % ZONES == 1 && down.len() < size / 100 {
                down.insert(uid);
                addresses.assign_refusing()
            } else {
                addresses.assign_listening()
            };
            members.push(build_member(index, uid, address));
        }
        let spares = [members.remove(size), members.remove(size)];
        let keyspace = v1::Keyspace { name: DEFAULT_KEYSPACE.into(), n: 3, ..Default::default() };
        let keyspace = keyspace_from_wire(keyspace, None).unwrap();
        // The daemon would otherwise propose a layout of its own to start the ordered chain.
        let layout = Layout::genesis(CLUSTER_NAME, members, keyspace).unwrap();
        let layout = layout.into_ordered().unwrap();
        let script = Arc::new(Script::new(daemon, down, layout));
        for listener in addresses.listeners {
            runtime.spawn(links::listen(Arc::clone(&script), listener));
        }
        (Self { script, daemon_address, runtime, _refusing: addresses.refusing }, spares)
    }

    /// Makes the daemon a member of the cluster.
    pub(crate) fn adopt_daemon(&self) {
        let snapshot = self.script.history.snapshot();
        let request = v1::AdoptRequest {
            sender_uid: Default::default(),
            cluster_id: Bytes::from_static(CLUSTER_ID),
            cluster_name: CLUSTER_NAME.into(),
            secret: random_bytes(16).into(),
            history: Some(documents::to_wire(&snapshot.history, &BTreeSet::new())),
            expected_uid: id_field(self.script.daemon.to_bytes()),
            active_level: Level::NEWEST.0,
        };
        self.wait_for(async { connect(self.daemon_address).await.adopt(request).await }).unwrap();
        self.link_neighbors();
        if is_sparse(snapshot.history.head()) {
            self.call(call::Body::Reports(self.script.build_down_reports()));
        }
        self.wait_until_digests_match();
    }

    /// Opens a link to the daemon from each of its neighbors that is up and has none yet.
    pub(crate) fn link_neighbors(&self) {
        let script = &self.script;
        let layout = Arc::clone(script.history.snapshot().history.head());
        script.announce(layout.members());
        for &uid in list_neighbors(&layout, script.daemon).difference(&script.down) {
            if script.queues.lock().contains_key(&uid) {
                continue;
            }
            // Without TLS, the daemon recognizes a peer by its source address.
            let source: SocketAddr = layout.member(uid).unwrap().address.parse().unwrap();
            let link = self.wait_for(async {
                let socket = TcpSocket::new_v4().unwrap();
                socket.bind(SocketAddr::new(source.ip(), 0)).unwrap();
                let stream = socket.connect(self.daemon_address).await.unwrap();
                Link::open(Arc::clone(script), stream).await.expect("the daemon rejected a link")
            });
            let (queue, calls) = mpsc::channel(QUEUED_CALLS_MAX);
            queue.try_send((call::Body::Beat(script.build_heartbeat(true)), None)).unwrap();
            script.queues.lock().insert(uid, queue);
            self.runtime.spawn(links::send_calls(link, uid, calls));
            if !is_sparse(&layout) {
                let daemon = GossipIdentity::placeholder(script.daemon);
                script.send_gossip(uid, daemon, foca::Message::Announce);
            }
        }
    }

    /// Merges `update` into the peers' history, and exchanges histories with the daemon.
    pub(crate) fn push_history(&self, update: &History) {
        let ours = &self.script.history;
        let known = layout_ids(&ours.snapshot().history);
        ours.merge(update);
        let request = v1::LayoutCall { history: Some(ours.encode(&known)), ..Default::default() };
        let answer::Body::Layout(response) = self.call(call::Body::Layout(request)) else {
            panic!("the daemon sent an unexpected response to a layout call");
        };
        ours.merge_received(response.history.unwrap());
    }

    /// Sends the stored object of `key` to the daemon, as a write under `layout`.
    pub(crate) fn replicate(&self, key: Bytes, layout: &Layout) {
        let object = self.script.objects.lock()[&key].clone();
        self.call(call::Body::Merge(v1::MergeCall {
            keyspace: layout.keyspace(DEFAULT_KEYSPACE).unwrap().id().0,
            key,
            object,
            layout_id: id_field(layout.id().to_bytes()),
            ..Default::default()
        }));
    }

    /// Waits until the daemon has the peers' history. Until then, it keeps exchanging histories,
    /// which would distort the next measurement.
    pub(crate) fn wait_until_digests_match(&self) {
        let script = &self.script;
        eventually("the daemon to report the peers' history digest", || {
            self.call(call::Body::Beat(script.build_heartbeat(true)));
            (script.daemon_digest.load(Relaxed) == script.history.snapshot().digest).then_some(())
        });
    }

    /// Calls the daemon from one of its neighbors. Panics if the call fails.
    fn call(&self, body: call::Body) -> answer::Body {
        let queue = self.script.queues.lock().values().next().unwrap().clone();
        let (caller, response) = oneshot::channel();
        let response = self.wait_for(async {
            queue.send((body, Some(caller))).await.ok()?;
            response.await.ok()
        });
        self.script.assert_no_failure();
        response.expect("the link to the daemon closed during a call")
    }

    fn wait_for<T>(&self, work: impl Future<Output = T>) -> T {
        let limited = async { tokio::time::timeout(CALL_TIMEOUT, work).await };
        self.runtime.block_on(limited).expect("the daemon did not respond to a peer in time")
    }
}

fn build_member(index: usize, uid: Uid, address: String) -> Member {
    let (name, zone) = (format!("n{}", index + 1), format!("z{}", index % ZONES));
    Member { uid, name, address, region: RegionId::default(), zone, weight: 1 }
}

async fn connect(address: SocketAddr) -> ReplicaClient<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    ReplicaClient::new(endpoint.timeout(CALL_TIMEOUT).connect().await.unwrap())
}
