//! The data of a damage test: every kind of keyspace and record, and a model of what was acknowledged.

use proto::client::Client;
use proto::v1::{DeleteRequest, OnlyIf, PutRequest, ReadCopyRequest};
use std::collections::BTreeMap;
use test_support::rng::Rng;
use tests::process::{Cluster, run_ok};
use tests::topology::{
    fetch_record_counts, get, wait_until_protocol_level_active, wait_until_settled,
};

/// The flags of each keyspace. All but `default` have overlapping quorums.
const KEYSPACES: [(&str, &[&str]); 6] = [
    ("default", &[]),
    ("strict", &["--mode", "strict"]),
    ("newest", &["--mode", "strict", "--conflicts", "newest"]),
    ("groups", &["--mode", "strict", "--group-by", "/"]),
    ("counters", &["--mode", "strict"]),
    ("locks", &["--mode", "linearizable"]),
];
const KEYS_PER_KEYSPACE: usize = 120;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// The value of each key, by keyspace and key. A deleted key has none.
#[derive(Default)]
pub(super) struct Model(BTreeMap<(&'static str, String), Option<Vec<u8>>>);

pub(super) fn key_name(number: usize) -> String {
    format!("g{}/key-{number:04}", number % 7)
}

impl Model {
    /// Creates the keyspaces, and writes every key once.
    pub(super) fn fill(cluster: &Cluster, rng: &mut Rng) -> Self {
        wait_until_protocol_level_active(cluster);
        for (name, flags) in &KEYSPACES[1..] {
            run_ok(cluster.kvctl(&[&["keyspaces", "create", name], *flags].concat()));
        }
        let (mut model, client) = (Self::default(), cluster.client(1));
        wait_until_settled(cluster, "the keyspaces", |_| true);
        for (keyspace, _) in KEYSPACES {
            (0..KEYS_PER_KEYSPACE)
                .for_each(|key| model.write(cluster, &client, keyspace, key, rng));
        }
        model
    }

    /// Overwrites or deletes some keys, and adds a few. They are too few to be flushed into the tables.
    pub(super) fn change(&mut self, cluster: &Cluster, rng: &mut Rng) {
        let client = cluster.client(1);
        for (keyspace, _) in KEYSPACES {
            for _ in 0..10 {
                let key = rng.below(KEYS_PER_KEYSPACE * 4 / 3);
                self.write(cluster, &client, keyspace, key, rng);
            }
        }
    }

    fn write(
        &mut self,
        cluster: &Cluster,
        client: &Client,
        keyspace: &'static str,
        key: usize,
        rng: &mut Rng,
    ) {
        let key = key_name(key);
        let current = self.0.entry((keyspace, key.clone())).or_default();
        let put = PutRequest {
            keyspace: keyspace.into(),
            key: key.into(),
            timeout_ms: 30_000,
            ..Default::default()
        };
        if keyspace == "counters" {
            let count: u64 =
                current.as_deref().map_or(0, |text| str::from_utf8(text).unwrap().parse().unwrap());
            cluster.block_on(client.kv().put(PutRequest { adds: Some(3), ..put })).unwrap();
            *current = Some((count + 3).to_string().into());
        } else if current.is_some() && rng.one_in(3) {
            let PutRequest { keyspace, key, timeout_ms, .. } = put;
            let delete =
                DeleteRequest { keyspace, key, timeout_ms, replace: true, ..Default::default() };
            cluster.block_on(client.kv().delete(delete)).unwrap();
            *current = None;
        } else {
            // A large value stays in the log, and a small one is stored in the database.
            let words = if rng.one_in(3) { 40 } else { 1 };
            let value = String::from_iter((0..words).map(|_| format!("{:016x}", rng.next_u64())));
            let ttl_ms = rng.one_in(4).then_some(DAY_MS);
            let put = PutRequest { value: value.clone().into(), replace: true, ttl_ms, ..put };
            cluster.block_on(client.kv().put(put)).unwrap();
            *current = Some(value.into());
        }
    }

    /// Describes the quorum reads and conditional writes that give a wrong answer. Failures are allowed.
    pub(super) fn find_wrong_answers(&self, cluster: &Cluster, client: &Client) -> Vec<String> {
        let mut wrong = Vec::new();
        for ((keyspace, key), expected) in
            self.0.iter().filter(|((keyspace, _), _)| *keyspace != "default")
        {
            if *keyspace == "locks" && expected.is_some() {
                let (keyspace, only_if) = ("locks".into(), OnlyIf::Absent.into());
                let acquire =
                    PutRequest { keyspace, key: key.clone().into(), only_if, ..Default::default() };
                if cluster.block_on(client.kv().put(acquire)).is_ok() {
                    wrong.push(format!("the held lock {key} was granted again"));
                }
            } else if get(cluster, client, keyspace, key, None)
                .is_ok_and(|found| found != expected.as_slice())
            {
                wrong.push(format!("a get of {key} in {keyspace} returned a wrong answer"));
            }
        }
        wrong
    }

    /// Describes the keys that some node lacks, or for which it has anything but the expected value.
    pub(super) fn find_wrong_copies(&self, cluster: &Cluster) -> Vec<String> {
        let clients = Vec::from_iter((0..cluster.nodes.len()).map(|via| cluster.client(via)));
        let mut wrong = Vec::new();
        for ((keyspace, key), expected) in &self.0 {
            // A get would repair the copies, so read them first.
            let request = ReadCopyRequest {
                keyspace: (*keyspace).into(),
                key: key.clone().into(),
                node: String::new(),
            };
            let read =
                |client: &Client| cluster.block_on(client.admin().read_copy(request.clone()));
            let digests = Vec::from_iter(
                clients.iter().map(|client| Some(read(client).ok()?.into_inner().digest)),
            );
            if digests.iter().any(|digest| digest.is_none() || *digest != digests[0]) {
                wrong.push(format!("the copies of {key} in {keyspace} differ"));
            } else if !get(cluster, &clients[0], keyspace, key, None)
                .is_ok_and(|found| found == expected.as_slice())
            {
                wrong.push(format!("every copy of {key} in {keyspace} is wrong"));
            }
        }
        for (node, client) in cluster.nodes.iter().zip(&clients) {
            let count = fetch_record_counts(cluster, client).map(|counts| counts[&node.name]);
            if count != Some(self.0.len() as u64) {
                wrong.push(format!(
                    "{} has {count:?} records instead of {}",
                    node.name,
                    self.0.len()
                ));
            }
        }
        wrong
    }

    /// Returns the keys that should have a value, but are absent or unreadable.
    pub(super) fn find_missing_keys(&self, cluster: &Cluster) -> Vec<String> {
        let client = cluster.client(0);
        let live = self.0.iter().filter(|(_, value)| value.is_some()).map(|(key, _)| key);
        let is_missing = |(keyspace, key): &&(&str, String)| {
            !get(cluster, &client, keyspace, key, Some(3)).is_ok_and(|found| !found.is_empty())
        };
        live.filter(is_missing).map(|(keyspace, key)| format!("{key} in {keyspace}")).collect()
    }
}
