//! Formats the progress, rate and stalled transfers of an operation.

use crate::advice;
use crate::config::Settings;
use crate::output::Detail;
use crate::output::table::{Cell, Table, Tone};
use crate::printable::escape_control_chars;
use crate::time::format_rfc3339;
use proto::duration;
use proto::format::{counted, size, size_progress};
use proto::op::{has_failed, is_over, progress, stuck_count};
use proto::v1::{MoveNode, MovePair, Moving, Op, OpState, Stuck};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// Prefix of the operation names that kvctl generates.
pub(crate) const GENERATED_NAME_PREFIX: &str = "kvctl-";

/// Maximum number of entries shown in each of an operation's lists without `-o wide`.
const ENTRIES_SHOWN: usize = 12;

/// The JSON output for an admin operation, such as adding a node.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct OpJson {
    /// The operation's ID.
    op: String,
    /// Whether this run of the command changed the cluster. Present only for commands that apply plans.
    #[serde(skip_serializing_if = "Option::is_none")]
    changed: Option<bool>,
    op_id: String,
    by: String,
    state: &'static str,
    /// Whether the change was forced without a majority and has not been decided yet.
    provisional: bool,
    /// The reason why the cluster cancelled a provisional change.
    #[serde(skip_serializing_if = "Option::is_none")]
    cancel_reason: Option<String>,
    /// The reason why some joining nodes did not receive their data.
    failure: Option<String>,
    /// Follow-up work that is still outstanding, such as raising N. Omitted if there is none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
    lines: Vec<String>,
    at: String,
    ended_at: Option<String>,
    ring: Option<String>,
    progress_ratio: f64,
    copies_total: String,
    copies_done: String,
    bytes_total: String,
    bytes_done: String,
    bytes_per_second: String,
    /// The transfer rate limit per node, or null if there is none.
    throttle_bytes_per_second: Option<String>,
    /// Estimated time remaining in milliseconds. Null if it is unknown or the operation is done.
    eta_ms: Option<u64>,
    transitions: TransitionCountsJson,
    needs_attention: bool,
    stuck: Vec<StallJson>,
    pairs: Vec<PairJson>,
    nodes: Vec<NodeJson>,
    unheard: Vec<String>,
}

/// Counts of the partitions that are changing their replica set or quorum.
#[derive(Debug, JsonSchema, Serialize)]
struct TransitionCountsJson {
    total: String,
    flipped: String,
    closed: String,
}

/// The JSON output for a stalled step of an admin operation.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct StallJson {
    keyspace: String,
    partition: u32,
    node: String,
    from: String,
    step: String,
    why: String,
    since: Option<String>,
    more: u32,
}

#[derive(Debug, JsonSchema, Serialize)]
struct PairJson {
    from: String,
    to: String,
    copies_total: String,
    copies_done: String,
    bytes_total: String,
    bytes_done: String,
    bytes_per_second: String,
    eta_ms: Option<u64>,
    why: String,
    moving: Vec<ActiveTransferJson>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct ActiveTransferJson {
    keyspace: String,
    partition: u32,
    state: String,
    bytes_done: String,
    progress_ratio: f64,
}

#[derive(Debug, JsonSchema, Serialize)]
struct NodeJson {
    node: String,
    share_ratio_before: f64,
    share_ratio_now: f64,
    share_ratio_after: f64,
    copies_waiting: String,
}

impl OpJson {
    pub(crate) fn with_changed(self, changed: Option<bool>) -> Self {
        Self { changed, ..self }
    }

