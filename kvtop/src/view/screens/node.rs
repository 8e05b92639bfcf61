//! The node screen: state, liveness as seen by peers, load, lag and events.

use super::lag::{listed, sparks, waiting};
use crate::app::App;
use crate::state::{Cluster, Level, Millis, Node, STATS_AGE_MAX, live_elsewhere, thin_without};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, bytes, clock, count, duration, latency, percent, rate};
use crate::view::text::{below, put, shorten, width, wrap};
use crate::view::theme::{Theme, sign};
use crate::view::widgets::cells::{checked, kept, lag_cell, state};
use crate::view::widgets::chrome::{self, Room, Said, boxes, lines, outdated, top};
use crate::view::widgets::frame::Band;
use crate::view::widgets::table::At;
use crate::view::widgets::trends::Trends;
use proto::v1::NodeState;
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Height of each row of panes, in lines.
const PANES: u16 = 5;

/// The minimum width for showing charts, and the number of log lines kept when they are shown.
const CHARTS_WIDTH: u16 = 100;
const EVENTS: u16 = 4;

/// Draws the selected node.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let node = app.node();
    let title = node.map_or_else(|| "Nodes".into(), |node| format!("Nodes > {}", node.seen.name));
    match Room::of(area) {
        Room::Tiny => chrome::tiny(app, theme, area, buf, |at| {
            node.map(|node| glance(node, at, area.width)).unwrap_or_default()
        }),
        Room::Brief => chrome::brief(app, theme, area, false, buf, |at, rest, buf| {
            let said = node.map(|node| {
                let stopped = if_stopped(node, at, rest.width);
                [title_line(node, rest.width), whole(node, at.now), stopped, facts(node, at)]
                    .concat()
            });
            // A column to the left, as inside a box.
            let wide = Rect { x: rest.x.saturating_sub(1), width: rest.width + 2, ..rest };
            let wide = wide.intersection(Rect { width: rest.width, ..rest });
            lines(&said.unwrap_or_default(), theme, wide, buf);
        }),
        Room::Pane => chrome::pane(app, theme, area, &title, buf, |at, inside, buf| {
            let said = node.map(|node| {
                let seen_by = seen_by(node, inside.width);
                let stopped = if_stopped(node, at, inside.width);
                let log = timeline(at.cluster, node);
                [whole(node, at.now), stopped, facts(node, at), seen_by, log].concat()
            });
            lines(&said.unwrap_or_default(), theme, inside, buf);
        }),
        Room::Full => standard(app, theme, area, buf),
    }
}

/// Returns one line for the node's state and one for its lag.
fn glance(node: &Node, at: &At<'_>, area_width: u16) -> Said {
    let (state, level) = state(node, at.now);
    let (lag, lag_level) = lag_cell(node.lag(), at.now);
    let said = [(format!("{} {state}", node.seen.name), level), (format!("lag {lag}"), lag_level)];
    said.map(|(text, level)| (shorten(&text, usize::from(area_width)), level)).into()
}

fn standard(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = top(app, theme, area, true, [1, 0, 0], buf) else {
        return;
    };
    let Some(node) = app.node() else { return };
    let now = cluster.viewpoint_now(app.shown_now());
    let mut rest = body;
    let at = At::of(app, cluster);
    let said = [title_line(node, body.width), whole(node, now), if_stopped(node, &at, body.width)];
    for (text, level) in said.concat() {
        let room = usize::from(rest.width);
        let style = if level == Level::Ok { Style::new() } else { theme.level(level) };
        put(buf, rest, rest.x, rest.y, &shorten(&text, room), style);
        rest = below(rest, 1);
    }
    let copies = copies(app, cluster, node);
    let free = rest.height.saturating_sub(4 + PANES);
    let below_panes = PANES.max(copies.len().min(8) as u16).min(free);
    let events = free - below_panes;
    // Charts use the space that remains after reserving a few lines for the log.
    let trends = Trends::of_node(app, cluster, node);
    let charts = match rest.width >= CHARTS_WIDTH {
        true => trends.bands(rest.width, events.saturating_sub(EVENTS)),
        false => Vec::new(),
    };
    let taken: u16 = charts.iter().map(|band| band.height + 1).sum();
    let mut bands = vec![
        Band::two("State as seen by peers", load_title(node, now), PANES),
        Band::two(copies_title(node), "Lag", below_panes),
    ];
    bands.extend(charts);
    bands.push(Band::one(format!("Events that mention {}", node.seen.name), events - taken));
    let inside = boxes(app, &bands, true, rest, theme, buf);
    lines(&seen_by(node, inside[0].width), theme, inside[0], buf);
    lines(&load(node, now), theme, inside[1], buf);
    draw_copies(&copies, theme, inside[2], buf);
    lines(&lag(node, &at, inside[3].width), theme, inside[3], buf);
    let last = inside.len() - 1;
    trends.draw(theme, &inside[4..last], buf);
    lines(&timeline(cluster, node), theme, inside[last], buf);
    outdated(app, body, buf);
}

