//! Lays out the text of a plan for the change dialog.

use super::chrome::Said;
use crate::state::Level;
use crate::view::number::{bytes, duration, percent};
use crate::view::theme::sign;
use proto::v1::{Plan, PlanLoss, PlanNode};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The check that a plan which loses data does not pass.
const DATA_LOSS: &str = "data-loss";

/// All of it: changes, what they move, how safe that is, what is lost, who has what afterwards.
pub(crate) fn lines(plan: &Plan) -> Said {
    let plain = |text: String| (text, Level::Ok);
    let mut said: Said = plan.lines.iter().cloned().map(plain).collect();
    said.extend(facts(plan).into_iter().map(|(name, text)| plain(format!("{name:<7} {text}"))));
    let warnings = plan.warnings.iter();
    said.extend(warnings.map(|it| (format!("{} {it}", sign(Level::Warn)), Level::Warn)));
    let losses = plan.losses.iter().map(loss);
    said.extend(losses.map(|it| (format!("{} {it}", sign(Level::Critical)), Level::Critical)));
    said.push(plain(String::new()));
    said.extend(nodes(plan).into_iter().map(plain));
    said
}

fn facts(plan: &Plan) -> Vec<(&'static str, String)> {
    let moves = match plan.copies_moved {
        0 => "nothing".to_owned(),
        moved => format!("{moved} of {} copies, {}", plan.copies_total, bytes(plan.bytes_moved)),
    };
    let mut facts = vec![("moves", moves), ("safety", safety(plan))];
    if plan.partition_bits_before != plan.partition_bits_after {
        let partitions = |bits: u32| 1_u64 << bits.min(63);
        let (before, after) = (plan.partition_bits_before, plan.partition_bits_after);
        let (before, after) = (partitions(before), partitions(after));
        facts.push(("ring", format!("{before} → {after} partitions; no data moves for it")));
    }
    if plan.transitions > 0 {
        let count = counted(plan.transitions, "partition");
        facts.push(("quorum", format!("{count} change replicas or quorum, one at a time")));
    }
    if plan.seconds > 0 {
        let rate = match plan.bytes_moved {
            0 => String::new(),
            _ => format!(" at {}/s", bytes(plan.bytes_per_second)),
        };
        facts
            .push(("time", format!("about {}{rate}", duration(plan.seconds.saturating_mul(1000)))));
    }
    facts
}

fn safety(plan: &Plan) -> String {
    let (least, now) = (plan.min_live_copies, plan.min_live_copies_now);
    let loses = !plan.losses.is_empty() || plan.forces.iter().any(|force| force == DATA_LOSS);
    let live = match () {
        () if loses => "data would be LOST, see below".to_owned(),
        () if least < now => format!("live copies drop from {now} to {least} somewhere"),
        () => "live copies never drop".to_owned(),
    };
    // As many as copies can be in, and are to be.
    let zones = |zone: fn(&PlanNode) -> &String| {
        let zones: BTreeSet<&String> = plan.nodes.iter().map(zone).collect();
        zones.into_iter().filter(|zone| !zone.is_empty()).take(plan.spread as usize).count()
    };
    let (before, after) = (zones(|node| &node.zone), zones(|node| &node.zone_after));
    let zones = match (plan.zones_distinct, plan.spread) {
        (false, _) => "; copies span FEWER ZONES than they should".to_owned(),
        (true, _) if after < before => {
            format!("; copies in {} instead of {before}", counted(after as u64, "zone"))
        }
        (true, 0 | 1) => String::new(),
        (true, _) => "; zones stay distinct".to_owned(),
    };
    let disk = match plan.disk_peak_ratio {
        peak if peak > 0.0 => format!("; peak disk {:.0}%", peak * 100.0),
        _ => String::new(),
    };
    live + &zones + &disk
}

fn loss(loss: &PlanLoss) -> String {
    let mut parts = Vec::new();
    if loss.partitions > 0 {
        let count = counted(loss.partitions.into(), "partition");
        parts.push(format!("{count} of which no live copy is left"));
    }
    if loss.thin > 0 {
        let count = counted(loss.thin.into(), "partition");
        parts.push(format!("{count} of which it alone may have the latest writes"));
    }
    format!("lost with {} in {}: {}", loss.node, loss.keyspace, parts.join(", "))
}

/// A row for each node, those that change most first.
fn nodes(plan: &Plan) -> Vec<String> {
    let mut nodes: Vec<&PlanNode> = plan.nodes.iter().collect();
    nodes.sort_by_key(|node| Reverse(node.copies.abs_diff(node.copies_after)));
    let becomes = |before: String, after: String| match before == after {
        true => after,
        false => format!("{before} → {after}"),
    };
    let share = |ratio: f64| if ratio == 0.0 { "0".to_owned() } else { percent(ratio) };
    let row = |node: &&PlanNode| {
        let disk = match node.disk_ratio_after {
            ratio if ratio > 0.0 => format!("{:.0}%", ratio * 100.0),
            _ => "?".into(),
        };
        [
            node.node.clone(),
            becomes(share(node.share_ratio), share(node.share_ratio_after)),
            becomes(node.copies.to_string(), node.copies_after.to_string()),
            bytes(node.bytes_after),
            disk,
        ]
    };
    let head = ["node", "share", "copies", "data after", "disk after"].map(str::to_owned);
    let rows: Vec<_> = [head].into_iter().chain(nodes.iter().map(row)).collect();
    let widths = [0, 1, 2, 3, 4].map(|at| {
        let cells = rows.iter().map(|row| crate::view::text::width(&row[at]));
        cells.max().unwrap_or(0)
    });
    let line = |row: [String; 5]| {
        let cells = row.into_iter().zip(widths).map(|(cell, width)| {
            let gap = width.saturating_sub(crate::view::text::width(&cell));
            cell + &" ".repeat(gap)
        });
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.into_iter().map(line).collect()
}

fn counted(count: u64, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}