    pub(crate) fn from_proto(op: &Op) -> Self {
        Self {
            op: op.id.clone(),
            changed: None,
            op_id: op.op_id.clone(),
            by: op.by.clone(),
            state: state_name(op.state()),
            provisional: op.provisional,
            cancel_reason: Some(op.cancel_reason.clone()).filter(|it| !it.is_empty()),
            failure: Some(op.failure.clone()).filter(|it| !it.is_empty()),
            warnings: op.warnings.clone(),
            lines: op.lines.clone(),
            at: format_rfc3339(op.at_ms),
            ended_at: (op.ended_at_ms > 0).then(|| format_rfc3339(op.ended_at_ms)),
            ring: op.layout.as_ref().map(|layout| layout.depth.to_string()),
            progress_ratio: progress(op),
            copies_total: op.copies_total.to_string(),
            copies_done: op.copies_done.to_string(),
            bytes_total: op.bytes_total.to_string(),
            bytes_done: op.bytes_done.to_string(),
            bytes_per_second: op.bytes_per_second.to_string(),
            throttle_bytes_per_second: (op.throttle > 0).then(|| op.throttle.to_string()),
            eta_ms: (op.eta_ms > 0).then_some(op.eta_ms),
            transitions: TransitionCountsJson {
                total: op.transitions_total.to_string(),
                flipped: op.transitions_flipped.to_string(),
                closed: op.transitions_closed.to_string(),
            },
            needs_attention: op.needs_attention,
            stuck: op.stuck.iter().map(StallJson::from_proto).collect(),
            pairs: op.pairs.iter().map(PairJson::from_proto).collect(),
            nodes: op.nodes.iter().map(NodeJson::from_proto).collect(),
            unheard: op.unheard.clone(),
        }
    }
}

impl StallJson {
    pub(crate) fn from_proto(stuck: &Stuck) -> Self {
        Self {
            keyspace: stuck.keyspace.clone(),
            partition: stuck.partition,
            node: stuck.node.clone(),
            from: stuck.from.clone(),
            step: stuck.step.clone(),
            why: stuck.why.clone(),
            since: (stuck.since_ms > 0).then(|| format_rfc3339(stuck.since_ms)),
            more: stuck.more,
        }
    }
}

impl PairJson {
    fn from_proto(pair: &MovePair) -> Self {
        Self {
            from: pair.from.clone(),
            to: pair.to.clone(),
            copies_total: pair.copies_total.to_string(),
            copies_done: pair.copies_done.to_string(),
            bytes_total: pair.bytes_total.to_string(),
            bytes_done: pair.bytes_done.to_string(),
            bytes_per_second: pair.bytes_per_second.to_string(),
            eta_ms: (pair.eta_ms > 0).then_some(pair.eta_ms),
            why: pair.why.clone(),
            moving: pair.moving.iter().map(ActiveTransferJson::from_proto).collect(),
        }
    }
}

impl ActiveTransferJson {
    fn from_proto(moving: &Moving) -> Self {
        Self {
            keyspace: moving.keyspace.clone(),
            partition: moving.partition,
            state: moving.state.clone(),
            bytes_done: moving.bytes_done.to_string(),
            progress_ratio: moving.progress_ratio,
        }
    }
}

impl NodeJson {
    fn from_proto(node: &MoveNode) -> Self {
        Self {
            node: node.node.clone(),
            share_ratio_before: node.share_before,
            share_ratio_now: node.share_now,
            share_ratio_after: node.share_after,
            copies_waiting: node.waiting.to_string(),
        }
    }
}

/// Returns the name of an operation state in JSON output.
pub(crate) fn state_name(state: OpState) -> &'static str {
    match state {
        OpState::Running => "running",
        OpState::Paused => "paused",
        OpState::Done => "done",
        OpState::Cancelled => "cancelled",
        OpState::Unspecified => "unknown",
    }
}

/// Returns an operation's progress as an integer percentage.
pub(crate) fn progress_percent(op: &Op) -> u64 {
    (progress(op) * 100.0) as u64
}

