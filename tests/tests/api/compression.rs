//! Tests for compressed keyspaces on real clusters, including checks of the on-disk encoding.

use prost::Message;
use proto::error::detail;
use proto::v1::{ErrorCode, GetRequest, PutRequest, ScanRequest};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::{eventually, random_bytes};

/// The name and on-disk codec ID of each test keyspace. There is one keyspace per compression
/// setting.
const KEYSPACES: [(&str, Option<u8>); 3] = [("off", None), ("lz4", Some(1)), ("zstd", Some(2))];

/// Starts a three-node cluster and creates the keyspaces in `KEYSPACES`.
fn start_cluster_with_keyspaces() -> Cluster {
    let cluster = Cluster::start(3);
    for (codec, _) in KEYSPACES {
        run_ok(cluster.kvctl(&["keyspaces", "create", codec, "--compression", codec]));
    }
    cluster
}

/// A test value and the ID of the request that wrote it. The request ID is used to locate the value
/// in a data file.
struct StoredValue {
    keyspace: &'static str,
    key: String,
    value: Vec<u8>,
    request: Vec<u8>,
    /// The expected codec ID, or `None` if the value should be stored uncompressed.
    codec: Option<u8>,
}

/// Writes compressible, incompressible, short and empty values to all replicas. The coordinator is
/// chosen round-robin.
fn write_sample_values(cluster: &Cluster) -> Vec<StoredValue> {
    let sentence = b"to be compressed or not to be, that is the question; ";
    let words = |length| sentence.iter().copied().cycle().take(length).collect::<Vec<u8>>();
    let mut all = Vec::new();
    for (keyspace, codec) in KEYSPACES {
        let values = [
            ("page", words(4000), codec),
            ("book", words(1 << 20), codec),
            ("noise", random_bytes(4000), None),
            ("word", words(20), None),
            ("nothing", Vec::new(), None),
        ];
        for (key, value, codec) in values {
            let (key, request) = (format!("{keyspace}/{key}"), random_bytes(16));
            all.push(StoredValue { keyspace, key, value, request, codec });
        }
    }
    for (i, stored) in all.iter().enumerate() {
        let put = PutRequest {
            keyspace: stored.keyspace.into(),
            key: stored.key.clone().into(),
            value: stored.value.clone().into(),
            request_id: stored.request.clone().into(),
            w: Some(3),
            ..Default::default()
        };
        let client = cluster.client(i % 3);
        cluster.block_on(async { client.kv().put(put).await }).unwrap();
    }
    all
}

/// Reads a value through the node at index `via`.
fn read_value(cluster: &Cluster, via: usize, stored: &StoredValue) -> Vec<u8> {
    let (keyspace, key) = (stored.keyspace.into(), stored.key.clone().into());
    let request = GetRequest { keyspace, key, ..Default::default() };
    let client = cluster.client(via);
    let reply = cluster.block_on(async { client.kv().get(request).await }).unwrap().into_inner();
    assert_eq!(reply.siblings.len(), 1, "{}", stored.key);
    reply.siblings[0].value.to_vec()
}

/// Searches the raw bytes of a data file for a stored value, and returns the offset, codec ID and
/// stored length of each occurrence. See docs/internals/storage-format.md for the encoding.
///
/// An occurrence must match both the request ID and the value's length. The request ID alone is
/// ambiguous, because for a large value the database also stores the request ID without the length.
fn locate_value(file: &[u8], stored: &StoredValue) -> Vec<(usize, u8, usize)> {
    let u32_at = |at: usize| {
        let bytes = file.get(at..at + 4).map_or([0; 4], |bytes| bytes.try_into().unwrap());
        u32::from_be_bytes(bytes) as usize
    };
    let (length_at, value_at) = if stored.codec.is_some() { (25, 29) } else { (20, 24) };
    let found = memchr::memmem::find_iter(file, &stored.request);
    let found = found.filter(|request| u32_at(request + length_at) == stored.value.len());
    let place = |request: usize| match stored.codec {
        None => (request + value_at, 0, stored.value.len()),
        Some(_) => (request + value_at, file[request + 20], u32_at(request + 21)),
    };
    found.map(place).collect()
}

