//! The `--once` mode: collects samples, then prints one frame as plain text, ANSI text or JSON.

use crate::app::App;
use crate::event::{Event, FeedEvent};
use crate::feed;
use crate::state::{Cluster, Lag, Millis, Node, compute_worst_lags, mode_name};
use crate::view::theme::Theme;
use crate::view::{self};
use proto::format::hex;
use proto::op::progress;
use proto::v1::{KeyspaceView, Membership, NodeState, Op, OpSummary};
use ratatui::backend::IntoCrossterm;
use ratatui::buffer::{Buffer, Cell};
use ratatui::layout::Rect;
use ratatui::style::{Color, Style};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Maximum time to wait for the first cluster sample.
const FIRST_SAMPLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum additional time to wait for missing data after the sampling period ends. A complete
/// frame needs the data for the selected view, and at least two cluster samples so that rates can
/// be computed.
const EXTRA_WAIT_MAX: Duration = Duration::from_secs(3);

/// Collects cluster samples for the duration given by `sampling`. Fails if no node returns a sample.
pub async fn collect_samples(
    mut app: App,
    mut feed: feed::FeedHandle,
    sampling: Duration,
    clock: impl Fn() -> Millis,
) -> Result<App, NoSample> {
    let mut until = Instant::now() + FIRST_SAMPLE_TIMEOUT;
    let mut rates_until = until;
    loop {
        let event = match timeout_at(until, feed.events.recv()).await {
            Ok(Some(event)) => event,
            Ok(None) | Err(_) if app.samples == 0 => return Err(explain_no_sample(&app)),
            Ok(None) => return Ok(app),
            Err(_) if !has_all_frame_data(&app) && Instant::now() < rates_until => {
                until = rates_until;
                continue;
            }
            Err(_) => return Ok(app),
        };
        let first = app.samples == 0;
        let exhausted = matches!(event, Event::Feed(FeedEvent::Exhausted));
        app.update(event, clock());
        // The selected keyspace is known only after the first sample.
        feed.set_details(app.required_details());
        if exhausted && first {
            return Err(explain_no_sample(&app));
        }
        if first && app.samples > 0 {
            until = Instant::now() + sampling;
            rates_until = until + EXTRA_WAIT_MAX;
        } else if until == rates_until && has_all_frame_data(&app) {
            return Ok(app);
        }
    }
}