/// Formats the details shown next to an operation's progress bar: replicas transferred, bytes
/// transferred, rate and ETA. For example: `48/77 copies  57.1/91.6 GiB  58.0 MiB/s`.
pub(crate) fn format_progress_details(op: &Op) -> String {
    let mut parts = Vec::new();
    if op.copies_total > 0 {
        parts.push(format!("{}/{} copies", op.copies_done, op.copies_total));
        parts.push(size_progress(op.bytes_done, op.bytes_total));
    }
    if !is_over(op) && op.copies_total > 0 {
        parts.push(format!("{}/s", size(op.bytes_per_second)));
    }
    if op.throttle > 0 && op.copies_total > 0 && !is_over(op) {
        parts.push(format!("limit {}/s per node", size(op.throttle)));
    }
    if op.eta_ms > 0 {
        parts.push(format!("ETA {}", duration::format(Duration::from_millis(op.eta_ms))));
    }
    parts.join("  ")
}

/// Formats a one-line progress report, such as `op-7f3a 62% copies=48/77 57.1/91.6GiB 58.0MiB/s eta=10m05s
/// stuck=1`.
pub(crate) fn format_progress_line(op: &Op) -> String {
    let mut text = format!("{} {}%", op.id, progress_percent(op));
    if op.copies_total > 0 {
        let bytes = size_progress(op.bytes_done, op.bytes_total);
        let amounts = format!("{bytes} {}/s", size(op.bytes_per_second).replace(' ', ""));
        let amounts = amounts.replacen(' ', "", 1);
        text += &format!(" copies={}/{} {amounts}", op.copies_done, op.copies_total);
    }
    if op.eta_ms > 0 {
        text += &format!(" eta={}", duration::format(Duration::from_millis(op.eta_ms)));
    }
    if op.state() == OpState::Paused {
        text += " paused";
    }
    match stuck_count(op) {
        0 => text,
        stuck => format!("{text} stuck={stuck}"),
    }
}

/// Describes a stalled step, such as `default #30 n12→n15 sync: disk queue full, for 1m40s, and 2
/// more partitions`.
pub(crate) fn describe_stall(settings: &Settings, stuck: &Stuck, now_ms: u64) -> String {
    let arrow = if settings.ascii { "->" } else { "→" };
    let nodes_text = match stuck.from.as_str() {
        "" => stuck.node.clone(),
        from => format!("{from}{arrow}{}", stuck.node),
    };
    let why = if stuck.why.is_empty() { "reason unknown" } else { &stuck.why };
    // The data that a leaving node still has to hand over is not specific to one partition.
    let place = match stuck.keyspace.as_str() {
        "" => String::new(),
        keyspace => format!("{keyspace} #{} ", stuck.partition),
    };
    let mut words = format!("{place}{nodes_text} {}: {why}", stuck.step);
    if stuck.since_ms > 0 {
        let age = Duration::from_millis(now_ms.saturating_sub(stuck.since_ms));
        words += &format!(", for {}", duration::format(age));
    }
    if stuck.more > 0 {
        words += &format!(", and {}", counted(u64::from(stuck.more), "more partition"));
    }
    words
}

/// Returns one line for each reason why an operation is stalled. If no reason is known, returns a
/// single placeholder line.
pub(crate) fn list_stall_reasons(settings: &Settings, op: &Op, now_ms: u64) -> Vec<String> {
    let arrow = if settings.ascii { "->" } else { "→" };
    let mut lines: Vec<String> =
        op.stuck.iter().map(|stuck| describe_stall(settings, stuck, now_ms)).collect();
    let waiting = op.pairs.iter().filter(|pair| !pair.why.is_empty());
    lines.extend(waiting.map(|pair| {
        let left = pair.copies_total.saturating_sub(pair.copies_done);
        format!("{}{arrow}{}: {left} copies waiting: {}", pair.from, pair.to, pair.why)
    }));
    if !op.unheard.is_empty() {
        lines.push(format!("no response from {}", op.unheard.join(", ")));
    }
    if op.state() == OpState::Paused {
        lines.push(PAUSED_MESSAGE.to_owned());
    }
    if lines.is_empty() {
        lines.push("no node reports a reason".to_owned());
    }
    lines
}

