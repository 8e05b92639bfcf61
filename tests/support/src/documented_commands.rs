//! Extracts example commands from program messages and from the documentation. Each program
//! includes this file in its unit tests to verify that its argument parser accepts the examples.

use std::fmt::Display;
use std::path::{Path, PathBuf};

/// The text that is substituted for `format!` placeholders. It is valid as a name, a number and a
/// file name.
const PLACEHOLDER_VALUE: &str = "1";

/// A command that a message or a documentation page tells users to run.
#[allow(dead_code, reason = "each crate uses a part of it")]
pub struct DocumentedCommand {
    /// The file that contains the command.
    pub location: String,
    /// The word that precedes the command on its line.
    pub before: String,
    /// The command's arguments, with quotes and redirections removed.
    pub words: Vec<String>,
    /// Whether the command appears as inline code in a sentence. An inline command may be
    /// incomplete, such as `nodes wait` without a node name.
    pub is_inline: bool,
}

/// Finds every example invocation of `program` in the documentation, and in the string literals and
/// help text of all programs.
pub fn find_all(program: &str) -> Vec<DocumentedCommand> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("crates are in the workspace");
    let mut texts = Vec::new();
    for folder in ["kvctl/src", "kvd/crates", "kvd/src", "kvtop/src", "proto/src"] {
        for file in files(&root.join(folder), "rs") {
            let code = read(&file);
            let code = code.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
            texts.extend(
                extract_string_literals(code)
                    .iter()
                    .map(|text| (file.clone(), fill_placeholders(text), false)),
            );
            // Help text is written as doc comments, so parse those as Markdown.
            let comments = code.lines().filter_map(|line| line.trim_start().strip_prefix("/// "));
            let comments = comments.collect::<Vec<_>>().join("\n");
            texts.extend(
                extract_examples(&comments)
                    .into_iter()
                    .map(|(it, named)| (file.clone(), it, named)),
            );
        }
    }
    let docs = files(&root.join("docs"), "md").into_iter().chain([root.join("README.md")]);
    for file in docs {
        let shown = extract_examples(&read(&file)).into_iter();
        texts.extend(shown.map(|(it, named)| (file.clone(), it, named)));
    }
    let of = |(file, text, is_inline): (PathBuf, String, bool)| {
        let location = file.strip_prefix(root).unwrap_or(&file).display().to_string();
        let commands = commands(&text, program).into_iter();
        commands.map(move |(before, words)| DocumentedCommand {
            location: location.clone(),
            before,
            words,
            is_inline,
        })
    };
    texts.into_iter().flat_map(of).collect()
}

/// Asserts that at least `min_count` commands were found and that `parse` accepts all of them.
pub fn assert_all_parse<E: Display>(
    documented: &[DocumentedCommand],
    min_count: usize,
    parse: impl Fn(&DocumentedCommand) -> Result<(), E>,
) {
    assert!(documented.len() >= min_count, "only {} commands were found", documented.len());
    let wrong = |it: &DocumentedCommand| {
        let line = format!("{}: {}", it.location, it.words.join(" "));
        if it.words.iter().any(|word| word.contains('…')) {
            return Some(format!("{line}\n    … is not valid in a command"));
        }
        let error = parse(it).err()?.to_string();
        Some(format!("{line}\n    {}", error.lines().next().unwrap_or_default()))
    };
    let wrong: Vec<String> = documented.iter().filter_map(wrong).collect();
    assert!(wrong.is_empty(), "these documented commands do not parse:\n{}", wrong.join("\n"));
}

fn read(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).expect("failed to read the directory");
    let of = |path: PathBuf| match path.is_dir() {
        true if path.ends_with("tests") => Vec::new(),
        true => files(&path, extension),
        false if path.extension().is_some_and(|it| it == extension) => vec![path],
        false => Vec::new(),
    };
    entries.flat_map(|entry| of(entry.expect("failed to read a directory entry").path())).collect()
}

/// Returns the contents of each string literal in Rust source code.
fn extract_string_literals(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut rest = code;
    while let Some(at) = rest.find(['"', '\'', '/']) {
        let (before, from) = rest.split_at(at);
        let raw = before.trim_end_matches('#');
        let hashes = &before[raw.len()..];
        rest = match from.as_bytes() {
            [b'/', b'/', ..] => from.split_once('\n').map_or("", |(_, rest)| rest),
            [b'\'', b'\\', _, ..] => from[3..].split_once('\'').map_or("", |(_, rest)| rest),
            [b'\'', _, b'\'', ..] => &from[3..],
            [b'"', ..] if raw.ends_with('r') => {
                let end = format!("\"{hashes}");
                let (text, rest) = from[1..].split_once(&end).expect("unterminated raw string");
                found.push(text.to_owned());
                rest
            }
            [b'"', ..] => {
                let (text, rest) = literal(&from[1..]);
                found.push(text);
                rest
            }
            _ => &from[1..],
        };
    }
    found
}

