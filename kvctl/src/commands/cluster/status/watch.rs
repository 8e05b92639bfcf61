//! `status --watch`: displays the cluster status continuously.

use crate::args::format::Format;
use crate::commands::cluster::{differences, summary};
use crate::config::{Settings, StreamProperties};
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output;
use crate::output::screen::Screen;
use crate::poller::Poller;
use crate::printable::escape_control_chars;
use crate::time::format_rfc3339;
use proto::duration;
use proto::v1::ClusterView;
use std::io;
use std::time::{Duration, Instant};
use terminal_size::{Height, Width, terminal_size_of};

/// Displays the cluster status continuously until stdout is closed or the cluster becomes
/// unreachable.
pub(crate) async fn watch_status(
    settings: &Settings,
    connection: &Connection,
    interval: Duration,
) -> Result<Exit, Failure> {
    // Map the configured format to one that watching supports.
    let format = match settings.format {
        Format::Json | Format::Jsonl => Format::Jsonl,
        Format::Wide => Format::Wide,
        _ => Format::Table,
    };
    let settings = &Settings { format, ..settings.clone() };
    let is_drawn = format != Format::Jsonl && settings.stdout.columns.is_some();
    let mut poller = Poller::new(None);
    let (mut screen, mut drawn) = (Screen::default(), String::new());
    let mut before: Option<ClusterView> = None;
    let mut seen = Instant::now();
    loop {
        let answer = summary::fetch(connection).await;
        let mut view = poller.handle_poll_result(connection, answer).await?;
        match &view {
            Some(view) if is_drawn => {
                (drawn, seen) = (render_frame(settings, connection, view).await?, Instant::now());
                draw(&mut screen, &drawn)?;
            }
            Some(now) => {
                let report = report_changes(settings, connection, before.as_ref(), now).await;
                if poller.handle_poll_result(connection, report).await?.is_none() {
                    // Report the same changes again after the next poll.
                    view = None;
                }
            }
            None if is_drawn => {
                let (age, reason) = (duration::format(seen.elapsed()), poller.last_error());
                let late = format!("STALE {age}, no response: {}\n", escape_control_chars(reason));
                draw(&mut screen, &(late + &drawn))?;
            }
            None => {}
        }
        if view.is_some() {
            connection.learn_seeds().await;
        }
        before = view.or(before);
        tokio::time::sleep(interval).await;
    }
}

/// Renders the status for the terminal's current width.
async fn render_frame(
    settings: &Settings,
    connection: &Connection,
    view: &ClusterView,
) -> Result<String, Failure> {
    let (columns, _) = terminal_dimensions();
    let stdout = StreamProperties { columns: Some(columns), ..settings.stdout };
    let settings = Settings { stdout, ..settings.clone() };
    super::render(&settings, connection, view).await
}

fn draw(screen: &mut Screen, text: &str) -> Result<(), Failure> {
    let (columns, height) = terminal_dimensions();
    output::write(screen.draw(text, columns, height).as_bytes())
}

fn terminal_dimensions() -> (usize, usize) {
    let size = terminal_size_of(io::stdout());
    size.map_or((80, 24), |(Width(columns), Height(height))| (columns.into(), height.into()))
}

/// Prints the health summary on the first call, and only the changes since the previous view on
/// later calls.
async fn report_changes(
    settings: &Settings,
    connection: &Connection,
    before: Option<&ClusterView>,
    view: &ClusterView,
) -> Result<(), Failure> {
    let changes = match before {
        Some(before) => summary::describe_changes(before, view, settings.ascii),
        None => vec![differences::format_verdict(&view.verdict.clone().unwrap_or_default())],
    };
    if changes.is_empty() {
        return Ok(());
    }
    if settings.format == Format::Jsonl {
        let complete = if view.sparse { Some(connection.fetch_view().await?) } else { None };
        let view = complete.as_ref().unwrap_or(view);
        return output::write(super::render(settings, connection, view).await?.as_bytes());
    }
    let at = format_rfc3339(view.observed_at_ms);
    let lines = changes.iter().map(|change| format!("{at}  {}\n", escape_control_chars(change)));
    output::write(lines.collect::<String>().as_bytes())
}
