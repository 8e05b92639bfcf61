//! Compares the regions view with the delay, the partition and the writes that the test caused.

use super::Mismatches;
use super::screen::{Expected, Screen};
use std::time::Instant;
use tests::dev::RegionCluster;
use tests::eventually;
use tests::process::run_ok;

const KEYS: usize = 10;
const VALUE_BYTES: usize = 4000;

/// Returns a cell of the matrix of links, whose columns are the regions in alphabetical order.
fn find_link_figure(screen: &Screen, from: &str, to: &str, measure: &str) -> String {
    let pane = screen.pane("Replication between regions");
    let mut block = pane.iter().skip_while(|line| !line.contains(&format!("from {from}")));
    let figures = block.find_map(|line| Some(line.split_once(measure)?.1)).unwrap_or_default();
    let column = ["ap", "eu", "us"].iter().position(|region| *region == to).unwrap();
    let mut cells = figures.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
    cells.nth(column).unwrap_or_default().replace(' ', "")
}

#[test(long)]
fn regions_view_matches_the_delay_and_the_missed_writes() {
    let cluster = RegionCluster::start(&["--region-delay", "40ms"]);
    let capture =
        || Screen::capture_from(&cluster.addresses("eu")[0], cluster.dir(), &["--view", "regions"]);
    cluster.cut_off(&["ap"]);
    eventually("ap to be down", || capture().text.contains("unreachable").then_some(()));

    let before = Instant::now();
    for key in 0..KEYS {
        let put = cluster.kvctl("eu", &["put", &key.to_string()]);
        run_ok(put.stdin(&tests::random_bytes(VALUE_BYTES)));
    }
    let after = Instant::now();

    eventually("the regions view to be true", || {
        let (age_min, screen) = (after.elapsed().as_secs() as f64, capture());
        let mut found = Mismatches::default();
        let regions = screen.table("Regions", "region");
        let nodes_up = Vec::from_iter(
            regions.iter().map(|row| format!("{} {}", row["region"], row["nodes up"])),
        );
        found.compare("nodes up", &nodes_up.join(" "), Expected::text("ap 0/3 eu 3/3 us 3/3"));

        let missed_bytes = (3 * KEYS * VALUE_BYTES) as f64;
        for (from, to, measure, expected) in [
            ("eu", "us", "round trip", Expected::Between(0.040, 0.080)),
            ("us", "eu", "round trip", Expected::Between(0.040, 0.080)),
            ("eu", "ap", "round trip", Expected::text("✖nolink")),
            ("eu", "ap", "lag", Expected::Between(age_min, before.elapsed().as_secs_f64())),
            ("eu", "ap", "backlog", Expected::near(missed_bytes, missed_bytes / 10.0)),
            ("eu", "us", "backlog", Expected::near(0.0, 0.0)),
            ("ap", "eu", "backlog", Expected::text("?")),
        ] {
            let shown = find_link_figure(&screen, from, to, measure);
            found.compare(&format!("{measure} from {from} to {to}"), &shown, expected);
        }
        if !found.0.is_empty() {
            println!("{}\n{:#?}", screen.text, found.0);
        }
        found.0.is_empty().then_some(())
    });
}