/// Returns the node's name, followed by as many identifying details as fit.
fn title_line(node: &Node, room: u16) -> Said {
    let seen = &node.seen;
    let uid = proto::format::hex(node.uid.get(..4).unwrap_or(&node.uid));
    let parts = [
        seen.address.clone(),
        format!("zone {}", seen.zone),
        format!("weight {}", seen.weight),
        format!("kvd {}", if seen.version.is_empty() { UNKNOWN } else { &seen.version }),
        format!("id {uid}"),
    ];
    let mut text = format!("Nodes > {}", shorten(&seen.name, 20));
    for part in parts.iter().filter(|part| !part.is_empty()) {
        if width(&text) + 3 + width(part) <= usize::from(room) {
            text = text + "   " + part;
        }
    }
    vec![(text, Level::Ok)]
}

/// Describes the node's state, its duration and cause, and whether the node is excluded from read
/// quorums.
fn whole(node: &Node, now: Millis) -> Said {
    let (text, level) = state(node, now);
    let since = match node.state() {
        NodeState::Up => duration(now.saturating_sub(node.seen.since_ms)),
        _ => clock(node.seen.since_ms),
    };
    let text = match node.state() {
        NodeState::Up if node.lost_data() => {
            let sign = sign(level);
            format!("{sign} up for {since}; lost data, excluded from read quorums until in sync")
        }
        NodeState::Up if !node.is_passing() && !node.seen.draining => format!("{text} for {since}"),
        NodeState::Up => format!("{text}; up for {since}"),
        NodeState::Down | NodeState::Suspect => format!("{text} since {since}"),
        NodeState::Unknown | NodeState::Unspecified => text,
    };
    let why = if node.seen.why.is_empty() { "" } else { "   " };
    vec![(format!("{text}{why}{}", node.seen.why), level)]
}

/// Describes the effect on requests of stopping the node.
fn if_stopped(node: &Node, at: &At<'_>, room: u16) -> Said {
    let room = usize::from(room).saturating_sub(2);
    let Some(safety) = at.cluster.safety(&node.seen.name, at.shown) else {
        return vec![("safe to stop?  ? waiting for data".into(), Level::Unknown)];
    };
    if safety.down {
        return Vec::new(); // The health summary already describes the impact.
    }
    if safety.safe {
        let text = "safe to stop?  yes, quorums are kept";
        return vec![(shorten(text, room), Level::Ok)];
    }
    let count = match safety.partitions {
        1 => "1 partition".to_owned(),
        many => format!("{many} partitions"),
    };
    let text = format!(
        "safe to stop?  {} no, {count} would fall below R or W in {}",
        sign(Level::Warn),
        safety.keyspaces.join(" ")
    );
    let mut said = vec![(shorten(&text, room), Level::Warn)];
    let thin = thin_partitions(node, at);
    if !thin.is_empty() {
        said.push((listed("   partitions  ", &thin, room), Level::Ok));
    }
    said
}

/// Returns the partitions of the keyspace "default" that would lose quorum without the node. Empty
/// if the replica status is not available.
fn thin_partitions(node: &Node, at: &At<'_>) -> Vec<String> {
    let quorum = at.cluster.quorum();
    let told = at.cluster.partitions(at.shown).zip(quorum);
    let thin = told.map(|(reply, quorum)| thin_without(reply, &node.seen.name, quorum));
    thin.into_iter().flatten().map(|partition| format!("#{partition}")).collect()
}