/// Returns the paths of the log segments and database files in the data directory `dir`.
fn list_record_files(dir: &Path) -> Vec<std::path::PathBuf> {
    let files = std::fs::read_dir(dir.join("store")).unwrap().map(|entry| entry.unwrap().path());
    let has_records = |path: &std::path::PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy();
        name.starts_with("log-") || name.ends_with(".redb")
    };
    files.filter(has_records).collect()
}

#[test]
fn compressed_values_round_trip_and_use_less_space() {
    let mut cluster = start_cluster_with_keyspaces();
    let all = write_sample_values(&cluster);
    for stored in &all {
        for via in 0..3 {
            assert!(
                read_value(&cluster, via, stored) == stored.value,
                "{} by n{}",
                stored.key,
                via + 1
            );
        }
        let copy = cluster.read_copy_in(stored.keyspace, 0, "n3", stored.key.as_bytes());
        assert!(copy.copies[0].value == stored.value, "{}", stored.key);
    }
    for (keyspace, _) in KEYSPACES {
        let client = cluster.client(1);
        let request = ScanRequest { keyspace: keyspace.into(), ..Default::default() };
        let page = cluster.block_on(async { client.kv().scan(request).await });
        let page = page.unwrap().into_inner();
        let items = page.items.iter().map(|item| (&item.key[..], &item.siblings[0].value[..]));
        let mut reported: Vec<(&[u8], &[u8])> = items.collect();
        reported.sort();
        let here = all.iter().filter(|stored| stored.keyspace == keyspace);
        let mut put: Vec<_> = here.map(|it| (it.key.as_bytes(), &it.value[..])).collect();
        put.sort();
        assert!(
            reported == put,
            "a scan of {keyspace} did not return the values that were written"
        );
    }

    assert!(cluster.nodes[1].stop().success());
    let store: Vec<u8> = list_record_files(&cluster.nodes[1].data_dir)
        .into_iter()
        .flat_map(|path| std::fs::read(path).unwrap())
        .collect();
    for stored in &all {
        let locations = locate_value(&store, stored);
        assert!(!locations.is_empty(), "{} is missing from n2's data files", stored.key);
        for (at, codec, length) in locations {
            let is_uncompressed =
                length == stored.value.len() && store[at..][..length] == stored.value;
            assert_eq!(is_uncompressed, stored.codec.is_none(), "{}", stored.key);
            assert_eq!(codec, stored.codec.unwrap_or(0), "{}", stored.key);
            assert!(is_uncompressed || length < stored.value.len() / 8, "{}: {length}", stored.key);
        }
    }

    // Values also survive WAL replay after a crash.
    cluster.nodes[1].start();
    cluster.nodes[2].kill();
    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    for stored in &all {
        let copies = ["n1", "n2", "n3"]
            .map(|on| cluster.read_copy_in(stored.keyspace, 0, on, stored.key.as_bytes()));
        assert!(copies.iter().all(|copy| copy.copies[0].value == stored.value), "{}", stored.key);
        assert!(copies.iter().all(|copy| copy.digest == copies[0].digest), "{}", stored.key);
    }
}

