//! Measures the CPU time of the nodes (from their metrics) and of this process.

use crate::http::HttpDialer;
use bytes::Bytes;
use futures_util::future::join_all;
use hyper::Method;
use std::time::Instant;

/// Name of the Prometheus counter that reports a node's CPU time.
const METRIC: &str = "process_cpu_seconds_total ";

/// A snapshot of the cumulative CPU time, in seconds, of kvctl and of each node. An entry is `None`
/// if that process's CPU time is unavailable.
#[derive(Clone, Debug)]
pub(super) struct CpuSample {
    at: Instant,
    by_nodes: Vec<Option<f64>>,
    local: Option<f64>,
}

/// The CPU usage of a process between two samples.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct CpuUsage {
    pub seconds: f64,
    /// Average number of cores in use.
    pub processors: f64,
}

impl CpuSample {
    /// Samples the CPU time of this process and of each node in `addresses`. The node samples are
    /// in the same order as `addresses`.
    pub(super) async fn collect(dial: &HttpDialer, addresses: &[String]) -> Self {
        let by_nodes =
            join_all(addresses.iter().map(|address| fetch_node_cpu_seconds(dial, address))).await;
        Self { at: Instant::now(), by_nodes, local: read_local_cpu_seconds() }
    }

    /// Returns the CPU usage of each node and of this process since an earlier sample.
    pub(super) fn usage_since(&self, before: &Self) -> (Vec<Option<CpuUsage>>, Option<CpuUsage>) {
        let wall = (self.at - before.at).as_secs_f64().max(0.001);
        let share = |now: Option<f64>, before: Option<f64>| {
            // A restarted node's counter resets to 0.
            let seconds = now? - before?;
            (seconds >= 0.0).then_some(CpuUsage { seconds, processors: seconds / wall })
        };
        let pairs = self.by_nodes.iter().zip(&before.by_nodes);
        (pairs.map(|(now, before)| share(*now, *before)).collect(), share(self.local, before.local))
    }
}

async fn fetch_node_cpu_seconds(dial: &HttpDialer, address: &str) -> Option<f64> {
    let mut connection = dial.connect(address).await.ok()?;
    let request = connection.send(Method::GET, "/metrics", &[], Bytes::new());
    let response = tokio::time::timeout(dial.timeout(), request).await.ok()?.ok()?;
    parse_cpu_seconds(std::str::from_utf8(&response.body).ok()?)
}

fn parse_cpu_seconds(metrics: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(METRIC))?.trim().parse().ok()
}

/// Returns the CPU time of this process in seconds.
fn read_local_cpu_seconds() -> Option<f64> {
    proto::env::cpu_time().map(|time| time.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn missing_or_reset_cpu_metric_yields_no_usage() {
        assert_eq!(
            parse_cpu_seconds("# TYPE x counter\nprocess_cpu_seconds_total 12.5\n# EOF\n"),
            Some(12.5)
        );
        assert_eq!(parse_cpu_seconds("kvd_ready 1\n"), None);
        let at = Instant::now();
        let before = CpuSample { at, by_nodes: vec![Some(1.0), None, Some(5.0)], local: Some(0.0) };
        let by_nodes = vec![Some(3.0), Some(1.0), Some(0.1)];
        let after = CpuSample { at: at + Duration::from_secs(4), by_nodes, local: Some(1.0) };
        let (nodes, here) = after.usage_since(&before);
        assert_eq!(nodes, [Some(CpuUsage { seconds: 2.0, processors: 0.5 }), None, None]);
        assert_eq!(here, Some(CpuUsage { seconds: 1.0, processors: 0.25 }));
    }
}
