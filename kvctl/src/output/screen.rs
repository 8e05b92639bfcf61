//! Redraws text in place on a terminal.

use console::measure_text_width;
use std::fmt::Write;

/// Tracks the terminal rows used by the last frame, so that the next frame can overwrite them.
#[derive(Debug, Default)]
pub(crate) struct Screen {
    /// Number of terminal rows occupied by the last frame, counted upwards from the cursor.
    rows: usize,
}

impl Screen {
    /// Returns the terminal output that erases the previously drawn text and draws `text` in its
    /// place. Lines that do not fit on the screen are omitted, because scrolling would duplicate
    /// them on every redraw.
    pub(crate) fn draw(&mut self, text: &str, columns: usize, height: usize) -> String {
        let mut sent = String::new();
        if self.rows > 0 {
            let _ = write!(sent, "\x1b[{}A", self.rows);
        }
        sent += "\r\x1b[J";
        let available_rows = height.saturating_sub(1).max(1);
        let (mut rows, lines) = (0, text.lines().count());
        for (at, line) in text.lines().enumerate() {
            let line_rows = measure_text_width(line).div_ceil(columns.max(1)).max(1);
            let is_last = at + 1 == lines;
            if rows + line_rows > available_rows || (!is_last && rows + line_rows == available_rows)
            {
                let _ = writeln!(sent, "({} more lines)", lines - at);
                rows += 1;
                break;
            }
            let _ = writeln!(sent, "{line}");
            rows += line_rows;
        }
        self.rows = rows;
        sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redraw_erases_only_the_previous_text() {
        let mut screen = Screen::default();
        assert_eq!(screen.draw("one\ntwo\n", 80, 24), "\r\x1b[Jone\ntwo\n");
        assert_eq!(screen.draw("three\n", 80, 24), "\x1b[2A\r\x1b[Jthree\n");
        assert_eq!(screen.draw("", 80, 24), "\x1b[1A\r\x1b[J");
        // A 12-column line takes two 10-column rows, regardless of colour.
        screen.draw("\x1b[33m123456789012\x1b[0m\n", 10, 24);
        assert!(screen.draw("x", 10, 24).starts_with("\x1b[2A"));
    }

    #[test]
    fn redraw_never_scrolls() {
        let text = "line\n".repeat(10);
        for height in 2..14 {
            let mut screen = Screen::default();
            let drawn = screen.draw(&text, 80, height);
            assert!(drawn.lines().count() < height, "{height}: {drawn:?}");
            assert_eq!(drawn.contains("more lines"), height <= 10, "{height}: {drawn:?}");
        }
        assert!(Screen::default().draw(&text, 80, 5).ends_with("line\n(7 more lines)\n"));
    }
}
