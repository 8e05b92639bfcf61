//! Checks that dependencies between module directories are acyclic, so that each directory can be
//! read on its own.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use tests::sources::{extract_production_lines, read_sources_under};

/// A module's path within its crate, such as `["cluster", "heal"]`.
type Module = Vec<String>;

/// A dependency graph that maps each module to the modules that it uses.
type DependencyGraph = BTreeMap<String, BTreeSet<String>>;

#[test]
fn module_dependencies_are_acyclic() {
    // Between crates, the compiler enforces this.
    let daemon = [
        "cluster",
        "coordinator",
        "core",
        "maintenance",
        "net",
        "recorder",
        "redis",
        "runtime",
        "storage",
    ]
    .map(|name| format!("kvd/crates/{name}"));
    for member in
        daemon.iter().map(String::as_str).chain(["kvd", "kvctl", "kvtop", "proto", "proto/client"])
    {
        let dependencies = collect_module_dependencies(
            &read_sources_under(&format!("{member}/src")),
            &format!("{member}/src/"),
        );
        assert!(
            dependencies.len() > 4,
            "{member}: too few modules found; the source layout may have changed"
        );
        for (folder, dependencies) in group_by_folder(&dependencies) {
            let cycles = find_cycles(&dependencies);
            assert!(
                cycles.is_empty(),
                "{member}/src/{}: dependency cycles: {cycles:?}",
                folder.join("/")
            );
        }
    }
}

#[test]
fn dependencies_are_found_in_every_path_syntax() {
    let file = |path: &str, text: &str| (format!("src/{path}.rs"), text.to_owned());
    let dependencies = collect_module_dependencies(
        &[
            file("main", "mod a; mod b;"),
            file("a/mod", "mod one;\npub struct A;\nuse crate::{b::{self, B}, c::C as D};"),
            file("a/one", "use super::A;\nfn f() { super::super::b::g() }\n// crate::c::C"),
            file("b", "#[cfg(test)]\nuse crate::a::A;\npub(crate) struct B;"),
            file("c", "use crate::a::one::{f, g};"),
        ],
        "src/",
    );
    let found: Vec<(String, Vec<String>)> = dependencies
        .into_iter()
        .map(|(from, to)| (from.join("/"), to.iter().map(|it| it.join("/")).collect()))
        .collect();
    let expected = [("", ""), ("a", "b c"), ("a/one", "a b"), ("b", ""), ("c", "a/one")];
    let expected = expected.map(|(from, to)| {
        (from.to_owned(), to.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    });
    assert_eq!(found, expected);
    let top = &group_by_folder(&collect_module_dependencies(
        &[file("a/x", "crate::b::f()"), file("b", "crate::a::x")],
        "src/",
    ))[&Vec::new()];
    assert_eq!(find_cycles(top), [vec!["a".to_owned(), "b".to_owned()]]);
}

/// Returns the modules that each module refers to, excluding test code.
fn collect_module_dependencies(
    files: &[(String, String)],
    src: &str,
) -> BTreeMap<Module, BTreeSet<Module>> {
    let modules: BTreeMap<Module, &String> = files
        .iter()
        .map(|(path, text)| (file_path_to_module(path.strip_prefix(src).unwrap()), text))
        .filter(|(module, _)| !module.iter().any(|part| part == "tests"))
        .collect();
    let mut dependencies = BTreeMap::new();
    for (module, text) in &modules {
        let text: Vec<&str> =
            extract_production_lines(text).into_iter().map(|(_, line)| line).collect();
        let named = extract_crate_paths(&text.join("\n")).into_iter().map(|path| {
            let mut at = if path[0] == "crate" { Vec::new() } else { module.clone() };
            for part in path {
                match part.as_str() {
                    "crate" | "self" => {}
                    "super" => drop(at.pop()),
                    _ => at.push(part),
                }
            }
            while !at.is_empty() && !modules.contains_key(&at) {
                at.pop();
            }
            at
        });
        let named = named.filter(|it| it != module).collect();
        dependencies.insert(module.clone(), named);
    }
    dependencies
}

fn file_path_to_module(path: &str) -> Module {
    let mut parts: Module = path.trim_end_matches(".rs").split('/').map(str::to_owned).collect();
    if matches!(parts.last().unwrap().as_str(), "mod" | "lib" | "main") {
        parts.pop();
    }
    parts
}

/// Returns every path that starts with `crate::` or `super::`, with brace groups expanded.
fn extract_crate_paths(text: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for (at, _) in text.match_indices("crate::").chain(text.match_indices("super::")) {
        let goes_on = text[..at].ends_with(|c: char| c.is_alphanumeric() || "_:$".contains(c));
        if !goes_on {
            found.extend(expand_use_tree(&mut &text[at..]));
        }
    }
    found
}

/// Expands a use tree such as `a::{b, c::{d, e}}` into its paths, and advances `text` past it.
fn expand_use_tree(text: &mut &str) -> Vec<Vec<String>> {
    *text = text.trim_start();
    if let Some(list) = text.strip_prefix('{') {
        *text = list;
        let mut found = Vec::new();
        loop {
            *text = text.trim_start_matches(|c: char| c.is_whitespace() || c == ',');
            if let Some(rest) = text.strip_prefix('}') {
                *text = rest;
                return found;
            }
            found.extend(expand_use_tree(text));
            let end = text.find([',', '}']).unwrap(); // skips `as NAME`
            *text = &text[end..];
        }
    }
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    let (part, rest) = text.split_at(end);
    *text = rest;
    let deeper = match rest.strip_prefix("::") {
        Some(rest) if rest.starts_with(|c: char| c.is_alphanumeric() || "_{".contains(c)) => {
            *text = rest;
            expand_use_tree(text)
        }
        _ => vec![Vec::new()],
    };
    deeper.into_iter().map(|path| [vec![part.to_owned()], path].concat()).collect()
}

/// Builds a dependency graph for each directory. The vertices are the directory's direct children,
/// and the dependencies of nested modules are attributed to the child that contains them.
fn group_by_folder(
    dependencies: &BTreeMap<Module, BTreeSet<Module>>,
) -> BTreeMap<Module, DependencyGraph> {
    let mut folders: BTreeMap<Module, DependencyGraph> = BTreeMap::new();
    for (from, to) in dependencies.iter().flat_map(|(from, to)| to.iter().map(move |to| (from, to)))
    {
        let shared = from.iter().zip(to).take_while(|(one, other)| one == other).count();
        let (Some(one), Some(other)) = (from.get(shared), to.get(shared)) else { continue };
        let folder = folders.entry(from[..shared].to_vec()).or_default();
        folder.entry(one.clone()).or_default().insert(other.clone());
    }
    folders
}

/// Returns the dependency cycles, as strongly connected components with more than one member.
fn find_cycles(dependencies: &DependencyGraph) -> Vec<Vec<String>> {
    let reached = |from: &String| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
        while let Some(it) = next.pop() {
            for to in dependencies.get(it).into_iter().flatten() {
                if seen.insert(to) {
                    next.push(to);
                }
            }
        }
        seen
    };
    let reached: BTreeMap<&String, BTreeSet<&String>> =
        dependencies.keys().map(|it| (it, reached(it))).collect();
    let circle_of = |it: &&String| {
        let back = |to: &&&String| reached.get(**to).is_some_and(|from| from.contains(it));
        reached[it].iter().filter(back).map(|to| (*to).clone()).collect::<Vec<_>>()
    };
    let circles: BTreeSet<Vec<String>> =
        dependencies.keys().collect::<Vec<_>>().iter().map(circle_of).collect();
    circles.into_iter().filter(|it| it.len() > 1).collect()
}
