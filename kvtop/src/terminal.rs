//! Terminal setup and teardown. The terminal is restored on every exit path, including a panic.

use crossterm::clipboard::CopyToClipboard;
use crossterm::cursor::{Hide, Show};
use crossterm::style::{Print, ResetColor};
use crossterm::terminal::{
    BeginSynchronizedUpdate, EndSynchronizedUpdate, EnterAlternateScreen, LeaveAlternateScreen,
    disable_raw_mode, enable_raw_mode,
};
use crossterm::{execute, queue};
use ratatui::backend::CrosstermBackend;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::{Terminal, TerminalOptions, Viewport};
use rustix::process::{Signal, getpgrp, kill_current_process_group};
use rustix::termios::tcgetpgrp;
use std::io::{self, Stdout, Write, stdout};
use std::sync::atomic::{AtomicBool, Ordering};

/// The escape sequence that enables reporting of mouse clicks, scrolling and drags. Unlike
/// crossterm's mouse capture, it does not enable reporting of every pointer movement.
const MOUSE_ON: &str = "\x1b[?1002h\x1b[?1006h";
const MOUSE_OFF: &str = "\x1b[?1006l\x1b[?1002l";

/// Whether kvtop currently controls the terminal. The panic hook and the [`TerminalSession`]
/// destructor both check this flag, so the terminal is restored only once.
static ACTIVE: AtomicBool = AtomicBool::new(false);

/// A guard that keeps the terminal in raw mode and on the alternate screen until it is dropped.
pub struct TerminalSession {
    terminal: Terminal<CrosstermBackend<Stdout>>,
    area: Rect,
    captures_mouse: bool,
    /// Whether another program may have changed the terminal's modes or contents since the last frame.
    is_invalid: bool,
}

impl TerminalSession {
    /// Switches the terminal to raw mode and the alternate screen.
    pub fn enter() -> io::Result<Self> {
        // With NO_COLOR, crossterm replaces every color change with a full reset, which would erase
        // the selection highlight. The theme already omits colors.
        crossterm::style::force_color_output(true);
        let earlier = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            restore_terminal();
            earlier(panic);
        }));
        let area = screen_area();
        let options = TerminalOptions { viewport: Viewport::Fixed(area) };
        let terminal = Terminal::with_options(CrosstermBackend::new(stdout()), options)?;
        let mut session = Self { terminal, area, captures_mouse: true, is_invalid: false };
        session.set_modes()?;
        Ok(session)
    }

    fn set_modes(&mut self) -> io::Result<()> {
        ACTIVE.store(true, Ordering::SeqCst);
        // crossterm does not enable raw mode again if it believes that the mode is still on.
        disable_raw_mode()?;
        enable_raw_mode()?;
        execute!(stdout(), EnterAlternateScreen, Hide, ResetColor)?;
        self.set_mouse_capture(self.captures_mouse)
    }

    /// Makes the next frame set the terminal's modes again and redraw every cell.
    pub fn invalidate(&mut self) {
        self.is_invalid = true;
    }

    /// Restores the terminal and stops the job, which Ctrl-Z does not do by itself in raw mode. Returns
    /// when the job continues, or immediately if no shell controls it.
    pub fn suspend(&mut self) -> io::Result<()> {
        restore_terminal();
        self.invalidate();
        Ok(kill_current_process_group(Signal::TSTP)?)
    }

    /// Draws a frame as a single synchronized terminal update. Draws nothing if the job was continued in
    /// the background, where the shell owns the terminal.
    pub fn draw<T: Default>(
        &mut self,
        paint: impl FnOnce(Rect, &mut Buffer) -> T,
    ) -> io::Result<T> {
        let mut painted = T::default();
        if self.is_invalid {
            if tcgetpgrp(stdout()).is_ok_and(|foreground| foreground != getpgrp()) {
                return Ok(painted);
            }
            self.set_modes()?;
        }
        queue!(stdout(), BeginSynchronizedUpdate)?;
        let area = screen_area();
        if area != self.area || self.is_invalid {
            // Unlike `Terminal::clear`, this clears the screen without waiting for a cursor report.
            self.terminal.resize(area)?;
            (self.area, self.is_invalid) = (area, false);
        }
        self.terminal.draw(|frame| painted = paint(frame.area(), frame.buffer_mut()))?;
        execute!(stdout(), EndSynchronizedUpdate)?;
        Ok(painted)
    }

    /// Copies text to the clipboard through the terminal, which also works in a remote session.
    pub fn copy_to_clipboard(&mut self, text: &str) -> io::Result<()> {
        execute!(stdout(), CopyToClipboard::to_clipboard_from(text))
    }

    /// Enables or disables mouse reporting. Disabling it lets the user select text with the
    /// terminal's native selection.
    pub fn set_mouse_capture(&mut self, on: bool) -> io::Result<()> {
        self.captures_mouse = on;
        execute!(stdout(), Print(if on { MOUSE_ON } else { MOUSE_OFF }))
    }
}

