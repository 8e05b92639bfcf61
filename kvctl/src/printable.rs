//! Makes untrusted text safe to print on a terminal.

/// Escapes control characters so that untrusted text cannot control the terminal.
pub(crate) fn escape_control_chars(text: &str) -> String {
    if !text.chars().any(char::is_control) {
        return text.to_owned();
    }
    text.chars()
        .map(|c| match c {
            '\n' | '\t' => " ".to_owned(),
            c if c.is_control() => format!("\\x{:02x}", c as u32),
            c => c.to_string(),
        })
        .collect()
}
