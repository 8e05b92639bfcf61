//! Generates parts of the reference pages from the code, and checks that they are current. Run
//! these tests with `KVD_UPDATE_DOCS=1` to rewrite the pages.

use super::help::{list_commands, read_help};
use kvd_conditions::{Kind, level_name, rank_level, stop_effect_name};
use proto::error::{code_name, grpc_code, http_status};
use proto::event::EventCode;
use proto::v1::{ErrorCode, ErrorDetail, StopEffect};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tests::http::send_request;
use tests::process::{Cluster, reserve_address, run_ok, to_string_lossy};
use tests::sources::{read_workspace_file, workspace_root};

#[test(quick)]
fn kvctl_reference_is_current() {
    let mut parts = Vec::new();
    for (heading, command) in [("Global", "kvctl"), ("Plan", "kvctl nodes add")] {
        let sections = split_sections(&read_help(command));
        let (_, body) = sections.iter().find(|(title, _)| title.starts_with(heading)).unwrap();
        let options = render_options(body, "", &mut Described::new());
        parts.push(format!("## {heading} options\n\n{options}"));
    }

    let mut described = Described::new();
    for command in list_commands("kvctl").iter().skip(1) {
        let level = "#".repeat(command.split(' ').count());
        let name = command.trim_start_matches("kvctl ");
        parts.push(format!("{level} {name}\n\n{}", render_help(command, &mut described)));
    }
    check_region("kvctl/commands.md", "kvctl --help", &parts.join("\n\n"));
    let exit_codes = render_code_block(&read_help("kvctl exit-codes"));
    check_region("kvctl.md", "kvctl help exit-codes", &exit_codes);
}

#[test(quick)]
fn configuration_reference_is_current() {
    for command in
        ["kvd", "kvd dev", "kvd certs dev", "kvd token create", "kvd fork", "kvd salvage"]
    {
        let help = render_help(command, &mut Described::new());
        check_region("configuration.md", &format!("{command} --help"), &help);
    }
}

#[test(quick)]
fn metric_reference_is_current() {
    // Some metrics are exported only with TLS or with a named region.
    let address = reserve_address();
    let cluster =
        Cluster::start_blank_tls_with(1, |it| it.env.push(("KVD_METRICS_LISTEN", address.clone())))
            .init_with(&["--region", "eu"]);
    run_ok(cluster.kvctl(&["put", "k", "v"]));
    let page = to_string_lossy(&send_request(&address, "GET", "/metrics", &[], b"").body);
    let mut rows = Vec::new();
    for family in page.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let (_, kind) = lines.next().unwrap().rsplit_once(' ').unwrap();
        let suffix = if kind == "counter" { "_total" } else { "" };
        rows.push(format!("`{name}{suffix}` | {kind} | {}", escape(help)));
    }
    rows.sort();
    check_region("metrics.md", "/metrics", &render_table("Metric | Type | Description", &rows));
}

#[test(quick)]
fn error_reference_is_current() {
    let schema = read_workspace_file("proto/kv.proto");
    let lines = schema.lines().map(str::trim).skip_while(|it| *it != "ERROR_CODE_UNSPECIFIED = 0;");
    let mut rows = Vec::new();
    let mut comment = Vec::new();
    for line in lines.skip(1).take_while(|it| *it != "}") {
        if let Some(text) = line.strip_prefix("// ") {
            comment.push(text);
        } else if let Some((name, _)) = line.split_once(" = ") {
            assert!(!comment.is_empty(), "{name} has no comment");
            let code = ErrorCode::from_str_name(name).unwrap();
            let cause = escape(&comment.join(" "));
            let http = http_status(&ErrorDetail { code: code.into(), ..Default::default() });
            rows.push(format!(
                "`{}` | {cause} | {http} | `{:?}`",
                code_name(code),
                grpc_code(code)
            ));
            comment.clear();
        }
    }
    rows.sort();
    check_region("errors.md", "proto/kv.proto", &render_table("Code | Cause | HTTP | gRPC", &rows));
}

#[test(quick)]
fn condition_reference_is_current() {
    let mut definitions = Vec::from_iter(Kind::ALL.iter().map(|kind| kind.definition()));
    definitions.sort_by_key(|it| (Reverse(rank_level(it.level)), it.code));
    let rows = definitions.iter().map(|it| {
        let stopping = match it.stop_effect {
            StopEffect::Unspecified => String::new(),
            effect => stop_effect_name(effect).replace('_', " "),
        };
        let alert = it.alert.rule().map(|rule| format!("`{rule}`")).unwrap_or_default();
        let (code, page, level) = (it.code, it.page, level_name(it.level));
        format!(
            "[`{code}`](../{page}) | {level} | {} | {} | {stopping} | {alert}",
            it.meaning, it.remedy
        )
    });
    let table =
        render_table("Code | Level | Meaning | Remedy | Stopping | Alert", &Vec::from_iter(rows));
    check_region("conditions.md", "proto/conditions/src/kinds.rs", &table);
}

