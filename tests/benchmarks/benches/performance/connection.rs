//! A client for the benchmarked stores (kvd, etcd and Redis Cluster) that sends puts and gets in
//! each store's native protocol.

use bytes::Bytes;
use proto::v1::{GetRequest, PutRequest};
use tests::load::transport::{Reply, Request, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

/// A persistent connection to a store.
pub(crate) enum Connection {
    /// A connection to kvd over gRPC or HTTP, and the keyspace to use.
    Kvd(Box<Transport>, &'static str),
    /// A gRPC connection to etcd.
    Etcd(Grpc<Channel>),
    /// Connections to the three masters of a Redis Cluster, in hash slot order.
    Redis([TcpStream; 3]),
}

/// The subset of etcd's `etcdserverpb.PutRequest` message that the benchmark uses.
#[derive(Clone, PartialEq, prost::Message)]
struct EtcdPut {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// An `etcdserverpb.RangeRequest` for a single key.
#[derive(Clone, PartialEq, prost::Message)]
struct EtcdGet {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

/// A minimal etcd response that decodes only the key count. It is used for both put and range
/// responses.
#[derive(Clone, PartialEq, prost::Message)]
struct EtcdResponse {
    #[prost(int64, tag = "4")]
    count: i64,
}

/// Opens a gRPC channel.
pub(crate) async fn open_grpc_channel(address: &str) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{address}")).expect("invalid address");
    endpoint.connect().await.expect("failed to connect")
}

impl Connection {
    /// Creates an etcd client from an existing gRPC channel, which may be shared with other
    /// clients.
    pub(crate) fn from_etcd_channel(shared: &Channel) -> Self {
        Self::Etcd(Grpc::new(shared.clone()))
    }

    /// Connects to all Redis masters.
    pub(crate) async fn connect_redis(masters: &[String]) -> Self {
        let connect = async |at: usize| {
            let stream =
                TcpStream::connect(&masters[at]).await.expect("failed to connect to Redis");
            stream.set_nodelay(true).expect("failed to set TCP_NODELAY");
            stream
        };
        Self::Redis([connect(0).await, connect(1).await, connect(2).await])
    }

    /// Writes `value` to `key`. Only kvd uses the causal context `context`. For kvd and etcd, the
    /// call returns once two replicas have the write on disk. For Redis, it returns once the master
    /// has synced the write and a replica has received it.
    pub(crate) async fn put(&mut self, key: &str, value: &Bytes, context: &mut Bytes) {
        match self {
            Self::Kvd(transport, keyspace) => {
                let put = PutRequest {
                    keyspace: (*keyspace).into(),
                    key: key.to_owned().into(),
                    value: value.clone(),
                    context: context.clone(),
                    ..Default::default()
                };
                let reply = transport.send(&Request::Put(put)).await.expect("put failed");
                *context = reply.into_context();
            }
            Self::Etcd(grpc) => {
                let put = EtcdPut { key: key.to_owned().into(), value: value.clone() };
                call_etcd(grpc, "/etcdserverpb.KV/Put", put).await;
            }
            Self::Redis(masters) => {
                let head =
                    format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n", key.len(), value.len());
                let wait = b"\r\n*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$4\r\n1000\r\n";
                let command = [head.as_bytes(), value, wait].concat();
                let answer = call_redis(
                    &mut masters[find_master_index(key)],
                    &command,
                    b"+OK\r\n:1\r\n".len(),
                )
                .await;
                assert_eq!(answer, b"+OK\r\n:1\r\n", "{}", answer.escape_ascii());
            }
        }
    }

    /// Reads a value and checks its size.
    pub(crate) async fn get(&mut self, key: &str, value_bytes: usize) {
        match self {
            Self::Kvd(transport, keyspace) => {
                let (keyspace, key) = ((*keyspace).into(), key.to_owned().into());
                let get = GetRequest { keyspace, key, ..Default::default() };
                let Ok(Reply::Get(got)) = transport.send(&Request::Get(get)).await else {
                    panic!("get failed")
                };
                assert_eq!(got.siblings[0].value.len(), value_bytes);
            }
            Self::Etcd(grpc) => {
                let get = EtcdGet { key: key.to_owned().into() };
                assert_eq!(call_etcd(grpc, "/etcdserverpb.KV/Range", get).await.count, 1);
            }
            Self::Redis(masters) => {
                let command = format!("*2\r\n$3\r\nGET\r\n${}\r\n{key}\r\n", key.len());
                let head = format!("${value_bytes}\r\n");
                let length = head.len() + value_bytes + 2;
                let answer =
                    call_redis(&mut masters[find_master_index(key)], command.as_bytes(), length)
                        .await;
                assert!(answer.starts_with(head.as_bytes()), "{}", answer.escape_ascii());
            }
        }
    }
}

async fn call_etcd(
    grpc: &mut Grpc<Channel>,
    path: &'static str,
    message: impl prost::Message + 'static,
) -> EtcdResponse {
    grpc.ready().await.expect("the etcd channel is not ready");
    let (request, path) = (tonic::Request::new(message), PathAndQuery::from_static(path));
    let answer = grpc.unary(request, path, ProstCodec::default()).await;
    answer.expect("the etcd request failed").into_inner()
}

/// Sends a command to Redis and reads either `length` bytes of response or an error line.
async fn call_redis(master: &mut TcpStream, command: &[u8], length: usize) -> Vec<u8> {
    master.write_all(command).await.expect("failed to write to Redis");
    let mut answer = Vec::with_capacity(length);
    while answer.len() < length && !(answer.starts_with(b"-") && answer.ends_with(b"\n")) {
        assert!(
            master.read_buf(&mut answer).await.expect("failed to read from Redis") > 0,
            "Redis closed the connection"
        );
    }
    answer
}

/// Returns the index of the master that owns a key. Each master has a third of the slots.
fn find_master_index(key: &str) -> usize {
    match redis_hash_slot(key.as_bytes()) {
        0..=5460 => 0,
        5461..=10922 => 1,
        _ => 2,
    }
}

/// Returns a key's hash slot, using CRC-16/XMODEM as the Redis Cluster specification defines.
fn redis_hash_slot(key: &[u8]) -> u16 {
    let mut crc = 0u16;
    for byte in key {
        crc ^= u16::from(*byte) << 8;
        for _ in 0..8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
        }
    }
    crc % 16384
}
