//! An in-process stub node for `kvctl` to connect to.

mod addresses;
mod command;
mod plans;

pub(crate) use addresses::*;
pub(crate) use command::*;
use plans::StubState;
use proto::v1::admin_server::{Admin, AdminServer};
use proto::v1::kv_server::{Kv, KvServer};
use proto::v1::*;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio::net::TcpSocket;
use tonic::{Request, Response, Status};

/// A stub node that runs for the duration of a test.
pub(crate) struct StubNode {
    pub(crate) address: String,
    /// The node's configurable behavior, and a record of the requests that it has received.
    pub(crate) plans: Arc<Mutex<StubState>>,
    _runtime: tokio::runtime::Runtime,
}

impl StubNode {
    pub(crate) fn start(cluster: u8) -> Self {
        Self::start_at(reserve_port().0, cluster, None)
    }

    /// Starts a stub node that rejects every request with the error `code` until the test clears
    /// [`StubState::closed`].
    pub(crate) fn start_rejecting(code: ErrorCode) -> Self {
        Self::start_at(reserve_port().0, 1, Some(code))
    }

    pub(crate) fn start_at(port: TcpSocket, cluster: u8, closed: Option<ErrorCode>) -> Self {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(async { port.listen(1024) }).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let incoming = tonic::transport::server::TcpIncoming::from(listener);
        let plans = Arc::new(Mutex::new(StubState { closed, ..StubState::default() }));
        let fake = || StubService {
            cluster,
            address: address.clone(),
            values: Mutex::default(),
            plans: plans.clone(),
        };
        let (kv, admin) = (KvServer::new(fake()), AdminServer::new(fake()));
        runtime.spawn(
            tonic::transport::Server::builder()
                .add_service(kv)
                .add_service(admin)
                .serve_with_incoming(incoming),
        );
        Self { address, plans, _runtime: runtime }
    }
}

/// Maximum number of siblings per key. Matches the limit in kvd.
pub(crate) const SIBLINGS_MAX: usize = 128;

struct StubService {
    cluster: u8,
    address: String,
    values: Mutex<StoredData>,
    plans: Arc<Mutex<StubState>>,
}

#[derive(Default)]
struct StoredData {
    counter: u64,
    /// The request ID of the put that the stub rejected with a draining error. The retry must use
    /// the same ID.
    drained: Option<bytes::Bytes>,
    /// Number of scan requests received for the key prefix `back/`. The stub reports an unavailable
    /// replica in its responses to the first three.
    scans: u32,
    keys: BTreeMap<Vec<u8>, Vec<Sibling>>,
}

fn error_status(code: ErrorCode, message: &str) -> Status {
    proto::error::status(&ErrorDetail {
        code: code as i32,
        what: message.into(),
        outcome: Outcome::NotApplied as i32,
        ..Default::default()
    })
}

fn make_default_keyspace() -> Keyspace {
    Keyspace {
        name: "default".into(),
        n: 1,
        r: 1,
        w: 1,
        mode: Mode::Sloppy as i32,
        value_bytes_max: 0,
        compression: 0,
        ..Default::default()
    }
}

impl StubService {
    /// Returns an error if the stub is configured to reject all requests.
    fn check_accepting_requests(&self) -> Result<(), Status> {
        let closed = self.plans.lock().unwrap().closed;
        closed.map_or(Ok(()), |code| Err(error_status(code, "this node is not accepting requests")))
    }

    /// Returns the keyspace's settings and the number of live replicas.
    fn keyspace_and_live_replicas(&self) -> (Keyspace, u32) {
        let plans = self.plans.lock().unwrap();
        (plans.keyspace.clone(), plans.replicas_up)
    }

    /// Encodes a causal context, which consists of the cluster ID and the highest write counter
    /// that the client has seen.
    fn encode_context(&self, counter: u64) -> Vec<u8> {
        let mut context = vec![self.cluster];
        context.extend(counter.to_be_bytes());
        context
    }

