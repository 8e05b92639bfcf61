//! Draws the CPU time per request as an SVG bar chart.

use crate::measure::Op;

// The background is transparent, so these colors must be readable on both light and dark pages.
const GRAY: &str = "#737c87";
const BLUE: &str = "#2f81f7";

const ROW_HEIGHT: usize = 24;
const LABEL_WIDTH: f64 = 120.0;
const BAR_WIDTH_MAX: f64 = 400.0;

pub(crate) struct Bar {
    pub(crate) op: Op,
    pub(crate) store: String,
    pub(crate) cpu_us: f64,
}

/// Draws one group of bars per operation. All groups use the same scale.
pub(crate) fn render(bars: &[Bar]) -> String {
    let max_us = bars.iter().map(|bar| bar.cpu_us).fold(1.0, f64::max);
    let mut body = String::new();
    let mut y = 0;
    for (op, name) in [(Op::Put, "put"), (Op::Get, "get")] {
        y += ROW_HEIGHT;
        body += &format!("<text y='{y}' font-weight='bold'>CPU time per {name}</text>\n");
        for Bar { store, cpu_us, .. } in bars.iter().filter(|bar| bar.op == op) {
            y += ROW_HEIGHT;
            let label = store.replace('&', "&amp;").replace('<', "&lt;");
            let color = if store.starts_with("kvd") { BLUE } else { GRAY };
            let width = BAR_WIDTH_MAX * cpu_us / max_us;
            body += &format!(
                "<text y='{y}'>{label}</text>\n\
                 <rect x='{LABEL_WIDTH}' y='{}' width='{width:.0}' height='16' fill='{color}'/>\n\
                 <text x='{:.0}' y='{y}'>{cpu_us:.0} µs</text>\n",
                y - 13,
                LABEL_WIDTH + width + 8.0,
            );
        }
        y += ROW_HEIGHT / 2;
    }
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='600' height='{y}' viewBox='0 0 600 {y}' \
         role='img' font-family='sans-serif' font-size='14' fill='{GRAY}'>\n\
         <title>CPU time per request, summed over all servers</title>\n{body}</svg>\n"
    )
}