#[test]
fn corrupt_compressed_value_is_never_served_and_scrub_repairs_it() {
    let mut cluster = start_cluster_with_keyspaces();
    let all = write_sample_values(&cluster);
    let compressed: Vec<&StoredValue> =
        all.iter().filter(|stored| stored.codec.is_some()).collect();
    assert!(cluster.nodes[1].stop().success());
    for path in list_record_files(&cluster.nodes[1].data_dir) {
        let bytes = std::fs::read(&path).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        for (at, _, length) in compressed.iter().flat_map(|stored| locate_value(&bytes, stored)) {
            let at = at + length / 2;
            file.write_all_at(&[bytes[at] ^ 4], at as u64).unwrap();
        }
    }
    cluster.nodes[1].start();
    cluster.wait_until_up(1, &["n1", "n2", "n3"]);
    for stored in &compressed[..2] {
        assert!(read_value(&cluster, 1, stored) == stored.value, "{}", stored.key);
    }
    // Small values share a database page, so n2 rebuilds a shard and may scrub itself before this scrub.
    run_ok(cluster.kvctl_via(0, &["scrub", "start"]));
    eventually("the scrubs to finish and repair all corrupt records", || {
        // The exit code is 11 for as long as a running scrub has not repaired what it found.
        let output = run(cluster.kvctl_via(0, &["scrub", "status", "-o", "json"]));
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let nodes = status["data"].as_array().unwrap();
        nodes.iter().all(|node| node["state"] == "done").then(|| {
            assert!(output.status.success(), "{status}");
            for node in nodes {
                assert_eq!(node["bad"], node["healed"], "{node}");
                assert!(node["node"] == "n2" || node["bad"] == "0", "{node}");
            }
        })
    });
    let log = cluster.nodes[1].log();
    assert!(log.matches("repaired corrupt record").count() >= 2, "{log}");
    for stored in &all {
        eventually("n2's copy to match n1's", || {
            let [one, two] = ["n1", "n2"]
                .map(|on| cluster.read_copy_in(stored.keyspace, 0, on, stored.key.as_bytes()));
            (two.present && one.digest == two.digest).then_some(())
        });
    }
}

#[test]
fn response_size_limits_apply_to_uncompressed_values() {
    let cluster = start_cluster_with_keyspaces();
    let client = cluster.client(0);
    let put = |key: &str, bytes: usize| PutRequest {
        keyspace: "zstd".into(),
        key: key.to_owned().into(),
        value: vec![0; bytes].into(),
        timeout_ms: 20_000,
        ..Default::default()
    };
    let rejected = cluster.block_on(async {
        for i in 0..8 {
            client.kv().put(put(&format!("k{i}"), 2 << 20)).await.unwrap();
        }
        for _ in 0..3 {
            client.kv().put(put("k", 8 << 20)).await.unwrap();
        }
        client.kv().put(put("k", 8 << 20)).await.unwrap_err()
    });
    assert_eq!(detail(&rejected).unwrap().code(), ErrorCode::ObjectTooLarge);
    let request = GetRequest { keyspace: "zstd".into(), key: "k".into(), ..Default::default() };
    let reply = cluster.block_on(async { client.kv().get(request).await }).unwrap().into_inner();
    assert_eq!(reply.siblings.len(), 3);
    assert!(reply.siblings.iter().all(|sibling| *sibling.value == vec![0; 8 << 20]));

    let (mut keys, mut next) = (0, Default::default());
    loop {
        let scan = ScanRequest { keyspace: "zstd".into(), cursor: next, ..Default::default() };
        let page = cluster.block_on(async { client.kv().scan(scan).await }).unwrap().into_inner();
        // gRPC clients accept at most 4 MiB by default.
        let bytes = page.encoded_len();
        assert!(bytes < 4 << 20 || page.items.len() == 1, "a page of {bytes} bytes");
        keys += page.items.len();
        next = page.next;
        if next.is_empty() {
            break;
        }
    }
    assert_eq!(keys, 9);
}

#[test]
fn keyspace_reports_its_compression_codec() {
    let cluster = start_cluster_with_keyspaces();
    for (codec, _) in KEYSPACES {
        let reported = run_ok(cluster.kvctl_via(2, &["keyspaces", "show", codec, "-o", "json"]));
        let reported: serde_json::Value = serde_json::from_slice(&reported).unwrap();
        assert_eq!(reported["data"]["compression"], codec);
    }
    let listed = to_string_lossy(&run_ok(cluster.kvctl(&["keyspaces", "list"])));
    assert!(listed.lines().next().unwrap().contains("  COMPRESSION  "), "{listed}");
}