    fn decode_context(&self, context: &[u8]) -> Result<u64, Status> {
        match context {
            [] => Ok(0),
            [cluster, counter @ ..] if *cluster == self.cluster => {
                Ok(u64::from_be_bytes(counter.try_into().unwrap()))
            }
            _ => Err(error_status(
                ErrorCode::ContextMismatch,
                "the context belongs to another cluster",
            )),
        }
    }

    fn covering_context(&self, siblings: &[Sibling]) -> Vec<u8> {
        let last = siblings.iter().filter_map(|s| s.dot).map(|dot| dot.counter).max();
        last.map_or_else(Vec::new, |last| self.encode_context(last))
    }

    /// Returns the causal context to apply to a write. Normally this is the context sent by the
    /// client. If the client sent no context and set `replace`, returns a context that covers all
    /// current siblings.
    fn effective_context(&self, key: &[u8], context: bytes::Bytes, replace: bool) -> bytes::Bytes {
        let state = self.values.lock().unwrap();
        match state.keys.get(key) {
            Some(siblings) if replace && context.is_empty() => {
                self.covering_context(siblings).into()
            }
            _ => context,
        }
    }

    fn apply_delete(&self, delete: DeleteRequest, is_batched: bool) -> Result<WriteReply, Status> {
        let (failing, racing_value) = {
            let mut plans = self.plans.lock().unwrap();
            plans.deletes.push((delete.clone(), is_batched));
            (plans.failing_deletes, plans.racing_value.take())
        };
        if let Some((prefix, code)) = failing
            && delete.key.starts_with(prefix.as_bytes())
        {
            return Err(error_status(code, "the delete was rejected"));
        }
        if racing_value.is_some() {
            self.apply_write(&delete.key, &[], racing_value)?;
        }
        let context = self.effective_context(&delete.key, delete.context, delete.replace);
        self.apply_write(&delete.key, &context, None)
    }

    fn apply_write(
        &self,
        key: &[u8],
        context: &[u8],
        value: Option<bytes::Bytes>,
    ) -> Result<WriteReply, Status> {
        let seen = self.decode_context(context)?;
        let mut state = self.values.lock().unwrap();
        state.counter += 1;
        let counter = state.counter;
        let dot = Dot { actor: 7, counter };
        let siblings = state.keys.entry(key.to_vec()).or_default();
        let left = |sibling: &Sibling| sibling.dot.is_some_and(|dot| dot.counter > seen);
        if siblings.iter().filter(|sibling| left(sibling)).count() >= SIBLINGS_MAX {
            return Err(error_status(
                ErrorCode::TooManySiblings,
                "the key would have too many values",
            ));
        }
        siblings.retain(left);
        if let Some(value) = value {
            let damage = u32::from(key == b"damaged");
            siblings.push(Sibling {
                checksum: crc32fast::hash(&[key, &value].concat()) ^ damage,
                value,
                dot: Some(dot),
                written_at_ms: counter,
                context: self.encode_context(counter).into(),
                ..Default::default()
            });
        }
        Ok(WriteReply {
            context: self.encode_context(counter).into(),
            dot: Some(dot),
            siblings: siblings.len() as u32,
            ..Default::default()
        })
    }
}

#[tonic::async_trait]
impl Kv for StubService {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetReply>, Status> {
        self.check_accepting_requests()?;
        let (keyspace, up) = self.keyspace_and_live_replicas();
        let get = request.get_ref();
        let r = get.r.unwrap_or(keyspace.r);
        if r > up {
            return Err(error_status(ErrorCode::QuorumUnmet, "too few replicas are up"));
        }
        let state = self.values.lock().unwrap();
        let siblings = state.keys.get(get.key.as_ref()).cloned().unwrap_or_default();
        let verdict = match siblings.is_empty() {
            true => replica_answer::Verdict::Absent,
            false => replica_answer::Verdict::Match,
        };
        let answer = |at: u32| ReplicaAnswer {
            node: format!("n{}", at + 1),
            verdict: verdict.into(),
            ..Default::default()
        };
        Ok(Response::new(GetReply {
            context: self.covering_context(&siblings).into(),
            siblings,
            replicas: if get.explain { (0..r).map(answer).collect() } else { Vec::new() },
            coordinator: "n1".into(),
            ..Default::default()
        }))
    }

