//! References every released public item of this crate, so that removing or moving an item causes a
//! compile error.
#![allow(unused_imports, reason = "resolving the paths is the test")]

use proto::client::{Client as _, Unreachable as _, root_cause as _};
use proto::context::{from_text as _, to_text as _};
use proto::dial::{Dial as _, DialError as _, PREFACE as _, Stream as _, sending_away as _};
use proto::env::{filled as _, matches as _, parse as _};
use proto::error::{code_name as _, detail as _, grpc_code as _, http_status as _, status as _};
use proto::file::write as _;
use proto::histogram::{
    BUCKETS as _, bucket as _, dense as _, lower_bound as _, quantile as _, sparse as _,
};
use proto::op::{is_over as _, progress as _, stuck_count as _, summary_progress as _};
use proto::profile::{
    Profile as _, Profiles as _, TlsPaths as _, config_path as _, read_config as _, tls_files as _,
    with_port as _,
};
use proto::shell::{INIT as _, is_command as _, quoted as _};
use proto::tls::{
    ALPN as _, ClientFiles as _, ClientTls as _, Facts as _, NODE_NAME as _, TlsError as _,
    certificates as _, client_config as _, is_of_tls as _, key_for as _, mismatch as _,
    provider as _, roots as _, span as _, words as _,
};
use proto::token::Token as _;
use proto::ttl::{TTL_MS_MAX as _, WANTED as _, parse as _, text as _};
use proto::v1::admin_client::AdminClient as _;
use proto::v1::admin_server::Admin as _;
use proto::v1::admin_server::AdminServer as _;
use proto::v1::admin_server::SERVICE_NAME as _;
use proto::v1::answer::Body as _;
use proto::v1::call::Body as _;
use proto::v1::change::Change as _;
use proto::v1::coordinate_call::Write as _;
use proto::v1::get_outcome::Outcome as _;
use proto::v1::kv_client::KvClient as _;
use proto::v1::kv_server::Kv as _;
use proto::v1::kv_server::KvServer as _;
use proto::v1::kv_server::SERVICE_NAME as _;
use proto::v1::put_outcome::Outcome as _;
use proto::v1::replica_answer::Verdict as _;
use proto::v1::replica_client::ReplicaClient as _;
use proto::v1::replica_server::Replica as _;
use proto::v1::replica_server::ReplicaServer as _;
use proto::v1::replica_server::SERVICE_NAME as _;
use proto::v1::{
    AddReply as _, AddRequest as _, AdoptReply as _, AdoptRequest as _, Answer as _,
    ApplyPlanRequest as _, ArcsKept as _, Ballot as _, Beat as _, BeatAnswer as _, Call as _,
    CertsCall as _, CertsReply as _, CertsRequest as _, CertsView as _, Change as _,
    ClusterView as _, CompactCall as _, CompactReply as _, CompactRequest as _, CompactView as _,
    Compression as _, Conflicts as _, CoordinateCall as _, CoordinateManyAnswer as _,
    CoordinateManyCall as _, Copy as _, CreateKeyspaceRequest as _, DecideAnswer as _,
    DecideCall as _, DeleteRequest as _, DigestsAnswer as _, DigestsCall as _, Dot as _,
    DrainCall as _, DrainReply as _, DrainRequest as _, ErrorCode as _, ErrorDetail as _,
    Event as _, EventsCall as _, EventsReply as _, EventsRequest as _, Fetched as _, GcCall as _,
    GcReply as _, GcRequest as _, GcView as _, GetClusterRequest as _, GetLayoutRequest as _,
    GetManyReply as _, GetManyRequest as _, GetOutcome as _, GetPartitionsRequest as _,
    GetReply as _, GetRequest as _, GetSafetyRequest as _, GossipAnswer as _, GossipCall as _,
    HintAction as _, HintAnswer as _, HintCall as _, HintTotal as _, HintView as _, HintsCall as _,
    HintsReply as _, HintsRequest as _, Histogram as _, History as _, Hot as _, HotGroup as _,
    IdentifyReply as _, IdentifyRequest as _, InitClusterRequest as _, KeyDigest as _,
    KeyRange as _, Keyspace as _, KeyspaceSize as _, KeyspaceView as _, Lag as _, LastWord as _,
    LayoutAnswer as _, LayoutCall as _, LayoutDelta as _, LayoutRef as _, LayoutView as _,
    Left as _, Level as _, LinkReply as _, LinkRequest as _, LocateReply as _, LocateRequest as _,
    LocatedNode as _, MakePlanRequest as _, Marks as _, Member as _, Membership as _,
    MergeAnswer as _, MergeCall as _, MergeManyAnswer as _, MergeManyCall as _, Mode as _,
    Move as _, MoveNode as _, MovePair as _, MoveRate as _, MovesCall as _, Moving as _,
    NewMember as _, NodeEvents as _, NodeHints as _, NodeMoves as _, NodePartitions as _,
    NodeSafety as _, NodeSizes as _, NodeStart as _, NodeState as _, NodeStats as _, NodeView as _,
    Note as _, OnlyIf as _, Op as _, OpControl as _, OpState as _, OpSummary as _, Opinion as _,
    OpsAction as _, OpsReply as _, OpsRequest as _, Outcome as _, PairCheck as _, PairView as _,
    PartitionView as _, PartitionsCall as _, PartitionsReply as _, PastLayout as _, Plan as _,
    PlanLoss as _, PlanNode as _, Promise as _, ProveAnswer as _, ProveCall as _,
    PutManyReply as _, PutManyRequest as _, PutOutcome as _, PutRequest as _, Quorum as _,
    QuorumMeaning as _, ReadAnswer as _, ReadCall as _, ReadCopyReply as _, ReadCopyRequest as _,
    ReadManyAnswer as _, ReadManyCall as _, ReapAnswer as _, ReapCall as _, ReapSay as _,
    Rebalance as _, RemoveNode as _, RepairCall as _, RepairReply as _, RepairRequest as _,
    RepairView as _, ReplaceNode as _, ReplicaAnswer as _, ReplicaView as _, SafetyReply as _,
    ScanAnswer as _, ScanCall as _, ScanEntry as _, ScanItem as _, ScanReply as _,
    ScanRequest as _, ScrubCall as _, ScrubReply as _, ScrubRequest as _, ScrubView as _,
    SeenBy as _, SetKeyspace as _, SetNode as _, Settled as _, Sibling as _, SizesCall as _,
    Stamp as _, StatsCall as _, Stuck as _, Table as _, Tombstone as _, TouchRequest as _,
    Trace as _, TreeAnswer as _, TreeCall as _, TreeSpan as _, Verdict as _,
    WatchClusterRequest as _, WriteReply as _,
};
use proto::{
    DEFAULT_PORT as _, DESCRIPTORS as _, KEY_BYTES_MAX as _, MESSAGE_BYTES_MAX as _,
    VALUE_BYTES_MAX as _, disk_used_percent as _,
};

