//! Splits JSON input into objects. The input may be JSON Lines, an array of objects, or a sequence
//! of objects that span multiple lines.

use super::item::TEXT_BYTES_MAX;
use std::io::{self, BufRead, Read};

/// The source text of one JSON object, which may be malformed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ObjectText {
    pub text: Vec<u8>,
    /// The 1-based line on which the text starts.
    pub line: u64,
}

/// A reader that yields the JSON objects of a source in order. A syntax error invalidates only the
/// affected line or array element, and reading continues after it.
pub(super) struct ObjectReader<R> {
    source: R,
    /// The current line number.
    pub line: u64,
    is_at_line_start: bool,
    /// Whether the input is a JSON array. `None` until the first non-whitespace character has been
    /// read.
    is_array: Option<bool>,
    /// The line number of the opening bracket of the array that is being read.
    open_array: Option<u64>,
}

/// The reason that the reader stopped reading an object's text.
#[derive(PartialEq, Eq)]
enum ObjectEnd {
    Complete,
    /// The rest of the line is not valid JSON.
    Malformed,
    /// The object is unterminated: the next object or the end of the input was reached before its
    /// closing brace.
    Truncated,
}

impl<R: BufRead> ObjectReader<R> {
    pub(super) fn new(source: R) -> Self {
        Self { source, line: 1, is_at_line_start: true, is_array: None, open_array: None }
    }

    /// Returns the next object, or `None` at the end of the input.
    pub(super) fn next(&mut self) -> io::Result<Option<ObjectText>> {
        let Some(first) = self.skip_separators()? else {
            return match self.open_array {
                None => Ok(None),
                Some(line) => Err(io::Error::other(format!(
                    "the array that starts on line {line} is not closed: the input is truncated"
                ))),
            };
        };
        let mut piece = ObjectText { text: Vec::new(), line: self.line };
        let end = match first {
            b'{' => self.read_object(&mut piece.text)?,
            _ => ObjectEnd::Malformed,
        };
        if end == ObjectEnd::Malformed
            || (end == ObjectEnd::Complete && !self.has_valid_terminator()?)
        {
            match self.is_array {
                Some(true) => self.read_rest_of_element(&mut piece.text)?,
                _ => self.read_rest_of_line(&mut piece.text)?,
            }
        }
        Ok(Some(piece))
    }

    /// Skips whitespace and commas, and returns the next byte without consuming it.
    pub(super) fn peek_token(&mut self) -> io::Result<Option<u8>> {
        loop {
            match self.peek()? {
                Some(byte @ (b' ' | b'\t' | b'\r' | b'\n' | b',')) => self.skip_byte(byte),
                next => return Ok(next),
            }
        }
    }

    /// Reads one JSON value of any type inside an object or array. Unlike `next`, this does not
    /// recover from a syntax error.
    pub(super) fn read_value(&mut self) -> io::Result<ObjectText> {
        let malformed = || io::Error::other("the input is truncated or is not valid JSON");
        let mut value = ObjectText { text: Vec::new(), line: self.line };
        let mut depth = 0_u32;
        loop {
            let byte = self.peek()?.ok_or_else(malformed)?;
            if depth == 0 && matches!(byte, b',' | b':' | b'}' | b']') {
                return if value.text.is_empty() { Err(malformed()) } else { Ok(value) };
            }
            self.consume_byte(byte, &mut value.text)?;
            match byte {
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth -= 1,
                b'"' if !self.read_string(&mut value.text)? => return Err(malformed()),
                _ => {}
            }
            if depth == 0 && matches!(byte, b'"' | b'}' | b']') {
                return Ok(value);
            }
        }
    }

