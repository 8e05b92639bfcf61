//! Terminal setup and teardown. The terminal is restored however the dashboard exits.

use base64::prelude::{BASE64_STANDARD, Engine};
use crossterm::cursor::{Hide, Show};
use crossterm::style::Print;
use crossterm::terminal::{
    BeginSynchronizedUpdate, EndSynchronizedUpdate, EnterAlternateScreen, LeaveAlternateScreen,
    disable_raw_mode, enable_raw_mode,
};
use crossterm::{execute, queue};
use ratatui_core::buffer::Buffer;
use ratatui_core::layout::Rect;
use ratatui_core::terminal::{Terminal, TerminalOptions, Viewport};
use ratatui_crossterm::CrosstermBackend;
use std::io::{self, Stdout, Write, stdout};
use std::sync::atomic::{AtomicBool, Ordering};

/// Enables reporting of mouse buttons, the wheel and drags. Unlike crossterm's mouse capture, it
/// does not report every pointer movement.
const MOUSE_ON: &str = "\x1b[?1002h\x1b[?1006h";
const MOUSE_OFF: &str = "\x1b[?1006l\x1b[?1002l";

/// Whether kvtop currently controls the terminal. Ensures that the terminal is restored only once,
/// by either the panic hook or dropping the [`TerminalSession`].
static TAKEN: AtomicBool = AtomicBool::new(false);

/// A guard that keeps the terminal in raw mode and on the alternate screen until it is dropped.
pub struct Screen {
    terminal: Terminal<CrosstermBackend<Stdout>>,
    area: Rect,
}

impl Screen {
    /// Switches the terminal to raw mode and the alternate screen.
    pub fn take() -> io::Result<Self> {
        // With NO_COLOR, crossterm replaces every color change with a full reset, which would erase
        // the selection highlight. The theme already omits colors.
        crossterm::style::force_color_output(true);
        let earlier = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            give_back();
            earlier(panic);
        }));
        TAKEN.store(true, Ordering::SeqCst);
        let area = room();
        let options = TerminalOptions { viewport: Viewport::Fixed(area) };
        let taken = enable_raw_mode()
            .and_then(|()| execute!(stdout(), EnterAlternateScreen, Hide, Print(MOUSE_ON)))
            .and_then(|()| Terminal::with_options(CrosstermBackend::new(stdout()), options));
        match taken {
            Ok(terminal) => Ok(Self { terminal, area }),
            Err(error) => {
                give_back();
                Err(error)
            }
        }
    }

    /// Draws a frame as one synchronized update.
    pub fn draw<T>(&mut self, paint: impl FnOnce(Rect, &mut Buffer) -> T) -> io::Result<T> {
        queue!(stdout(), BeginSynchronizedUpdate)?;
        let area = room();
        if area != self.area {
            self.terminal.resize(area)?;
            self.area = area;
        }
        let mut painted = None;
        self.terminal.draw(|frame| painted = Some(paint(frame.area(), frame.buffer_mut())))?;
        execute!(stdout(), EndSynchronizedUpdate)?;
        painted.ok_or_else(|| io::Error::other("the terminal did not draw the frame"))
    }

    /// Copies text to the clipboard through the terminal.
    pub fn copy(&mut self, text: &str) -> io::Result<()> {
        stdout().write_all(clipboard(text).as_bytes())?;
        stdout().flush()
    }

    /// Enables or disables mouse reporting. While it is disabled, the user can select text.
    pub fn mouse(&mut self, on: bool) -> io::Result<()> {
        execute!(stdout(), Print(if on { MOUSE_ON } else { MOUSE_OFF }))
    }
}

/// Returns the OSC 52 escape sequence that copies `text` to the clipboard. It also works over
/// remote connections.
fn clipboard(text: &str) -> String {
    format!("\x1b]52;c;{}\x07", BASE64_STANDARD.encode(text))
}

/// Returns the terminal size in columns and rows. If the terminal reports no size, as serial
/// consoles do, falls back to `COLUMNS` and `LINES` and then to 80x24.
pub fn size() -> (u16, u16) {
    let told = crossterm::terminal::size().unwrap_or((0, 0));
    let variable = |name: &str| std::env::var(name).ok();
    size_of(told, variable)
}

fn size_of((columns, rows): (u16, u16), variable: impl Fn(&str) -> Option<String>) -> (u16, u16) {
    let side = |told: u16, name: &str, usual: u16| match told {
        0 => {
            let said = variable(name).and_then(|text| text.trim().parse().ok());
            said.filter(|side| (1..=1_000).contains(side)).unwrap_or(usual)
        }
        told => told,
    };
    (side(columns, "COLUMNS", 80), side(rows, "LINES", 24))
}

fn room() -> Rect {
    let (columns, rows) = size();
    Rect::new(0, 0, columns, rows)
}

impl Drop for Screen {
    fn drop(&mut self) {
        give_back();
    }
}

/// Restores the terminal to its original state. Repeated calls have no effect.
fn give_back() {
    if TAKEN.swap(false, Ordering::SeqCst) {
        // Errors are ignored because there is nowhere left to report them.
        let _ = leave(&mut stdout());
        let _ = disable_raw_mode();
    }
}

fn leave(out: &mut impl Write) -> io::Result<()> {
    execute!(out, EndSynchronizedUpdate, Print(MOUSE_OFF), LeaveAlternateScreen, Show)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaving_ends_the_alternate_screen_and_shows_the_cursor() {
        let mut out = Vec::new();
        leave(&mut out).unwrap();
        let out = String::from_utf8(out).unwrap();
        assert!(out.contains("\x1b[?1049l") && out.contains("\x1b[?25h"), "{out:?}");
        assert!(out.contains("\x1b[?1002l"), "mouse reporting must be disabled: {out:?}");
    }

    #[test]
    fn a_terminal_that_does_not_know_its_size_has_that_of_the_variables_or_the_usual() {
        let none = |_: &str| None;
        assert_eq!(size_of((120, 40), none), (120, 40));
        assert_eq!(size_of((0, 0), none), (80, 24));
        let set = |name: &str| Some(if name == "LINES" { "50" } else { "wide" }.to_owned());
        assert_eq!(size_of((0, 0), set), (80, 50));
        assert_eq!(size_of((100, 0), set), (100, 50));
    }

    #[test]
    fn text_is_copied_as_the_terminal_wants_it() {
        assert_eq!(clipboard("kvctl status"), "\x1b]52;c;a3ZjdGwgc3RhdHVz\x07");
    }

    #[test]
    fn what_was_never_taken_is_not_given_back() {
        give_back();
        assert!(!TAKEN.load(Ordering::SeqCst));
    }
}
