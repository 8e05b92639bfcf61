//! Tests that small requests for large values cannot exhaust the memory of a node.

use bytes::Bytes;
use futures_util::future::join_all;
use proto::v1::{ErrorCode, GetManyRequest, GetRequest, PutRequest, get_outcome};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::fs;
use tests::eventually;
use tests::http::send_request;
use tests::process::{Cluster, read_memory_usage_kib, run_ok};
use tests::random_bytes;
use tests::redis::{RedisClient, Reply, create_database, enable_redis, encode_command};
use tests::topology::{extract_error_code, wait_until_all_up};

const MIB: usize = 1 << 20;
const TIMEOUT_MS: u32 = 60_000;

/// The memory that a node may gain during a test, including freed memory that its allocator retains.
const GROWTH_MIB_MAX: u64 = 320;

const KEYSPACE_KINDS: [&str; 4] = [
    "--mode linearizable",
    "--mode linearizable --compression zstd",
    "--conflicts newest",
    "--conflicts newest --compression zstd --mode strict",
];

fn start_cluster(nodes: usize) -> Cluster {
    Cluster::start_with(nodes, |node| {
        enable_redis(node);
        node.env.push(("KVD_CLIENT_MIB", "64".into()));
    })
}

fn put(cluster: &Cluster, keyspace: &str, key: &str, value: Vec<u8>) {
    let request = PutRequest {
        keyspace: keyspace.into(),
        key: key.to_owned().into(),
        value: value.into(),
        w: Some(cluster.nodes.len().min(3) as u32),
        timeout_ms: TIMEOUT_MS,
        ..Default::default()
    };
    cluster.block_on(cluster.client(0).kv().put(request)).unwrap();
}

/// Runs `work` while the kernel limits the memory of each node. The peak resident size is checked
/// too, because the limit does not cover memory that the allocator has mapped in advance.
fn run_with_memory_cap(cluster: &Cluster, work: impl FnOnce()) {
    let before = Vec::from_iter(cluster.nodes.iter().map(|node| {
        let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
        let mapped = status.split_whitespace().skip_while(|word| *word != "VmData:").nth(1);
        let cap = (mapped.unwrap().parse::<u64>().unwrap() << 10) + (GROWTH_MIB_MAX << 20);
        let limit = Rlimit { current: Some(cap), maximum: Some(cap) };
        prlimit(Pid::from_raw(node.pid() as i32), Resource::Data, limit).unwrap();
        read_memory_usage_kib(node.pid()).1
    }));
    work();
    for (node, before) in cluster.nodes.iter().zip(before) {
        let growth_mib = read_memory_usage_kib(node.pid()).1.saturating_sub(before) >> 10;
        println!("{} grew by {growth_mib} MiB", node.name);
        assert!(growth_mib < GROWTH_MIB_MAX);
    }
}

/// Returns the values of each key that one batch covers.
fn get_many(cluster: &Cluster, via: usize, keyspace: &str, keys: &[&str]) -> Vec<Vec<Bytes>> {
    let keys = keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
    let request = GetManyRequest {
        keyspace: keyspace.into(),
        keys,
        timeout_ms: TIMEOUT_MS,
        ..Default::default()
    };
    let reply = cluster.block_on(cluster.client(via).kv().get_many(request)).unwrap();
    let values = reply.into_inner().outcomes.into_iter().map(|it| match it.outcome.unwrap() {
        get_outcome::Outcome::Found(found) => {
            found.siblings.into_iter().map(|it| it.value).collect()
        }
        get_outcome::Outcome::Failed(failure) => panic!("{failure:?}"),
    });
    values.collect()
}

#[test(needs(PROCFS))]
fn batches_read_only_what_fits_in_their_reply() {
    let cluster = start_cluster(4);
    for (number, flags) in (0..).zip(KEYSPACE_KINDS) {
        create_database(&cluster, number, flags, "");
        put(&cluster, &format!("db{number}"), "large", vec![b'x'; 4 * MIB]);
        put(&cluster, &format!("db{number}"), "medium", vec![b'x'; MIB / 4]);
    }
    (0..2).for_each(|_| put(&cluster, "default", "large", vec![b'x'; 2 * MIB]));
    put(&cluster, "default", "medium", vec![b'x'; MIB / 4]);
    run_with_memory_cap(&cluster, || {
        for keyspace in ["db0", "db1", "db2", "db3", "default"] {
            // One of the nodes is not a replica.
            for via in 0..4 {
                let read = get_many(&cluster, via, keyspace, &["large"; 1000]);
                assert_eq!((read.len(), read[0].concat().len()), (1, 4 * MIB), "{keyspace}");
                let read = get_many(&cluster, via, keyspace, &["absent", "medium"].repeat(11));
                let sizes = Vec::from_iter(read.iter().map(|values| values.concat().len()));
                assert_eq!(sizes, [0, MIB / 4].repeat(11), "{keyspace}: all keys fit");
            }
            let path = format!("/v1/kv/{keyspace}?timeout=60s");
            let body = "{\"key\":\"large\"}\n".repeat(1000);
            let response =
                send_request(&cluster.nodes[0].address, "POST", &path, &[], body.as_bytes());
            assert_eq!(response.header("kvd-failed"), "999", "{keyspace}");
        }
        for (number, node) in (0..).zip(&cluster.nodes) {
            let reply =
                RedisClient::select(node, number).run(&format!("MGET{}", " large".repeat(1000)));
            assert!(reply.contains("exceed the limit") || reply.contains("TRYAGAIN"), "{reply}");
        }
    });
}