/// Renders the frame as plain text without trailing spaces.
pub fn render_text(app: &App, theme: &Theme, size: (u16, u16)) -> String {
    let buf = render_frame(app, theme, size);
    let mut text = String::new();
    for row in buffer_rows(&buf) {
        let line: String = row.iter().map(|cell| cell.symbol()).collect();
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Renders the frame with ANSI colors and text attributes.
pub fn render_ansi(app: &App, theme: &Theme, size: (u16, u16)) -> String {
    // The theme has already applied NO_COLOR, which `--color always` overrides.
    crossterm::style::force_color_output(true);
    let style_of = |cell: &Cell| {
        let [fg, bg] = [cell.fg, cell.bg].map(|color| (color != Color::Reset).then_some(color));
        Style { fg, bg, add_modifier: cell.modifier, ..Style::new() }
    };
    let buf = render_frame(app, theme, size);
    let mut text = String::new();
    for row in buffer_rows(&buf) {
        for run in row.chunk_by(|left, right| style_of(left) == style_of(right)) {
            let symbols = String::from_iter(run.iter().map(Cell::symbol));
            text += &style_of(&run[0]).into_crossterm().apply(symbols).to_string();
        }
        text.push('\n');
    }
    text
}

/// Returns the data that the frame displays, as JSON. Unknown values are encoded as `null`, and
/// 64-bit IDs as strings.
pub fn render_json(app: &App) -> Value {
    let Some(cluster) = app.cluster() else {
        return Value::Null;
    };
    let view = &cluster.view;
    let verdict = view.verdict.clone().unwrap_or_default();
    let conditions = view.health.iter().flat_map(|health| &health.conditions);
    let (rates, counted) = cluster.total_rates();
    let latency = |of_puts, q| cluster.recent_latency(10_000, of_puts, q);
    let mut frame = json!({
        "cluster": view.name,
        "id": hex(&view.id),
        "viewpoint": view.viewpoint,
        "observed_at_ms": view.observed_at_ms,
        "stale": app.is_stale(),
        "verdict": {
            "level": view::health_name(cluster.severity()),
            "headline": verdict.headline,
            "impact": verdict.impact,
            "next": verdict.next,
        },
        "conditions": conditions.map(condition_to_json).collect::<Vec<_>>(),
        "conditions_partial": view.health.as_ref().is_none_or(|health| health.partial),
        "ring": {
            "depth": view.layout.as_ref().map(|layout| layout.depth),
            "id": view.layout.as_ref().map(|layout| hex(&layout.id)),
            "agreed": view.layout_agreed,
            "up": cluster.up_count(),
        },
        "live_copies": live_replicas_to_json(cluster),
        "requests": {
            "nodes_counted": counted,
            "gets_per_s": rates.map(|rates| rates.gets),
            "puts_per_s": rates.map(|rates| rates.puts),
            "failures_per_s": rates.map(|rates| rates.failures),
            "get_p50_us": latency(false, 0.5),
            "get_p99_us": latency(false, 0.99),
            "put_p50_us": latency(true, 0.5),
            "put_p99_us": latency(true, 0.99),
        },
        "nodes": app.visible_nodes().into_iter().map(|it| node_to_json(app, cluster, it)).collect::<Vec<_>>(),
        "lagging_partitions": cluster.partitions(app.now).map(|reply| {
            let lags = compute_worst_lags(reply, view.observed_at_ms);
            lags.iter().filter(|lag| matches!(lag, Lag::Since { .. })).count()
        }),
        "keyspaces": view.keyspaces.iter().map(keyspace_to_json).collect::<Vec<_>>(),
        "regions": view.regions.iter().map(region_to_json).collect::<Vec<_>>(),
        "ops": view.ops.iter().map(op_summary_to_json).collect::<Vec<_>>(),
        "moves": cluster.operations(app.now).map(|moves| {
            moves.reply.ops.iter().map(op_to_json).collect::<Vec<_>>()
        }),
        "placement": cluster.ring().map(|ring| json!({
            "ring": ring.depth,
            "partitions": ring.partition_count(),
            "copies": ring.n,
            "zones_wanted": ring.required_zones,
            "partitions_in_too_few_zones": ring.under_spread,
        })),
        "events": cluster.log.newest_first().map(|entry| json!({
            "at_ms": entry.at_ms, "level": view::health_name(entry.severity), "text": entry.text,
            "seen_by": entry.seen_by,
        })).collect::<Vec<_>>(),
    });
    if let Some(traffic) = cluster.traffic(app.now) {
        frame["clients"] = traffic.clients.iter().map(client_to_json).collect();
    }
    if view.sparse {
        frame["sparse"] = json!(true);
        frame["zones"] = view.zones.iter().map(zone_to_json).collect();
    }
    frame
}

fn condition_to_json(condition: &proto::v1::Condition) -> Value {
    json!({
        "code": condition.code,
        "level": kvd_conditions::level_name(condition.level()),
        "subject_kind": kvd_conditions::subject_kind_name(condition.subject_kind()),
        "subjects": condition.subjects,
        "subject_count": condition.subject_count,
        "since_ms": (condition.since_ms > 0).then_some(condition.since_ms),
        "summary": condition.summary,
        "impact": (!condition.impact.is_empty()).then_some(&condition.impact),
        "stop_effect": kvd_conditions::stop_effect_name(condition.stop_effect()),
        "remedy": condition.remedy.as_ref().map(|remedy| json!({
            "action": kvd_conditions::action_name(remedy.action()),
            "targets": remedy.targets,
            "text": (!remedy.text.is_empty()).then_some(&remedy.text),
            "command": (!remedy.command.is_empty()).then_some(&remedy.command),
        })),
    })
}

fn client_to_json(client: &proto::v1::ClientTraffic) -> Value {
    json!({
        "client": client.client,
        "keyspace": client.keyspace,
        "requests_per_s": client.requests_per_second,
        "bytes_in_per_s": client.bytes_in_per_second,
        "bytes_out_per_s": client.bytes_out_per_second,
        "errors_per_s": client.errors_per_second,
        "throttled_per_s": client.throttled_per_second,
    })
}

fn zone_to_json(zone: &proto::v1::ZoneView) -> Value {
    json!({
        "region": zone.region,
        "zone": zone.zone,
        "nodes": zone.nodes,
        "nodes_up": zone.nodes_up,
        "nodes_joining": zone.nodes_joining,
        "nodes_leaving": zone.nodes_leaving,
        "nodes_drained": zone.nodes_drained,
        "nodes_disk_full": zone.nodes_disk_full,
        "nodes_lost_data": zone.nodes_lost_data,
        "share_ratio": zone.owned_ratio.unwrap_or(zone.share_ratio),
    })
}

/// Returns whether enough data has arrived to print the frame. This requires the request rates and
/// all view-specific data.
fn has_all_frame_data(app: &App) -> bool {
    if !app.has_history_responses() {
        return false;
    }
    // The details of the views are not recorded.
    if app.paused_since().is_some() {
        return true;
    }
    let needed = app.required_details();
    app.cluster().is_some_and(|cluster| {
        cluster.total_rates().0.is_some()
            && !needed.layout
            && (!needed.events || cluster.log.coverage().is_some())
            && (!needed.safety || cluster.has_stop_safety(app.now))
            && needed
                .keyspace
                .as_ref()
                .is_none_or(|it| cluster.quorum_options(it, app.now).is_some())
            && (!needed.traffic || cluster.traffic(app.now).is_some())
            && (!needed.ops || cluster.operations(app.now).is_some())
            && (!needed.partitions || cluster.partitions(app.now).is_some())
            && (!needed.repair || cluster.repair_status(app.now).is_some())
    })
}

/// The reason why no node returned a sample, with the message for the user.
#[derive(Debug)]
pub enum NoSample {
    Unreachable(String),
    Denied(String),
}

fn explain_no_sample(app: &App) -> NoSample {
    match (&app.denial, &app.failure) {
        (Some(reason), _) => NoSample::Denied(format!("access denied by {reason}")),
        (None, Some((endpoint, reason))) => {
            let advice = view::NO_CLUSTER_ADVICE;
            NoSample::Unreachable(format!("no node reachable: {endpoint} {reason}; {advice}"))
        }
        (None, None) => NoSample::Unreachable("no node reachable".into()),
    }
}

fn render_frame(app: &App, theme: &Theme, (columns, rows): (u16, u16)) -> Buffer {
    let area = Rect::new(0, 0, columns, rows);
    let mut buf = Buffer::empty(area);
    view::render(app, theme, area, &mut buf);
    buf
}

fn buffer_rows(buf: &Buffer) -> impl Iterator<Item = &[Cell]> {
    buf.content.chunks(usize::from(buf.area.width.max(1)))
}

fn live_replicas_to_json(cluster: &Cluster) -> Value {
    let Some(copies) = cluster.live_replicas() else {
        return Value::Null;
    };
    json!({ "wanted": copies.n, "partitions": copies.partition_count(), "by_live_copies": copies.count })
}

fn keyspace_to_json(view: &KeyspaceView) -> Value {
    let settings = view.keyspace.clone().unwrap_or_default();
    json!({
        "name": settings.name,
        "n": settings.n,
        "r": settings.r,
        "w": settings.w,
        "mode": mode_name(settings.mode()),
        "partitions": view.partitions,
        "gets_fail": view.gets_fail,
        "puts_fail": view.puts_fail,
        "no_margin": view.no_margin,
        "worst_failure_partitions": view.worst_failure_partitions,
    })
}

/// Converts the summary of a running operation to JSON.
fn op_summary_to_json(op: &OpSummary) -> Value {
    json!({
        "op": op.id,
        "line": op.line,
        "more_lines": op.more_lines,
        "at_ms": op.at_ms,
        "copies_total": op.copies_total,
        "copies_done": op.copies_done,
        "paused": op.paused,
    })
}

/// Converts an operation to JSON. The total size, transfer rate and ETA are `null` until they are
/// known.
fn op_to_json(op: &Op) -> Value {
    let known = |value: u64| (value > 0).then_some(value);
    json!({
        "op": op.id,
        "op_id": op.op_id,
        "by": op.by,
        "lines": op.lines,
        "state": view::op_state_name(op.state()),
        "at_ms": op.at_ms,
        "ended_at_ms": known(op.ended_at_ms),
        "progress": progress(op),
        "copies_total": op.copies_total,
        "copies_done": op.copies_done,
        "bytes_total": known(op.bytes_total),
        "bytes_done": op.bytes_done,
        "bytes_per_s": known(op.bytes_per_second),
        "eta_ms": known(op.eta_ms),
        "needs_attention": op.needs_attention,
        "unheard": op.unheard,
        "stuck": op.stuck.iter().map(|it| json!({
            "keyspace": it.keyspace,
            "partition": it.partition,
            "node": it.node,
            "from": it.from,
            "step": it.step,
            "why": it.why,
            "since_ms": known(it.since_ms),
            "more": it.more,
        })).collect::<Vec<_>>(),
    })
}

fn node_to_json(app: &App, cluster: &Cluster, node: &Node) -> Value {
    let now = cluster.view.observed_at_ms;
    let lag = reported_lag(node);
    let seen = &node.view;
    let load = node.load.as_ref();
    let stats = seen.stats.as_ref();
    let safety = cluster.stop_safety(&seen.name, app.displayed_time());
    json!({
        "name": seen.name,
        "uid": hex(&seen.uid),
        "address": seen.address,
        "zone": seen.zone,
        "region": seen.region,
        "weight": seen.weight,
        "state": match node.state() {
            NodeState::Up => "up",
            NodeState::Suspect => "suspect",
            NodeState::Down => "down",
            NodeState::Unknown | NodeState::Unspecified => "unknown",
        },
        "membership": match node.membership() {
            Membership::Joining => "joining",
            Membership::Leaving => "leaving",
            Membership::Member | Membership::Unspecified => "member",
        },
        "draining": seen.draining,
        "sickness": proto::health::name(seen.sickness()),
        "level": view::health_name(node.severity()),
        "conditions": seen.conditions,
        "since_ms": seen.since_ms,
        "safe_to_stop": safety.filter(|safety| !safety.down).map(|safety| safety.safe),
        "partitions_below_quorum_if_stopped": safety.map(|safety| safety.partitions),
        "why": seen.why,
        "share": node.ownership().share_ratio,
        "share_now": cluster.current_share(node, app.displayed_time()),
        "fair": node.ownership().fair_ratio,
        "copies": node.ownership().copies,
        "pending_replicas": node.pending_replicas(),
        "uptime_ms": node.uptime(now),
        "cpu_used": node.cpu_ratio(),
        "memory_bytes": node.memory_bytes(),
        "disk_latency_us": node.disk_latency_us(),
        "lag_ms": node.lag().age(now).filter(|_| node.lag() != Lag::NoneReported),
        "lag_min_ms": node.lag().age(now),
        "lag_known": matches!(node.lag(), Lag::InSync | Lag::Since { more: false, .. }),
        "lag_keys": lag.map(|lag| lag.keys),
        "lag_bytes": lag.map(|lag| lag.bytes),
        "lag_drain_per_s": cluster.lag_history(node).and_then(|track| track.drain_rate()),
        "checked_ms": node.last_verified_at().map(|at| now.saturating_sub(at)),
        "lost_data": stats.map(|stats| stats.lost_data),
        "rtt_us": (seen.latency_us > 0).then_some(seen.latency_us),
        "gets_per_s": load.map(|load| load.rates.gets),
        "puts_per_s": load.map(|load| load.rates.puts),
        "failures_per_s": load.map(|load| load.rates.failures),
        "get_p99_us": load.and_then(|load| load.get_p99()),
        "put_p99_us": load.and_then(|load| load.put_p99()),
        "disk_used": node.disk_used_ratio(),
        "data_bytes": stats.map(|stats| stats.data_bytes),
        "keys": stats.map(|stats| stats.keys),
        "stats_at_ms": stats.map(|_| seen.stats_at_ms),
        "version": seen.version,
    })
}

fn reported_lag(node: &Node) -> Option<&proto::v1::Lag> {
    node.view.lag.as_ref()
}

fn region_to_json(region: &proto::v1::RegionView) -> Value {
    let link = |it: &proto::v1::RegionLink| {
        json!({
            "to": it.to,
            "complete": it.complete,
            "round_trip_us": (it.round_trip_us > 0).then_some(it.round_trip_us),
            "hint_keys": it.hint_keys,
            "hint_bytes": it.hint_bytes,
        })
    };
    json!({
        "name": region.name,
        "nodes": region.nodes,
        "nodes_up": region.nodes_up,
        "failing_keyspaces": region.failing_keyspaces,
        "needed_by": region.needed_by,
        "links": region.links.iter().map(link).collect::<Vec<_>>(),
    })
}
