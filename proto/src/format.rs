//! Human-readable formatting of sizes, counts, rates and times, and hexadecimal encoding.

use crate::v1::{Keyspace, KeyspaceUsage, KeyspaceView};

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

const SIZE_UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

/// Threshold at which a size is displayed in the next larger unit. With one decimal place, values
/// above the threshold would round to 1024.0.
const ROLLOVER: f64 = 1023.95;

/// Threshold at which the compact size format, which rounds large values to whole numbers, uses the
/// next larger unit.
const COMPACT_ROLLOVER: f64 = 1023.5;

/// Formats a byte count in binary units, such as `412 B` or `51.2 MiB`.
pub fn size(bytes: u64) -> String {
    match select_size_unit(bytes, ROLLOVER) {
        ("B", _) => format!("{bytes} B"),
        (unit, scale) => format!("{:.1} {unit}", bytes as f64 / scale),
    }
}

/// Formats a byte count for a narrow column, such as `412B`, `4.1GiB` or `51MiB`.
pub fn size_compact(bytes: u64) -> String {
    let (unit, scale) = select_size_unit(bytes, COMPACT_ROLLOVER);
    let value = bytes as f64 / scale;
    let decimals = usize::from(unit != "B" && value < 9.95);
    format!("{value:.decimals$}{unit}")
}

/// Formats completed and total bytes in the same unit, such as `57.1/91.6 GiB`.
pub fn size_progress(done: u64, total: u64) -> String {
    format_byte_progress(done, total, ROLLOVER, " ")
}

/// Formats completed and total bytes for a narrow column, such as `57.1/91.6GiB`.
pub fn size_progress_compact(done: u64, total: u64) -> String {
    format_byte_progress(done, total, COMPACT_ROLLOVER, "")
}

/// Formats a keyspace's rate limit, where 0 means no limit.
pub fn rate_limit(per_second: u32) -> String {
    if per_second == 0 { "none".into() } else { format!("{per_second}/s") }
}

/// Formats a keyspace's size limit without rounding, where 0 means no limit.
pub fn size_limit(bytes: u64) -> String {
    let binary = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let decimal = [("TB", 4), ("GB", 3), ("MB", 2), ("KB", 1)]
        .map(|(unit, power)| (unit, 1000_u64.pow(power)));
    let units = binary.into_iter().chain(decimal).filter(|(_, scale)| bytes.is_multiple_of(*scale));
    let (unit, scale) = units.max_by_key(|(_, scale)| *scale).unwrap_or(("B", 1));
    if bytes == 0 { "none".into() } else { format!("{}{unit}", bytes / scale) }
}

/// Formats a keyspace's limits and their state, such as `100/s, 1GiB (full)`. The result is empty if
/// the keyspace has no limits.
pub fn limits(keyspace: &Keyspace, usage: Option<&KeyspaceUsage>) -> String {
    let throttled = if usage.is_some_and(|it| it.is_throttled) { " (throttled)" } else { "" };
    let full = if usage.is_some_and(|it| it.is_full) { " (full)" } else { "" };
    let rate = (keyspace.rate_max > 0).then(|| rate_limit(keyspace.rate_max) + throttled);
    let size = (keyspace.size_max_bytes > 0).then(|| size_limit(keyspace.size_max_bytes) + full);
    Vec::from_iter(rate.into_iter().chain(size)).join(", ")
}

/// Formats the age of a keyspace's last backup and the client that reported it, as in `5h ago by cron`.
/// Returns an empty string if no backup is recorded.
pub fn last_backup(view: &KeyspaceView, now_ms: u64) -> String {
    let age = crate::duration::format_coarse(now_ms.saturating_sub(view.backup_at_ms) / 1000);
    match (view.backup_at_ms, view.backup_by.as_str()) {
        (0, _) => String::new(),
        (_, "") => format!("{age} ago"),
        (_, client) => format!("{age} ago by {client}"),
    }
}

/// Formats a count followed by a singular or plural noun, such as `1 partition` or `2 partitions`.
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a count for a narrow column: `812`, `18.2k`.
pub fn count(count: u64) -> String {
    if count < 10_000 { count.to_string() } else { rate(count as f64) }
}

/// Formats a rate without its unit: `0`, `3.1`, `124`, `1.52k`.
pub fn rate(per_second: f64) -> String {
    match per_second {
        r if r <= 0.0 => "0".into(),
        r if r < 0.05 => "<0.1".into(),
        r if r < 9.95 => format!("{r:.1}"),
        r if r < 999.5 => format!("{r:.0}"),
        r if r < 999_500.0 => format_three_significant_digits(r / 1e3, "k"),
        r if r < 999_500_000.0 => format_three_significant_digits(r / 1e6, "M"),
        r => format_three_significant_digits(r / 1e9, "G"),
    }
}

/// Formats a ratio as a percentage with one decimal: `8.3%`.
pub fn percent(ratio: f64) -> String {
    format!("{:.1}%", ratio * 100.0)
}