#[test(needs(PROCFS))]
fn concurrent_gets_of_a_large_value_share_a_budget() {
    let mut cluster = start_cluster(3);
    create_database(&cluster, 0, "--mode linearizable --compression zstd", "");
    // A compressed value needs memory first to be read, and then more to be decompressed.
    let value = [random_bytes(MIB), vec![0; 7 * MIB]].concat();
    put(&cluster, "db0", "k", value.clone());
    put(&cluster, "default", "k", value.clone());
    // Reads from the memtable would share one buffer.
    assert!(cluster.nodes[0].stop().success());
    cluster.nodes[0].start();
    wait_until_all_up(&cluster);
    let client = cluster.client(0);
    let get = async |keyspace: &str| {
        let request = GetRequest {
            keyspace: keyspace.into(),
            key: "k".into(),
            timeout_ms: TIMEOUT_MS,
            ..Default::default()
        };
        let reply = client.kv().get(request).await.map_err(|it| extract_error_code(&it));
        reply.map(|it| assert!(it.get_ref().siblings[0].value == value))
    };
    run_with_memory_cap(&cluster, || {
        for (keyspace, count) in [("default", 120), ("db0", 20)] {
            let results = cluster.block_on(join_all((0..count).map(|_| get(keyspace))));
            assert!(results.iter().all(|it| matches!(it, Ok(()) | Err(ErrorCode::Overloaded))));
            assert!(results.contains(&Ok(())));
            assert_eq!(cluster.block_on(get(keyspace)), Ok(()), "the memory must be released");
        }
    });
}

#[test(needs(PROCFS))]
fn small_writes_next_to_a_large_sibling_share_the_budget() {
    let cluster = start_cluster(1);
    put(&cluster, "default", "k", vec![b'x'; 4 * MIB]);
    let client = cluster.client(0);
    let request = PutRequest { key: "k".into(), timeout_ms: TIMEOUT_MS, ..Default::default() };
    let put = async |_| {
        client.kv().put(request.clone()).await.map(drop).map_err(|it| extract_error_code(&it))
    };
    run_with_memory_cap(&cluster, || {
        let results = cluster.block_on(join_all((0..80).map(put)));
        assert!(results.iter().all(|it| matches!(it, Ok(()) | Err(ErrorCode::Overloaded))));
        assert!(results.contains(&Ok(())));
    });
}

/// Sends `commands` in one pipeline, and checks the length of each reply as it arrives.
fn check_reply_lengths(client: &mut RedisClient, commands: &[String], lengths: &[usize]) {
    let encode = |command: &String| encode_command(&Vec::from_iter(command.split(' ')));
    client.send_raw(&commands.iter().flat_map(encode).collect::<Vec<u8>>()).unwrap();
    for (command, length) in commands.iter().zip(lengths.iter().cycle()) {
        let reply = client.receive().expect("the connection was closed");
        assert!(!matches!(reply, Reply::Error(_)), "{command}: {reply:?}");
        assert_eq!(reply.text().len(), *length, "{command}");
    }
}

#[test(slow, needs(PROCFS))]
fn pipelined_redis_commands_wait_for_the_memory_of_their_replies() {
    const KEYS: usize = 200;
    let cluster = start_cluster(1);
    create_database(&cluster, 0, "--mode linearizable --n 1", "--concurrent-keys");
    create_database(&cluster, 1, "--conflicts newest --n 1", "");
    for (number, keys) in [(0, KEYS), (1, 20)] {
        let keyspace = format!("db{number}");
        (0..keys).for_each(|key| put(&cluster, &keyspace, &key.to_string(), vec![b'x'; 3 * MIB]));
    }
    run_with_memory_cap(&cluster, || {
        for (number, keys) in [(0, KEYS), (1, 20)] {
            let mut client = RedisClient::select(&cluster.nodes[0], number);
            for (command, length) in
                [("GETEX # EX 600", 3 * MIB), ("GET #", 3 * MIB), ("GETRANGE # 0 9", 10)]
            {
                let commands = (0..keys).map(|key| command.replace('#', &key.to_string()));
                check_reply_lengths(&mut client, &Vec::from_iter(commands), &[length]);
            }
        }
    });
}

