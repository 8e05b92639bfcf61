//! kvtop: arguments, then the terminal, then one loop over keys, network and time.

use anyhow::{Context, Result};
use crossterm::event::{Event as TerminalEvent, EventStream, MouseButton, MouseEventKind};
use futures_util::StreamExt;
use kvtop::app::{App, Effect};
use kvtop::args::{Args, ConnectOptions, Output};
use kvtop::event::{Event, Target};
use kvtop::keymap::Action;
use kvtop::record::Recorder;
use kvtop::run::Runner;
use kvtop::terminal::Screen;
use kvtop::view::Spots;
use kvtop::view::theme::Theme;
use kvtop::{feed, once, state::Millis, terminal, view};
use std::fs::File;
use std::io::{ErrorKind, IsTerminal, Write, stderr, stdout};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::MissedTickBehavior;

/// Ages on screen are at most this far behind.
const TICK: Duration = Duration::from_secs(1);

/// What comes together is drawn together, but so long nothing waits for more.
const GATHER_MAX: Duration = Duration::from_millis(50);

const EXIT_USAGE: u8 = 2;
const EXIT_UNREACHABLE: u8 = 6;
const EXIT_NOT_OK: u8 = 11;

fn main() -> ExitCode {
    let args = Args::read();
    match run(args) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            say(&format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// The exit code says it too, to whoever does not hear this.
fn say(what: &str) {
    let _ = writeln!(stderr(), "kvtop: {what}");
}

fn run(args: Args) -> Result<u8> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let theme = args.theme(|name| std::env::var(name).ok());
    let options = match args.connect_options(|name| std::env::var(name).ok()) {
        Ok(options) => options,
        Err(why) => {
            say(&why);
            return Ok(EXIT_USAGE);
        }
    };
    let code = if args.once || !stdout().is_terminal() {
        runtime.block_on(print(args, options, theme))
    } else {
        runtime.block_on(dashboard(args, options, theme))
    };
    // A name that takes long to resolve must not delay the end.
    runtime.shutdown_background();
    code
}

async fn print(args: Args, options: ConnectOptions, theme: Theme) -> Result<u8> {
    let (endpoints, source) = (options.endpoints.clone(), Source::open(&args, options)?);
    let mut app = App::new(&endpoints, args.interval, source.now());
    app.show(args.view.screen());
    source.feed.want(app.wants());
    let clock = source.clock;
    let app = match once::collect(app, source.feed, args.sampling, || time(clock)).await {
        Ok(app) => app,
        Err(why) => {
            say(&why);
            return Ok(EXIT_UNREACHABLE);
        }
    };
    let size = args.size.or_else(terminal_size).unwrap_or((80, 24));
    let printed = match args.output {
        Output::Text => once::text(&app, &theme, size),
        Output::Ansi => once::ansi(&app, &theme, size),
        Output::Json => format!("{:#}\n", once::json(&app)),
    };
    match stdout().write_all(printed.as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => return Err(error).context("write"),
        _ => {}
    }
    if !args.once {
        say("not a terminal, so this was one frame; see --once");
    }
    let well = app.cluster().is_some_and(|cluster| cluster.level() == kvtop::state::Level::Ok);
    Ok(if well && !app.stale() { 0 } else { EXIT_NOT_OK })
}

async fn dashboard(args: Args, options: ConnectOptions, theme: Theme) -> Result<u8> {
    let mut runner = Runner::new(&options);
    let ended = show(args, options, theme, &mut runner).await;
    runner.end().await;
    ended
}

async fn show(
    args: Args,
    options: ConnectOptions,
    theme: Theme,
    runner: &mut Runner,
) -> Result<u8> {
    let mut signals = Signals::new()?;
    let rights = args.rights(&options);
    let (endpoints, mut source) = (options.endpoints.clone(), Source::open(&args, options)?);
    let mut screen = Screen::take().context("take over the terminal")?;
    let mut app = App::new(&endpoints, args.interval, source.now());
    app.rights = rights;
    app.show(args.view.screen());
    let mut spots = screen.draw(|area, buf| view::render(&app, &theme, area, buf))?;
    let mut keys = EventStream::new();
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Since when something is not drawn yet.
    let mut waiting = None;
    loop {
        let event = tokio::select! {
            biased;
            code = signals.next() => return Ok(code),
            key = keys.next() => match key {
                Some(key) => pressed(&key.context("read keys")?, app.typing(), &spots),
                None => return Ok(0),
            },
            event = source.feed.events.recv() => Some(event.context("the network part ended")?),
            event = runner.events.recv() => event,
            _ = tick.tick() => Some(Event::Tick),
        };
        let Some(event) = event else { continue };
        source.keep(&event);
        match app.update(event, source.now()) {
            Effect::Quit => return Ok(0),
            Effect::Interval(interval) => source.feed.pace(interval),
            Effect::Mouse(on) => screen.mouse(on)?,
            Effect::Copy(text) => screen.copy(&text)?,
            Effect::Ask(number, request) => source.feed.ask(number, request),
            Effect::Run(number, words) => runner.run(number, words, app.addresses()),
            Effect::Stop => runner.stop(),
            Effect::Complete(words) => runner.complete(words, app.addresses()),
            Effect::None => {}
        }
        source.want(&app);
        let since = *waiting.get_or_insert_with(Instant::now);
        if !source.feed.events.is_empty() && since.elapsed() < GATHER_MAX {
            continue;
        }
        waiting = None;
        spots = screen.draw(|area, buf| view::render(&app, &theme, area, buf))?;
        // Ages are as of now again.
        tick.reset();
        panic_if_asked();
    }
}

/// Where events come from, and where they go besides.
struct Source {
    feed: feed::Handle,
    /// The time of a recording that is played.
    clock: Option<feed::Clock>,
    recorder: Option<Recorder<File>>,
}

impl Source {
    fn open(args: &Args, options: ConnectOptions) -> Result<Self> {
        let recorder = match &args.record {
            None => None,
            Some(path) => {
                let file = File::create(path).and_then(Recorder::new);
                Some(file.with_context(|| format!("record to {}", path.display()))?)
            }
        };
        let (feed, clock) = match &args.replay {
            None => (feed::start(options, args.interval), None),
            Some(path) => {
                let played = feed::replay(path, args.speed);
                let (feed, clock) = played.with_context(|| format!("replay {}", path.display()))?;
                (feed, Some(clock))
            }
        };
        Ok(Self { feed, clock, recorder })
    }

    fn now(&self) -> Millis {
        time(self.clock)
    }

    /// Asks for what is on screen; whoever records wants to look at all of it later.
    fn want(&self, app: &App) {
        self.feed.want(if self.recorder.is_some() { app.wants_all() } else { app.wants() });
    }

    /// Records what was told. A disk that is full must not end the dashboard: the recording ends.
    fn keep(&mut self, event: &Event) {
        if let (Event::Feed(feed), Some(recorder)) = (event, &mut self.recorder)
            && recorder.keep(feed, now()).is_err()
        {
            self.recorder = None;
        }
    }
}

/// What a key or the mouse asks for, if anything, with this on screen.
fn pressed(event: &TerminalEvent, typing: bool, spots: &Spots) -> Option<Event> {
    match event {
        TerminalEvent::Key(key) => Event::of_key(*key, typing),
        TerminalEvent::Mouse(mouse) => match mouse.kind {
            MouseEventKind::Down(MouseButton::Left) => {
                spots.at(mouse.column, mouse.row).cloned().map(Event::Click)
            }
            MouseEventKind::Drag(MouseButton::Left) => match spots.at(mouse.column, mouse.row) {
                Some(Target::Moment(moment)) => Some(Event::Dragged(*moment)),
                _ => None,
            },
            MouseEventKind::Up(MouseButton::Left) => Some(Event::Dropped),
            MouseEventKind::ScrollDown => Some(Event::Key(Action::Down)),
            MouseEventKind::ScrollUp => Some(Event::Key(Action::Up)),
            _ => None,
        },
        TerminalEvent::Resize(..) => Some(Event::Tick),
        _ => None,
    }
}

/// Signals that end the dashboard, with the exit codes they are known by.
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

fn time(recorded: Option<feed::Clock>) -> Millis {
    recorded.map_or_else(now, |clock| clock.now(Instant::now()))
}

fn now() -> Millis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as Millis)
}

fn terminal_size() -> Option<(u16, u16)> {
    stdout().is_terminal().then(terminal::size)
}

/// Lets a test see that a panic leaves the terminal as it was. Not in a release.
fn panic_if_asked() {
    if cfg!(debug_assertions) && std::env::var_os("KVTOP_TEST_PANIC").is_some() {
        panic!("asked for by KVTOP_TEST_PANIC");
    }
}
