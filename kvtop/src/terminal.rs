//! Terminal setup and teardown. The terminal is restored on every exit path, including a panic.

use crossterm::clipboard::CopyToClipboard;
use crossterm::cursor::{Hide, Show};
use crossterm::style::Print;
use crossterm::terminal::{
    BeginSynchronizedUpdate, EndSynchronizedUpdate, EnterAlternateScreen, LeaveAlternateScreen,
    disable_raw_mode, enable_raw_mode,
};
use crossterm::{execute, queue};
use ratatui::backend::CrosstermBackend;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::{Terminal, TerminalOptions, Viewport};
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
        ACTIVE.store(true, Ordering::SeqCst);
        let area = screen_area();
        let options = TerminalOptions { viewport: Viewport::Fixed(area) };
        let taken = enable_raw_mode()
            .and_then(|()| execute!(stdout(), EnterAlternateScreen, Hide, Print(MOUSE_ON)))
            .and_then(|()| Terminal::with_options(CrosstermBackend::new(stdout()), options));
        match taken {
            Ok(terminal) => Ok(Self { terminal, area }),
            Err(error) => {
                restore_terminal();
                Err(error)
            }
        }
    }

    /// Draws a frame as a single synchronized terminal update.
    pub fn draw<T>(&mut self, paint: impl FnOnce(Rect, &mut Buffer) -> T) -> io::Result<T> {
        queue!(stdout(), BeginSynchronizedUpdate)?;
        let area = screen_area();
        if area != self.area {
            self.terminal.resize(area)?;
            self.area = area;
        }
        let mut painted = None;
        self.terminal.draw(|frame| painted = Some(paint(frame.area(), frame.buffer_mut())))?;
        execute!(stdout(), EndSynchronizedUpdate)?;
        painted.ok_or_else(|| io::Error::other("failed to render the frame"))
    }

    /// Copies text to the clipboard through the terminal.
    pub fn copy_to_clipboard(&mut self, text: &str) -> io::Result<()> {
        execute!(stdout(), CopyToClipboard::to_clipboard_from(text))
    }

    /// Enables or disables mouse reporting. Disabling it lets the user select text with the
    /// terminal's native selection.
    pub fn set_mouse_capture(&mut self, on: bool) -> io::Result<()> {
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
