//! `watch`: prints the current state of a key or key group, and then each change.

use super::ls::ListedKey;
use crate::args::KeyArg;
use crate::command::{Properties, READ_KEYS, Run, TEXT_OR_JSON};
use crate::config::Settings;
use crate::connection::{Connection, call_error};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{self, Schema};
use crate::{key, value};
use clap::{ArgGroup, Args};
use kvd_client::cluster::Subscription;
use proto::v1::{ScanItem, Sibling, WatchReply, WatchRequest};
use schemars::JsonSchema;
use serde::Serialize;
use std::ffi::OsString;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

const SCHEMA: Schema = Schema::bare::<WatchEvent>("kvctl.watch/v1");

/// The time for which a watch that has started tries to resume before it fails.
const RESUME_PERIOD: Duration = Duration::from_secs(60);

/// One line of the JSON output of `watch`.
#[derive(Debug, JsonSchema, Serialize)]
struct WatchEvent {
    schema: &'static str,
    event: EventKind,
    /// The key and its values. Present in `put` and `delete` events.
    #[serde(flatten)]
    item: Option<ListedKey>,
}

#[derive(Clone, Copy, Debug, JsonSchema, Serialize)]
#[serde(rename_all = "snake_case")]
enum EventKind {
    /// A snapshot starts. It replaces everything that was reported before.
    Reset,
    /// The key has these values.
    Put,
    /// The key was deleted or has expired.
    Delete,
    /// The snapshot is complete.
    Synced,
}

/// Print the current state of a key or key group, and then each change
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("target").required(true).args(["key", "key_b64", "key_hex", "prefix"]),
    after_help = "\
Each line is an event. `reset` starts a snapshot of the current state, and `synced` ends it. `put`
reports the values of a key, and `delete` reports that a key was deleted or has expired. Intermediate
values may be skipped. If the node fails, the watch resumes on another node.

Examples:
  kvctl watch config
  kvctl watch config --count 1    # wait for the next change
  kvctl -k events watch --prefix ann/ -o jsonl"
)]
pub(crate) struct WatchArgs {
    /// Key to watch, taken literally without decoding
    #[arg(value_name = "KEY")]
    pub key: Option<OsString>,
    /// Base64-encoded key
    #[arg(long, value_name = "BASE64")]
    pub key_b64: Option<String>,
    /// Hex-encoded key
    #[arg(long, value_name = "HEX")]
    pub key_hex: Option<String>,
    /// Watch all keys of this key group. The prefix must end with the group's separator
    #[arg(long, value_name = "GROUP")]
    pub prefix: Option<OsString>,
    /// Exit after N changes that follow the initial snapshot. A later snapshot counts as one change
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
    /// Report changes without their values
    #[arg(long)]
    pub keys_only: bool,
}

impl Run for WatchArgs {
    const PROPERTIES: Properties = READ_KEYS.printing(TEXT_OR_JSON).waiting().streaming();
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let WatchArgs { key, key_b64, key_hex, prefix, count, keys_only } = self;
        let mut request = WatchRequest {
            keyspace: settings.keyspace.clone(),
            without_values: keys_only,
            consistency: settings.locality.consistency.into(),
            region: settings.locality.region.clone(),
            ..WatchRequest::default()
        };
        match prefix {
            Some(_) => request.prefix = key::parse_prefix(prefix),
            None => request.key = key::parse_one(KeyArg { key, key_b64, key_hex })?,
        }
        // The initial snapshot counts like a later one.
        let remaining = count.map(|count| count.saturating_add(1));
        let mut printer = Printer { settings, keys_only, remaining, is_in_snapshot: false };
        let watching = follow(connection, request, |reply| printer.print_reply(&reply));
        let limit = settings.wait_timeout.unwrap_or(Duration::MAX);
        tokio::time::timeout(limit, watching).await.map_err(|_| {
            Failure::new(Exit::TimedOut, "DEADLINE_EXCEEDED", "the watch timed out")
                .why(format!("--timeout limits the watch to {}", proto::duration::format(limit)))
                .advice("omit --timeout to watch until interrupted")
        })??;
        Ok(Exit::Ok)
    }
}

