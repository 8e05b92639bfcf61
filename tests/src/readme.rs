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