#[test]
fn released_methods_exist() {
    let _ = proto::client::Client::connect;
    let _ = proto::client::Client::connect_by;
    let _ = proto::client::Client::endpoint;
    let _ = proto::client::Client::kv;
    let _ = proto::client::Client::admin;
    let _ = proto::dial::Dial::stream;
    let _ = proto::profile::Profiles::get;
    let _ = proto::tls::ClientTls::load;
    let _ = proto::tls::ClientTls::new;
    let _ = proto::tls::Facts::of;
    let _ = proto::tls::Facts::is_node;
    let _ = proto::token::Token::of;
    let _ = proto::token::Token::partition;
    let _ = proto::token::Token::range;
    let _ = proto::token::Token::to_bytes;
    let _ =
        |dial: &proto::dial::Dial| drop(dial.channel("", Default::default(), |endpoint| endpoint));
    type Accepted = std::future::Ready<Result<(), proto::dial::DialError>>;
    let _ = proto::client::Client::connect_where::<fn(proto::client::Client) -> Accepted, _>;
}

/// Implements `Kv` with only the given methods, so that a new required method is a compile error.
macro_rules! implement_kv {
    ($server:ident: $($method:ident($request:ident) -> $reply:ident,)*) => {
        #[tonic::async_trait]
        impl proto::v1::kv_server::Kv for $server {
            $(async fn $method(
                &self,
                _: tonic::Request<proto::v1::$request>,
            ) -> Result<tonic::Response<proto::v1::$reply>, tonic::Status> {
                Ok(tonic::Response::new(Default::default()))
            })*
        }
    };
}

struct ReleasedServer;

implement_kv! {
    ReleasedServer:
    get(GetRequest) -> GetReply,
    put(PutRequest) -> WriteReply,
    delete(DeleteRequest) -> WriteReply,
    touch(TouchRequest) -> WriteReply,
    add(AddRequest) -> AddReply,
    scan(ScanRequest) -> ScanReply,
    get_many(GetManyRequest) -> GetManyReply,
    put_many(PutManyRequest) -> PutManyReply,
}

#[test]
fn server_with_only_the_released_methods_rejects_write_many() {
    let call = ReleasedServer.write_many(tonic::Request::new(Default::default()));
    let result = futures_util::FutureExt::now_or_never(call);
    assert!(matches!(result, Some(Err(status)) if status.code() == tonic::Code::Unimplemented));
}
