//! Measures the CPU time of the nodes (from their metrics) and of this process.

use crate::http::Dial;
use bytes::Bytes;
use futures_util::future::join_all;
use hyper::Method;
use std::time::Instant;

/// The monotonic counter that reports a node's CPU time.
const METRIC: &str = "process_cpu_seconds_total ";

/// A sample of cumulative CPU time in seconds. An entry is `None` if the process did not report it.
#[derive(Clone, Debug)]
pub(super) struct Used {
    at: Instant,
    by_nodes: Vec<Option<f64>>,
    here: Option<f64>,
}

/// The CPU usage of a process between two samples.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Share {
    pub seconds: f64,
    /// Average number of cores in use.
    pub processors: f64,
}

impl Used {
    /// Samples the nodes at these addresses, in order, and this process.
    pub(super) async fn now(dial: &Dial, addresses: &[String]) -> Self {
        let by_nodes = join_all(addresses.iter().map(|address| of_node(dial, address))).await;
        Self { at: Instant::now(), by_nodes, here: of_this_process() }
    }

    /// Returns the CPU usage of each node and of this process since an earlier sample.
    pub(super) fn since(&self, before: &Self) -> (Vec<Option<Share>>, Option<Share>) {
        let wall = (self.at - before.at).as_secs_f64().max(0.001);
        let share = |now: Option<f64>, before: Option<f64>| {
            // A restarted node's counter resets to 0.
            let seconds = now? - before?;
            (seconds >= 0.0).then_some(Share { seconds, processors: seconds / wall })
        };
        let pairs = self.by_nodes.iter().zip(&before.by_nodes);
        (pairs.map(|(now, before)| share(*now, *before)).collect(), share(self.here, before.here))
    }
}

async fn of_node(dial: &Dial, address: &str) -> Option<f64> {
    let mut connection = dial.connect(address).await.ok()?;
    let asked = connection.ask(Method::GET, "/metrics", &[], Bytes::new());
    let answer = tokio::time::timeout(dial.timeout(), asked).await.ok()?.ok()?;
    seconds(std::str::from_utf8(&answer.body).ok()?)
}

fn seconds(metrics: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(METRIC))?.trim().parse().ok()
}

/// Returns the CPU time of this process in seconds.
fn of_this_process() -> Option<f64> {
    proto::env::cpu_time().map(|time| time.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn what_a_node_does_not_say_is_not_made_up() {
        assert_eq!(
            seconds("# TYPE x counter\nprocess_cpu_seconds_total 12.5\n# EOF\n"),
            Some(12.5)
        );
        assert_eq!(seconds("kvd_ready 1\n"), None);
        let at = Instant::now();
        let before = Used { at, by_nodes: vec![Some(1.0), None, Some(5.0)], here: Some(0.0) };
        let by_nodes = vec![Some(3.0), Some(1.0), Some(0.1)];
        let after = Used { at: at + Duration::from_secs(4), by_nodes, here: Some(1.0) };
        let (nodes, here) = after.since(&before);
        assert_eq!(nodes, [Some(Share { seconds: 2.0, processors: 0.5 }), None, None]);
        assert_eq!(here, Some(Share { seconds: 1.0, processors: 0.25 }));
    }
}