    /// Simulates a lost connection, unless the request is a retry.
    async fn add(&self, request: Request<AddRequest>) -> Result<Response<AddReply>, Status> {
        if !request.get_ref().retry {
            return Err(Status::unavailable("connection lost"));
        }
        Ok(Response::new(AddReply::default()))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<WriteReply>, Status> {
        self.check_accepting_requests()?;
        let put = request.into_inner();
        assert_eq!(put.request_id.len(), 16);
        self.plans.lock().unwrap().puts.push(put.clone());
        if put.w.is_some_and(|w| w > 3) {
            return Err(error_status(ErrorCode::QuorumInvalid, "W must be at most N"));
        }
        if put.key == "draining" {
            let first = self.values.lock().unwrap().drained.replace(put.request_id.clone());
            match first {
                Some(first) => assert_eq!(first, put.request_id),
                None => return Err(error_status(ErrorCode::Draining, "n1 is leaving")),
            }
        }
        let racing_value = self.plans.lock().unwrap().racing_value.take();
        if racing_value.is_some() {
            self.apply_write(&put.key, &[], racing_value)?;
            if put.only_if() == OnlyIf::Absent {
                return Err(error_status(ErrorCode::ConditionFailed, "the key has a value"));
            }
        }
        let context = self.effective_context(&put.key, put.context, put.replace);
        let reply = self.apply_write(&put.key, &context, Some(put.value))?;
        let (keyspace, up) = self.keyspace_and_live_replicas();
        match put.w.unwrap_or(keyspace.w) > up {
            true => Err(error_status(ErrorCode::QuorumUnmet, "too few replicas stored the write")),
            false => Ok(Response::new(reply)),
        }
    }

    async fn delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<Response<WriteReply>, Status> {
        self.apply_delete(request.into_inner(), false).map(Response::new)
    }

    async fn write_many(
        &self,
        request: Request<WriteManyRequest>,
    ) -> Result<Response<WriteManyReply>, Status> {
        let mut outcomes = Vec::new();
        let is_lost = self.plans.lock().unwrap().loses_batches;
        for item in request.into_inner().writes {
            let result = match item.write.unwrap() {
                batch_write::Write::Put(put) if is_lost => {
                    self.plans.lock().unwrap().puts.push(put);
                    continue;
                }
                batch_write::Write::Delete(delete) if is_lost => {
                    self.plans.lock().unwrap().deletes.push((delete, true));
                    continue;
                }
                batch_write::Write::Put(put) => {
                    self.put(Request::new(put)).await.map(Response::into_inner)
                }
                batch_write::Write::Delete(delete) => self.apply_delete(delete, true),
            };
            let outcome = match result {
                Ok(reply) => put_outcome::Outcome::Stored(reply),
                Err(status) => put_outcome::Outcome::Failed(proto::error::detail(&status).unwrap()),
            };
            outcomes.push(PutOutcome { outcome: Some(outcome) });
        }
        if is_lost {
            return Err(Status::unavailable("connection lost"));
        }
        Ok(Response::new(WriteManyReply { outcomes }))
    }

    /// Fails, so that each key is requested individually.
    async fn get_many(&self, _: Request<GetManyRequest>) -> Result<Response<GetManyReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn put_many(&self, _: Request<PutManyRequest>) -> Result<Response<PutManyReply>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn touch(&self, _: Request<TouchRequest>) -> Result<Response<WriteReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanReply>, Status> {
        let scan = request.into_inner();
        let mut state = self.values.lock().unwrap();
        state.scans += u32::from(scan.prefix == "back/");
        let complete = scan.prefix != "away/" && (scan.prefix != "back/" || state.scans > 3);
        if !scan.allow_gaps && !complete {
            return Err(error_status(ErrorCode::QuorumUnmet, "n3 is down"));
        }
        let mut rest = state
            .keys
            .iter()
            .filter(|(key, _)| key.starts_with(&scan.prefix) && key[..] > scan.cursor[..]);
        let page: Vec<_> = rest.by_ref().take(scan.limit as usize).collect();
        let more = rest.next().is_some();
        let next = page.last().filter(|_| more).map(|(key, _)| (*key).clone());
        let items = page.iter().map(|(key, siblings)| ScanItem {
            key: (*key).clone().into(),
            siblings: (*siblings).clone(),
            context: self.covering_context(siblings).into(),
        });
        Ok(Response::new(ScanReply {
            items: items.collect(),
            next: next.unwrap_or_default().into(),
            complete,
            missing: if complete { Vec::new() } else { vec!["n3".into()] },
        }))
    }
}

type Watch = std::pin::Pin<
    Box<dyn futures_util::Stream<Item = Result<ClusterView, Status>> + Send + 'static>,
>;

#[tonic::async_trait]
impl Admin for StubService {
    type WatchClusterStream = Watch;

