//! Cluster-wide request rates and latencies.

use crate::app::App;
use crate::state::{Cluster, Millis};
use crate::view::number::{UNKNOWN, format_rate_per_s, latency};
use crate::view::text::width;

/// The window over which latency percentiles are computed.
const LATENCY_SPAN: Millis = 10_000;

/// Formats the request rates on one line, such as `get 1.52k/s  put 516/s`. Parts that do not fit
/// in `max_width` columns are omitted.
pub(crate) fn format_summary_line(app: &App, cluster: &Cluster, max_width: usize) -> String {
    let rates = cluster.total_rates().0;
    let scope = if cluster.view.sparse { "this page: " } else { "" };
    let parts = [
        format!("{scope}get {}", format_rate_per_s(rates.map(|r| r.gets))),
        format!("put {}", format_rate_per_s(rates.map(|r| r.puts))),
        format!("fail {}", format_rate_per_s(rates.map(|r| r.failures))),
        format!("p99 get {}", format_latency_quantile(app, cluster, false, 0.99)),
        format!("p99 put {}", format_latency_quantile(app, cluster, true, 0.99)),
    ];
    let mut line = String::new();
    for part in parts {
        let longer = if line.is_empty() { part } else { format!("{line}  {part}") };
        if width(&longer) > max_width {
            break;
        }
        line = longer;
    }
    line
}

/// Returns the `q` quantile of the recent latency of puts or gets, in microseconds.
pub(crate) fn find_latency_quantile(
    app: &App,
    cluster: &Cluster,
    puts: bool,
    q: f64,
) -> Option<u64> {
    cluster.recent_latency(LATENCY_SPAN.max(2 * app.interval), puts, q)
}

pub(crate) fn format_latency_quantile(app: &App, cluster: &Cluster, puts: bool, q: f64) -> String {
    match find_latency_quantile(app, cluster, puts, q) {
        Some(micros) => latency(micros),
        None if cluster.total_rates().0.is_some() => "-".into(),
        None => UNKNOWN.into(),
    }
}
