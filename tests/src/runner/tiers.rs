//! Finds the tests that no tier runs.

use super::Test;
use crate::requirements::OLD_RELEASE;
use crate::sources::read_workspace_file;

/// Ignored tests that are manual debugging tools and require input.
const TOOLS: [&str; 3] =
    ["kept_history_passes_consistency_checks", "one_seed", "serve_fake_cluster_for_manual_testing"];

/// The directories whose ignored tests `.ci/run` selects.
const CORE_TESTS: [&str; 2] = ["kvd/crates/core/src/", "kvd/crates/core/tests/simulation/"];

/// Describes each test that neither `.ci/run` nor `release_script` runs, and each quick test that
/// can be skipped. `sources` contains the path and contents of every Rust file.
pub fn find_tier_errors(sources: &[(String, String)], release_script: &str) -> Vec<String> {
    let tests = Vec::from_iter(inventory::iter::<Test>());
    let script = release_script.replace("\\\n", " ");
    let runs_ignored_core_tests =
        read_workspace_file(".ci/run").contains("--lib --test simulation --locked -- --ignored");
    let mut errors = Vec::new();
    for test in &tests {
        let name = test.name();
        if test.is_quick && (test.ignore.is_some() || test.is_slow || !test.needs.is_empty()) {
            errors.push(format!("{name} is in the quick tier, but can be skipped"));
        }
        let is_tool = TOOLS.iter().any(|tool| name.ends_with(&format!("::{tool}")));
        let runs_in_ci = test.ignore.is_none() && !test.is_slow && !needs_old_release(test);
        if !is_tool && !runs_in_ci && !script.lines().any(|command| is_run_by(test, command)) {
            errors.push(format!("{name} is not run by .ci/run or .ci/release"));
        }
    }
    for (path, text) in sources {
        if CORE_TESTS.iter().any(|dir| path.starts_with(dir)) && runs_ignored_core_tests {
            continue;
        }
        let module =
            path.strip_prefix("tests/tests/").filter(|file| !file.starts_with("conventions/"));
        let Some(module) = module else {
            let ignored =
                list_functions_with("#[ignore", text).filter(|name| !TOOLS.contains(name));
            errors.extend(ignored.map(|name| format!("{name} in {path} is always ignored")));
            continue;
        };
        let module = module.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::");
        for name in list_functions_with("#[test", text) {
            if !tests
                .iter()
                .any(|test| test.name().starts_with(&module) && test.name().ends_with(name))
            {
                errors.push(format!("{name} in {path} is not compiled into the suite"));
            }
        }
    }
    errors
}

fn needs_old_release(test: &Test) -> bool {
    test.needs.iter().any(|need| need.name == OLD_RELEASE.name)
}

fn is_run_by(test: &Test, command: &str) -> bool {
    let Some((prefix, arguments)) = command.split_once(" suite ") else { return false };
    let words = ["suite"].into_iter().chain(arguments.split_whitespace());
    let (options, filters) = super::split_filters(words.map(String::from).collect());
    !prefix.trim_start().starts_with('#')
        && (test.ignore.is_none() || options.iter().any(|option| option.ends_with("-ignored")))
        && (!needs_old_release(test) || prefix.contains("KVD_OLD="))
        && filters.iter().any(|filter| test.name().contains(filter))
        && !options.windows(2).any(|pair| pair[0] == "--skip" && test.name().contains(&pair[1]))
}

/// Lists the functions in `text` that have an attribute that starts with `attribute`.
fn list_functions_with<'a>(attribute: &'a str, text: &'a str) -> impl Iterator<Item = &'a str> {
    let mut lines = text.lines().map(str::trim_start);
    std::iter::from_fn(move || {
        lines.find(|line| line.starts_with(attribute))?;
        lines.find_map(|line| line.split_once("fn ")?.1.split('(').next())
    })
}