    async fn get_cluster(
        &self,
        _: Request<GetClusterRequest>,
    ) -> Result<Response<ClusterView>, Status> {
        let (verdict, ops, node, others, margin) = {
            let plans = self.plans.lock().unwrap();
            if plans.closed == Some(ErrorCode::Blank) {
                return Ok(Response::new(ClusterView::default()));
            }
            let (node, others) = (plans.node.clone(), plans.others.clone());
            (plans.verdict.clone(), plans.running_op_summaries(), node, others, plans.margin)
        };
        let (keyspace, _) = self.keyspace_and_live_replicas();
        let protocol_level = self.plans.lock().unwrap().protocol_level.unwrap_or(0);
        Ok(Response::new(ClusterView {
            name: "fake".into(),
            protocol_level,
            zones: vec![ZoneView { nodes: others.len() as u32 + 1, ..Default::default() }],
            id: vec![self.cluster; 16].into(),
            viewpoint: "n1".into(),
            layout: Some(LayoutRef { depth: 1, ..Default::default() }),
            layout_agreed: 1,
            nodes: [
                others,
                vec![NodeView {
                    name: "n1".into(),
                    address: self.address.clone(),
                    state: NodeState::Up as i32,
                    ..node
                }],
            ]
            .concat(),
            version: "0.0.0-fake".into(),
            health: Some(proto::v1::Health {
                summary: verdict.headline.clone(),
                ..Default::default()
            }),
            verdict: Some(verdict),
            ops,
            partition_bits: 2,
            observed_at_ms: 1_000_000,
            keyspaces: vec![KeyspaceView {
                keyspace: Some(keyspace),
                partitions: 4,
                no_margin: 4,
                margin: Some(margin),
                margin_partition: 3,
                ..Default::default()
            }],
            ..Default::default()
        }))
    }

    async fn init_cluster(
        &self,
        request: Request<InitClusterRequest>,
    ) -> Result<Response<ClusterView>, Status> {
        let init = request.into_inner();
        if init.name == "taken" {
            return Err(error_status(ErrorCode::ClusterExists, "n1 already belongs to a cluster"));
        }
        assert_eq!(init.members.len(), 1);
        self.get_cluster(Request::new(GetClusterRequest::default())).await
    }

    async fn watch_cluster(
        &self,
        _: Request<WatchClusterRequest>,
    ) -> Result<Response<Self::WatchClusterStream>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn get_layout(
        &self,
        request: Request<GetLayoutRequest>,
    ) -> Result<Response<LayoutView>, Status> {
        let _ = request;
        Ok(Response::new(LayoutView {
            layout: Some(LayoutRef::default()),
            partition_bits: 2,
            members: vec![Member {
                name: "n1".into(),
                address: self.address.clone(),
                zone: "a".into(),
                weight: 1,
                ..Default::default()
            }],
            keyspaces: vec![make_default_keyspace()],
            tables: vec![Table { n: 1, slots: vec![0; 4], ..Default::default() }],
            ..Default::default()
        }))
    }

