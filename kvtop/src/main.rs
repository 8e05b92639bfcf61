//! The kvtop entry point: parses arguments, sets up the terminal and runs the event loop.

use anyhow::{Context, Result};
use crossterm::event::{Event as TerminalEvent, EventStream, MouseButton, MouseEventKind};
use futures_util::StreamExt;
use kvtop::app::{App, Effect, Permissions};
use kvtop::args::{Args, ConnectOptions, OutputFormat, unix_time_millis};
use kvtop::event::{ClickTarget, Event};
use kvtop::keymap::Action;
use kvtop::record::{self, Recorder};
use kvtop::run::CommandRunner;
use kvtop::state::Millis;
use kvtop::terminal::TerminalSession;
use kvtop::view::ClickMap;
use kvtop::view::theme::Theme;
use kvtop::{feed, once, terminal, view};
use proto_base::shutdown::shut_down_runtime;
use std::fs::File;
use std::io::{ErrorKind, IsTerminal, Write, stderr, stdout};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::MissedTickBehavior;

/// Maximum interval between redraws. Periodic redraws keep the elapsed times on screen up to date.
const TICK: Duration = Duration::from_secs(1);

/// Maximum time that a redraw is deferred in order to batch queued events.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(50);

/// Maximum wait for the runtime's threads, so that a slow DNS lookup does not delay the exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

const EXIT_USAGE: u8 = 2;
const EXIT_UNREACHABLE: u8 = 6;
const EXIT_DENIED: u8 = 10;
const EXIT_NOT_OK: u8 = 11;

fn main() -> ExitCode {
    proto::build::set_commit(env!("KVD_BUILD_COMMIT"));
    let args = Args::from_command_line();
    match run(args) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            print_error(&format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Prints an error to stderr. Write errors are ignored, because the exit code also reports the
/// failure.
fn print_error(message: &str) {
    let _ = writeln!(stderr(), "kvtop: {message}");
}

fn run(args: Args) -> Result<u8> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let theme = args.select_theme(|name| std::env::var(name).ok());
    let options = match args.resolve_connect_options(|name| std::env::var(name).ok()) {
        Ok(options) => options,
        Err(reason) => {
            print_error(&reason);
            return Ok(EXIT_USAGE);
        }
    };
    if args.record.is_some() && !stdout().is_terminal() {
        print_error("--record requires a terminal on stdout; nothing was recorded");
        return Ok(EXIT_USAGE);
    }
    let code = if args.once || !stdout().is_terminal() {
        runtime.block_on(print_one_frame(args, options, theme))
    } else {
        runtime.block_on(run_dashboard(args, options, theme))
    };
    shut_down_runtime(runtime, SHUTDOWN_TIMEOUT);
    code
}

async fn print_one_frame(args: Args, options: ConnectOptions, theme: Theme) -> Result<u8> {
    let (endpoints, source) = (options.endpoints.clone(), EventSource::open(&args, options)?);
    let mut app = App::new(&endpoints, args.interval, source.now());
    if args.replay.is_some() {
        app.permissions = Permissions::None;
    }
    app.start_at = args.at;
    app.show_screen(args.view.screen());
    source.feed.set_details(app.required_details());
    let clock = source.clock;
    let app = match once::collect_samples(app, source.feed, args.sampling, || current_time(clock))
        .await
    {
        Ok(app) => app,
        Err(once::NoSample::Denied(reason)) => {
            print_error(&reason);
            return Ok(EXIT_DENIED);
        }
        Err(once::NoSample::Unreachable(reason)) => {
            print_error(&reason);
            return Ok(EXIT_UNREACHABLE);
        }
    };
    if args.at.is_some() && app.paused_since().is_none() {
        print_error(
            app.seek_error().unwrap_or("the connected node did not return its history in time"),
        );
        return Ok(EXIT_UNREACHABLE);
    }
    let size = args.size.or_else(terminal_size).unwrap_or((80, 24));
    let printed = match args.output {
        OutputFormat::Text => once::render_text(&app, &theme, size),
        OutputFormat::Ansi => once::render_ansi(&app, &theme, size),
        OutputFormat::Json => format!("{:#}\n", once::render_json(&app)),
    };
    match stdout().write_all(printed.as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            return Err(error).context("failed to write to stdout");
        }
        _ => {}
    }
    if !args.once {
        print_error("stdout is not a terminal, so only one frame was printed; see --once");
    }
    let healthy =
        app.cluster().is_some_and(|cluster| cluster.severity() == kvtop::state::Severity::Ok);
    Ok(if healthy && !app.is_stale() { 0 } else { EXIT_NOT_OK })
}

