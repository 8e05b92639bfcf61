//! Checks repository conventions that the compiler does not enforce: code that must be free of side
//! effects, file names, and consistency between the documentation and the code.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::Path;
use std::process::Command;
use tests::readme;
use tests::sources::{
    extract_production_lines, list_workspace_files, read_all_sources, read_sources_under,
    read_workspace_file, workspace_root,
};

/// The attribute that makes Clippy reject clocks, randomness and I/O in a file.
const PURITY_LINE: &str = "#![deny(clippy::disallowed_methods, clippy::disallowed_types)]";

#[test]
fn every_source_file_has_a_module_comment() {
    let silent = read_all_sources().into_iter().filter(|(_, text)| {
        let first = text.lines().find(|line| !line.trim().is_empty());
        !first.is_some_and(|line| line.starts_with("//!"))
    });
    assert_no_offenders("does not begin with `//!`", silent.map(|(path, _)| path));
}

#[test]
fn no_file_has_a_generic_name() {
    const GENERIC_NAMES: [&str; 8] =
        ["util", "utils", "common", "helper", "helpers", "types", "misc", "shared"];
    let named = read_all_sources().into_iter().filter_map(|(path, _)| {
        let without_ending = path.trim_end_matches(".rs");
        let nothing = without_ending.split('/').any(|part| GENERIC_NAMES.contains(&part));
        nothing.then_some(path)
    });
    assert_no_offenders("files with a generic name", named);
}

/// Checks that each side-effect-free module has the `#![deny(...)]` attribute that makes Clippy
/// reject clocks, randomness and I/O. No separate check is needed for async runtimes, because the
/// core crate does not depend on one.
#[test]
fn pure_modules_enable_the_lints_against_side_effects() {
    for path in ["kvd/crates/core/src/lib.rs", "kvtop/src/state.rs"] {
        assert!(
            read_workspace_file(path).lines().any(|line| line == PURITY_LINE),
            "{path} lacks {PURITY_LINE}"
        );
    }
}

#[test]
fn only_the_clock_module_reads_time_and_randomness() {
    let mut daemon = read_sources_under("kvd");
    daemon.retain(|(path, _)| path.contains("/src/") && path != "kvd/crates/runtime/src/clock.rs");
    let readings = ["Instant::now", "SystemTime::now", "getrandom"];
    assert_no_offenders("direct uses of the clock or randomness", find_words(&daemon, &readings));
}

#[test]
fn only_the_runtime_crate_spawns_tasks_and_threads() {
    let mut daemon = read_sources_under("kvd");
    let is_exempt =
        |path: &str| ["runtime/", "src/dev", "tests"].iter().any(|it| path.contains(it));
    daemon.retain(|(path, _)| !is_exempt(path));
    for (_, text) in &mut daemon {
        text.truncate(text.find("#[cfg(test)]\nmod tests {").unwrap_or(text.len()));
    }
    let spawns = ["tokio::spawn", "spawn_blocking", "thread::spawn", "TokioExecutor"];
    assert_no_offenders("tasks that a simulation cannot control", find_words(&daemon, &spawns));
}

/// Dropping a `JoinHandle` detaches its thread, which can crash the process if that thread is
/// exiting (glibc bug 19951). Join the thread, or pass its handle to `mem::forget`. Shut down a
/// runtime by dropping it, or with `shut_down_runtime`.
#[test]
fn programs_never_detach_a_thread_that_may_be_exiting() {
    let mut programs = read_all_sources();
    programs.retain(|(path, _)| path.contains("/src/") && !path.contains("tests"));
    let mut found = find_words(&programs, &["shutdown_background", "shutdown_timeout"]);
    for (path, text) in &programs {
        for lines in extract_production_lines(text).windows(2) {
            let [(_, previous), (at, line)] = *lines else { unreachable!() };
            let code = line.trim_start().trim_start_matches("std::");
            let is_spawn = code.starts_with("thread::spawn(") || code.starts_with("thread.spawn(");
            if is_spawn && !previous.ends_with(['=', '(']) {
                found.push(format!("{path}:{at}: the handle of a thread is dropped"));
            }
        }
    }
    assert_no_offenders("detached threads", found);
}

