//! Checks that every test belongs to one of the tiers that the manual describes.

use tests::runner::tiers::find_tier_errors;
use tests::sources::{read_all_sources, read_workspace_file};

#[test(quick)]
fn every_test_belongs_to_a_tier() {
    assert_eq!(find_tier_errors(&read_all_sources(), &read_workspace_file(".ci/release")), [""; 0]);
}

#[test(quick)]
fn tests_without_a_tier_are_reported() {
    let script = read_workspace_file(".ci/release").replace("--ignored api::lin", "api::lin");
    let source = "#[test]\n#[ignore]\nfn orphan() {}";
    let sources = ["kvd/src/a.rs", "tests/tests/api/a.rs"].map(|path| (path.into(), source.into()));
    let errors = find_tier_errors(&sources, &script).join("\n");
    for expected in
        ["operations_are_linearizable is not run", "is always ignored", "is not compiled"]
    {
        assert!(errors.contains(expected), "{errors}");
    }
}
