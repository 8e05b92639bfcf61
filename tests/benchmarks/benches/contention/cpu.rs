//! CPU time per request on uniform keys, with the method of the `peers` benchmark.

use crate::measure::{programs, settle};
use crate::peers::load::{CONCURRENCY, RowStats, connect_etcd, connect_kvd};
use crate::peers::servers::start_etcd;
use tests::process::{Cluster, assign_own_address, run_ok};

pub(crate) fn run(seconds: u64) {
    let etcd = start_etcd().expect("etcd is not installed");
    // Each keyspace has its own cluster, so that no row is charged for the checkpoints of another.
    let cases = programs()
        .into_iter()
        .flat_map(|it| ["sloppy", "linearizable"].map(|mode| (it.clone(), mode)));
    let builds = Vec::from_iter(cases.map(|(program, mode)| {
        let cluster = Cluster::start_with(3, |node| {
            assign_own_address(node);
            node.program = Some(program.clone());
        });
        run_ok(cluster.kvctl(&["keyspaces", "create", mode, "--mode", mode]));
        settle(&cluster);
        (cluster, program.file_name().unwrap().display().to_string(), mode)
    }));
    builds[0].0.block_on(async {
        let mut stores = vec![connect_etcd(&etcd).await];
        for (cluster, name, keyspace) in &builds {
            for use_http in [false, true] {
                stores.push(
                    connect_kvd(cluster, &format!("{name}, {keyspace}"), keyspace, use_http).await,
                );
            }
        }
        for store in &mut stores {
            store.fill().await;
            store.measure(true, CONCURRENCY, &mut RowStats::default()).await; // warm-up
        }
        for verb in ["put", "get"] {
            let mut rows = Vec::from_iter(stores.iter().map(|_| RowStats::default()));
            for _ in 0..seconds {
                for (store, row) in stores.iter_mut().zip(&mut rows) {
                    store.measure(verb == "put", CONCURRENCY, row).await;
                }
            }
            for (store, row) in stores.iter().zip(&rows).skip(1) {
                let (name, cpu_us) = (&store.name, row.cpu_us_per_op());
                let ratio = cpu_us / rows[0].cpu_us_per_op();
                println!("CPU time per {verb}, {name}: {cpu_us:.0} us, {ratio:.2} of etcd");
            }
        }
    });
}
