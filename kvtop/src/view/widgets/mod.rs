//! Reusable components that the screens are built from.

pub(super) mod cells;
pub(super) mod chart;
pub(super) mod chrome;
pub(super) mod columns;
pub(super) mod event_log;
mod header;
pub(super) mod health_summary;
pub(super) mod heatmap;
pub(super) mod key_hints;
pub(super) mod meter;
pub(super) mod page_line;
pub(super) mod pane;
pub(super) mod plan;
pub(super) mod request_rates;
pub(super) mod ring_diagram;
pub(super) mod ring_health;
mod scale;
pub(super) mod status_line;
pub(super) mod status_text;
pub(super) mod table;
pub(super) mod token_strip;
pub(super) mod trends;
pub(super) mod zones;
