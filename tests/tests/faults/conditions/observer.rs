//! Looks for a condition in every tool that must show it.

use kvd_conditions::{Alert, Kind};
use serde_json::{Value, json};
use std::process::Command;
use std::time::Instant;
use tests::http::send_request;
use tests::process::{Cluster, Node, binary_path, client_tls_files, run, to_string_lossy};
use tests::promtool::run_rule_test;
use tests::{WAIT_TIMEOUT, eventually};

/// The expected result of provoking a condition.
pub(super) struct Expected<'a> {
    pub(super) kind: Kind,
    /// One of the condition's subjects, or an empty string if it applies to the whole cluster.
    pub(super) subject: &'a str,
    /// The cluster's level.
    pub(super) level: &'a str,
    /// The nodes that are safe to stop.
    pub(super) safe: &'a [&'a str],
}

/// The tools, connected to one node.
pub(super) struct Observer<'a> {
    cluster: &'a Cluster,
    via: usize,
}

pub(super) fn observe(cluster: &Cluster, via: usize) -> Observer<'_> {
    Observer { cluster, via }
}

/// Returns an error with the formatted arguments unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $($format:tt)*) => {
        if !$holds {
            return Err(format!($($format)*));
        }
    };
}

impl Observer<'_> {
    /// Waits until every tool shows the condition, and returns its JSON form.
    pub(super) fn expect(&self, kind: Kind, subject: &str, level: &str, safe: &[&str]) -> Value {
        let expected = Expected { kind, subject, level, safe };
        let started = Instant::now();
        eventually(kind.code(), || match self.find(&expected) {
            Ok(condition) => Some(condition),
            Err(problem) => {
                assert!(started.elapsed() < WAIT_TIMEOUT / 4 * 3, "{}: {problem}", kind.code());
                None
            }
        })
    }

    /// Waits until the status no longer lists the condition.
    pub(super) fn expect_cleared(&self, kind: Kind) {
        eventually(&format!("{} to clear", kind.code()), || {
            let status = self.json(&["status"]).ok()?;
            find_code(&status["conditions"], kind.code()).is_err().then_some(())
        });
    }

    /// Checks the condition of a node that has no cluster, and therefore rejects `kvctl status`.
    pub(super) fn expect_without_cluster(&self, kind: Kind, level: &str) {
        eventually(kind.code(), || self.check_metrics(kind).ok());
        self.check_kvtop(kind, level).unwrap();
        self.check_alert(kind).unwrap();
        let check =
            run(self.cluster.kvctl_via(self.via, &["check", "--require", "safe-to-stop:n1"]));
        assert!(
            to_string_lossy(&check.stderr).contains("does not belong to a cluster"),
            "{check:?}"
        );
    }

    pub(super) fn json(&self, args: &[&str]) -> Result<Value, String> {
        let output = run(self.cluster.kvctl_via(self.via, &[args, &["-o", "json"]].concat()));
        let mut document: Value =
            serde_json::from_slice(&output.stdout).map_err(|_| format!("{args:?}: {output:?}"))?;
        Ok(document["data"].take())
    }

    fn find(&self, expected: &Expected<'_>) -> Result<Value, String> {
        let condition = self.check_status(expected)?;
        self.check_metrics(expected.kind)?;
        self.check_unhealthy_nodes(expected, &condition)?;
        self.check_rules(expected)?;
        self.check_kvtop(expected.kind, expected.level)?;
        self.check_alert(expected.kind)?;
        Ok(condition)
    }

    fn check_status(
        &self,
        &Expected { kind, subject, level, safe }: &Expected<'_>,
    ) -> Result<Value, String> {
        let status = self.json(&["status"])?;
        let condition = find_code(&status["conditions"], kind.code())?;
        let subjects = condition["subjects"].as_array().unwrap();
        ensure!(subjects.iter().any(|it| it == subject) || subject.is_empty(), "{condition:#}");
        ensure!(condition["since"].is_string() || kind == Kind::NodeHeld, "{condition:#}");
        ensure!(status["verdict"]["level"] == level, "{:#}", status["conditions"]);
        let nodes = status["nodes"].as_array().unwrap().iter();
        let shown =
            nodes.filter(|node| node["safe_to_stop"]["ok"] == true).map(|node| &node["name"]);
        let shown = Vec::from_iter(shown);
        ensure!(shown == safe, "safe to stop: {shown:?}, with {:#}", status["conditions"]);

        let text = to_string_lossy(&run(self.cluster.kvctl_via(self.via, &["status"])).stdout);
        ensure!(has_own_line(&text, kind.code()), "{text}");
        Ok(condition)
    }

    fn check_unhealthy_nodes(
        &self,
        expected: &Expected<'_>,
        condition: &Value,
    ) -> Result<(), String> {
        if condition["subject_kind"] != "node" || condition["level"] == "notice" {
            return Ok(());
        }
        let nodes = self.json(&["nodes", "list", "--unhealthy"])?;
        let node = nodes.as_array().unwrap().iter().find(|node| node["name"] == expected.subject);
        let codes = node.and_then(|node| node["conditions"].as_array());
        ensure!(codes.is_some_and(|it| it.contains(&condition["code"])), "unhealthy: {nodes:#}");
        Ok(())
    }

    /// `check` must agree with the status about the health and about every node that is up.
    fn check_rules(&self, expected: &Expected<'_>) -> Result<(), String> {
        let status = self.json(&["status"])?;
        let up = status["nodes"].as_array().unwrap().iter().filter(|node| node["state"] == "up");
        let up = Vec::from_iter(up.map(|node| node["name"].as_str().unwrap()));
        let rules = String::from_iter(up.iter().map(|name| format!(",safe-to-stop:{name}")));
        let report = self.json(&["check", "--require", &format!("healthy{rules}")])?;
        let results =
            Vec::from_iter(report["rules"].as_array().unwrap().iter().map(|it| it["ok"] == true));
        ensure!(results[0] == (expected.level == "ok"), "{report:#}");
        ensure!(
            up.iter().map(|it| expected.safe.contains(it)).eq(results[1..].iter().copied()),
            "{report:#}"
        );
        Ok(())
    }

    fn check_kvtop(&self, kind: Kind, level: &str) -> Result<(), String> {
        let frame = self.run_kvtop(&["-o", "json"]);
        let frame: Value = serde_json::from_str(&frame).map_err(|_| frame)?;
        find_code(&frame["conditions"], kind.code())?;
        ensure!(frame["verdict"]["level"] == level.to_uppercase(), "kvtop: {:#}", frame["verdict"]);
        let text = self.run_kvtop(&["--view", "nodes", "--size", "120x40"]);
        ensure!(has_own_line(&text, kind.code()), "{text}");
        Ok(())
    }

    pub(super) fn run_kvtop(&self, args: &[&str]) -> String {
        let node = &self.cluster.nodes[self.via];
        let mut kvtop = Command::new(binary_path("kvtop"));
        kvtop.env_clear().env("HOME", self.cluster.dir()).env("LANG", "C.UTF-8");
        kvtop.args([
            "--endpoint",
            &node.address,
            "--once",
            "--interval",
            "250ms",
            "--for",
            "250ms",
        ]);
        if find_setting(node, "KVD_TLS_CA").is_some() {
            let files = client_tls_files(&self.cluster.dir().join("certs"), "admin");
            for (flag, file) in
                [("--tls-ca", files.ca), ("--tls-cert", files.cert), ("--tls-key", files.key)]
            {
                kvtop.arg(flag).arg(file.unwrap());
            }
        }
        let output = kvtop.args(args).output().unwrap();
        to_string_lossy(&[output.stdout, output.stderr].concat())
    }

    /// Returns the samples of the connected node, without histograms.
    fn scrape(&self) -> Vec<String> {
        let node = &self.cluster.nodes[self.via];
        let address = find_setting(node, "KVD_METRICS_LISTEN").unwrap_or(&node.address);
        let page = to_string_lossy(&send_request(address, "GET", "/metrics", &[], b"").body);
        let samples =
            page.lines().filter(|line| line.starts_with("kvd_") && !line.contains("_bucket{"));
        samples.map(str::to_owned).collect()
    }

    fn check_metrics(&self, kind: Kind) -> Result<(), String> {
        let mut samples = self.scrape();
        samples.retain(|sample| sample.starts_with("kvd_condition{"));
        let label = format!("code=\"{}\"", kind.code());
        ensure!(samples.iter().any(|sample| sample.contains(&label)), "metrics: {samples:#?}");
        Ok(())
    }

    /// Checks that the kind's rule fires if the node keeps exporting its current metrics.
    fn check_alert(&self, kind: Kind) -> Result<(), String> {
        let (alert, code) = (kind.definition().alert, kind.code());
        let (selector, count) = match alert {
            Alert::None => (format!("code=\"{code}\""), 0),
            Alert::Rule(name) => (format!("alertname=\"{name}\""), 1),
            _ => (format!("alertname=\"{}\",code=\"{code}\"", alert.rule().unwrap()), 1),
        };
        let series = self.scrape().into_iter().map(|sample| {
            let (name, value) = sample.rsplit_once(' ').unwrap();
            let mut value: f64 = value.parse().unwrap();
            // promtool's clock starts at the epoch.
            if name.contains("_timestamp_seconds") {
                value -= tests::time::now_ms() as f64 / 1e3;
            }
            let (name, labels) = name.split_once('{').unwrap_or((name, "}"));
            let series = format!("{name}{{job=\"kvd\",instance=\"node\",{labels}");
            json!({ "series": series, "values": format!("{value}+0x40") })
        });
        let firing = format!("max(ALERTS{{alertstate=\"firing\",{selector}}}) or vector(0)");
        let expected = [json!({ "labels": "{}", "value": count })];
        run_rule_test(
            "1m",
            &json!({
                "interval": "1m",
                "input_series": Vec::from_iter(series),
                "promql_expr_test": [{ "expr": firing, "eval_time": "35m", "exp_samples": expected }],
            }),
        )
    }
}

fn find_setting<'a>(node: &'a Node, name: &str) -> Option<&'a String> {
    node.env.iter().find(|(key, _)| *key == name).map(|(_, value)| value)
}

fn find_code(conditions: &Value, code: &str) -> Result<Value, String> {
    let found = conditions.as_array().into_iter().flatten().find(|it| it["code"] == code);
    found.cloned().ok_or_else(|| format!("not among {conditions:#}"))
}

/// Returns whether a line starts with a symbol and the code.
fn has_own_line(text: &str, code: &str) -> bool {
    text.lines().any(|line| line.split_whitespace().nth(1) == Some(code))
}