pub(crate) const PAUSED_MESSAGE: &str =
    "the operation is paused; to resume it: kvctl rebalance resume";

/// Formats the summary of an operation that appears above its transfer table.
pub(crate) fn format_heading(settings: &Settings, op: &Op, now_ms: u64) -> String {
    let until = if op.ended_at_ms > 0 { op.ended_at_ms } else { now_ms };
    let age = duration::format(Duration::from_millis(until.saturating_sub(op.at_ms)));
    let mut head = match op.state() {
        // The end time is recorded only when all pending layout changes have completed.
        OpState::Done if op.ended_at_ms == 0 && !has_failed(op) => {
            format!("{}  done, started {age} ago", op.id)
        }
        OpState::Paused => format!("{}  paused, started {age} ago", op.id),
        _ => format!("{}  {} {age}", op.id, describe_state(op)),
    };
    if !op.by.is_empty() {
        head += &format!("  by {}", op.by);
    }
    if let Some(name) = user_given_name(op) {
        head += &format!("  named {name}");
    }
    if let Some(layout) = &op.layout {
        head += &format!("  layout {}", layout.depth);
    }
    let mut lines = vec![head];
    lines.extend(format_list(settings, &op.lines, "change", String::clone));
    if !op.cancel_reason.is_empty() {
        lines.push(format!("  reason  {}", op.cancel_reason));
    }
    if !op.failure.is_empty() {
        lines.push(format!("  failure  {}", op.failure));
    }
    if op.state() != OpState::Cancelled && !has_failed(op) {
        let done = format!("  {}%  {}", progress_percent(op), format_progress_details(op));
        lines.extend((op.copies_total > 0 || !is_over(op)).then(|| done.trim_end().to_owned()));
    } else if op.bytes_done > 0 {
        lines.push(format!("  moved  {}", format_progress_details(op)));
    }
    let (warning, arrow) = if settings.ascii { ("!", "->") } else { ("▲", "→") };
    let change = |node: &MoveNode| (node.share_after - node.share_before).abs();
    let mut nodes = Vec::from_iter(&op.nodes);
    if is_abridged(settings) {
        nodes.retain(|node| change(node) > f64::EPSILON);
        proto::sort::by(&mut nodes, |a, b| change(b).total_cmp(&change(a)));
    }
    lines.extend(format_list(settings, &nodes, "share", |node| format_share(node, arrow)));
    let stuck =
        |stuck: &Stuck| format!("{warning} stuck  {}", describe_stall(settings, stuck, now_ms));
    lines.extend(format_list(settings, &op.stuck, "stall", stuck));
    if !op.unheard.is_empty() {
        let (names, note) = limit_entries(settings, &op.unheard, "node");
        lines.push(format!("  {warning} no response  {}", names.join(", ")));
        lines.extend(note.map(|note| format!("  {note}")));
    }
    for message in &op.warnings {
        lines.push(format!("  {warning} {}", advice::add_current_flags(message)));
    }
    lines.iter().map(|line| escape_control_chars(line) + "\n").collect()
}

/// Returns whether the output may omit entries.
fn is_abridged(settings: &Settings) -> bool {
    Detail::of(settings) == Detail::Summary
}

/// Returns the entries to show and, if any are omitted, a note with their number.
fn limit_entries<'a, T>(
    settings: &Settings,
    entries: &'a [T],
    noun: &str,
) -> (&'a [T], Option<String>) {
    if !is_abridged(settings) || entries.len() <= ENTRIES_SHOWN {
        return (entries, None);
    }
    let omitted = counted((entries.len() - ENTRIES_SHOWN) as u64, &format!("more {noun}"));
    (&entries[..ENTRIES_SHOWN], Some(format!("({omitted} with -o wide)")))
}

/// Formats a bounded list with one indented line per entry.
fn format_list<T>(
    settings: &Settings,
    entries: &[T],
    noun: &str,
    describe: impl Fn(&T) -> String,
) -> Vec<String> {
    let (shown, note) = limit_entries(settings, entries, noun);
    shown.iter().map(describe).chain(note).map(|line| format!("  {line}")).collect()
}

