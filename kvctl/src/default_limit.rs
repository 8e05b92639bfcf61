//! Decides whether a listing has a default limit.

use crate::config::Settings;
use crate::output::Detail;

/// Returns `rows` if the output is a table on a screen. All other output is unlimited by default,
/// because a program would mistake the first rows for the whole listing.
pub(crate) fn default_limit(settings: &Settings, rows: u32) -> Option<u32> {
    let is_table = Detail::of(settings) != Detail::Exact;
    (is_table && settings.is_on_screen).then_some(rows)
}