#[test]
fn no_unfinished_code_markers_remain() {
    // Each marker is split in two, so that this file does not match itself.
    let unfinished = [
        concat!("to", "do!("),
        concat!("unimplement", "ed!("),
        concat!("db", "g!("),
        concat!("FIX", "ME"),
    ];
    let found = read_all_sources().into_iter().flat_map(|(path, text)| {
        let lines = text.lines().enumerate();
        let left = lines.filter(|(_, line)| unfinished.iter().any(|word| line.contains(word)));
        left.map(|(at, line)| format!("{path}:{}: {}", at + 1, line.trim())).collect::<Vec<_>>()
    });
    assert_no_offenders("leftover markers of unfinished work", found);
}

#[test]
fn every_invariant_names_a_test_that_exists() {
    let text = read_workspace_file("docs/internals/invariants.md");
    let invariants = parse_list_items(&text);
    assert!(invariants.len() > 5, "too few invariants found; the page may have moved");
    let mut failures = Vec::new();
    for invariant in &invariants {
        let spans = extract_code_spans(invariant);
        let guards: Vec<&str> = spans.into_iter().filter(|code| code.contains(".rs::")).collect();
        if guards.is_empty() {
            failures.push(format!("no guard: {invariant}"));
        }
        for guard in guards {
            let (file, test) = guard.split_once("::").unwrap();
            let there = fs::read_to_string(workspace_root().join(file))
                .is_ok_and(|code| code.contains(&format!("fn {test}(")));
            if !there {
                failures.push(format!("no such test: {guard}"));
            }
        }
    }
    assert_no_offenders("invariants without a valid guard test", failures);
}

#[test]
fn documented_limits_match_the_code() {
    let text = read_workspace_file("docs/reference/limits.md");
    let rows = text.lines().filter(|line| line.starts_with('|') && line.contains(".rs::"));
    let mut failures = Vec::new();
    let mut compared = 0;
    for row in rows {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let [_, description, limit, _, places, _] = cells[..] else {
            panic!("expected four columns: {row}")
        };
        let stated = parse_numbers_with_units(limit);
        let of_the_code: Vec<f64> =
            extract_code_spans(places).into_iter().flat_map(find_constant_values).collect();
        compared += stated.len();
        if stated != of_the_code {
            failures.push(format!(
                "{description}: documented as {limit}, but {places} is {of_the_code:?}"
            ));
        }
    }
    assert!(compared > 100, "too few limits found; the page may have moved");
    assert_no_offenders("limits that differ from the code (in ms or bytes)", failures);
}

#[test]
fn every_alert_is_documented() {
    let (rules, manual) = (
        read_workspace_file("kvd/packaging/monitoring/alerts.yml"),
        read_workspace_file("docs/operations/monitoring.md"),
    );
    let alarms = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    let entries: Vec<&str> = manual.lines().filter(|line| line.starts_with("| `")).collect();
    let named = |alarm: &str| entries.iter().any(|entry| entry.contains(&format!("`{alarm}`")));
    assert_no_offenders(
        "alerts missing from monitoring.md",
        alarms.filter(|it| !named(it)).map(str::to_owned),
    );
}

#[test]
fn every_documented_command_is_executed_or_syntax_checked() {
    // These pages give command synopses in `text` blocks. `documented_commands.rs` checks their
    // examples, which have a prompt.
    const SYNOPSIS_PAGES: [&str; 2] = ["docs/reference/kvctl", "docs/reference/kvtop"];
    const PROGRAMS: [&str; 5] = ["$ ", "cargo ", "kvctl ", "kvd ", "kvtop "];
    let mut failures = Vec::new();
    for path in list_workspace_files("", "md") {
        let text = read_workspace_file(&path);
        for (language, lines) in readme::parse_code_blocks(&text) {
            let is_command = |line: &&&str| PROGRAMS.iter().any(|word| line.starts_with(word));
            match language {
                "console" => {} // run by docs/examples.rs
                "sh" => {
                    let script = lines.join("\n");
                    let parsed = Command::new("bash").args(["-n", "-c", &script]).output().unwrap();
                    let error = String::from_utf8_lossy(&parsed.stderr);
                    failures.extend((!parsed.status.success()).then(|| format!("{path}: {error}")));
                    failures.extend(
                        lines.iter().flat_map(|line| find_missing_cargo_targets(&path, line)),
                    );
                }
                _ if SYNOPSIS_PAGES.iter().any(|prefix| path.starts_with(prefix)) => {}
                _ => {
                    failures.extend(lines.iter().find(is_command).map(|it| format!("{path}: {it}")))
                }
            }
        }
    }
    assert_no_offenders("commands that are not checked or do not parse", failures);
}