async fn run_dashboard(args: Args, options: ConnectOptions, theme: Theme) -> Result<u8> {
    let mut runner = CommandRunner::new(&options);
    let ended = run_event_loop(args, options, theme, &mut runner).await;
    runner.shutdown().await;
    ended
}

async fn run_event_loop(
    args: Args,
    options: ConnectOptions,
    theme: Theme,
    runner: &mut CommandRunner,
) -> Result<u8> {
    let mut signals = Signals::new()?;
    let mut resumed = signal(SignalKind::from_raw(rustix::process::Signal::CONT.as_raw()))?;
    let permissions = args.permissions(&options);
    let (endpoints, mut source) = (options.endpoints.clone(), EventSource::open(&args, options)?);
    let mut screen = TerminalSession::enter().context("failed to initialize the terminal")?;
    let mut app = App::new(&endpoints, args.interval, source.now());
    app.permissions = permissions;
    app.start_at = args.at;
    app.show_screen(args.view.screen());
    let mut click_map = screen.draw(|area, buf| view::render(&app, &theme, area, buf))?;
    let mut keys = EventStream::new();
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The time of the oldest event that has not been drawn yet.
    let mut waiting = None;
    loop {
        let event = tokio::select! {
            biased;
            code = signals.next() => return Ok(code),
            // The shell resets the terminal while the process is stopped.
            _ = resumed.recv() => Some(Event::Key(Action::Redraw)),
            key = keys.next() => match key {
                Some(key) => translate_input(&key.context("failed to read terminal input")?, app.is_typing(), &click_map),
                None => return Ok(0),
            },
            event = source.feed.events.recv() => Some(event.context("the network task ended unexpectedly")?),
            event = runner.events.recv() => event,
            _ = tick.tick() => Some(Event::Tick),
        };
        let Some(event) = event else { continue };
        source.record(&event)?;
        match app.update(event, source.now()) {
            Effect::Quit => return Ok(0),
            Effect::Interval(interval) => source.feed.set_interval(interval),
            Effect::Mouse(on) => screen.set_mouse_capture(on)?,
            Effect::Copy(text) => screen.copy_to_clipboard(&text)?,
            Effect::Send(number, request) => source.feed.send_request(number, request),
            Effect::Run(number, words) => runner.run(number, words, app.kvctl_endpoints()),
            Effect::Stop => runner.stop(),
            Effect::Complete(words) => runner.request_completions(words, app.kvctl_endpoints()),
            Effect::Redraw => screen.invalidate(),
            Effect::Suspend => screen.suspend().context("failed to suspend kvtop")?,
            Effect::None => {}
        }
        source.request_details(&app);
        let since = *waiting.get_or_insert_with(Instant::now);
        if !source.feed.events.is_empty() && since.elapsed() < BATCH_DELAY_MAX {
            continue;
        }
        waiting = None;
        click_map = screen.draw(|area, buf| view::render(&app, &theme, area, buf))?;
        // The displayed ages are current again, so restart the timer.
        tick.reset();
        panic_if_requested();
    }
}