/// A command that is repeated for lack of memory must take effect once, and in order for its key.
#[test]
fn deferred_redis_commands_keep_their_order() {
    let cluster = start_cluster(2);
    let flags = "--concurrent-keys --scripts --non-atomic-multi";
    create_database(&cluster, 0, "--mode linearizable --n 2", flags);
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    let script = "return string.rep('x', 3000000 + redis.call('incr', KEYS[1]))";
    let digest = client.call(&["SCRIPT", "LOAD", script]).text();
    let increment = |key| format!("EVALSHA {digest} 1 {key}");
    let commands = (0..8).flat_map(|key| {
        [increment(key), format!("INCRBY {key} 10"), increment(key), format!("GETDEL {key}")]
    });
    check_reply_lengths(&mut client, &Vec::from_iter(commands), &[3_000_001, 2, 3_000_012, 2]);

    client.check("MULTI", "OK");
    (0..4).for_each(|key| client.check(&increment(key), "QUEUED"));
    let replies = client.call(&["EXEC"]).into_items();
    assert_eq!(Vec::from_iter(replies.iter().map(|it| it.text().len())), [3_000_001; 4]);
    client.check("MGET 0 1 2 3", "[1, 1, 1, 1]");
}

#[test(slow, needs(PROCFS))]
fn redis_clients_that_never_read_cannot_hold_the_budget() {
    let cluster = start_cluster(1);
    let node = &cluster.nodes[0];
    create_database(&cluster, 0, "--mode linearizable --n 1", "--scripts");
    put(&cluster, "db0", "medium", vec![b'x'; MIB]);
    put(&cluster, "db0", "large", vec![b'x'; 6 * MIB]);
    let script = "redis.call('incr', KEYS[1]) return string.rep(string.rep('x', 1024), 7 * 1024)";
    let closed = || node.log().matches("the client is not reading its replies").count();
    run_with_memory_cap(&cluster, || {
        let stall = |key: usize| {
            let mut client = RedisClient::select(node, 0);
            let command = encode_command(&["EVAL", script, "1", &key.to_string()]);
            client.send_raw(&command.repeat(4)).unwrap();
            client
        };
        let mut client = RedisClient::select(node, 0);
        let _first = Vec::from_iter((0..6).map(stall));
        eventually("a script to run", || (client.run("GET 0") != "(nil)").then_some(()));
        // This reply needs the memory of the clients that do not read.
        check_reply_lengths(&mut client, &["GET large".into()], &[6 * MIB]);

        let (_others, before) = (Vec::from_iter((6..80).map(stall)), closed());
        eventually("more clients to be disconnected", || {
            check_reply_lengths(&mut client, &["GET medium".into()], &[MIB]);
            put(&cluster, "db0", "written", vec![b'x'; MIB]);
            (closed() > before + 4).then_some(())
        });
    });
}

#[test]
fn watch_delivers_the_keys_that_did_not_fit_in_earlier_replies() {
    let cluster = start_cluster(1);
    run_ok(cluster.kvctl(&[
        "keyspaces",
        "create",
        "rooms",
        "--n=1",
        "--group-by=/",
        "--compression=zstd",
    ]));
    let mut cursor = String::new();
    // The first keys are listed, and the others are read as changes.
    for keys in [["a/1", "a/2", "a/3", "a/4"], ["a/5", "a/6", "a/7", "a/8"]] {
        keys.iter().for_each(|key| put(&cluster, "rooms", key, vec![b'x'; 4 * MIB]));
        let mut missing = keys.to_vec();
        while !missing.is_empty() {
            let path = format!("/v1/watch/rooms?prefix=a/&keys_only=true&cursor={cursor}");
            let reply = send_request(&cluster.nodes[0].address, "GET", &path, &[], b"").json();
            let items = reply["items"].as_array().unwrap();
            assert_eq!(items.len(), 1, "{reply}");
            missing.retain(|key| items[0]["key"] != *key);
            cursor = reply["cursor"].as_str().unwrap().into();
        }
    }
}

#[test]
fn listing_without_values_does_not_accumulate_them() {
    let cluster = start_cluster(1);
    (0..8).for_each(|key| put(&cluster, "default", &key.to_string(), vec![b'x'; MIB]));
    // A page holds its objects until it is complete, so their size must end it.
    let request = proto::v1::ScanRequest {
        without_values: true,
        timeout_ms: TIMEOUT_MS,
        ..Default::default()
    };
    let page = cluster.block_on(cluster.client(0).kv().scan(request)).unwrap().into_inner();
    let listed = run_ok(cluster.kvctl(&["ls", "-o", "name"]));
    assert_eq!(listed.iter().filter(|it| **it == b'\n').count(), 8);
    assert_eq!(page.items.len(), 2);
}
