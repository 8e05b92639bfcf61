//! Parses documentation pages as test scripts. A `console` block contains `$ command` lines, each
//! followed by its expected output. In that output, `[..]` matches any text within a line and `...`
//! matches any number of lines.

/// A documented command and its expected output, with stdout and stderr combined.
#[derive(PartialEq, Eq, Debug)]
pub struct Step {
    /// The shell command line.
    pub command: String,
    /// The expected output lines.
    pub expected: Vec<String>,
}

/// Returns the language and the lines of each fenced code block in a Markdown text.
pub fn parse_code_blocks(markdown: &str) -> Vec<(&str, Vec<&str>)> {
    let mut blocks = Vec::new();
    let mut lines = markdown.lines();
    while let Some(line) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            blocks.push((language, lines.by_ref().take_while(|line| *line != "```").collect()));
        }
    }
    blocks
}

/// Extracts the commands and their expected output from the `console` blocks of a Markdown
/// document, in order.
pub fn parse_steps(markdown: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let consoles =
        parse_code_blocks(markdown).into_iter().filter(|(language, _)| *language == "console");
    for line in consoles.flat_map(|(_, lines)| lines) {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step { command: command.to_owned(), expected: Vec::new() });
        } else if let Some(step) = steps.last_mut() {
            step.expected.push(line.to_owned());
        }
    }
    steps
}

/// Returns whether the `printed` lines match the `expected` patterns.
pub fn output_matches(expected: &[String], printed: &[&str]) -> bool {
    match expected {
        [] => printed.is_empty(),
        [any, rest @ ..] if any == "..." => {
            (0..=printed.len()).any(|n| output_matches(rest, &printed[n..]))
        }
        [line, rest @ ..] => match printed {
            [first, others @ ..] => {
                line_matches(line, first.trim_end()) && output_matches(rest, others)
            }
            [] => false,
        },
    }
}

/// Removes what differs between runs from a line of real output: IDs, times, sizes, user names, and the
/// measurements in a table of nodes. Node names, states and the counts in a summary are kept.
pub fn mask_varying_text(line: &str) -> String {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_id = |text: &str| text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_time = |text: &str| {
        text.strip_suffix('s').is_some_and(|text| is_number(text.trim_end_matches('m')))
    };
    let mask = |word| {
        let mut parts = str::split(word, |character: char| !character.is_ascii_alphanumeric());
        let varies = str::contains(word, '@') || parts.any(|part| is_id(part) || is_time(part));
        if varies { "*" } else { word }
    };

    let mut words = Vec::from_iter(line.split_whitespace().map(mask));
    let is_node_row = words.first().and_then(|word| word.strip_prefix('n')).is_some_and(is_number);
    if is_node_row {
        words.truncate(3);
    }
    if let [.., size, "B"] = words.as_mut_slice() {
        *size = "*";
    }
    words.join(" ")
}

fn line_matches(expected: &str, printed: &str) -> bool {
    match expected.split_once("[..]") {
        None => expected.trim_end() == printed,
        Some((start, rest)) => printed.strip_prefix(start).is_some_and(|printed| {
            let ends = printed.char_indices().map(|(at, _)| at).chain([printed.len()]);
            ends.into_iter().any(|at| line_matches(rest, &printed[at..]))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_parsed_from_console_blocks() {
        let text = "words\n```console\n$ one\nout\n$ two\n```\n```sh\n$ not\n```\n";
        let found = parse_steps(text);
        assert_eq!(found.len(), 2);
        assert_eq!(found[0], Step { command: "one".into(), expected: vec!["out".into()] });
    }

    #[test]
    fn only_varying_text_is_masked() {
        assert_eq!(
            mask_varying_text("op-ff564a8e  done in 850ms  by a@b  layout 2"),
            "* done in * by * layout 2"
        );
        assert_eq!(mask_varying_text("n2    z1    down  33.3%  7s"), "n2 z1 down");
        assert_eq!(mask_varying_text("all 3 nodes up: reads ok"), "all 3 nodes up: reads ok");
    }

    #[test]
    fn wildcards_match_substrings_and_whole_lines() {
        let is = |expected: &[&str], printed: &[&str]| {
            let expected: Vec<String> = expected.iter().map(|line| (*line).to_owned()).collect();
            output_matches(&expected, printed)
        };
        assert!(is(&["a [..] c", "...", "z"], &["a b c", "y", "z"]));
        assert!(is(&["...", "z"], &["z"]) && is(&["[..]ü[..]"], &["für"]));
        assert!(!is(&["a [..] c"], &["a b d"]) && !is(&["a"], &["a", "b"]) && !is(&["a"], &[]));
    }
}
