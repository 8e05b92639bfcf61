//! Formats a traffic report as text for kvctl and kvtop. The caller is responsible for layout.

use crate::duration::format_seconds;
use crate::format::{count, key, latency, percent, rate, size_compact};
use crate::v1::TrafficReply;

/// One table of a report. Client-supplied text is escaped.
#[derive(Debug)]
#[non_exhaustive]
pub struct Section {
    /// A description of the rows.
    pub title: &'static str,
    /// The column headers. The last column can be long.
    pub columns: &'static [&'static str],
    /// The cells of each row.
    pub rows: Vec<Vec<String>>,
}

/// Returns the table of clients, followed by the other tables that have rows.
pub fn sections(report: &TrafficReply) -> Vec<Section> {
    let text = |text: &str| if text.is_empty() { "-".into() } else { key(text.as_bytes()) };
    let ago = |ms: u64| format_seconds(ms / 1000);
    let clients = report.clients.iter().map(|it| {
        vec![
            text(&it.client),
            text(&it.keyspace),
            rate(it.requests_per_second),
            size_compact(it.bytes_in_per_second as u64),
            size_compact(it.bytes_out_per_second as u64),
            rate(it.errors_per_second),
            rate(it.throttled_per_second),
        ]
    });
    let rejections = report.redis_rejections.iter().map(|it| {
        vec![
            ago(it.ago_ms),
            count(it.count),
            text(&it.client),
            it.database.to_string(),
            text(&it.message),
        ]
    });
    let hot = report.hot_keys.iter().map(|it| {
        vec![
            text(&it.node),
            percent(it.share_ratio),
            rate(it.requests_per_second),
            text(&it.keyspace),
            key(&it.key),
        ]
    });
    let slow = report.slow_requests.iter().map(|it| {
        let error =
            if it.error.is_empty() { String::new() } else { format!(" ({})", text(&it.error)) };
        vec![
            ago(it.ago_ms),
            latency(it.duration_us),
            text(&it.node),
            text(&it.client),
            text(&it.keyspace),
            format!("{}{error} {}", text(&it.operation), key(&it.key)),
        ]
    });
    let large = report
        .large_keys
        .iter()
        .map(|it| vec![size_compact(it.bytes), text(&it.keyspace), key(&it.key)]);
    let clients = Section {
        title: "Top clients",
        columns: &["CLIENT", "KEYSPACE", "REQ/S", "IN/S", "OUT/S", "ERRORS/S", "THROTTLED/S"],
        rows: clients.collect(),
    };
    let others = [
        Section {
            title: "Rejected Redis commands",
            columns: &["AGE", "COUNT", "CLIENT", "DB", "ERROR"],
            rows: rejections.collect(),
        },
        Section {
            title: "Hot keys (busiest node per key, 30 s average)",
            columns: &["NODE", "SHARE", "REQ/S", "KEYSPACE", "GROUP OR KEY"],
            rows: hot.collect(),
        },
        Section {
            title: "Slow requests",
            columns: &["AGE", "TOOK", "NODE", "CLIENT", "KEYSPACE", "REQUEST"],
            rows: slow.collect(),
        },
        Section {
            title: "Largest values read or written",
            columns: &["SIZE", "KEYSPACE", "KEY"],
            rows: large.collect(),
        },
    ];
    std::iter::once(clients).chain(others.into_iter().filter(|it| !it.rows.is_empty())).collect()
}

/// States how many nodes the report covers, unless it covers all of them.
pub fn describe_coverage(report: &TrafficReply) -> Option<String> {
    (report.nodes_reporting < report.nodes)
        .then(|| format!("the figures cover {} of {} nodes", report.nodes_reporting, report.nodes))
}
