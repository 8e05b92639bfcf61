//! Validates the JSON output of every `kvctl` command against `kvctl schema`.

use super::command_tour::Tour;
use serde_json::Value;
use std::process::{Command, Stdio};
use tests::json_schema::find_violations;
use tests::process::{Cluster, binary_path, run, run_ok, to_string_lossy};
use tests::topology::parse_json_output;

/// Returns the schema that `kvctl schema` prints for `name`, modified to forbid additional
/// properties. The published schema allows later releases to add fields, but the current release
/// must declare every field that it prints.
fn fetch_strict_schema(cluster: &Cluster, name: &str) -> Value {
    let words: Vec<&str> = ["schema"].into_iter().chain(name.split(' ')).collect();
    let mut schema = parse_json_output(&run_ok(cluster.kvctl(&words)));
    forbid_additional_properties(&mut schema);
    schema
}

fn forbid_additional_properties(schema: &mut Value) {
    match schema {
        Value::Object(fields) => {
            fields.values_mut().for_each(forbid_additional_properties);
            if fields.get("type") == Some(&"object".into()) {
                fields.entry("additionalProperties").or_insert(false.into());
            }
        }
        Value::Array(items) => items.iter_mut().for_each(forbid_additional_properties),
        _ => {}
    }
}

/// Validates every JSON document in the output against a schema, and returns the number of
/// documents.
fn validate_documents(schema: &Value, printed: &[u8], description: &str) -> usize {
    let documents = serde_json::Deserializer::from_slice(printed).into_iter::<Value>();
    let check = |document: Result<Value, _>| {
        let document = document.unwrap();
        if let Some(violations) = find_violations(schema, &document) {
            panic!("{description}: {violations}\n{document:#}");
        }
    };
    documents.map(check).count()
}

#[test(long)]
fn every_command_output_matches_its_schema() {
    let tour = Tour::start();
    let error_schema = fetch_strict_schema(&tour.cluster, "error");
    for step in tour.list_steps() {
        let output = run(tour.kvctl(&step, "json"));
        step.assert_exit(&output);
        let schema = fetch_strict_schema(&tour.cluster, &step.name);
        let printed = validate_documents(&schema, &output.stdout, &step.line);
        let error = to_string_lossy(&output.stderr);
        let failed = String::from_iter(error.lines().filter(|line| line.starts_with("{\"error\"")));
        let failed = validate_documents(&error_schema, failed.as_bytes(), &step.line);
        assert!(printed + failed > 0, "{} printed nothing", step.line);
    }
}

#[test(needs(SCRIPT))]
fn edit_output_matches_its_schema() {
    let cluster = Cluster::start(1);
    run_ok(cluster.kvctl(&["put", "brief", "v", "--ttl", "1h"]));
    let edit = format!("{} edit brief -o json", binary_path("kvctl").display());
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &edit, "/dev/null"]).env("EDITOR", "echo more >");
    terminal.env("KVCTL_ENDPOINTS", &cluster.nodes[0].address).env("HOME", cluster.dir());
    terminal.env_remove("CI"); // kvctl is never interactive in CI
    let output = terminal.stdin(Stdio::null()).output().unwrap();
    assert_eq!(
        validate_documents(&fetch_strict_schema(&cluster, "edit"), &output.stdout, "edit"),
        1
    );
}