#[test]
fn docs_have_no_broken_links() {
    let mut broken = Vec::new();
    for path in list_workspace_files("", "md") {
        let here = workspace_root().join(&path);
        for target in extract_link_targets(&read_workspace_file(&path)) {
            let (file, heading) = target.split_once('#').unwrap_or((&target, ""));
            let outside = target.contains("://") || target.starts_with("mailto:");
            let there = match file {
                "" => here.clone(),
                file => here.parent().unwrap().join(file),
            };
            let found = there.exists() && has_heading(&there, heading);
            if !outside && !found {
                broken.push(format!("{path} → {target}"));
            }
        }
    }
    assert_no_offenders("broken links", broken);
}

/// Returns the locations of any of `words` in code, excluding comments and tests.
fn find_words(sources: &[(String, String)], words: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for (path, text) in sources {
        for (at, line) in extract_production_lines(text) {
            if let Some(word) = words.iter().find(|word| line.contains(*word)) {
                found.push(format!("{path}:{at}: `{word}` in `{}`", line.trim()));
            }
        }
    }
    found
}

// === the docs ===

/// Returns the items of a Markdown list. An item that spans several lines is joined into one.
fn parse_list_items(text: &str) -> Vec<String> {
    let mut items: Vec<String> = Vec::new();
    for line in text.lines() {
        match (line.strip_prefix("- "), items.last_mut()) {
            (Some(first), _) => items.push(first.to_owned()),
            (None, Some(item)) if line.starts_with(' ') => {
                item.push(' ');
                item.push_str(line.trim());
            }
            _ => {}
        }
    }
    items
}

/// Returns the inline code spans and the lines of fenced code blocks.
fn extract_code_spans(text: &str) -> Vec<&str> {
    let mut spans = Vec::new();
    let mut fenced = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
        } else if fenced {
            spans.push(line);
        } else {
            spans.extend(line.split('`').skip(1).step_by(2));
        }
    }
    spans
}

/// Returns the targets of `[text](target)` links outside code.
fn extract_link_targets(text: &str) -> Vec<String> {
    let mut fenced = false;
    let mut targets = Vec::new();
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
        } else if !fenced {
            let prose: String = line.split('`').step_by(2).collect();
            let after = prose.split("](").skip(1);
            let found = after.filter_map(|rest| Some(rest.split_once(')')?.0.to_owned()));
            targets.extend(found);
        }
    }
    targets
}

/// Returns whether a file has a heading with this GitHub-style anchor. An empty anchor matches any
/// file.
fn has_heading(file: &Path, name: &str) -> bool {
    let named = |line: &str| {
        let title = line.trim_start_matches('#').trim().to_lowercase();
        let kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
        title.chars().filter(kept).collect::<String>().replace(' ', "-")
    };
    name.is_empty()
        || fs::read_to_string(file).is_ok_and(|text| {
            let mut headings = text.lines().filter(|line| line.starts_with('#'));
            headings.any(|line| named(line) == name)
        })
}

/// Checks that the packages and targets (such as `--test vote`) named in a cargo command exist in
/// the workspace. Returns an error message for each missing one.
fn find_missing_cargo_targets(path: &str, line: &str) -> Vec<String> {
    let command = line.split('#').next().unwrap_or_default();
    let words: Vec<&str> = command.split_whitespace().collect();
    let mut manifests = list_workspace_files("", "toml");
    manifests.retain(|path| path.ends_with("/Cargo.toml"));
    let is_missing = |pair: &&[&str]| {
        let folder = match pair[0] {
            "-p" => {
                let name = format!("[package]\nname = \"{}\"", pair[1]);
                return !manifests
                    .iter()
                    .any(|manifest| read_workspace_file(manifest).contains(&name));
            }
            "--bin" => return !["kvctl", "kvd", "kvtop"].contains(&pair[1]),
            "--test" => "tests",
            "--bench" => "benches",
            _ => return false,
        };
        let is_there = |manifest: &String| {
            let path = workspace_root().join(manifest).with_file_name(folder).join(pair[1]);
            path.with_extension("rs").exists() || path.join("main.rs").exists()
        };
        !manifests.iter().any(is_there)
    };
    let missing = words.windows(2).filter(|_| words.contains(&"cargo")).filter(is_missing);
    missing.map(|pair| format!("{path}: no {} in `{line}`", pair.join(" "))).collect()
}

