//! Measures the latency of four clients while one of five nodes has a fault, and the time that `kvctl
//! status` needs to name it. Each client alternates puts and gets in keyspaces of every kind.

use crate::measure::{VALUE_BYTES, print_header};
use crate::open_loop::{INTERVAL, Latencies, Schedule};
use rustix::fs::{Advice, fadvise};
use rustix::process::Signal;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};
use tests::faults::{Delays, Shim};
use tests::net::{Net, with_private_network};
use tests::process::{Cluster, run_ok, to_string_lossy};
use tests::redis::{RedisClient, Reply, create_database, enable_redis};
use tests::requirements::python_interpreter;
use tests::sources::workspace_root;

const SCHEDULE: Schedule =
    Schedule { warm_up: Duration::from_secs(15), measured: Duration::from_secs(20) };
const SICK: usize = 4;
const KEYS: u32 = 100;

/// A sloppy, a strict, a last-write-wins and a linearizable keyspace. Redis uses the last two.
const KEYSPACES: [&str; 4] = ["default", "strict", "db0", "db1"];

#[derive(Clone, Copy)]
enum Fault {
    None,
    Killed,
    SlowSyncs(i64),
    SlowReads,
    /// Drops the packets that match an nftables expression.
    Packets(&'static str),
    Flapping,
    Stopped,
}

/// Each fault, with its name and the text with which the status should report it.
const FAULTS: [(Fault, &str, &str); 10] = [
    (Fault::None, "None", "n5 has"),
    (Fault::Killed, "Killed", "n5 down"),
    (Fault::SlowSyncs(i64::MAX), "fsync hangs", "n5 has a hung disk"),
    (Fault::SlowSyncs(2000), "fsync takes 2 s", "n5 has a slow disk"),
    (Fault::SlowReads, "Reads take 500 ms", "n5 has a slow disk"),
    (Fault::Packets("numgen random mod 100 < 10"), "10% packet loss", "n5 has a faulty network"),
    (Fault::Packets("meta length > 1000"), "Large packets are dropped", "n5 has a faulty network"),
    (
        Fault::Packets("limit rate over 125 kbytes/second"),
        "A 1 Mbit/s link",
        "n5 has a faulty network",
    ),
    (Fault::Flapping, "Cut off for 3 s of every 5", "n5 has a faulty network"),
    (Fault::Stopped, "Stopped for half of each second", "n5 has a stalling process"),
];

pub(crate) fn run() {
    let filter = std::env::var("KVD_BENCH_FAULT").unwrap_or_default();
    print_header("Fault | Failures | Rust library | Python library | HTTP | Redis | Named after");
    for (fault, name, diagnosis) in FAULTS.into_iter().filter(|it| it.1.contains(&filter)) {
        with_private_network(|net| println!("| {name} | {} |", measure(net, fault, diagnosis)));
    }
}

/// Returns the cells of one row. The latencies are p99 and p99.9.
fn measure(net: &Net, fault: Fault, diagnosis: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path());
    let mut cluster = net.start_cluster_with(5, |node| {
        enable_redis(node);
        node.env.extend(shim.adjustable_delays_env().into_iter().filter(|_| node.name == "n5"));
    });
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    create_database(&cluster, 0, "--conflicts newest", "");
    create_database(&cluster, 1, "--mode linearizable", "");
    run_ok(cluster.kvctl(&["check", "--require", "healthy,no-ops", "--wait"]));
    let library =
        cluster.block_on(kvd_client::Client::connect([&cluster.nodes[0].address])).unwrap();
    if matches!(fault, Fault::Killed) {
        cluster.nodes[SICK].kill();
    }
    let (cluster, is_done, started) = (&cluster, AtomicBool::new(false), Instant::now());
    let (results, named_after) = scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                inject(fault, cluster, net, &shim);
            }
        });
        let watcher = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                if to_string_lossy(&run_ok(cluster.kvctl_via(0, &["status"]))).contains(diagnosis) {
                    return format!("{:.0} s", started.elapsed().as_secs_f64());
                }
                sleep(Duration::from_secs(1));
            }
            "Never".into()
        });
        let clients = [
            scope.spawn(|| run_rust_client(cluster, &library)),
            scope.spawn(|| run_python_client(cluster)),
            scope.spawn(|| run_http_client(cluster)),
            scope.spawn(|| run_redis_client(cluster)),
        ];
        let results = clients.map(|client| client.join());
        is_done.store(true, Ordering::Relaxed);
        (results.map(Result::unwrap), watcher.join().unwrap())
    });
    let failures: usize = results.iter().map(|result| result.failures).sum();
    let cells =
        results.map(|it| format!("{:.0} / {:.0} ms", it.quantile_ms(0.99), it.quantile_ms(0.999)));
    format!("{failures} | {} | {named_after}", cells.join(" | "))
}