/// The source of cluster updates, which is either a live cluster or a recording. It can optionally
/// save the updates to a new recording.
struct EventSource {
    feed: feed::FeedHandle,
    /// The playback clock, when replaying a recording.
    clock: Option<feed::ReplayClock>,
    recorder: Option<(Recorder<File>, PathBuf)>,
}

impl EventSource {
    fn open(args: &Args, options: ConnectOptions) -> Result<Self> {
        let recorder = match &args.record {
            None => None,
            Some(path) => {
                let recorder = record::create_file(path).and_then(Recorder::new);
                let failure = || format!("failed to create recording {}", path.display());
                Some((recorder.with_context(failure)?, path.clone()))
            }
        };
        let (feed, clock) = match &args.replay {
            None => (feed::start(options, args.interval), None),
            Some(path) => {
                let played = feed::start_replay(path, args.speed);
                let (feed, clock) =
                    played.with_context(|| format!("failed to replay {}", path.display()))?;
                (feed, Some(clock))
            }
        };
        Ok(Self { feed, clock, recorder })
    }

    fn now(&self) -> Millis {
        current_time(self.clock)
    }

    /// Selects the additional data that the network task polls for the current view. While
    /// recording, selects the data for all views, so that any view can be opened during replay.
    fn request_details(&self, app: &App) {
        self.feed.set_details(if self.recorder.is_some() {
            app.all_details()
        } else {
            app.required_details()
        });
    }

    /// Appends a feed event to the recording. A failed write ends the session, because a recording
    /// often runs unattended and a dashboard that still updates suggests that it is being saved.
    fn record(&mut self, event: &Event) -> Result<()> {
        let (Event::Feed(feed), Some((recorder, path))) = (event, &mut self.recorder) else {
            return Ok(());
        };
        recorder.append(feed, unix_time_millis()).with_context(|| {
            format!("failed to write recording {}, which ends at this point", path.display())
        })
    }
}

/// Translates terminal input into an event, using the clickable regions of the last frame.
fn translate_input(event: &TerminalEvent, typing: bool, click_map: &ClickMap) -> Option<Event> {
    match event {
        TerminalEvent::Key(key) => Event::from_key(*key, typing),
        TerminalEvent::Mouse(mouse) => match mouse.kind {
            MouseEventKind::Down(MouseButton::Left) => {
                click_map.target_at(mouse.column, mouse.row).cloned().map(Event::Click)
            }
            MouseEventKind::Drag(MouseButton::Left) => {
                match click_map.target_at(mouse.column, mouse.row) {
                    Some(ClickTarget::Time(moment)) => Some(Event::Dragged(*moment)),
                    _ => None,
                }
            }
            MouseEventKind::Up(MouseButton::Left) => Some(Event::MouseReleased),
            MouseEventKind::ScrollDown => Some(Event::Key(Action::Down)),
            MouseEventKind::ScrollUp => Some(Event::Key(Action::Up)),
            _ => None,
        },
        TerminalEvent::Resize(..) => Some(Event::Tick),
        _ => None,
    }
}

/// Handlers for the Unix signals that terminate the dashboard. Each signal maps to its conventional
/// exit code.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl Signals {
    fn new() -> Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    async fn next(&mut self) -> u8 {
        tokio::select! {
            _ = self.interrupt.recv() => 130,
            _ = self.terminate.recv() => 143,
            _ = self.hangup.recv() => 129,
        }
    }
}

fn current_time(recorded: Option<feed::ReplayClock>) -> Millis {
    recorded.map_or_else(unix_time_millis, |clock| clock.now(Instant::now()))
}

fn terminal_size() -> Option<(u16, u16)> {
    stdout().is_terminal().then(terminal::detect_size)
}

/// Panics if `KVTOP_TEST_PANIC` is set, so that a test can check that the terminal is restored. Has
/// no effect in release builds.
fn panic_if_requested() {
    if cfg!(debug_assertions) && std::env::var_os("KVTOP_TEST_PANIC").is_some() {
        panic!("panic requested by KVTOP_TEST_PANIC");
    }
}