/// Parses the numbers in a text, converting times to milliseconds and sizes to bytes.
fn parse_numbers_with_units(text: &str) -> Vec<f64> {
    let mut words = text.split_whitespace().peekable();
    let mut numbers = Vec::new();
    while let Some(word) = words.next() {
        let number = word.trim_matches(|c: char| !c.is_ascii_digit()).replace(',', "");
        let Ok(number) = number.parse::<f64>() else { continue };
        let unit =
            words.peek().map_or("", |unit| unit.trim_end_matches(|c: char| !c.is_alphabetic()));
        numbers.push(number * lookup_unit_factor(unit).unwrap_or(1.0));
    }
    numbers
}

fn lookup_unit_factor(name: &str) -> Option<f64> {
    Some(match name {
        "ms" | "bytes" => 1.0,
        "s" => 1e3,
        "min" => 6e4,
        "h" => 3.6e6,
        "days" => 8.64e7,
        "KiB" => 1024.0,
        "MiB" => 1024.0 * 1024.0,
        _ => return None,
    })
}

/// Returns the values assigned to `NAME` in `FILE.rs`, given a reference of the form
/// `FILE.rs::NAME`. `NAME` may be a constant, a field or a flag with a default. `FILE` is resolved
/// against `kvd/src`, `kvd/crates` and the workspace root.
fn find_constant_values(reference: &str) -> Vec<f64> {
    let (file, name) = reference.split_once("::").unwrap_or_else(|| {
        panic!("invalid constant reference {reference}: expected FILE.rs::NAME")
    });
    let below = ["kvd/src", "kvd/crates"].map(|folder| format!("{folder}/{file}"));
    let text = read_workspace_file(
        below.iter().find(|path| workspace_root().join(path).exists()).map_or(file, |it| it),
    );
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let is_in_a_word = |c: char| c.is_alphanumeric() || c == '_';
    let found = code.match_indices(name).filter(|(at, _)| !code[..*at].ends_with(is_in_a_word));
    let values = found.filter_map(|(at, _)| {
        let rest = code[at + name.len()..].strip_prefix(": ")?.split([';', '\n']).next()?;
        let expression = match rest.split_once("= ") {
            Some((_, value)) => value.trim_matches('"'),
            None => rest.split(", ").next()?,
        };
        let unit = match name.to_lowercase() {
            name if name.contains("_mib") => 1024.0 * 1024.0,
            name if name.contains("kib") => 1024.0,
            _ => 1.0,
        };
        Some(evaluate_const_expr(expression)? * unit)
    });
    values.collect()
}

/// Evaluates a constant expression that is a product or a left shift, optionally wrapped in a
/// `Duration` constructor. Durations are returned in milliseconds.
fn evaluate_const_expr(expression: &str) -> Option<f64> {
    let factor = if expression.contains("from_secs(") { 1e3 } else { 1.0 };
    let inner =
        expression.rsplit('(').find(|part| part.starts_with(|c: char| c.is_ascii_digit()))?;
    let inner = inner.split([')', ',']).next()?.replace('_', "");
    let number = |text: &str| text.trim().parse::<f64>().ok();
    let product = match inner.split_once("<<") {
        Some((one, by)) => number(one)? * number(by)?.exp2(),
        None => inner.split('*').map(number).product::<Option<f64>>()?,
    };
    Some(product * factor)
}

/// Fails the test if `offenders` is not empty, listing every entry in the failure message.
fn assert_no_offenders(description: &str, offenders: impl IntoIterator<Item = String>) {
    let offenders: Vec<String> = offenders.into_iter().collect();
    assert!(offenders.is_empty(), "{description}:\n  {}", offenders.join("\n  "));
}
