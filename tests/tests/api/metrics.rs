//! Tests the Prometheus metrics, and checks that the docs, alerts and dashboard refer only to
//! metrics that exist.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use tests::WAIT_TIMEOUT;
use tests::http::send_request;
use tests::process::{Cluster, reserve_address, run_ok, to_string_lossy};
use tests::sources::{read_workspace_file, workspace_root};

/// Scrapes `/metrics` and returns the sample values. Each map key is the exported metric name,
/// including its labels.
fn scrape_metrics(address: &str) -> BTreeMap<String, f64> {
    let answer = send_request(address, "GET", "/metrics", &[], b"");
    assert_eq!(answer.status, 200, "{answer:?}");
    assert!(answer.header("content-type").starts_with("application/openmetrics-text"));
    let page = to_string_lossy(&answer.body);
    assert!(page.ends_with("# EOF\n"), "{page}");
    let lines = page.lines().filter(|line| !line.starts_with('#'));
    let sample = |line: &str| {
        let (name, value) = line.rsplit_once(' ').unwrap();
        (name.to_owned(), value.parse().unwrap())
    };
    lines.map(sample).collect()
}

/// Returns a sample's metric family name, without labels or histogram suffixes.
fn metric_family_name(sample: &str) -> String {
    let name = sample.split('{').next().unwrap();
    let parts = ["_bucket", "_sum", "_count"].into_iter();
    parts.fold(name, |name, part| name.strip_suffix(part).unwrap_or(name)).to_owned()
}

/// Returns the metric family names that appear in `text`. Any word that starts with `kvd_` or
/// `process_` is treated as a metric name.
fn extract_metric_names(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let ours = words.filter(|word| word.starts_with("kvd_") || word.starts_with("process_"));
    ours.map(metric_family_name).collect()
}