/// Passes each reply to `handle` until it breaks. After a transient failure, resumes on another node.
async fn follow(
    connection: &Connection,
    request: WatchRequest,
    mut handle: impl FnMut(WatchReply) -> Result<ControlFlow<()>, Failure>,
) -> Result<(), Failure> {
    // The member list provides the addresses for failover.
    connection.fetch_overview().await?;
    let timeout = connection.settings().timeout;
    let mut watch = Subscription::new(connection.cluster().clone(), request, timeout);
    let mut give_up_at = Some(Instant::now() + timeout);
    let mut is_disconnected = false;
    loop {
        let next = watch.next().await;
        if next.is_ok() && std::mem::take(&mut is_disconnected) {
            output::print_note(connection.settings(), "watch resumed");
        }
        let failure = match next {
            Ok(reply) => match handle(reply)? {
                ControlFlow::Break(()) => return Ok(()),
                ControlFlow::Continue(()) => {
                    give_up_at = None;
                    continue;
                }
            },
            Err(error) => call_error(&error, "watch"),
        };
        let is_permanent =
            matches!(failure.exit, Exit::Usage | Exit::NotFound | Exit::NotPermitted);
        let now = Instant::now();
        if is_permanent || now >= *give_up_at.get_or_insert(now + RESUME_PERIOD) {
            return Err(failure);
        }
        if !std::mem::replace(&mut is_disconnected, true) {
            let warning = format!("warning: watch disconnected, retrying: {}", failure.summary());
            output::print_note(connection.settings(), &warning);
        }
        connection.switch_node().await;
    }
}

/// Converts replies to events and prints them.
struct Printer<'a> {
    settings: &'a Settings,
    keys_only: bool,
    /// The number of snapshots and changes after which the command exits.
    remaining: Option<u64>,
    is_in_snapshot: bool,
}

impl Printer<'_> {
    fn print_reply(&mut self, reply: &WatchReply) -> Result<ControlFlow<()>, Failure> {
        if reply.reset {
            self.is_in_snapshot = true;
            self.print_event(EventKind::Reset, None)?;
        }
        for item in &reply.items {
            let kind = if item.siblings.is_empty() { EventKind::Delete } else { EventKind::Put };
            self.print_event(kind, Some(item))?;
            if !self.is_in_snapshot && self.count_change().is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        if reply.more || !std::mem::take(&mut self.is_in_snapshot) {
            return Ok(ControlFlow::Continue(()));
        }
        self.print_event(EventKind::Synced, None)?;
        Ok(self.count_change())
    }

    fn count_change(&mut self) -> ControlFlow<()> {
        self.remaining = self.remaining.map(|count| count - 1);
        if self.remaining == Some(0) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn print_event(&self, event: EventKind, item: Option<&ScanItem>) -> Result<(), Failure> {
        if let Some(item) = item.filter(|_| !self.keys_only) {
            item.siblings.iter().try_for_each(|it| value::verify_checksum(&item.key, it))?;
        }
        if self.settings.format.is_json() {
            let item = item.map(|item| ListedKey::from_item(item, self.keys_only));
            return output::print_json(
                self.settings,
                &WatchEvent { schema: SCHEMA.name, event, item },
            );
        }
        let mut line = format!("{event:?}").to_lowercase();
        if let Some(item) = item {
            line = format!("{line:<6}  {}", key::to_display_string(&item.key));
            for sibling in item.siblings.iter().filter(|_| !self.keys_only) {
                line += &format!("  {}", self.format_value(sibling));
            }
        }
        output::write(format!("{line}\n").as_bytes())
    }

    /// Returns a preview on a terminal, and the whole value for a program.
    fn format_value(&self, sibling: &Sibling) -> String {
        if !self.settings.is_on_screen {
            value::format_typed_value(sibling)
        } else if value::is_text(&sibling.value) {
            value::format_typed_preview(sibling)
        } else {
            format!("({}, binary)", proto::format::size(sibling.size))
        }
    }
}
