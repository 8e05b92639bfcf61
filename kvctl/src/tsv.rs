//! The reversible escaping of TSV fields. It extends the text format of PostgreSQL's `COPY`.

use proto::format::{from_hex, hex};

/// The first characters that a spreadsheet interprets: formulas, quotes, and spaces that it may trim.
const SPECIAL_STARTS: &str = "=+-@＝＋－＠\" ";

/// Escapes a field, so that it contains no separator and a spreadsheet does not evaluate it.
pub(crate) fn escape(field: &[u8]) -> String {
    let mut text = String::with_capacity(field.len());
    let escape_byte = |byte: u8| format!("\\x{}", hex(&[byte]));
    for chunk in field.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => text.push_str("\\\\"),
                '\t' => text.push_str("\\t"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                c if c.is_control() => text.extend(c.to_string().bytes().map(escape_byte)),
                c => text.push(c),
            }
        }
        text.extend(chunk.invalid().iter().copied().map(escape_byte));
    }
    if text.starts_with(|c| SPECIAL_STARTS.contains(c)) && !is_figure(&text) {
        text.insert(0, '\\');
    }
    text
}

/// Returns whether `text` is a negative number, a signed percentage or the placeholder `-`. Scripts
/// read these as they are, and none of them is a formula.
fn is_figure(text: &str) -> bool {
    let percentage = text.strip_suffix('%').and_then(|number| number.strip_prefix(['+', '-']));
    let digits = percentage.or_else(|| text.strip_prefix('-'));
    digits.is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.'))
}

/// Reverses [`escape`], and also accepts the escapes that PostgreSQL and MySQL write for control
/// characters. Returns `None` if a backslash starts no such escape.
pub(crate) fn unescape(mut field: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(field.len());
    while let Some(start) = field.iter().position(|byte| *byte == b'\\') {
        bytes.extend(&field[..start]);
        let rest = &field[start + 1..];
        let (byte, length) = match rest.first()? {
            b't' => (b'\t', 1),
            b'n' => (b'\n', 1),
            b'r' => (b'\r', 1),
            b'0' => (0, 1),
            b'b' => (0x08, 1),
            b'v' => (0x0b, 1),
            b'f' => (0x0c, 1),
            b'x' => (from_hex(&rest.get(1..3)?.to_ascii_lowercase())?[0], 3),
            first => {
                let c = rest.utf8_chunks().next()?.valid().chars().next()?;
                (c == '\\' || SPECIAL_STARTS.contains(c)).then_some((*first, 1))?
            }
        };
        bytes.push(byte);
        field = &rest[length..];
    }
    bytes.extend(field);
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn arbitrary_field() -> impl Strategy<Value = Vec<u8>> {
        let text = "[-=+@＝\" \\\\tnx0%.é\t\r\n\u{0}\u{85}]{0,8}".prop_map(String::into_bytes);
        prop_oneof![text, any::<Vec<u8>>()]
    }

    proptest! {
        #[test]
        fn escaping_is_reversible_and_leaves_no_separator(field in arbitrary_field()) {
            let escaped = escape(&field);
            prop_assert!(!escaped.contains(char::is_control) && !escaped.starts_with(['"', '=', '@']));
            prop_assert_eq!(unescape(escaped.as_bytes()), Some(field));
        }

        #[test]
        fn unescaping_never_panics(field in arbitrary_field()) {
            let _ = unescape(&field);
        }
    }

    #[test]
    fn formulas_are_escaped_but_figures_are_not() {
        for formula in ["=1+1", "+1+1", "-1+1", "@SUM(A1)", " =1", "＝1", "+15550100", "\"a"] {
            assert_eq!(escape(formula.as_bytes()), format!("\\{formula}"));
        }
        for plain in ["-", "-5", "-0.5", "+3%", "a=1", "{\"a\": 1}", ""] {
            assert_eq!(escape(plain.as_bytes()), plain);
        }
    }

    #[test]
    fn unknown_escape_is_rejected() {
        for field in [r"C:\dir", r"\N", r"a\", r"\x4", r"\(set) a"] {
            assert_eq!(unescape(field.as_bytes()), None, "{field}");
        }
    }
}