/// Parses a string literal, starting after its opening quote. Returns the literal's contents and
/// the source text that follows it.
fn literal(from: &str) -> (String, &str) {
    let (mut text, mut chars) = (String::new(), from.chars());
    while let Some(c) = chars.next() {
        match c {
            '"' => return (text, chars.as_str()),
            '\\' => match chars.next() {
                Some('n') => text.push('\n'),
                Some('\n') => chars = chars.as_str().trim_start().chars(),
                other => text.extend(other),
            },
            c => text.push(c),
        }
    }
    panic!("unterminated string literal: {text}");
}

fn fill_placeholders(text: &str) -> String {
    let text = text.replace("{{", "\u{1}").replace("}}", "\u{2}");
    let mut parts = text.split('{');
    let first = parts.next().unwrap_or_default().to_owned();
    let rest = parts.map(|part| match part.split_once('}') {
        Some((_, after)) => format!("{PLACEHOLDER_VALUE}{after}"),
        None => part.to_owned(),
    });
    let filled = first + &rest.collect::<String>();
    filled.replace('\u{1}', "{").replace('\u{2}', "}")
}

/// Extracts candidate commands from a Markdown page: lines with a shell prompt, all lines of `sh`
/// blocks, and inline code. The boolean is true for inline code, which may be an incomplete
/// command.
fn extract_examples(page: &str) -> Vec<(String, bool)> {
    let mut found = Vec::new();
    for (at, part) in page.split("```").enumerate() {
        if at % 2 == 1 {
            let is_script = part.starts_with("sh\n");
            let typed = part.lines().skip(1).filter_map(|line| match line.strip_prefix("$ ") {
                None if is_script && !line.trim_start().starts_with('#') => Some(line),
                typed => typed,
            });
            found.extend(typed.map(|line| (line.to_owned(), false)));
        } else {
            found.extend(part.split('`').skip(1).step_by(2).map(|code| (code.to_owned(), true)));
        }
    }
    found
}

/// Finds each `program` command in `text`, and returns the preceding word and the command's
/// arguments. A command ends at a shell operator, the end of the line, a backtick or two
/// consecutive spaces.
fn commands(text: &str, program: &str) -> Vec<(String, Vec<String>)> {
    let mut found = Vec::new();
    for line in text.lines() {
        for (at, _) in line.match_indices(&format!("{program} ")) {
            let before = &line[..at];
            let is_name = before.ends_with(|c: char| c.is_alphanumeric() || "/._-".contains(c));
            let mut words = words(&line[at..]);
            // `cargo run --bin kvd -- dev` runs `kvd dev`.
            if before.ends_with("--bin ") && words.get(1).is_some_and(|word| word == "--") {
                words.remove(1);
            }
            // A synopsis has brackets.
            let is_synopsis = words.iter().any(|word| word.starts_with('['));
            if !is_name && !is_synopsis && words.len() > 1 {
                let word = before.trim_end().rsplit([' ', '(', '`']).next().unwrap_or_default();
                found.push((word.to_owned(), words));
            }
        }
    }
    found
}

fn words(text: &str) -> Vec<String> {
    let (mut words, mut word) = (Vec::new(), None::<String>);
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\'' | '"' => {
                let quoted = chars.by_ref().take_while(|next| *next != c);
                word.get_or_insert_default().extend(quoted);
            }
            ' ' if chars.peek() == Some(&' ') => break,
            ' ' => words.extend(word.take()),
            '<' | '>' => {
                // In `2> log`, the number is part of the redirection.
                word = word.filter(|word| !word.chars().all(|c| c.is_ascii_digit()));
                break;
            }
            ';' | '|' | '&' | '(' | ')' | '`' => break,
            '#' if word.is_none() => break,
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_extracted_from_text() {
        let found = |text: &str| -> Vec<String> {
            commands(text, "kvctl").iter().map(|(_, words)| words[1..].join(" ")).collect()
        };
        assert_eq!(found("kvctl get k 2> v;  kvctl put k 'a b' < v"), ["get k", "put k a b"]);
        assert_eq!(found("see `kvctl ops list`, or (kvctl status)"), ["ops list", "status"]);
        assert_eq!(found("kvctl/1.0 of kvctl, and /bin/kvctl too"), [""; 0]);
        assert_eq!(commands("a newer kvctl made it", "kvctl")[0].0, "newer");
        assert_eq!(commands("cargo run --bin kvd -- dev", "kvd")[0].1, ["kvd", "dev"]);
    }

    #[test]
    fn examples_include_prompts_scripts_and_inline_code() {
        let page = "a `b c`\n```sh\n# d\ne f\n```\n```console\n$ g\nh\n```\n```text\ni\n```\n";
        let found =
            extract_examples(page).into_iter().map(|(text, named)| format!("{text} {named}"));
        assert_eq!(found.collect::<Vec<_>>(), ["b c true", "e f false", "g false"]);
    }

    #[test]
    fn string_literals_are_parsed_like_rust_source() {
        let code = r##"let a = '"'; // "not this"
            f::<'a>("one \"two\" \
                three", r#"fo"ur"#)"##;
        assert_eq!(extract_string_literals(code), ["one \"two\" three", "fo\"ur"]);
        assert_eq!(fill_placeholders("kvctl get {key:?} {{}}"), "kvctl get 1 {}");
    }
}