    async fn locate(
        &self,
        request: Request<LocateRequest>,
    ) -> Result<Response<LocateReply>, Status> {
        if request.get_ref().key.is_empty() {
            let plans = self.plans.lock().unwrap();
            let is_blank = plans.closed == Some(ErrorCode::Blank);
            let code = if is_blank { ErrorCode::Blank } else { ErrorCode::KeyInvalid };
            let mut status = error_status(code, "cannot locate the key");
            if let Some(level) = plans.protocol_level {
                status.metadata_mut().insert(proto::window::LEVEL_HEADER, level.into());
            }
            return Err(status);
        }
        let token = proto::token::Token::of(&request.get_ref().key);
        let partition = token.partition(2);
        let (first, last) = proto::token::Token::range(partition, 2);
        Ok(Response::new(LocateReply {
            token: token.to_bytes().to_vec().into(),
            partition,
            range_start: first.to_bytes().to_vec().into(),
            range_end: last.to_bytes().to_vec().into(),
            preference: vec![LocatedNode {
                node: "n1".into(),
                zone: "a".into(),
                address: "here:1".into(),
                state: NodeState::Up as i32,
                fallback: false,
                ..Default::default()
            }],
            layout: Some(LayoutRef::default()),
            viewpoint: "n1".into(),
        }))
    }

    async fn create_keyspace(
        &self,
        request: Request<CreateKeyspaceRequest>,
    ) -> Result<Response<Keyspace>, Status> {
        let keyspace = request.into_inner().keyspace.unwrap();
        match keyspace.name.as_str() {
            "default" => {
                Err(error_status(ErrorCode::KeyspaceExists, "keyspace default already exists"))
            }
            _ => Ok(Response::new(keyspace)),
        }
    }

    async fn scrub(&self, _: Request<ScrubRequest>) -> Result<Response<ScrubReply>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn hints(&self, _: Request<HintsRequest>) -> Result<Response<HintsReply>, Status> {
        Ok(Response::new(HintsReply::default()))
    }

    async fn certs(&self, request: Request<CertsRequest>) -> Result<Response<CertsReply>, Status> {
        let error = match request.get_ref().reload {
            true => "n1.pem cannot be read".into(),
            false => String::new(),
        };
        let view = CertsView { node: "n1".into(), error, ..Default::default() };
        Ok(Response::new(CertsReply { nodes: vec![view] }))
    }

    async fn events(&self, _: Request<EventsRequest>) -> Result<Response<EventsReply>, Status> {
        let nodes = self.plans.lock().unwrap().events.clone();
        Ok(Response::new(EventsReply { nodes, nodes_omitted: 0 }))
    }

    async fn acknowledge_loss(
        &self,
        _: Request<AcknowledgeLossRequest>,
    ) -> Result<Response<AcknowledgeLossReply>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn list_lost_keys(
        &self,
        _: Request<ListLostKeysRequest>,
    ) -> Result<Response<ListLostKeysReply>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn reserve_restart(
        &self,
        _: Request<ReserveRestartRequest>,
    ) -> Result<Response<ReserveRestartReply>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn record_backup(
        &self,
        _: Request<RecordBackupRequest>,
    ) -> Result<Response<RecordBackupReply>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn compact(&self, _: Request<CompactRequest>) -> Result<Response<CompactReply>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn gc(&self, _: Request<GcRequest>) -> Result<Response<GcReply>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn repair(
        &self,
        request: Request<RepairRequest>,
    ) -> Result<Response<RepairReply>, Status> {
        let request = request.into_inner();
        let matched = PairView { peer: "n2".into(), matched_at_ms: 5, ..Default::default() };
        let down = PairView { peer: "n3".into(), error: "not up".into(), ..Default::default() };
        let pairs = if request.node == "n1" { vec![matched] } else { vec![matched, down] };
        let nodes = vec![RepairView { node: "n1".into(), pairs, ..Default::default() }];
        Ok(Response::new(RepairReply { nodes }))
    }