/// Runs one period of a fault.
fn inject(fault: Fault, cluster: &Cluster, net: &Net, shim: &Shim) {
    let (node, pause) = (&cluster.nodes[SICK], |ms| sleep(Duration::from_millis(ms)));
    match fault {
        Fault::None | Fault::Killed => pause(100),
        Fault::SlowSyncs(sync_ms) => {
            shim.set_delays(Delays { sync_ms, ..Delays::default() });
            pause(100);
        }
        Fault::SlowReads => {
            shim.set_delays(Delays { read_ms: 500, ..Delays::default() });
            let files = std::fs::read_dir(node.data_dir.join("store")).unwrap().flatten();
            for file in files.flat_map(|entry| std::fs::File::open(entry.path())) {
                fadvise(file, 0, None, Advice::DontNeed).unwrap();
            }
            pause(100);
        }
        Fault::Packets(expression) => {
            net.drop_packets_of(SICK, expression);
            sleep(SCHEDULE.warm_up + SCHEDULE.measured);
            net.heal();
            pause(1000);
        }
        Fault::Flapping => {
            net.drop_packets_of(SICK, "");
            pause(3000);
            net.heal();
            pause(2000);
        }
        Fault::Stopped => {
            for signal in [Signal::STOP, Signal::CONT] {
                node.signal(signal);
                pause(500);
            }
        }
    }
}

/// Returns the keyspace and the key of a request. Requests with even numbers are puts.
fn choose_key(client: &str, number: u32) -> (&'static str, String) {
    (
        KEYSPACES[number as usize / 2 % KEYSPACES.len()],
        format!("{client}{}", number * 7919 / 8 % KEYS),
    )
}

fn run_rust_client(cluster: &Cluster, library: &kvd_client::Client) -> Latencies {
    SCHEDULE.run(|| {
        |number| {
            let (keyspace, key) = choose_key("rust", number);
            let keyspace = library.keyspace(keyspace);
            let outcome = match number % 2 {
                0 => cluster.block_on(keyspace.put(key, vec![b'v'; VALUE_BYTES])).map(drop),
                _ => cluster.block_on(keyspace.get(key)).map(drop),
            };
            outcome.is_ok()
        }
    })
}

fn run_python_client(cluster: &Cluster) -> Latencies {
    let times =
        [INTERVAL, SCHEDULE.warm_up, SCHEDULE.measured].map(|it| it.as_secs_f64().to_string());
    let mut python = Command::new(python_interpreter());
    python.args(["-B", "-c", include_str!("open_loop.py"), &cluster.nodes[0].address]);
    python.args(times).arg(KEYS.to_string()).args(KEYSPACES).stderr(Stdio::inherit());
    let output =
        python.env("PYTHONPATH", workspace_root().join("proto/python/src")).output().unwrap();
    assert!(output.status.success());
    let parse = |line: &str| {
        let (seconds, is_ok) = line.split_once(' ').unwrap();
        (Duration::from_secs_f64(seconds.parse().unwrap()), is_ok == "true")
    };
    to_string_lossy(&output.stdout).lines().map(parse).collect()
}

fn run_http_client(cluster: &Cluster) -> Latencies {
    SCHEDULE.run(|| {
        let connection = tests::http::Connection::open(&cluster.nodes[0].address);
        let mut connection = cluster.block_on(connection).unwrap();
        move |number| {
            let (keyspace, key) = choose_key("http", number);
            let path = format!("/v1/kv/{keyspace}/{key}");
            let (method, body) =
                if number % 2 == 0 { ("PUT", &[b'v'; VALUE_BYTES][..]) } else { ("GET", &[][..]) };
            let response = cluster.block_on(connection.send(method, &path, &[], body));
            response.is_ok_and(|it| it.status <= 300 || it.status == 404)
        }
    })
}

fn run_redis_client(cluster: &Cluster) -> Latencies {
    SCHEDULE.run(|| {
        let mut databases = [0, 1].map(|number| RedisClient::select(&cluster.nodes[0], number));
        move |number| {
            let (key, value) = (choose_key("redis", number).1, "v".repeat(VALUE_BYTES));
            let command =
                if number % 2 == 0 { vec!["SET", &key, &value] } else { vec!["GET", &key] };
            !matches!(databases[number as usize / 2 % 2].call(&command), Reply::Error(_))
        }
    })
}
