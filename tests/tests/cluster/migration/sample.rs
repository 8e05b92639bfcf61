//! Unpacks a recorded cluster, and compares it with the responses that its client received.
//! `kvd/tests/released/recorder/README.md` describes the files.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use proto::client::Client;
use proto::v1::{AddRequest, GetRequest, PutRequest};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use tests::eventually;
use tests::net::{Net, node_ip};
use tests::process::{Cluster, Node, run_ok, to_string_lossy};
use tests::samples::{decompress_dir, sample_path};

/// The only linearizable keyspace that the recorder writes to.
const REGISTERS: &str = "registers";

/// A sloppy keyspace with one replica, in which a hint is the only copy of its write.
pub(super) const SINGLE: &str = "single";

/// The protocol level from which a counter no longer consists of integer siblings.
const TYPED_COUNTERS_LEVEL: u32 = 4;

/// A line of `writes.jsonl`.
#[derive(Deserialize, Debug)]
struct Write {
    keyspace: String,
    key: String,
    #[serde(flatten)]
    operation: Operation,
    outcome: Outcome,
    level: u32,
    request_id: String,
    context: String,
}

#[derive(Deserialize, Debug)]
#[serde(tag = "op", rename_all = "lowercase")]
enum Operation {
    Put { value: String, repeat: usize, replaces: bool },
    Delete,
    Add { by: i64 },
}

#[derive(Deserialize, PartialEq, Debug)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    Acknowledged,
    Unknown,
}

impl Write {
    fn apply(&self, values: &mut Vec<String>) {
        match &self.operation {
            Operation::Put { value, repeat, replaces } => {
                values.retain(|_| !replaces);
                values.push(value.repeat(*repeat));
                values.sort();
            }
            Operation::Delete => values.clear(),
            Operation::Add { by } => *values = vec![(sum(values) + by).to_string()],
        }
    }

    fn request_id(&self) -> bytes::Bytes {
        u128::from_str_radix(&self.request_id, 16).unwrap().to_be_bytes().to_vec().into()
    }
}

/// A key and its expected state.
struct Key {
    /// The sorted values that result from the acknowledged writes.
    values: Vec<String>,
    /// The key's last write. No other write can have an unknown outcome.
    last: Write,
}

impl Key {
    fn is_counter(&self) -> bool {
        matches!(self.last.operation, Operation::Add { .. })
    }

    fn has_integer_siblings(&self) -> bool {
        self.is_counter()
            && self.last.keyspace != REGISTERS
            && self.last.level < TYPED_COUNTERS_LEVEL
    }

    fn name(&self) -> String {
        format!("{}/{}", self.last.keyspace, self.last.key)
    }

    fn read(&self, cluster: &Cluster, client: &Client, r: Option<u32>) -> Vec<String> {
        let (keyspace, key) = (self.last.keyspace.clone(), self.last.key.clone().into());
        let r = r.filter(|_| keyspace != REGISTERS);
        let request = GetRequest { keyspace, key, r, timeout_ms: TIMEOUT_MS, ..Default::default() };
        let reply = cluster.block_on(async { client.kv().get(request).await });
        let reply = reply.unwrap_or_else(|error| panic!("{}: {error}", self.name())).into_inner();
        let mut values = Vec::from_iter(reply.siblings.iter().map(|it| to_string_lossy(&it.value)));
        values.sort();
        values
    }
}

const TIMEOUT_MS: u32 = 30_000;

fn sum(values: &[String]) -> i64 {
    values.iter().map(|value| value.parse::<i64>().unwrap()).sum()
}

/// The expected state of a recorded cluster.
pub(super) struct Sample {
    pub(super) dir: PathBuf,
    /// The members, and the weights that acknowledged changes gave them.
    pub(super) weights: BTreeMap<String, u32>,
    keys: Vec<Key>,
}

impl Sample {
    /// Loads the sample at `path`, which is relative to `kvd/tests/released`.
    pub(super) fn load(path: &str) -> Self {
        let dir = sample_path(path);
        let read = |name| fs::read_to_string(dir.join(name)).unwrap();
        let mut keys: BTreeMap<_, Key> = BTreeMap::new();
        for line in read("writes.jsonl").lines() {
            let last: Write = serde_json::from_str(line).unwrap();
            let name = (last.keyspace.clone(), last.key.clone());
            let mut values = keys.remove(&name).map(|key| key.values).unwrap_or_default();
            if last.outcome == Outcome::Acknowledged {
                last.apply(&mut values);
            }
            keys.insert(name, Key { values, last });
        }
        assert!(!keys.is_empty(), "{path} has no writes");
        let weights = serde_json::from_str(&read("weights.json")).unwrap();
        Self { weights, keys: keys.into_values().collect(), dir }
    }

    /// Creates the nodes without starting them. Their addresses are stored in the layouts, so they
    /// need a private network.
    pub(super) fn unpack(&self, _: &Net) -> Cluster {
        let mut cluster = Cluster::start_blank(0);
        for (position, name) in self.weights.keys().enumerate() {
            let mut node = Node::new(cluster.dir(), name);
            node.address = format!("{}:7400", node_ip(position));
            decompress_dir(&self.dir.join(name), &node.data_dir);
            cluster.nodes.push(node);
        }
        cluster
    }

