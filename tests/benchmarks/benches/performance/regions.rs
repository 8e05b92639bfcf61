//! Measures the latency of each consistency level in clusters that differ only in the delay between
//! their regions.

use crate::measure::{VALUE_BYTES, print_header, round_count};
use crate::open_loop::{Latencies, Schedule};
use proto::client::Client;
use proto::v1::{Consistency, GetRequest, PutRequest};
use std::time::Duration;
use tests::WAIT_TIMEOUT;
use tests::dev::RegionCluster;

const ROUND_TRIPS: [&str; 2] = ["0ms", "150ms"];
const ROUND: Schedule =
    Schedule { warm_up: Duration::from_millis(200), measured: Duration::from_secs(1) };

#[derive(Clone, Copy)]
enum Request {
    Put(Consistency),
    Get(Consistency),
}

const REQUESTS: [(&str, Request); 4] = [
    ("`local` put", Request::Put(Consistency::Local)),
    ("`local` get", Request::Get(Consistency::Local)),
    ("`each` put", Request::Put(Consistency::Each)),
    ("`each` get", Request::Get(Consistency::Each)),
];

pub(crate) fn run() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let clusters = ROUND_TRIPS.map(|delay| RegionCluster::start(&["--region-delay", delay]));
    let clients = clusters.each_ref().map(|cluster| {
        runtime.block_on(Client::connect(&cluster.addresses("eu"), WAIT_TIMEOUT)).unwrap()
    });
    print_header("Request | Failures | No delay | 150 ms round trip");
    for (label, request) in REQUESTS {
        let mut latencies = [(); 2].map(|()| Latencies::default());
        for round in 0..round_count() {
            for (client, latencies) in clients.iter().zip(&mut latencies) {
                let send =
                    |number| runtime.block_on(request.send(client, format!("{round}-{number}")));
                latencies.extend(ROUND.run(|| send));
            }
        }
        let failures: usize = latencies.iter().map(|cluster| cluster.failures).sum();
        let [near, far] = latencies.map(|cluster| {
            format!("{:.1} / {:.0} ms", cluster.quantile_ms(0.5), cluster.quantile_ms(0.99))
        });
        println!("| {label} | {failures} | {near} | {far} |");
    }
}

impl Request {
    /// Returns whether the request succeeded. A get must find the value of the earlier put.
    async fn send(self, client: &Client, name: String) -> bool {
        let (Self::Put(level) | Self::Get(level)) = self;
        let (key, consistency) = (format!("{level:?}-{name}").into(), level.into());
        match self {
            Self::Put(_) => {
                let value = tests::random_bytes(VALUE_BYTES).into();
                let put = PutRequest { key, value, consistency, ..Default::default() };
                client.kv().put(put).await.is_ok()
            }
            Self::Get(_) => {
                let get = GetRequest { key, consistency, ..Default::default() };
                client.kv().get(get).await.is_ok_and(|reply| reply.get_ref().siblings.len() == 1)
            }
        }
    }
}
