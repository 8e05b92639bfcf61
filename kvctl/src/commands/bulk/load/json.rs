//! Splits JSON input into objects. Accepts JSON Lines, an array and multi-line objects.

use super::item::TEXT_BYTES_MAX;
use std::io::{self, BufRead, Read};

/// The source text of one object, or the malformed text in its place.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub text: Vec<u8>,
    /// The 1-based line on which the text starts.
    pub line: u64,
}

/// A reader that yields the objects of a source in order. Malformed input invalidates only the line
/// it ends on, or its array element.
pub(super) struct Objects<R> {
    source: R,
    /// The current line number.
    pub line: u64,
    is_at_line_start: bool,
    /// Whether the source is an array, or `None` before the first significant character.
    is_array: Option<bool>,
    /// The line on which the currently open array starts.
    open_array: Option<u64>,
}

/// The way in which an object's text ends.
#[derive(PartialEq, Eq)]
enum End {
    Whole,
    /// The line continues with invalid text.
    Damaged,
    /// The object is truncated by the start of the next object or the end of the input.
    CutOff,
}

impl<R: BufRead> Objects<R> {
    pub(super) fn new(source: R) -> Self {
        Self { source, line: 1, is_at_line_start: true, is_array: None, open_array: None }
    }

    /// Returns the next object, or `None` at the end of the input.
    pub(super) fn next(&mut self) -> io::Result<Option<Piece>> {
        let Some(first) = self.separators()? else {
            return match self.open_array {
                None => Ok(None),
                Some(line) => Err(io::Error::other(format!(
                    "the array that starts on line {line} is not closed: the input is truncated"
                ))),
            };
        };
        let mut piece = Piece { text: Vec::new(), line: self.line };
        let end = match first {
            b'{' => self.object(&mut piece.text)?,
            _ => End::Damaged,
        };
        if end == End::Damaged || (end == End::Whole && !self.may_end_here()?) {
            match self.is_array {
                Some(true) => self.rest_of_element(&mut piece.text)?,
                _ => self.rest_of_line(&mut piece.text)?,
            }
        }
        Ok(Some(piece))
    }

    /// Skips the separators between objects and returns the next byte.
    fn separators(&mut self) -> io::Result<Option<u8>> {
        loop {
            let Some(byte) = self.peek()? else { return Ok(None) };
            match byte {
                // The last three bytes are a byte order mark, which appears mid-stream in
                // concatenated files.
                b' ' | b'\t' | b'\r' | b'\n' | b',' | 0xef | 0xbb | 0xbf => {}
                b'[' if self.is_array != Some(false) => self.open_array = Some(self.line),
                b']' if self.is_array == Some(true) => self.open_array = None,
                _ => {
                    self.is_array.get_or_insert(false);
                    return Ok(Some(byte));
                }
            }
            if self.open_array.is_some() {
                self.is_array = Some(true);
            }
            self.pass(byte);
        }
    }

    fn object(&mut self, text: &mut Vec<u8>) -> io::Result<End> {
        let mut depth = 0_u32;
        loop {
            let Some(byte) = self.peek()? else { return Ok(End::CutOff) };
            // A truncated object must not swallow the objects after it.
            let is_next = byte == b'{' && depth > 0 && self.is_at_line_start;
            if is_next && self.is_array == Some(false) {
                return Ok(End::CutOff);
            }
            self.take(byte, text)?;
            match byte {
                b'{' => depth += 1,
                b'}' => depth -= 1,
                b'"' if !self.string(text)? => return Ok(End::Damaged),
                _ => {}
            }
            if depth == 0 {
                return Ok(End::Whole);
            }
        }
    }

    /// Reads to the end of a string. Returns false if the line ends first.
    fn string(&mut self, text: &mut Vec<u8>) -> io::Result<bool> {
        loop {
            let bytes = self.source.fill_buf()?;
            let end = bytes.iter().position(|byte| matches!(byte, b'"' | b'\\' | b'\n'));
            let plain = end.unwrap_or(bytes.len());
            let last = bytes.get(plain).copied();
            text.extend_from_slice(&bytes[..plain]);
            let at_end = bytes.is_empty();
            self.source.consume(plain);
            match last {
                None if at_end => return Ok(false),
                None => bounded(text)?,
                Some(b'\n') => return Ok(false),
                Some(byte) => {
                    self.take(byte, text)?;
                    if byte == b'"' {
                        return Ok(true);
                    }
                    // An escaped character never ends the string.
                    match self.peek()? {
                        None | Some(b'\n') => return Ok(false),
                        Some(escaped) => self.take(escaped, text)?,
                    }
                }
            }
        }
    }

    /// Returns whether the text after an object is valid: the end of the line, another object or,
    /// in an array, any next element.
    fn may_end_here(&mut self) -> io::Result<bool> {
        loop {
            match self.peek()? {
                None | Some(b'\n' | b'{') => return Ok(true),
                Some(b',') if self.is_array == Some(true) => return Ok(true),
                Some(b']') => return Ok(self.is_array == Some(true)),
                Some(blank @ (b' ' | b'\t' | b'\r' | b',')) => self.pass(blank),
                Some(_) => return Ok(false),
            }
        }
    }

    fn rest_of_element(&mut self, text: &mut Vec<u8>) -> io::Result<()> {
        loop {
            match self.peek()? {
                None | Some(b',' | b']' | b'\n') => return Ok(()),
                Some(byte) => {
                    self.take(byte, text)?;
                    if byte == b'"' && !self.string(text)? {
                        return Ok(());
                    }
                }
            }
        }
    }