#[test(quick)]
fn event_reference_is_current() {
    let mut rows = Vec::from_iter(
        EventCode::ALL.iter().map(|code| format!("`{}` | {}", code.name(), code.meaning())),
    );
    rows.sort();
    check_region("conditions.md", "proto/src/event.rs", &render_table("Code | Meaning", &rows));
    let is_condition = |code: &EventCode| Kind::from_code(code.name()).is_some();
    assert!(
        !EventCode::ALL.iter().any(is_condition),
        "events and conditions share one set of codes"
    );
}

/// Checks or updates the region of a page that is marked as generated from `source`.
fn check_region(page: &str, source: &str, content: &str) {
    const END: &str = "<!-- End of generated text. -->";
    let start = format!("<!-- Generated from {source}. Do not edit. -->");
    let path = format!("docs/reference/{page}");
    let actual = read_workspace_file(&path);
    let (before, rest) = actual.split_once(&start).expect("the start marker is missing");
    let (_, after) = rest.split_once(END).expect("the end marker is missing");
    let expected = format!("{before}{start}\n\n{content}\n\n{END}{after}");
    if actual != expected {
        assert!(
            std::env::var("KVD_UPDATE_DOCS").is_ok_and(|it| it == "1"),
            "{path} is out of date; run this test with KVD_UPDATE_DOCS=1"
        );
        std::fs::write(workspace_root().join(path), expected).unwrap();
    }
}

/// Splits help text into its unindented paragraphs, each with the indented lines that follow it.
fn split_sections(help: &str) -> Vec<(String, String)> {
    let mut sections: Vec<(String, String)> = Vec::new();
    let mut previous = "";
    for line in help.lines().map(str::trim_end) {
        if let Some(line) = line.strip_prefix("  ") {
            sections.last_mut().unwrap().1.extend([line, "\n"]);
        } else if !line.is_empty() {
            if previous.is_empty() || previous.starts_with(' ') {
                sections.push((line.to_owned(), String::new()));
            } else {
                sections.last_mut().unwrap().0.extend([" ", line]);
            }
        }
        previous = line;
    }
    sections
}

/// The kvctl command under which each option is described. A repeated option refers to that command.
type Described = BTreeMap<HelpOption, String>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct HelpOption {
    syntax: String,
    description: Vec<String>,
}

fn render_help(command: &str, described: &mut Described) -> String {
    let name = command.trim_start_matches("kvctl ");
    let mut parts = Vec::new();
    for (title, body) in split_sections(&read_help(command)) {
        parts.push(match title.as_str() {
            "Commands:" => continue,
            "Examples:" if name != command => continue,
            _ if title.starts_with("Global options:") => continue,
            _ if title.starts_with("Usage:") && title.ends_with("<COMMAND>") => continue,
            "Arguments:" => render_options(&body, name, &mut Described::new()),
            "Options:" => render_options(&body, name, described),
            "Plan:" => {
                let flags = Vec::from_iter(parse_options(&body).iter().map(render_flag));
                format!("[Plan options](#plan-options): {}", flags.join(", "))
            }
            _ if title.starts_with("Usage:") => {
                format!("`{}`", title.trim_start_matches("Usage: "))
            }
            _ if body.is_empty() => escape(&title),
            _ => format!("{}\n\n{}", escape(&title), render_code_block(&body)),
        });
    }
    parts.retain(|part| !part.is_empty());
    parts.join("\n\n")
}

fn parse_options(body: &str) -> Vec<HelpOption> {
    let mut options: Vec<HelpOption> = Vec::new();
    for line in body.lines() {
        match line.strip_prefix("        ") {
            Some(text) => options.last_mut().unwrap().description.push(text.to_owned()),
            None => {
                options.push(HelpOption { syntax: line.trim().to_owned(), description: Vec::new() })
            }
        }
    }
    options.retain(|option| option.syntax != "-h, --help");
    options
}

fn render_options(body: &str, command: &str, described: &mut Described) -> String {
    let mut items = Vec::new();
    let mut repeated = BTreeMap::<String, Vec<String>>::new();
    for option in parse_options(body) {
        if let Some(first) = described.get(&option) {
            repeated.entry(first.clone()).or_default().push(render_flag(&option));
            continue;
        }

        let mut item = format!("- `{}`:", option.syntax);
        for line in &option.description {
            item += if line.starts_with("- ") { "\n  " } else { " " };
            item += &escape(line);
            // clap omits the final period of a description.
            if !line.starts_with("- ")
                && option.description.len() > 1
                && !line.ends_with(['.', ':', ']'])
            {
                item += ".";
            }
        }
        items.push(item);
        described.insert(option, command.to_owned());
    }

    for (first, flags) in repeated {
        items.push(format!("- {}: See [{first}](#{})", flags.join(", "), first.replace(' ', "-")));
    }
    items.join("\n")
}

/// Formats an option without its value.
fn render_flag(option: &HelpOption) -> String {
    format!("`{}`", option.syntax.split(' ').find(|word| word.starts_with("--")).unwrap())
}

fn render_table(header: &str, rows: &[String]) -> String {
    let rule = "---|".repeat(header.split('|').count());
    format!("| {header} |\n|{rule}\n| {} |", rows.join(" |\n| "))
}

fn render_code_block(text: &str) -> String {
    format!("```text\n{}\n```", text.trim_end())
}

/// Escapes Markdown syntax outside code spans.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_code = false;
    for character in text.chars() {
        is_code ^= character == '`';
        if !is_code && "\\<*|$~".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}