/// Formats a node's initial, current and final share with enough decimals to show the change. With
/// thousands of nodes, one decimal would round every share to 0.0%.
fn format_share(node: &MoveNode, arrow: &str) -> String {
    let change = (node.share_after - node.share_before).abs();
    let smallest = if change > f64::EPSILON { change } else { node.share_after };
    let decimals = match smallest > 0.0 {
        true => (-(smallest * 100.0).log10()).ceil().clamp(1.0, 6.0) as usize,
        false => 1,
    };
    let shares = [node.share_before, node.share_now, node.share_after]
        .map(|share| format!("{:.decimals$}%", share * 100.0));
    format!("share  {}  {}", node.node, shares.join(&format!(" {arrow} ")))
}

/// Returns the operation's name if the user chose it, or `None` if kvctl generated the name.
pub(crate) fn user_given_name(op: &Op) -> Option<&str> {
    let is_generated = op.op_id.is_empty() || op.op_id.starts_with(GENERATED_NAME_PREFIX);
    (!is_generated).then_some(op.op_id.as_str())
}

fn describe_state(op: &Op) -> &'static str {
    match op.state() {
        _ if has_failed(op) => "failed after",
        OpState::Done => "done in",
        OpState::Cancelled => "cancelled after",
        OpState::Running if op.provisional => "provisional for",
        OpState::Running | OpState::Paused | OpState::Unspecified => "running for",
    }
}

/// Builds a table of an operation's data transfers, grouped by source and destination node.
/// Also returns a note with the number of omitted rows, if there are any.
pub(crate) fn build_transfer_table(settings: &Settings, op: &Op) -> (Table, Option<String>) {
    let mut pairs = Vec::from_iter(&op.pairs);
    if is_abridged(settings) && pairs.len() > ENTRIES_SHOWN {
        // Blocked and active transfers come first so that they are the last to be omitted.
        proto::sort::by_key(&mut pairs, |pair| {
            (pair.copies_done >= pair.copies_total, pair.why.is_empty(), pair.moving.is_empty())
        });
    }
    let (shown, note) = limit_entries(settings, &pairs, "row");
    let mut table = Table::new(&["FROM", "TO", "COPIES", "DATA", "RATE", "ETA", "STATE"])
        .with_optional_columns(&["RATE", "DATA", "ETA"]);
    for &pair in shown {
        let done = pair.copies_done >= pair.copies_total;
        let eta = (pair.eta_ms > 0).then(|| duration::format(Duration::from_millis(pair.eta_ms)));
        table.add_row(vec![
            pair.from.as_str().into(),
            pair.to.as_str().into(),
            format!("{}/{}", pair.copies_done, pair.copies_total).into(),
            size_progress(pair.bytes_done, pair.bytes_total).into(),
            if done { "-".to_owned() } else { format!("{}/s", size(pair.bytes_per_second)) }.into(),
            eta.unwrap_or_else(|| if done { "-" } else { "?" }.to_owned()).into(),
            format_transfer_state_cell(settings, pair),
        ]);
    }
    (table, note)
}

fn format_transfer_state_cell(settings: &Settings, pair: &MovePair) -> Cell {
    if pair.copies_done >= pair.copies_total {
        return "done".into();
    }
    if !pair.why.is_empty() {
        let sign = if settings.ascii { "!" } else { "▲" };
        return Cell::with_tone(format!("{sign} {}", pair.why), Tone::Warning);
    }
    match pair.moving.as_slice() {
        [] => "waiting".into(),
        several @ [_, _, ..] if is_abridged(settings) => count_transfers_by_state(several).into(),
        moving => moving.iter().map(describe_transfer).collect::<Vec<_>>().join(", ").into(),
    }
}