    async fn get_partitions(
        &self,
        request: Request<GetPartitionsRequest>,
    ) -> Result<Response<PartitionsReply>, Status> {
        let partition = |partition: u32| {
            let (first, last) = proto::token::Token::range(partition, 2);
            let replica = ReplicaView {
                node: "n1".into(),
                state: if partition == 2 { NodeState::Down } else { NodeState::Up } as i32,
                since_ms: if partition == 1 { 808_000 } else { 0 },
                known: partition != 3,
                checked_at_ms: if partition == 2 { 0 } else { 940_000 },
                ..Default::default()
            };
            PartitionView {
                partition,
                range_start: first.to_bytes().to_vec().into(),
                range_end: last.to_bytes().to_vec().into(),
                live: u32::from(partition != 2),
                replicas: vec![replica],
            }
        };
        assert!(request.get_ref().node.is_empty() || request.get_ref().node == "n1");
        Ok(Response::new(PartitionsReply {
            observed_at_ms: 1_000_000,
            keyspace: "default".into(),
            n: 1,
            partition_bits: 2,
            arc_bits: 10,
            partitions: (0..4).map(partition).collect(),
            ..Default::default()
        }))
    }

    async fn read_copy(
        &self,
        _: Request<ReadCopyRequest>,
    ) -> Result<Response<ReadCopyReply>, Status> {
        Err(Status::unimplemented("not needed here"))
    }

    async fn make_plan(&self, request: Request<MakePlanRequest>) -> Result<Response<Plan>, Status> {
        self.plans.lock().unwrap().make_plan(request.into_inner()).map(Response::new)
    }

    async fn apply_plan(&self, request: Request<ApplyPlanRequest>) -> Result<Response<Op>, Status> {
        self.plans.lock().unwrap().apply_plan(request.into_inner()).map(Response::new)
    }

    async fn ops(&self, request: Request<OpsRequest>) -> Result<Response<OpsReply>, Status> {
        let ops = self.plans.lock().unwrap().handle_ops_request(request.into_inner())?;
        Ok(Response::new(OpsReply { ops, viewpoint: "n1".into(), ..Default::default() }))
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Result<Response<DrainReply>, Status> {
        let mut plans = self.plans.lock().unwrap();
        plans.drained.push(request.into_inner());
        plans.requests = plans.requests.saturating_sub(1);
        Ok(Response::new(DrainReply { requests: plans.requests }))
    }

    async fn get_safety(
        &self,
        request: Request<GetSafetyRequest>,
    ) -> Result<Response<SafetyReply>, Status> {
        let query = request.into_inner();
        let mut plans = self.plans.lock().unwrap();
        plans.safety_requests += 1;
        let safe = plans.safe;
        drop(plans);
        let now = QuorumMeaning {
            n: 3,
            r: 2,
            w: 3,
            mode: Mode::Strict as i32,
            puts_fail: 1,
            overlaps: true,
            ..Default::default()
        };
        let then = QuorumMeaning {
            w: query.w.unwrap_or(now.w),
            r: query.r.unwrap_or(now.r),
            puts_fail: 0,
            puts_survive: 1,
            ..now
        };
        if query.keyspace == "nope" {
            return Err(error_status(ErrorCode::KeyspaceUnknown, "keyspace nope not found"));
        }
        let node = NodeSafety {
            node: "n1".into(),
            safe,
            partitions: if safe { 0 } else { 7 },
            keyspaces: if safe { vec![] } else { vec!["default".into()] },
            ..Default::default()
        };
        Ok(Response::new(SafetyReply {
            nodes: vec![node],
            now: Some(now),
            then: Some(then),
            partitions: 4,
            ..Default::default()
        }))
    }
}