/// Returns the terminal size in columns and rows. If the terminal does not report a size, as with
/// some serial consoles, falls back to the `COLUMNS` and `LINES` environment variables and then to
/// 80x24.
pub fn detect_size() -> (u16, u16) {
    let reported = crossterm::terminal::size().unwrap_or((0, 0));
    let variable = |name: &str| std::env::var(name).ok();
    size_with_fallback(reported, variable)
}

fn size_with_fallback(
    (columns, rows): (u16, u16),
    variable: impl Fn(&str) -> Option<String>,
) -> (u16, u16) {
    let side = |reported: u16, name: &str, default: u16| match reported {
        0 => {
            let from_env = variable(name).and_then(|text| text.trim().parse().ok());
            from_env.filter(|side| (1..=1_000).contains(side)).unwrap_or(default)
        }
        reported => reported,
    };
    (side(columns, "COLUMNS", 80), side(rows, "LINES", 24))
}

fn screen_area() -> Rect {
    let (columns, rows) = detect_size();
    Rect::new(0, 0, columns, rows)
}

impl Drop for TerminalSession {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// Restores the terminal to its original state. Repeated calls have no effect.
fn restore_terminal() {
    if ACTIVE.swap(false, Ordering::SeqCst) {
        // Errors are ignored because there is nowhere left to report them.
        let _ = write_exit_sequence(&mut stdout());
        let _ = disable_raw_mode();
    }
}

fn write_exit_sequence(out: &mut impl Write) -> io::Result<()> {
    execute!(out, EndSynchronizedUpdate, Print(MOUSE_OFF), LeaveAlternateScreen, Show)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_sequence_leaves_alternate_screen_and_shows_cursor() {
        let mut out = Vec::new();
        write_exit_sequence(&mut out).unwrap();
        let out = String::from_utf8(out).unwrap();
        assert!(out.contains("\x1b[?1049l") && out.contains("\x1b[?25h"), "{out:?}");
        assert!(out.contains("\x1b[?1002l"), "mouse reporting must be disabled: {out:?}");
    }

    #[test]
    fn unknown_size_falls_back_to_environment_then_default() {
        let none = |_: &str| None;
        assert_eq!(size_with_fallback((120, 40), none), (120, 40));
        assert_eq!(size_with_fallback((0, 0), none), (80, 24));
        let set = |name: &str| Some(if name == "LINES" { "50" } else { "wide" }.to_owned());
        assert_eq!(size_with_fallback((0, 0), set), (80, 50));
        assert_eq!(size_with_fallback((100, 0), set), (100, 50));
    }

    #[test]
    fn restore_does_nothing_if_terminal_was_not_set_up() {
        restore_terminal();
        assert!(!ACTIVE.load(Ordering::SeqCst));
    }
}
