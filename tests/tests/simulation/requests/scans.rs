//! Tests scans over many small partitions.

use crate::simulation::{Simulation, ip_of};
use bytes::Bytes;
use proto::token::Token;
use proto::v1::{PutRequest, ScanRequest};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::time;

const NODES: usize = 12;
const ROUND_TRIP: Duration = Duration::from_millis(20);

/// Follows the cursors to the end of the scan, and returns the keys of each page.
fn scan_pages(simulation: &Simulation, mut request: ScanRequest) -> Vec<Vec<Bytes>> {
    let (mut kv, mut pages) = (simulation.client(0).kv(), Vec::new());
    loop {
        let page = simulation.block_on(kv.scan(request.clone())).unwrap().into_inner();
        assert!(page.complete, "{:?}", page.missing);
        pages.push(page.items.into_iter().map(|item| item.key).collect());
        if page.next.is_empty() {
            return pages;
        }
        assert!(page.next > request.cursor, "every page must advance the cursor");
        request.cursor = page.next;
    }
}

#[test]
fn scan_prefetches_small_partitions() {
    let mut simulation = Simulation::start(NODES, choose_test_seed(), &[]);
    simulation.wait_until_settled();
    let mut keys: Vec<Bytes> = (0..400).map(|number| format!("key{number}").into()).collect();
    keys.sort_by_key(|key| Token::of(key));
    let mut kv = simulation.client(0).kv();
    for (index, key) in keys.iter().enumerate() {
        // One value exceeds the size limit of a prefetch.
        let value = vec![7_u8; if index == 200 { 300 << 10 } else { 1 }].into();
        let put = PutRequest { key: key.clone(), value, ..Default::default() };
        simulation.block_on(kv.put(put)).unwrap();
    }
    (1..NODES).for_each(|peer| simulation.network.delay(ip_of(0), ip_of(peer), ROUND_TRIP));

    // About 200 partitions contain keys, and a serial scan needs a round trip for each.
    let all = ScanRequest { limit: 1024, timeout_ms: 20_000, ..Default::default() };
    let began = time::now();
    assert_eq!(scan_pages(&simulation, all.clone()).concat(), keys);
    let elapsed = time::now() - began;
    assert!(elapsed < 120 * ROUND_TRIP, "{elapsed:?}");

    // No key matches and the timeout is too short for the ring, so the pages only carry cursors.
    let none = ScanRequest { prefix: "other".into(), timeout_ms: 400, ..all.clone() };
    let pages = scan_pages(&simulation, none);
    assert!(pages.len() > 1 && pages.concat().is_empty(), "{pages:?}");

    simulation.network.heal();
    simulation.crash(5);
    simulation.wait_until_connected();
    let pages = scan_pages(&simulation, ScanRequest { limit: 37, ..all });
    assert_eq!(pages, keys.chunks(37).collect::<Vec<_>>());
}
