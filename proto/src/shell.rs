//! Recognizes, quotes and splits the shell commands that appear in messages and prompts.

use std::borrow::Cow;

/// The programs whose command lines [`is_command`] recognizes.
const PROGRAMS: [&str; 3] = ["kvctl ", "kvd ", "kvtop "];

/// The command that creates a cluster, with placeholders for the cluster name and nodes.
pub const INIT: &str = "kvctl cluster init --name NAME NODE=HOST:PORT";

/// The command that replaces a member whose data directory was lost, with placeholders for the
/// address of another member and for the lost member.
pub const REPLACE_DEAD: &str =
    "kvctl --endpoint MEMBER:PORT nodes replace NODE --dead --with NODE=HOST:PORT";

/// Returns the advice for a node that does not belong to a cluster, if it is unknown whether the node
/// is new or has lost its data directory.
pub fn advise_blank_node() -> String {
    let choice =
        "create a cluster if this node is new, or replace it if it lost its data directory";
    format!("{choice}\n{INIT}\n{REPLACE_DEAD}")
}

/// Returns whether `line`, taken from the hint in an error message, is a runnable command rather
/// than prose.
pub fn is_command(line: &str) -> bool {
    let last = line.rsplit(" | ").next().unwrap_or(line);
    PROGRAMS.iter().any(|program| last.starts_with(program))
}

/// Quotes a word for a POSIX shell. Words such as `n1=host:7400` stay unquoted for readability.
pub fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_=:.,/@%+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    match shell_words::quote(word) {
        Cow::Owned(quoted) => quoted,
        // The crate leaves braces and `!` unquoted, but bash expands them.
        Cow::Borrowed(word) => format!("'{word}'"),
    }
}

/// Splits a line into words, honouring quotes and backslashes. No other character is special.
///
/// # Errors
///
/// Returns a message if a quote is unclosed or the line ends with a backslash.
pub fn split(line: &str) -> Result<Vec<String>, String> {
    if line.contains('\0') {
        return Err("the line contains a NUL character".to_owned());
    }
    // The crate would discard a key such as `#1` as a comment, so NUL stands in for `#`.
    let words = shell_words::split(&line.replace('#', "\0")).map_err(|error| error.to_string())?;
    if (line.len() - line.trim_end_matches('\\').len()) % 2 == 1 {
        return Err("the line ends with a backslash".to_owned());
    }
    Ok(words.iter().map(|word| word.replace('\0', "#")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_sign_does_not_start_a_comment() {
        assert_eq!(split(r"delete #1 '#2' a\\").unwrap(), ["delete", "#1", "#2", r"a\"]);
    }

    #[test]
    fn line_is_split_using_shell_quoting_rules() {
        let words = split(r#"  put 'a b' "c \" d"e\ f '' "#).unwrap();
        assert_eq!(words, ["put", "a b", "c \" de f", ""]);
        assert!(split("put 'a").is_err() && split("put \\").is_err());
    }

    proptest::proptest! {
        #[test]
        fn quoted_words_round_trip(words in proptest::collection::vec("[^\0]*", 0..5)) {
            let line = words.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ");
            proptest::prop_assert_eq!(split(&line).unwrap(), words);
        }
    }

    #[test]
    fn only_words_with_special_characters_are_quoted() {
        for plain in ["n1=10.0.0.1:7400", "--force=data-loss", "a/b_c,d@e%f+g"] {
            assert_eq!(quoted(plain), plain);
        }
        for word in
            ["", "a b", "$HOME", "a;b", "a*", "[::1]:7400", "~", "{a,b}", "a!", "ä", "{\"a\":1}"]
        {
            assert_eq!(quoted(word), format!("'{word}'"));
        }
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }

    #[test]
    fn commands_are_distinguished_from_prose() {
        assert!(
            is_command(INIT) && is_command("kvd dev") && is_command("unxz -c a | kvctl load -")
        );
        assert!(!is_command("another node") && !is_command("the same again: kvctl status"));
    }
}