#[test]
fn metrics_count_requests_and_label_peers_by_name() {
    let metrics = reserve_address();
    let mut cluster = Cluster::start_with(3, |node| {
        if node.name == "n1" {
            node.env.push(("KVD_METRICS_LISTEN", metrics.clone()));
        }
    });
    for key in ["a", "b", "c"] {
        run_ok(cluster.kvctl_via(0, &["put", key, "v", "--blind"]));
    }
    send_request(&cluster.nodes[0].address, "GET", "/v1/kv/default/a", &[], b"");
    send_request(&cluster.nodes[0].address, "GET", "/v1/kv/nowhere/a", &[], b"");
    cluster.nodes[2].kill();
    tests::eventually("n3 to be down", || {
        let found = scrape_metrics(&metrics);
        (found[r#"kvd_peer_up{peer="n3"}"#] == 0.0).then_some(())
    });
    let found = scrape_metrics(&metrics);
    let requests = |labels: &str| {
        found.get(&format!("kvd_requests_total{{{labels}}}")).copied().unwrap_or(0.0)
    };
    assert_eq!(requests(r#"keyspace="default",kind="put",code="OK""#), 3.0);
    assert_eq!(requests(r#"keyspace="default",kind="get",code="OK""#), 1.0);
    assert_eq!(requests(r#"keyspace="",kind="get",code="KEYSPACE_UNKNOWN""#), 1.0);
    let took = r#"kvd_request_duration_seconds_count{keyspace="default",kind="put"}"#;
    assert_eq!(found[took], 3.0);
    // `histogram_quantile` returns NaN for a histogram that lacks this bucket.
    let all = r#"kvd_request_duration_seconds_bucket{le="+Inf",keyspace="default",kind="put"}"#;
    assert_eq!(found.get(all), Some(&3.0));
    assert!(found[r#"kvd_peer_up{peer="n2"}"#] == 1.0 && found["kvd_log_writes_total"] >= 3.0);
    assert!(found["process_cpu_seconds_total"] > 0.0);
    tests::eventually("the lag to be reported as a lower bound", || {
        let found = scrape_metrics(&metrics);
        (found["kvd_lag_unreported_peers"] == 1.0 && found["kvd_lag_seconds"] == 0.0).then_some(())
    });
    // The metrics port does not serve the key-value API.
    assert_eq!(send_request(&metrics, "GET", "/v1/kv/default/a", &[], b"").status, 404);
    assert_eq!(send_request(&metrics, "GET", "/readyz", &[], b"").status, 200);
    // A peer that connects to the metrics port by mistake is disconnected.
    let mut lost = TcpStream::connect(&metrics).unwrap();
    lost.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    lost.write_all(b"\0kvd link 1\n").unwrap();
    assert_eq!(lost.read(&mut [0]).unwrap(), 0, "the connection must be closed");
}

#[test(quick)]
fn docs_alerts_and_dashboard_match_the_exported_metrics() {
    const REFERENCE: &str = "docs/reference/metrics.md";
    // `docs::references` checks that the page's table lists exactly the exported metrics.
    let page = read_workspace_file(REFERENCE);
    let names = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let exported: BTreeSet<String> = names.flat_map(extract_metric_names).collect();
    for file in [
        REFERENCE,
        "kvd/packaging/monitoring/alerts.yml",
        "kvd/packaging/monitoring/dashboard.json",
    ] {
        let used = extract_metric_names(&read_workspace_file(file));
        assert!(!used.is_empty() && used.is_subset(&exported), "{file}: {:?}", &used - &exported);
    }
}

#[test(needs(PROMTOOL))]
fn prometheus_accepts_the_alert_rules() {
    let rules = workspace_root().join("kvd/packaging/monitoring/alerts.yml");
    let checked = Command::new("promtool").args(["check", "rules"]).arg(rules).output().unwrap();
    assert!(checked.status.success(), "{}", to_string_lossy(&checked.stderr));
}

/// promtool evaluates the rules on simulated time, because this alert takes 36 hours.
#[test(needs(PROMTOOL))]
fn keyspace_without_any_backup_raises_an_alert() {
    let series = |keyspace: &str, values: &str| {
        let series = format!("kvd_keyspace_backup_missing{{job=\"kvd\",keyspace=\"{keyspace}\"}}");
        serde_json::json!({ "series": series, "values": values })
    };
    let alert = serde_json::json!({
        "exp_labels": { "job": "kvd", "keyspace": "never", "severity": "warning", "backup": "missing" },
        "exp_annotations": {
            "summary": "No complete backup of keyspace never has been recorded",
            "description": "kvctl doctor",
        },
    });
    run_rule_test(serde_json::json!({
        "interval": "1h",
        "input_series": [series("never", "1x40"), series("new", "_x30 1x10"), series("late", "1x30 0x10")],
        "alert_rule_test": [
            { "alertname": "KvdBackupOverdue", "eval_time": "35h", "exp_alerts": [] },
            { "alertname": "KvdBackupOverdue", "eval_time": "37h", "exp_alerts": [alert] },
        ],
    }));
}

#[test(needs(PROMTOOL))]
fn backups_in_one_namespace_do_not_silence_another() {
    let series = |namespace: &str, values: &str| {
        let labels = format!("job=\"kvd\",namespace=\"{namespace}\",keyspace=\"default\"");
        serde_json::json!({ "series": format!("kvd_keyspace_backup_timestamp_seconds{{{labels}}}"), "values": values })
    };
    let alert = serde_json::json!({
        "exp_labels": { "job": "kvd", "namespace": "production", "keyspace": "default", "severity": "warning" },
        "exp_annotations": {
            "summary": "The last complete backup of keyspace default is 1d 13h 0m 0s old",
            "description": "kvctl doctor",
        },
    });
    run_rule_test(serde_json::json!({
        "interval": "1h",
        "input_series": [series("production", "0x40"), series("staging", "0+3600x40")],
        "alert_rule_test": [{ "alertname": "KvdBackupOverdue", "eval_time": "37h", "exp_alerts": [alert] }],
    }));
}

#[test(needs(PROMTOOL))]
fn short_lived_certificate_raises_an_alert_only_if_its_renewal_is_overdue() {
    let one_day = |name: &str| serde_json::json!({ "series": format!("{name}{{instance=\"n1\"}}"), "values": "86400x24" });
    let alert = serde_json::json!({
        "exp_labels": { "instance": "n1", "severity": "warning" },
        "exp_annotations": {
            "summary": "The TLS certificate chain of n1 expires in 5h 0m 0s",
            "description": "kvctl certs list",
        },
    });
    run_rule_test(serde_json::json!({
        "interval": "1h",
        "input_series": [one_day("kvd_certificate_expiry_timestamp_seconds"), one_day("kvd_certificate_lifetime_seconds")],
        "alert_rule_test": [
            { "alertname": "KvdCertificateEnds", "eval_time": "17h", "exp_alerts": [] },
            { "alertname": "KvdCertificateEnds", "eval_time": "19h", "exp_alerts": [alert] },
        ],
    }));
}

/// Runs a promtool unit test of the alerting rules.
fn run_rule_test(test: serde_json::Value) {
    tests::promtool::run_rule_test("1h", &test).unwrap_or_else(|output| panic!("{output}"));
}

#[test(needs(PROMTOOL))]
fn condition_alert_names_the_affected_nodes_of_its_own_cluster() {
    let series = |namespace: &str, instance: &str, is_local: bool| {
        let series = format!(
            r#"kvd_condition{{job="kvd",namespace="{namespace}",instance="{instance}",code="DISK_FULL",level="degraded",urgency="critical",local="{is_local}"}}"#
        );
        serde_json::json!({ "series": series, "values": "2x3" })
    };
    let alert = |namespace: &str, summary: &str| {
        serde_json::json!({
            "exp_labels": { "job": "kvd", "namespace": namespace, "code": "DISK_FULL", "severity": "critical" },
            "exp_annotations": {
                "summary": summary,
                "description": "Run kvctl status for the details, and kvctl help DISK_FULL for the remedy.",
            },
        })
    };
    let alerts = [alert("a", "DISK_FULL is active on n1, n3"), alert("b", "DISK_FULL is active")];
    run_rule_test(serde_json::json!({
        "interval": "1h",
        "input_series": [series("a", "n1", true), series("a", "n2", false), series("a", "n3", true), series("b", "n4", false)],
        "alert_rule_test": [{ "alertname": "KvdConditionCritical", "eval_time": "2h", "exp_alerts": alerts }],
    }));
}

/// Without the filters, a panel would add up the nodes of every cluster, or even other programs.
#[test(needs(PROMTOOL))]
fn every_dashboard_query_selects_one_cluster() {
    let dashboard = read_workspace_file("kvd/packaging/monitoring/dashboard.json");
    let dashboard: serde_json::Value = serde_json::from_str(&dashboard).unwrap();
    let variables = dashboard["templating"]["list"].as_array().unwrap();
    assert_eq!(
        Vec::from_iter(variables.iter().map(|it| &it["name"])),
        ["datasource", "job", "namespace"]
    );

    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let queries = Vec::from_iter(targets.map(|target| target["expr"].as_str().unwrap()));
    assert!(queries.len() > 20);
    for query in &queries {
        let selectors = query.matches("kvd_").count() + query.matches("process_").count();
        assert_eq!(
            query.matches(r#"{job="$job",namespace="$namespace""#).count(),
            selectors,
            "{query}"
        );
    }
    // promtool rejects a query that does not parse.
    let tests = queries.iter().map(|query| {
        serde_json::json!({ "expr": query.replace("$__rate_interval", "5m"), "exp_samples": [] })
    });
    run_rule_test(
        serde_json::json!({ "interval": "1h", "promql_expr_test": Vec::from_iter(tests) }),
    );
}