    fn rest_of_line(&mut self, text: &mut Vec<u8>) -> io::Result<()> {
        let room = (TEXT_BYTES_MAX + 1).saturating_sub(text.len()) as u64;
        (&mut self.source).take(room).read_until(b'\n', text)?;
        if text.ends_with(b"\n") {
            self.line += 1;
            self.is_at_line_start = true;
        }
        bounded(text)
    }

    fn peek(&mut self) -> io::Result<Option<u8>> {
        self.source.fill_buf().map(|bytes| bytes.first().copied())
    }

    fn take(&mut self, byte: u8, text: &mut Vec<u8>) -> io::Result<()> {
        text.push(byte);
        self.pass(byte);
        bounded(text)
    }

    fn pass(&mut self, byte: u8) {
        self.source.consume(1);
        self.is_at_line_start = byte == b'\n';
        self.line += u64::from(self.is_at_line_start);
    }
}

/// Fails if the text is longer than any valid value, which means that the object is not terminated.
fn bounded(text: &[u8]) -> io::Result<()> {
    match text.len() {
        0..=TEXT_BYTES_MAX => Ok(()),
        _ => Err(io::Error::other("the object that starts here exceeds the maximum value size")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::{Value, json};
    use std::io::BufReader;

    /// Splits `text` using a small buffer, so that buffer boundaries fall at every position.
    fn pieces(text: &str, at_a_time: usize) -> io::Result<Vec<(String, u64)>> {
        let mut objects = Objects::new(BufReader::with_capacity(at_a_time, text.as_bytes()));
        let mut pieces = Vec::new();
        while let Some(piece) = objects.next()? {
            pieces.push((String::from_utf8(piece.text).unwrap(), piece.line));
        }
        Ok(pieces)
    }

    fn objects() -> impl Strategy<Value = Vec<Value>> {
        let text = "[a-z{}\\[\\],\"\\\\\n é]{0,8}";
        let object = (text, text, any::<i32>())
            .prop_map(|(a, b, n)| json!({ a.as_str(): b, "list": [n, { "inner": a }, []] }));
        prop::collection::vec(object, 0..6)
    }

    proptest! {
        #[test]
        fn objects_are_found_however_they_are_laid_out(
            objects in objects(),
            at_a_time in 1_usize..20,
        ) {
            let lines = |of: fn(&Value) -> serde_json::Result<String>, between: &str| {
                let texts: Vec<String> = objects.iter().map(|value| of(value).unwrap()).collect();
                texts.join(between)
            };
            for text in [
                lines(serde_json::to_string, "\n"),
                lines(serde_json::to_string, "\r\n\r\n"),
                lines(serde_json::to_string, ""),
                lines(serde_json::to_string_pretty, "\n"),
                serde_json::to_string(&objects).unwrap(),
                serde_json::to_string_pretty(&objects).unwrap(),
                format!("\n[{}\n]\n", lines(serde_json::to_string, "\n,")),
            ] {
                let found = pieces(&text, at_a_time).unwrap();
                let parsed: Vec<Value> =
                    found.iter().map(|(text, _)| serde_json::from_str(text).unwrap()).collect();
                prop_assert_eq!(&parsed, &objects, "{}", text);
                for (piece, line) in &found {
                    let there = text.lines().nth(*line as usize - 1).unwrap();
                    prop_assert!(there.contains(piece.lines().next().unwrap()));
                }
            }
        }

        #[test]
        fn whatever_the_text_is_it_is_cut_or_refused(
            text in "[{}\\[\\]\"\\\\,:a\n]{0,40}",
            at_a_time in 1_usize..9,
        ) {
            let _ = pieces(&text, at_a_time);
        }
    }

    #[test]
    fn damage_spoils_its_line_and_no_more() {
        let good = r#"{"key":"a","value":"}{"}"#;
        for damaged in [
            "nonsense",
            r#"{"key":"a","val"#,
            r#"{"key":"a","#,
            r#"{"key":"a","value":"said "}"}"#,
            r#"{"key":"a"} {"key":"b"} x"#,
            r#"["a","b"]"#,
            r#"{"key":"a\"#,
        ] {
            let found = pieces(&format!("{good}\n{damaged}\n{good}\n"), 7).unwrap();
            let last = found.last().unwrap();
            assert_eq!((found[0].0.as_str(), found[0].1), (good, 1), "{damaged}");
            assert_eq!((last.0.as_str(), last.1), (good, 3), "{damaged}");
            let between = &found[1..found.len() - 1];
            let whole =
                |text: &str| serde_json::from_str::<Value>(text).is_ok_and(|v| v.is_object());
            assert!(between.iter().any(|(text, line)| *line == 2 && !whole(text)), "{damaged}");
        }
    }

    #[test]
    fn in_an_array_damage_spoils_its_element_and_no_more() {
        for damaged in ["null", "5", "\"a, b]\"", "\"a\\\"]\"", "{}x"] {
            let text = format!(r#"[{{"key":"a"}}, {damaged} ,{{"key":"b"}},{damaged}]"#);
            let found = pieces(&text, 7).unwrap();
            let found: Vec<&str> = found.iter().map(|(text, _)| text.trim()).collect();
            assert_eq!(found, [r#"{"key":"a"}"#, damaged, r#"{"key":"b"}"#, damaged]);
        }
    }

    #[test]
    fn an_array_that_was_cut_off_is_not_taken_for_whole() {
        assert_eq!(pieces("[]", 9).unwrap(), []);
        assert_eq!(pieces("[{}]\n[{}]", 9).unwrap().len(), 2);
        for cut in ["[", "[{},", "\n[{}\n"] {
            assert!(pieces(cut, 9).unwrap_err().to_string().contains("truncated"), "{cut}");
        }
    }
}
