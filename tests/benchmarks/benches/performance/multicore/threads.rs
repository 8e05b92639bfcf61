//! Counts the threads that three nodes start for cold puts and for scripts. The count covers the
//! whole machine, which must otherwise be idle.

use crate::density::workload::{DataSet, evict, restart};
use crate::measure::{Build, CONCURRENCY, print_header, settle};
use futures_util::stream::{self, StreamExt};
use tests::faults::{Delays, Shim};
use tests::redis::{RedisClient, create_database, enable_redis};

const COLD_KEYS: u64 = 150_000;
const COLD_PUTS: u64 = 5000;
/// The number of puts after which the data is evicted from the operating system's cache again.
const PUTS_PER_EVICTION: u64 = 500;

const SCRIPTS: u64 = 2000;
const SCRIPT: &str = "return redis.call('INCR', KEYS[1])";

pub(super) fn run(builds: &[Build]) {
    print_header(&format!("Build | Threads for {COLD_PUTS} cold puts | For {SCRIPTS} scripts"));
    for build in builds {
        let (puts, scripts) = (count_for_cold_puts(build), count_for_scripts(build));
        println!("| {} | {puts} | {scripts} |", build.name);
    }
}

fn count_for_cold_puts(build: &Build) -> u64 {
    let (mut cluster, data) = (build.start_cluster(), DataSet::new("default", COLD_KEYS));
    data.load(&cluster);
    let shim = Shim::build(cluster.dir());
    let env = shim.adjustable_delays_env();
    restart(&mut cluster, |node| (node.cache_mib, node.env) = (1, env.clone()));
    settle(&cluster);
    shim.set_delays(Delays { read_ms: 2, ..Delays::default() });

    let clients = &[0, 1, 2].map(|position| cluster.client(position));
    let put = |number: u64| async move {
        clients[number as usize % clients.len()].kv().put(data.put(number)).await.unwrap();
    };
    count_threads(|| {
        for first in (0..COLD_PUTS).step_by(PUTS_PER_EVICTION as usize) {
            evict(&cluster.nodes);
            let numbers = stream::iter(first..first + PUTS_PER_EVICTION);
            cluster.block_on(numbers.for_each_concurrent(CONCURRENCY, put));
        }
    })
}

fn count_for_scripts(build: &Build) -> u64 {
    let cluster = build.start_cluster_with(enable_redis);
    create_database(&cluster, 0, "--mode linearizable", "--scripts");
    settle(&cluster);

    let mut clients = Vec::from_iter(cluster.nodes.iter().map(|node| RedisClient::select(node, 0)));
    count_threads(|| {
        for number in 0..SCRIPTS as usize {
            let reply = clients[number % 3].call(&["EVAL", SCRIPT, "1", &format!("key{number}")]);
            assert_eq!(reply.text(), "1");
        }
    })
}

fn count_threads(work: impl FnOnce()) -> u64 {
    let read = || {
        let stat = std::fs::read_to_string("/proc/stat").unwrap();
        stat.lines().find_map(|line| line.strip_prefix("processes ")?.parse::<u64>().ok()).unwrap()
    };
    let before = read();
    work();
    read() - before
}