/// Formats a share of the ring as a percentage. Below 1%, it keeps two significant digits, because
/// every node of a large cluster has a small share.
pub fn share_percent(ratio: f64) -> String {
    let leading_zeros = [1e-2, 1e-3, 1e-4].iter().filter(|limit| ratio > 0.0 && ratio < **limit);
    format!("{:.*}%", 1 + leading_zeros.count(), ratio * 100.0)
}

/// Formats a latency: `80us`, `0.42ms`, `4.1ms`, `412ms`, `1.2s`.
pub fn latency(micros: u64) -> String {
    match micros {
        0..100 => format!("{micros}us"),
        100..995 => format!("{:.2}ms", micros as f64 / 1e3),
        995..9_950 => format!("{:.1}ms", micros as f64 / 1e3),
        9_950..999_500 => format!("{:.0}ms", micros as f64 / 1e3),
        _ => format!("{:.1}s", micros as f64 / 1e6),
    }
}

/// Formats the time of day in UTC: `14:02:07`.
pub fn clock(unix_ms: u64) -> String {
    let seconds = unix_ms / 1000 % 86_400;
    format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// Formats a key for display. Non-printable bytes become `\xNN`, and a backslash becomes `\\`.
pub fn key(key: &[u8]) -> String {
    let mut output = String::with_capacity(key.len());
    let escape = |byte: u8| format!("\\x{byte:02x}");
    for chunk in key.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => output.push_str("\\\\"),
                c if c.is_control() => {
                    output.extend(c.encode_utf8(&mut [0; 4]).bytes().map(escape))
                }
                c => output.push(c),
            }
        }
        output.extend(chunk.invalid().iter().copied().map(escape));
    }
    output
}

/// Encodes bytes as lowercase hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Decodes uppercase or lowercase hexadecimal text. Returns `None` if the text is invalid.
pub fn from_hex(text: &[u8]) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text).ok()
}

/// Selects the smallest unit (B, KiB, MiB and so on) in which `bytes` is less than `rollover`.
/// Returns the unit's name and its size in bytes.
fn select_size_unit(bytes: u64, rollover: f64) -> (&'static str, f64) {
    let (mut unit, mut scale) = (0, 1.0);
    while bytes as f64 / scale >= rollover && unit + 1 < SIZE_UNITS.len() {
        (unit, scale) = (unit + 1, scale * 1024.0);
    }
    (SIZE_UNITS[unit], scale)
}

fn format_byte_progress(done: u64, total: u64, rollover: f64, gap: &str) -> String {
    match select_size_unit(total.max(done), rollover) {
        ("B", _) => format!("{done}/{total}{gap}B"),
        (unit, scale) => {
            format!("{:.1}/{:.1}{gap}{unit}", done as f64 / scale, total as f64 / scale)
        }
    }
}

fn format_three_significant_digits(value: f64, unit: &str) -> String {
    match value {
        v if v < 9.995 => format!("{v:.2}{unit}"),
        v if v < 99.95 => format!("{v:.1}{unit}"),
        v => format!("{v:.0}{unit}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_shares_keep_two_significant_digits() {
        let shares = [0.0, 0.083, 0.001_23, 0.000_05].map(share_percent);
        assert_eq!(shares, ["0.0%", "8.3%", "0.12%", "0.0050%"]);
    }

    #[test]
    fn sizes_use_the_largest_fitting_unit() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (53_687_091, "51.2 MiB"),
            (1024 * 1024 - 1, "1.0 MiB"),
            (u64::MAX, "16.0 EiB"),
        ] {
            assert_eq!(size(bytes), text);
        }
    }

    #[test]
    fn progress_uses_one_unit_for_both_sizes() {
        assert_eq!(size_progress(57 << 30, 91 << 30), "57.0/91.0 GiB");
        assert_eq!(size_progress(1 << 20, 2 << 30), "0.0/2.0 GiB");
        assert_eq!(size_progress(3, 1000), "3/1000 B");
        assert_eq!(size_progress(0, 0), "0/0 B");
    }

    #[test]
    fn formatted_rates_are_short_at_any_magnitude() {
        let cases = [
            (0.0, "0"),
            (0.01, "<0.1"),
            (3.12, "3.1"),
            (9.96, "10"),
            (124.4, "124"),
            (999.6, "1.00k"),
            (1_520.0, "1.52k"),
            (15_230.0, "15.2k"),
            (152_300.0, "152k"),
            (1.5e6, "1.50M"),
        ];
        for (value, text) in cases {
            assert_eq!(rate(value), text);
        }
    }

    #[test]
    fn hex_is_written_in_lowercase_and_read_in_either_case() {
        assert_eq!(hex(&[0, 0xab]), "00ab");
        assert_eq!(from_hex(b"00aB"), Some(vec![0, 0xab]));
        for bad in ["0", "0g", "+1", "0x00"] {
            assert_eq!(from_hex(bad.as_bytes()), None, "{bad}");
        }
    }
}