/// Returns the node's key figures, one per line, for terminals that are too small for panes.
fn facts(node: &Node, at: &At<'_>) -> Said {
    let now = at.now;
    let ((lag, level), (checked, checked_level)) = (lag_cell(node.lag(), now), checked(node, at));
    let keys = node.seen.lag.as_ref().filter(|lag| lag.keys > 0);
    let missing = keys.map(|lag| format!(", {} keys, {}", count(lag.keys), bytes(lag.bytes)));
    let copies = format!("replicas {}, share {}", node.seen.copies, percent(node.seen.share_ratio));
    let mut said = vec![
        (format!("lag      {lag}{}", missing.unwrap_or_default()), level),
        (format!("checked  {checked}{}", ago(&checked)), checked_level),
        (copies, Level::Ok),
    ];
    said.extend(load(node, now));
    said
}

fn ago(age: &str) -> &'static str {
    if age == UNKNOWN { "" } else { " ago" }
}

/// Lists the node's peers, grouped by the state in which they see it.
fn seen_by(node: &Node, area_width: u16) -> Said {
    if node.seen.seen_by.is_empty() {
        return vec![("(no reports)".into(), Level::Unknown)];
    }
    let words = [
        (NodeState::Down, "down", Level::Critical),
        (NodeState::Suspect, "suspect", Level::Warn),
        (NodeState::Up, "up", Level::Ok),
        (NodeState::Unknown, "unknown", Level::Unknown),
    ];
    let room = usize::from(area_width).saturating_sub(2);
    let mut said = Vec::new();
    for (state, word, level) in words {
        let of = node.seen.seen_by.iter().filter(|seen| seen.state() == state);
        let names: Vec<String> = of.map(|seen| seen.node.clone()).collect();
        let mark = if level == Level::Ok { "" } else { sign(level) };
        let label = format!("{word} {mark}");
        let gap = " ".repeat(10_usize.saturating_sub(width(&label)));
        let text = match names[..] {
            [] => continue,
            ref names => names.join(" "),
        };
        let lines = wrap(&text, room.saturating_sub(10), 3);
        for (at, line) in lines.into_iter().enumerate() {
            let lead = if at == 0 { format!("{label}{gap}") } else { " ".repeat(10) };
            said.push((lead + &line, level));
        }
    }
    let unlinked = node.seen.seen_by.iter().filter(|seen| !seen.linked);
    let unlinked: Vec<String> = unlinked.map(|seen| seen.node.clone()).collect();
    if !unlinked.is_empty() {
        said.push((listed("no link   ", &unlinked, room), Level::Ok));
    }
    said
}

fn load_title(node: &Node, now: Millis) -> String {
    let age = now.saturating_sub(node.seen.stats_at_ms);
    match &node.seen.stats {
        None => "Load: never reported".into(),
        Some(_) if age > STATS_AGE_MAX => format!("Load as of {} ago", duration(age)),
        Some(_) => "Load".into(),
    }
}

/// Describes the node's load. Rates are either current or unknown, while sizes are the last
/// reported values.
fn load(node: &Node, now: Millis) -> Said {
    let old = now.saturating_sub(node.seen.stats_at_ms) > STATS_AGE_MAX;
    let p99 = |micros: Option<u64>| micros.map_or_else(|| "-".into(), latency);
    let mut said = match &node.load {
        None => vec![("requests ?".to_owned(), Level::Unknown)],
        Some(load) => {
            let rates = load.rates;
            let failing = if rates.failures > 0.0 { Level::Warn } else { Level::Ok };
            let line = |what: &str, per_s: f64, micros| {
                format!("{what}  {:>7}  p99 {:>6}", rate(per_s) + "/s", p99(micros))
            };
            let fails = format!("   fail {}/s", rate(rates.failures));
            vec![
                (line("get", rates.gets, load.get_p99()), Level::Ok),
                (line("put", rates.puts, load.put_p99()) + &fails, failing),
            ]
        }
    };
    let Some(stats) = &node.seen.stats else { return said };
    let mark = if old { UNKNOWN } else { "" };
    if let Some(used) = node.disk_percent() {
        let free = bytes(stats.disk_free_bytes);
        let full = if stats.disk_full { ", rejecting writes" } else { "" };
        let text = format!("disk {used}%{mark}  {free} free{full}");
        said.push((text, node.disk_level()));
    }
    let (keys, data) = (count(stats.keys), bytes(stats.data_bytes));
    said.push((format!("keys {keys}{mark}  data {data}{mark}"), Level::Ok));
    let bad = match stats.bad_records {
        0 => String::new(),
        bad => format!("  corrupt records {}", count(bad)),
    };
    let level = if bad.is_empty() { Level::Ok } else { Level::Warn };
    let ring = node.seen.layout.as_ref().map_or_else(|| UNKNOWN.into(), |it| it.depth.to_string());
    let differs =
        if node.ring_differs { format!(" {} differs", sign(Level::Warn)) } else { String::new() };
    said.push((
        format!("hints {}{mark}  ring {ring}{differs}{bad}", count(kept(stats))),
        level,
    ));
    said
}