    pub(super) fn keyspaces(&self) -> BTreeSet<&str> {
        self.keys.iter().map(|key| key.last.keyspace.as_str()).collect()
    }

    /// Stops expecting the keys of a keyspace.
    pub(super) fn forget_keyspace(&mut self, keyspace: &str) {
        self.keys.retain(|key| key.last.keyspace != keyspace);
    }

    /// Reads every key from all of its replicas, and checks that listings contain no other key.
    pub(super) fn assert_intact(&mut self, cluster: &Cluster) {
        let clients = Vec::from_iter((0..cluster.nodes.len()).map(|via| cluster.client(via)));
        let layout = tests::topology::fetch_layout_view(cluster, &clients[0]).unwrap();
        for (key, client) in self.keys.iter_mut().zip(clients.iter().cycle()) {
            let keyspace = layout.keyspaces.iter().find(|it| it.name == key.last.keyspace).unwrap();
            if keyspace.name == SINGLE {
                // A hinted write can be missing from the only replica while its partition moves.
                eventually(&format!("{} to be {:?}", key.name(), key.values), || {
                    (key.read(cluster, client, None) == key.values).then_some(())
                });
            }
            let mut found = key.read(cluster, client, Some(keyspace.n));
            if key.has_integer_siblings() {
                found = vec![sum(&found).to_string()];
            }
            if key.last.outcome == Outcome::Unknown && found != key.values {
                // Once a read has returned the value, the write must stay applied.
                key.last.apply(&mut key.values);
                key.last.outcome = Outcome::Acknowledged;
            }
            assert_eq!(found, key.values, "{} after {:?}", key.name(), key.last);
        }
        for keyspace in self.keyspaces() {
            let listed = run_ok(cluster.kvctl(&["ls", "-k", keyspace, "-o", "name"]));
            let listed = to_string_lossy(&listed);
            let live = self.keys.iter().filter(|key| !key.values.is_empty());
            let live = live.filter(|key| key.last.keyspace == keyspace);
            let live = BTreeSet::from_iter(live.map(|key| key.last.key.as_str()));
            assert_eq!(BTreeSet::from_iter(listed.lines()), live, "the keys of {keyspace}");
        }
    }

    /// Repeats the last increment of each register, which must not be applied twice, and the puts
    /// with an unknown outcome, which must then be applied.
    pub(super) fn retry_requests(&mut self, cluster: &Cluster) {
        let mut kv = cluster.client(0).kv();
        for Key { values, last } in self.keys.iter_mut().filter(|it| it.last.keyspace == REGISTERS)
        {
            let (keyspace, key) = (last.keyspace.clone(), last.key.clone().into());
            let (request_id, timeout_ms) = (last.request_id(), TIMEOUT_MS);
            match &last.operation {
                &Operation::Add { by } => {
                    let add = AddRequest { keyspace, key, by, timeout_ms, ..Default::default() };
                    let add = AddRequest { request_id, retry: true, ..add };
                    let reply = cluster.block_on(kv.add(add)).unwrap().into_inner();
                    assert_eq!(reply.number, sum(values), "the retry of {last:?}");
                }
                Operation::Put { value, repeat, .. } if last.context.is_empty() => {
                    let value = value.repeat(*repeat).into();
                    let put = PutRequest { keyspace, key, value, timeout_ms, ..Default::default() };
                    let put = PutRequest { request_id, retry: true, ..put };
                    cluster.block_on(kv.put(put)).unwrap();
                    last.apply(values);
                    last.outcome = Outcome::Acknowledged;
                }
                Operation::Put { .. } | Operation::Delete => {}
            }
        }
    }

    /// Increments every counter, and writes to every other key with its recorded causal context.
    pub(super) fn update_keys(&mut self, cluster: &Cluster) {
        let clients = Vec::from_iter((0..cluster.nodes.len()).map(|via| cluster.client(via)));
        for (entry, client) in self.keys.iter_mut().zip(clients.iter().cycle()) {
            let name = entry.name();
            let (keyspace, key) = (entry.last.keyspace.clone(), entry.last.key.clone());
            if entry.has_integer_siblings() {
                run_ok(cluster.kvctl(&["resolve", "-k", &keyspace, &key, "--sum-integers"]));
            }
            let (key, timeout_ms, mut kv) = (key.into(), TIMEOUT_MS, client.kv());
            let (operation, result) = if entry.is_counter() {
                let add = AddRequest { keyspace, key, by: 1, timeout_ms, ..Default::default() };
                (Operation::Add { by: 1 }, cluster.block_on(kv.add(add)).map(drop))
            } else if entry.values.len() <= 1 {
                let context = BASE64_STANDARD.decode(&entry.last.context).unwrap().into();
                let put = PutRequest { keyspace, key, context, timeout_ms, ..Default::default() };
                let result =
                    cluster.block_on(kv.put(PutRequest { value: "updated".into(), ..put }));
                let value = "updated".into();
                (Operation::Put { value, repeat: 1, replaces: true }, result.map(drop))
            } else {
                continue; // the recorded context may cover only one of the siblings
            };
            result.unwrap_or_else(|error| panic!("{name}: {error}"));
            (entry.last.operation, entry.last.level) = (operation, proto::build::PROTOCOL_LEVEL);
            entry.last.apply(&mut entry.values);
        }
    }
}
