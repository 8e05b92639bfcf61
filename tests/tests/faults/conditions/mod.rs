//! Provokes each kind of health condition on real processes, and finds it in `kvctl status`, JSON, kvtop,
//! the metrics, the alerts and the stop safety report. Simulations provoke the kinds that last only
//! seconds or depend on timing.

mod clients;
mod data;
mod hosts;
mod membership;
mod observer;
mod previous_release;

use kvd_conditions::Kind;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::sources::{read_sources_under, read_workspace_file};
use tests::topology::assert_exit_code;

const ALL_THREE: &[&str] = &["n1", "n2", "n3"];

/// Runs a kvctl command, whose words are separated by spaces, through one node.
fn kvctl(cluster: &Cluster, via: usize, command: &str) -> String {
    to_string_lossy(&run_ok(cluster.kvctl_via(via, &Vec::from_iter(command.split(' ')))))
}

#[test(quick)]
fn every_kind_has_a_case() {
    let folders = ["tests/tests/faults/conditions", "tests/tests/simulation"];
    let sources = folders.into_iter().flat_map(read_sources_under);
    let mut cases = String::from_iter(sources.map(|(_, text)| text));
    cases.retain(|character| !character.is_whitespace());
    for kind in Kind::ALL {
        let is_expected =
            ["expect", "expect_without_cluster", "expect_condition", "expect_derived"]
                .iter()
                .any(|function| cases.contains(&format!(".{function}(Kind::{kind:?},")));
        assert!(is_expected, "no test provokes {}", kind.code());
    }
}

#[test(quick)]
fn every_kind_has_help_and_an_existing_rule() {
    let (home, rules) =
        (tempfile::tempdir().unwrap(), read_workspace_file("kvd/packaging/monitoring/alerts.yml"));
    let help = |topic: &str| {
        run(tests::process::Kvctl::new(
            home.path(),
            &tests::process::reserve_address(),
            &["help", topic],
        ))
    };
    let list = to_string_lossy(&help("conditions").stdout);
    for definition in Kind::ALL.iter().map(|kind| kind.definition()) {
        assert!(list.contains(definition.code), "{list}");
        let text = to_string_lossy(&help(definition.code).stdout);
        assert!(text.contains(definition.meaning) && text.contains(definition.remedy), "{text}");
        assert!(
            definition.alert.rule().is_none_or(|rule| rules.contains(&format!("alert: {rule}\n")))
        );
    }
    assert_exit_code(&help("NODE_GONE"), 2);
}