fn copies_title(node: &Node) -> String {
    format!("Replicas: {}, {} of total", node.seen.copies, percent(node.seen.share_ratio))
}

/// Counts the node's partitions by number of live replicas on other nodes. Empty if the replica
/// status is not available.
fn copies(app: &App, cluster: &Cluster, node: &Node) -> Vec<usize> {
    let told = cluster.partitions(app.shown_now());
    told.map(|reply| live_elsewhere(reply, &node.seen.name)).unwrap_or_default()
}

fn draw_copies(count: &[usize], theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    if count.is_empty() {
        let text = "? waiting for replica status";
        put(buf, area, area.x + 1, area.y, text, theme.dim());
        return;
    }
    let (n, all) = (count.len(), count.iter().sum::<usize>().max(1));
    let digits = all.to_string().len();
    for (y, (live, partitions)) in (area.y..area.bottom()).zip(count.iter().enumerate().rev()) {
        let head = format!(" {live}/{n} live elsewhere ");
        let tail = format!(" {partitions:>digits$}");
        let room = usize::from(area.width).saturating_sub(width(&head) + width(&tail) + 1);
        let full = (partitions * room).div_ceil(all).min(room);
        // Without this node, only these replicas remain.
        let level = match (partitions, live) {
            (0, _) => Level::Ok,
            (_, 0) if n > 1 => Level::Critical,
            (_, live) if live + 1 < n => Level::Warn,
            _ => Level::Ok,
        };
        let style = theme.level(level);
        let x = put(buf, area, area.x, y, &head, style);
        let x = put(buf, area, x, y, &"█".repeat(full), style);
        let x = put(buf, area, x, y, &"░".repeat(room - full), theme.dim());
        put(buf, area, x, y, &tail, style);
    }
}

fn lag(node: &Node, at: &At<'_>, area_width: u16) -> Said {
    let (cluster, now) = (at.cluster, at.now);
    let ((lag, level), (checked, checked_level)) = (lag_cell(node.lag(), now), checked(node, at));
    let keys = node.seen.lag.as_ref().filter(|lag| lag.keys > 0);
    let missing = keys.map(|lag| format!(", {} keys", count(lag.keys))).unwrap_or_default();
    let in_words = format!("lag      {lag}{missing}");
    let with_sparks = format!("{in_words}  {}", sparks(node, at).0);
    let fits = width(&with_sparks) + 2 <= usize::from(area_width);
    let with_sparks = if fits { with_sparks } else { in_words };
    let mut said =
        vec![(with_sparks, level), (format!("checked  {checked}{}", ago(&checked)), checked_level)];
    said.extend(waiting(cluster, node, area_width));
    said
}

/// Returns the log entries that mention the node, newest first.
fn timeline(cluster: &Cluster, node: &Node) -> Said {
    let entries = cluster.log.newest().filter(|entry| names(&entry.text, &node.seen.name));
    let line = |entry: &crate::state::Entry| {
        let text = format!("{}  {}  {}", clock(entry.at_ms), sign(entry.level), entry.text);
        (text, entry.level)
    };
    let said: Said = entries.take(64).map(line).collect();
    if said.is_empty() {
        vec![("no events since the connected node started".into(), Level::Ok)]
    } else {
        said
    }
}

/// Returns whether `text` contains `name` as a whole word, so `n71 down` does not match `n7`.
fn names(text: &str, name: &str) -> bool {
    let apart = |c: char| !(c.is_alphanumeric() || matches!(c, '-' | '_' | '.'));
    !name.is_empty() && text.split(apart).any(|word| word.trim_end_matches('.') == name)
}

#[cfg(test)]
mod tests {
    use super::names;

    #[test]
    fn an_event_names_a_node_only_as_a_whole_word() {
        assert!(names("n7 down: refused", "n7") && names("hints were handed to n7", "n7"));
        assert!(names("repaired with n7.", "n7") && names("n7: back", "n7"));
        assert!(!names("n71 down", "n7") && !names("kvn7", "n7") && !names("", ""));
    }
}
