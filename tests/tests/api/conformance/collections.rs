//! A model of one typed value, which Redis and gRPC clients change through random nodes.

use proto::v1::{GetRequest, PutRequest};
use proto::value_type::ValueType::{self, Hash, Set, SortedSet, String as Text};
use serde_json::json;
use std::collections::BTreeMap;
use tests::process::Cluster;
use tests::redis::{RedisClient, redis_address};
use tests::rng::Rng;

const KEY: &str = "collection/k";

/// The key is missing if it has no elements. A string has the same bytes as a hash.
#[derive(Default, Debug)]
struct Model {
    value_type: ValueType,
    elements: BTreeMap<String, String>,
}

impl Model {
    fn encode(&self) -> String {
        match self.value_type {
            Set => json!(Vec::from_iter(self.elements.keys())).to_string(),
            _ => json!(Vec::from_iter(&self.elements)).to_string(),
        }
    }
}

pub(super) fn run(cluster: &Cluster, keyspace: &str, database: u8, rng: &mut Rng) {
    let mut redis =
        Vec::from_iter(cluster.nodes.iter().map(|it| RedisClient::connect(redis_address(it))));
    for client in &mut redis {
        tests::eventually("the mapping", || {
            (client.run(&format!("SELECT {database}")) == "OK").then_some(())
        });
    }
    let (mut model, grpc) =
        (Model::default(), Vec::from_iter((0..redis.len()).map(|it| cluster.client(it))));
    for _ in 0..60 {
        let (node, value_type) = (rng.below(redis.len()), rng.pick(&[Hash, Set, SortedSet]));
        // The names are long enough to be compressed.
        let (name, value) = (rng.pick(&["a", "b"]).repeat(80), rng.below(9).to_string());
        let [add, remove] = match value_type {
            Hash => [format!("HSET {KEY} {name} {value}"), format!("HDEL {KEY} {name}")],
            Set => [format!("SADD {KEY} {name}"), format!("SREM {KEY} {name}")],
            _ => [format!("ZADD {KEY} {value} {name}"), format!("ZREM {KEY} {name}")],
        };
        match rng.below(5) {
            0 => {
                model = Model {
                    value_type: rng.pick(&[value_type, value_type, Text]),
                    elements: [(name, value)].into(),
                };
                let put = PutRequest {
                    keyspace: keyspace.into(),
                    key: KEY.into(),
                    value: model.encode().into(),
                    value_type: model.value_type as i32,
                    ..Default::default()
                };
                cluster.block_on(grpc[node].kv().put(put)).unwrap();
            }
            _ if !model.elements.is_empty() && model.value_type != value_type => {
                redis[node].check_error(&add, "WRONGTYPE")
            }
            1 | 2 => redis[node].check(&remove, model.elements.remove(&name).map_or("0", |_| "1")),
            _ => {
                model.value_type = value_type;
                redis[node].check(&add, model.elements.insert(name, value).map_or("1", |_| "0"));
            }
        }
        let get = GetRequest { keyspace: keyspace.into(), key: KEY.into(), ..Default::default() };
        let found = cluster
            .block_on(grpc[rng.below(grpc.len())].kv().get(get))
            .unwrap()
            .into_inner()
            .siblings
            .pop();
        let expected =
            (!model.elements.is_empty()).then(|| (model.value_type, model.encode().into()));
        assert_eq!(found.map(|it| (it.stored_type(), it.value)), expected, "{keyspace}");
    }
}