    /// Skips the separators between objects and returns the next byte without consuming it.
    fn skip_separators(&mut self) -> io::Result<Option<u8>> {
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
            self.skip_byte(byte);
        }
    }

    fn read_object(&mut self, text: &mut Vec<u8>) -> io::Result<ObjectEnd> {
        let mut depth = 0_u32;
        loop {
            let Some(byte) = self.peek()? else { return Ok(ObjectEnd::Truncated) };
            // A truncated object must not swallow the objects after it.
            let is_next = byte == b'{' && depth > 0 && self.is_at_line_start;
            if is_next && self.is_array == Some(false) {
                return Ok(ObjectEnd::Truncated);
            }
            self.consume_byte(byte, text)?;
            match byte {
                b'{' => depth += 1,
                b'}' => depth -= 1,
                b'"' if !self.read_string(text)? => return Ok(ObjectEnd::Malformed),
                _ => {}
            }
            if depth == 0 {
                return Ok(ObjectEnd::Complete);
            }
        }
    }

    /// Reads a JSON string up to its closing quote. Returns false if the line ends before the
    /// string is closed.
    fn read_string(&mut self, text: &mut Vec<u8>) -> io::Result<bool> {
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
                None => check_length(text)?,
                Some(b'\n') => return Ok(false),
                Some(byte) => {
                    self.consume_byte(byte, text)?;
                    if byte == b'"' {
                        return Ok(true);
                    }
                    // An escaped character never ends the string.
                    match self.peek()? {
                        None | Some(b'\n') => return Ok(false),
                        Some(escaped) => self.consume_byte(escaped, text)?,
                    }
                }
            }
        }
    }

    /// Returns whether the object just read is followed by valid text. Valid text is the end of the
    /// line, another object, or the next element of the enclosing array.
    fn has_valid_terminator(&mut self) -> io::Result<bool> {
        loop {
            match self.peek()? {
                None | Some(b'\n' | b'{') => return Ok(true),
                Some(b',') if self.is_array == Some(true) => return Ok(true),
                Some(b']') => return Ok(self.is_array == Some(true)),
                Some(blank @ (b' ' | b'\t' | b'\r' | b',')) => self.skip_byte(blank),
                Some(_) => return Ok(false),
            }
        }
    }

    fn read_rest_of_element(&mut self, text: &mut Vec<u8>) -> io::Result<()> {
        loop {
            match self.peek()? {
                None | Some(b',' | b']' | b'\n') => return Ok(()),
                Some(byte) => {
                    self.consume_byte(byte, text)?;
                    if byte == b'"' && !self.read_string(text)? {
                        return Ok(());
                    }
                }
            }
        }
    }

    fn read_rest_of_line(&mut self, text: &mut Vec<u8>) -> io::Result<()> {
        let remaining = (TEXT_BYTES_MAX + 1).saturating_sub(text.len()) as u64;
        (&mut self.source).take(remaining).read_until(b'\n', text)?;
        if text.ends_with(b"\n") {
            self.line += 1;
            self.is_at_line_start = true;
        }
        check_length(text)
    }

    fn peek(&mut self) -> io::Result<Option<u8>> {
        self.source.fill_buf().map(|bytes| bytes.first().copied())
    }

    fn consume_byte(&mut self, byte: u8, text: &mut Vec<u8>) -> io::Result<()> {
        text.push(byte);
        self.skip_byte(byte);
        check_length(text)
    }

    pub(super) fn skip_byte(&mut self, byte: u8) {
        self.source.consume(1);
        self.is_at_line_start = byte == b'\n';
        self.line += u64::from(self.is_at_line_start);
    }
}

/// Fails if the text is longer than any valid value could be, which usually indicates an
/// unterminated object.
pub(super) fn check_length(text: &[u8]) -> io::Result<()> {
    match text.len() {
        0..=TEXT_BYTES_MAX => Ok(()),
        _ => Err(io::Error::other("the JSON object exceeds the maximum value size")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::{Value, json};
    use std::io::BufReader;

    /// Splits `text` into JSON objects using a read buffer of `buffer_size` bytes. Small buffers
    /// exercise parsing across buffer boundaries.
    fn split_objects(text: &str, buffer_size: usize) -> io::Result<Vec<(String, u64)>> {
        let mut objects = ObjectReader::new(BufReader::with_capacity(buffer_size, text.as_bytes()));
        let mut pieces = Vec::new();
        while let Some(piece) = objects.next()? {
            pieces.push((String::from_utf8(piece.text).unwrap(), piece.line));
        }
        Ok(pieces)
    }

    fn arbitrary_objects() -> impl Strategy<Value = Vec<Value>> {
        let text = "[a-z{}\\[\\],\"\\\\\n é]{0,8}";
        let object = (text, text, any::<i32>())
            .prop_map(|(a, b, n)| json!({ a.as_str(): b, "list": [n, { "inner": a }, []] }));
        prop::collection::vec(object, 0..6)
    }

    proptest! {
        #[test]
        fn objects_are_found_in_any_layout(
            objects in arbitrary_objects(),
            buffer_size in 1_usize..20,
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
                let found = split_objects(&text, buffer_size).unwrap();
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
        fn arbitrary_input_never_panics(
            text in "[{}\\[\\]\"\\\\,:a\n]{0,40}",
            buffer_size in 1_usize..9,
        ) {
            let _ = split_objects(&text, buffer_size);
        }
    }

    #[test]
    fn malformed_input_affects_only_its_line() {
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
            let found = split_objects(&format!("{good}\n{damaged}\n{good}\n"), 7).unwrap();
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
    fn malformed_array_element_affects_only_itself() {
        for damaged in ["null", "5", "\"a, b]\"", "\"a\\\"]\"", "{}x"] {
            let text = format!(r#"[{{"key":"a"}}, {damaged} ,{{"key":"b"}},{damaged}]"#);
            let found = split_objects(&text, 7).unwrap();
            let found: Vec<&str> = found.iter().map(|(text, _)| text.trim()).collect();
            assert_eq!(found, [r#"{"key":"a"}"#, damaged, r#"{"key":"b"}"#, damaged]);
        }
    }

    #[test]
    fn truncated_array_is_an_error() {
        assert_eq!(split_objects("[]", 9).unwrap(), []);
        assert_eq!(split_objects("[{}]\n[{}]", 9).unwrap().len(), 2);
        for cut in ["[", "[{},", "\n[{}\n"] {
            assert!(split_objects(cut, 9).unwrap_err().to_string().contains("truncated"), "{cut}");
        }
    }
}
