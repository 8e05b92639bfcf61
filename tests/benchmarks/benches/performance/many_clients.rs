//! Measures the latency of a light client while other clients open many connections to its node, or
//! read or write large values through it.

use crate::measure::{VALUE_BYTES, print_header, settle};
use crate::open_loop::{Latencies, Schedule};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use proto::dial::Dial;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::net::IpAddr;
use std::time::{Duration, Instant};
use tests::host::cpu_us;
use tests::http::{Connection, send_request};
use tests::process::{Cluster, assign_own_address, run_ok};
use tests::{WAIT_TIMEOUT, random_bytes};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const SCHEDULE: Schedule =
    Schedule { warm_up: Duration::from_millis(500), measured: Duration::from_secs(5) };
const CONNECTIONS: usize = 15_000;
const CONNECTING_MAX: usize = 4000;
const LARGE_READERS: usize = 24;
const HEAVY_WRITERS: usize = 128;
const HEAVY_VALUE_BYTES: usize = 256 << 10;
const LARGE_PATH: &str = "/v1/kv/default/large";

pub(crate) fn run() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let cluster = Cluster::start_with(3, |node| {
        assign_own_address(node);
        node.env.push(("KVD_CONNECTIONS_MAX", (CONNECTIONS + 1000).to_string()));
    });
    let address = &cluster.nodes[0].address;
    assert_eq!(send_request(address, "PUT", LARGE_PATH, &[], &random_bytes(4 << 20)).status, 204);
    print_header("Other clients | Failures | Median | p99 | CPU time of the node");
    measure(&cluster, "None", async {});
    let connections = measure(&cluster, "Open 15,000 connections", async {
        let opening = stream::iter(0..CONNECTIONS).map(|number| open_connection(address, number));
        opening.buffer_unordered(CONNECTING_MAX).collect::<Vec<_>>().await
    });
    let open = connections.iter().flatten().count();
    measure(&cluster, &format!("Keep {open} connections idle"), async {});
    drop(connections);
    let read_large_values = async |_| {
        let (mut connection, started) = (Connection::open(address).await.unwrap(), Instant::now());
        while started.elapsed() < SCHEDULE.measured {
            connection.send("GET", LARGE_PATH, &[], b"").await.unwrap();
        }
    };
    let readers = stream::iter(0..LARGE_READERS).for_each_concurrent(None, read_large_values);
    measure(&cluster, "24 readers of 4 MiB values", readers);
}

/// Adds clients that write large values to another keyspace as fast as they can, without retries.
pub(crate) fn run_noisy_neighbors() {
    let cluster = Cluster::start_with(3, assign_own_address);
    run_ok(cluster.kvctl(&["keyspaces", "create", "heavy"]));
    settle(&cluster);
    let (address, value) = (&cluster.nodes[0].address, random_bytes(HEAVY_VALUE_BYTES));
    let write_large_values = async |writer| {
        let (mut connection, started) = (Connection::open(address).await.unwrap(), Instant::now());
        let mut statuses = Vec::new();
        while started.elapsed() < SCHEDULE.measured {
            let path = format!("/v1/kv/heavy/{writer}-{}", statuses.len());
            statuses.push(connection.send("PUT", &path, &[], &value).await.unwrap().status);
        }
        statuses
    };
    print_header("Other clients | Failures | Median | p99 | CPU time of the node");
    measure(&cluster, "None", async {});
    let writers = join_all((0..HEAVY_WRITERS).map(write_large_values));
    let statuses = measure(&cluster, "128 writers of 256 KiB values", writers).concat();
    let stored = statuses.iter().filter(|status| **status == 204).count();
    println!("\n{stored} of the writers' {} puts succeeded.", statuses.len());
}

/// Opens a connection from one of 100 addresses, and sends one request on it.
async fn open_connection(address: &str, number: usize) -> Option<Box<dyn proto::dial::Stream>> {
    let dial = Dial { tls: None, from: Some(IpAddr::from([127, 0, 1, 1 + (number % 100) as u8])) };
    let mut stream = dial.stream(address, WAIT_TIMEOUT).await.ok()?;
    stream.write_all(b"GET /v1/kv/default/absent HTTP/1.1\r\nhost: kvd\r\n\r\n").await.ok()?;
    let read = tokio::time::timeout(WAIT_TIMEOUT, stream.read(&mut [0; 1024])).await;
    (read.ok()?.ok()? > 0).then_some(stream)
}

/// Prints one row. The `others` start after the light client has connected.
fn measure<T>(cluster: &Cluster, label: &str, others: impl Future<Output = T>) -> T {
    let (pid, started) = (cluster.nodes[0].pid(), Instant::now());
    let used_us = cpu_us(pid);
    let (light, result) = std::thread::scope(|scope| {
        let light = scope.spawn(|| run_light_client(cluster));
        std::thread::sleep(SCHEDULE.warm_up);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let result = runtime.block_on(others);
        (light.join().unwrap(), result)
    });
    let percent = (cpu_us(pid) - used_us) as f64 / started.elapsed().as_micros() as f64 * 100.0;
    let [median, p99] = [0.5, 0.99].map(|quantile| light.quantile_ms(quantile));
    println!("| {label} | {} | {median:.1} ms | {p99:.0} ms | {percent:.0}% |", light.failures);
    result
}

fn run_light_client(cluster: &Cluster) -> Latencies {
    SCHEDULE.run(|| {
        let mut connection = cluster.block_on(Connection::open(&cluster.nodes[0].address)).unwrap();
        move |number| {
            let path = format!("/v1/kv/default/light{}", number / 2 % 100);
            let (method, body) =
                if number % 2 == 0 { ("PUT", &[b'v'; VALUE_BYTES][..]) } else { ("GET", &[][..]) };
            let response = cluster.block_on(connection.send(method, &path, &[], body));
            response.is_ok_and(|it| it.status <= 300 || it.status == 404)
        }
    })
}
