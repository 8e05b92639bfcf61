//! A Prometheus server that scrapes a test cluster and evaluates the supplied alerting rules.

use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tests::process::{Cluster, reserve_address};
use tests::requirements::{Requirement, require_optional_tool};
use tests::sources::workspace_root;
use tests::{WAIT_TIMEOUT, eventually, select_size};

pub(super) const PROMETHEUS: Requirement =
    Requirement { name: "a Prometheus server", probe: || require_optional_tool("prometheus") };

pub(super) const RULES: &str = "kvd/packaging/monitoring/alerts.yml";

/// The time limit for an alert to fire. It exceeds the longest `for` duration in the rules.
const FIRING_TIMEOUT: Duration = Duration::from_secs(40 * 60);

/// A running server, which is killed on drop.
pub(super) struct Prometheus {
    child: Child,
    address: String,
    targets: usize,
    dir: TempDir,
}

impl Prometheus {
    /// Starts to scrape every node, and waits until no alert is active.
    pub(super) fn watch(cluster: &Cluster) -> Self {
        let targets = Vec::from_iter(cluster.nodes.iter().map(|it| it.address.clone()));
        Self::watch_targets(&targets)
    }

    /// Starts to scrape `targets`, and waits until no alert is active.
    pub(super) fn watch_targets(targets: &[String]) -> Self {
        PROMETHEUS.assert_declared();
        let (dir, address) = (tempfile::tempdir().unwrap(), reserve_address());
        // JSON is a subset of YAML.
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "500ms" },
            "rule_files": [workspace_root().join(RULES)],
            "scrape_configs": [{ "job_name": "kvd", "static_configs": [{ "targets": targets }] }],
        });
        fs::write(dir.path().join("config.yml"), config.to_string()).unwrap();
        let child = Command::new("prometheus")
            .args(["--config.file=config.yml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(dir.path())
            .stdin(Stdio::null())
            .stderr(File::create(dir.path().join("log")).unwrap())
            .spawn()
            .unwrap();
        let mut server = Self { child, address, targets: targets.len(), dir };
        eventually("Prometheus to start", || {
            let log = fs::read_to_string(server.dir.path().join("log")).unwrap();
            assert!(server.child.try_wait().unwrap().is_none(), "{log}");
            server.get("alerts")
        });
        server.wait_until_quiet();
        server
    }

    /// Waits until every target has been scraped twice, and no alert is active.
    pub(super) fn wait_until_quiet(&self) {
        eventually("every target to be scraped and no alert to be active", || {
            let scraped = self.get("query?query=sum_over_time(up%5B10s%5D)%3E=2")?;
            let is_scraped = scraped["result"].as_array()?.len() == self.targets;
            let is_ignored = |alert: &Value| {
                // A new cluster has 36 hours to make its first backup.
                (alert["labels"]["backup"] == "missing" && alert["state"] == "pending")
                    // The test machine's disk may be nearly full.
                    || alert["labels"]["code"] == "DISK_FILLING"
            };
            (is_scraped && self.get("alerts")?["alerts"].as_array()?.iter().all(is_ignored))
                .then_some(())
        });
    }

    /// Waits for the alerts in `expected`, each of which is given as its name and a part of its
    /// summary.
    pub(super) fn expect(&self, expected: &[(&str, &str)]) {
        self.expect_during(expected, || {});
    }

    /// Waits like [`Self::expect`], and calls `fault` repeatedly in the meantime. An alert must be
    /// pending or firing. At full size, it must outlast its `for` duration and be firing.
    pub(super) fn expect_during(&self, expected: &[(&str, &str)], mut fault: impl FnMut()) {
        let (states, timeout) =
            select_size((&["pending", "firing"][..], WAIT_TIMEOUT), (&["firing"], FIRING_TIMEOUT));
        let (started, mut missing) = (Instant::now(), expected.to_vec());
        while !missing.is_empty() {
            fault();
            let active = self.get("alerts").expect("Prometheus responds")["alerts"].take();
            missing.retain(|(name, summary)| {
                !active.as_array().unwrap().iter().any(|alert| {
                    alert["labels"]["alertname"] == *name
                        && states.iter().any(|state| alert["state"] == *state)
                        && alert["annotations"]["summary"].as_str().unwrap().contains(summary)
                })
            });
            assert!(started.elapsed() < timeout, "{missing:?} are not among {active:#}");
            std::thread::sleep(Duration::from_millis(200)); // the polling interval
        }
    }

    /// Returns the `data` field of an API response, or `None` if the server is not ready.
    fn get(&self, path: &str) -> Option<Value> {
        let mut stream = TcpStream::connect(&self.address).ok()?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        // HTTP/1.0 avoids chunked responses.
        stream.write_all(format!("GET /api/v1/{path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let body: Value = serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()?;
        body.get("data").cloned()
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.child.kill(); // the process may already have exited
        let _ = self.child.wait();
    }
}