/// Summarizes transfers in progress, such as `40 comparing, 2 copying`.
fn count_transfers_by_state(transfers: &[Moving]) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for transfer in transfers {
        *counts.entry(transfer.state.as_str()).or_default() += 1;
    }
    Vec::from_iter(counts.iter().map(|(state, count)| format!("{count} {state}"))).join(", ")
}

/// Describes a transfer in progress, such as `#77 copying 68%`.
pub(crate) fn describe_transfer(moving: &Moving) -> String {
    let percent = moving.progress_ratio * 100.0;
    format!("#{} {} {percent:.0}%", moving.partition, moving.state)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::args::GlobalArgs;
    use crate::args::format::Format;
    use proto::v1::LayoutRef;

    /// Returns a sample operation that is about half complete and has one stalled transfer.
    pub(crate) fn sample_op() -> Op {
        let moving = Moving {
            partition: 77,
            progress_ratio: 0.68,
            state: "copying".into(),
            ..Default::default()
        };
        let pair = |from: &str, done, why: &str, moving: &[Moving]| MovePair {
            from: from.into(),
            to: "n13".into(),
            copies_total: 10,
            copies_done: done,
            bytes_total: 11 << 30,
            bytes_done: done << 30,
            bytes_per_second: 9 << 20,
            moving: moving.to_vec(),
            why: why.into(),
            ..Default::default()
        };
        Op {
            id: "op-7f3a1b2c".into(),
            op_id: "deploy-812".into(),
            by: "alice@ops1".into(),
            at_ms: 1_000_000,
            lines: vec!["+ n13 zone a".into()],
            state: OpState::Running as i32,
            layout: Some(LayoutRef { depth: 119, ..Default::default() }),
            copies_total: 77,
            copies_done: 48,
            bytes_total: 98_354_753_536,
            bytes_done: 61_310_658_151,
            bytes_per_second: 58 << 20,
            eta_ms: 605_000,
            pairs: vec![
                pair("n10", 7, "", &[moving]),
                pair("n7", 10, "", &[]),
                pair("n12", 3, "disk queue full", &[]),
            ],
            stuck: vec![Stuck {
                keyspace: "default".into(),
                partition: 30,
                node: "n13".into(),
                from: "n12".into(),
                step: "sync".into(),
                why: "disk queue full".into(),
                since_ms: 1_900_000,
                more: 2,
            }],
            nodes: vec![MoveNode {
                node: "n13".into(),
                share_now: 0.052,
                share_after: 0.065,
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    fn make_settings(ascii: bool) -> Settings {
        let flags = GlobalArgs { ascii, ..GlobalArgs::default() };
        Settings::resolve(&flags, &|_| None).unwrap()
    }

    #[test]
    fn progress_line_shows_progress_rate_and_stalls() {
        assert_eq!(
            format_progress_line(&sample_op()),
            "op-7f3a1b2c 63% copies=48/77 57.1/91.6GiB 58.0MiB/s eta=10m05s stuck=3"
        );
        let quorum = Op {
            id: "op-1".into(),
            transitions_total: 4,
            transitions_closed: 1,
            state: OpState::Paused as i32,
            ..Default::default()
        };
        assert_eq!(format_progress_line(&quorum), "op-1 25% paused");
    }

    #[test]
    fn progress_reaches_100_percent_only_when_done() {
        let mut op = Op { copies_total: 4, copies_done: 4, ..Default::default() };
        assert_eq!(progress_percent(&op), 99);
        op.state = OpState::Done as i32;
        assert_eq!(progress_percent(&op), 100);
        assert_eq!(progress_percent(&Op::default()), 0);
    }

    #[test]
    fn operation_is_shown_with_transfers_and_stalls() {
        let expected = "\
op-7f3a1b2c  running for 16m40s  by alice@ops1  named deploy-812  layout 119
  + n13 zone a
  63%  48/77 copies  57.1/91.6 GiB  58.0 MiB/s  ETA 10m05s
  share  n13  0.0% → 5.2% → 6.5%
  ▲ stuck  default #30 n12→n13 sync: disk queue full, for 1m40s, and 2 more partitions
FROM  TO   COPIES  DATA           RATE       ETA  STATE
n10   n13  7/10    7.0/11.0 GiB   9.0 MiB/s  ?    #77 copying 68%
n7    n13  10/10   10.0/11.0 GiB  -          -    done
n12   n13  3/10    3.0/11.0 GiB   9.0 MiB/s  ?    ▲ disk queue full
";
        let (settings, op) = (make_settings(false), sample_op());
        let text = format_heading(&settings, &op, 2_000_000)
            + &build_transfer_table(&settings, &op).0.render_aligned(false, false);
        assert_eq!(text, expected);
    }

    #[test]
    fn transfers_between_two_nodes_are_counted_by_state() {
        let moving = |state: &str| Moving { state: state.into(), ..Default::default() };
        let moving = [vec![moving("copying"); 2], vec![moving("comparing"); 40]].concat();
        let pair = MovePair { copies_total: 50, moving, ..Default::default() };
        let cell = format_transfer_state_cell(&make_settings(true), &pair);
        assert_eq!(cell, Cell::from("40 comparing, 2 copying"));
    }

    #[test]
    fn unchanged_shares_are_omitted_and_small_changes_are_visible() {
        let node = |name: &str, share_after: f64| MoveNode {
            node: name.into(),
            share_before: 0.000_05,
            share_now: 0.000_05,
            share_after,
            ..Default::default()
        };
        let op = Op { nodes: vec![node("n1", 0.000_05), node("n2", 0.000_047)], ..sample_op() };
        let mut settings = make_settings(true);
        let text = format_heading(&settings, &op, 0);
        assert!(text.contains("share  n2  0.0050% -> 0.0050% -> 0.0047%\n"), "{text}");
        assert!(!text.contains("share  n1"), "{text}");
        settings.format = Format::Wide;
        assert!(format_heading(&settings, &op, 0).contains("share  n1  0.005% "));
    }

    #[test]
    fn output_is_bounded_with_20000_nodes() {
        const NODES: usize = 20_000;
        let mut op = sample_op();
        op.lines = vec![op.lines[0].clone(); NODES];
        op.nodes = vec![op.nodes[0].clone(); NODES];
        op.stuck = vec![op.stuck[0].clone(); NODES];
        op.unheard = vec!["n2".to_owned(); NODES];
        op.pairs = [vec![op.pairs[1].clone(); NODES - 3], op.pairs.clone()].concat();
        let mut settings = make_settings(true);
        let (table, note) = build_transfer_table(&settings, &op);
        assert_eq!(note.unwrap(), "(19988 more rows with -o wide)");
        let text = format_heading(&settings, &op, 0) + &table.render_aligned(false, false);
        assert!(text.lines().count() < 60 && text.lines().all(|line| line.len() <= 100), "{text}");
        assert_eq!(text.matches("(19988 more ").count(), 4, "{text}");
        assert!(text.contains("! disk queue full") && text.contains("#77 copying"), "{text}");
        settings.format = Format::Wide;
        assert_eq!(limit_entries(&settings, &op.pairs, "row").0.len(), NODES);
    }

    #[test]
    fn stalled_operation_always_has_a_reason_line() {
        let settings = make_settings(true);
        assert_eq!(
            list_stall_reasons(&settings, &sample_op(), 2_000_000),
            [
                "default #30 n12->n13 sync: disk queue full, for 1m40s, and 2 more partitions",
                "n12->n13: 7 copies waiting: disk queue full",
            ]
        );
        assert_eq!(list_stall_reasons(&settings, &Op::default(), 0), ["no node reports a reason"]);
        let paused = Op { id: "op-1".into(), state: OpState::Paused as i32, ..Default::default() };
        assert_eq!(
            list_stall_reasons(&settings, &paused, 0),
            ["the operation is paused; to resume it: kvctl rebalance resume"]
        );
    }
}
