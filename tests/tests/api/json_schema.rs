//! Validates the JSON output of every `kvctl` command against `kvctl schema`.

use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};
use tests::json_schema::find_violations;
use tests::process::{Cluster, Node, binary_path, run, run_ok, to_string_lossy};
use tests::topology::parse_json_output;

/// The `kvctl` commands to run, one per line. They are ordered so that every command produces
/// output. A line may start with the expected exit code, which otherwise defaults to 0. `$n4`,
/// `$n5` and `$n6` are placeholders for the addresses of uninitialized nodes.
const COMMANDS: &str = "
    version
    schema
    put k v
    put k w --blind --explain
    get k --explain
    siblings list
    ls
    ls --keys-only
    watch k --count 0
    resolve k --pick 0
    exists k
    3 exists nothing
    locate k
    put brief v --ttl 1h
    touch brief --ttl 2h
    get brief
    dump
    12 load bad.jsonl
    put words more
    keyspaces create short --value-bytes-max 1
    backup create backups
    backup list backups
    backup verify backups
    12 backup restore backups -k default --into short --yes
    backup restore backups --exact --dry-run
    backup prune backups --keep-last 1
    delete k --explain
    delete nothing
    delete --prefix wor --dry-run
    delete --prefix wor --yes
    bench a --keys 10 --clients 2 --for 200ms --warm-up none --verify
    bench --clean
    status
    events
    hot
    check
    11 check --require margin>=9
    clients
    11 doctor
    nodes restart --all --dry-run
    nodes list
    nodes show n2
    nodes wait n2 --for up
    nodes drain n2 --yes
    nodes undrain n2 --yes
    nodes hold n2 --for 1h --yes
    ring show
    ring views
    ring history
    ring export
    keyspaces create logs --w 3 --mode strict --ttl 7d
    keyspaces create counters --mode linearizable
    incr visits -k counters
    keyspaces create sets --group-by /
    sadd tags red green -k sets
    srem tags red -k sets
    smembers tags -k sets
    put lock me -k counters --if-absent
    redis map 0 counters --scripts --yes
    redis create 1 app --atomic-only --dry-run
    redis list
    redis unmap 0 --dry-run
    cluster settings
    cluster set --fallbacks-max 4 --dry-run
    keyspaces list
    keyspaces show logs
    quorum show
    quorum explain
    quorum what-if --w 3
    scrub start
    scrub status
    lost-keys
    nodes acknowledge-loss n1 n2 --yes
    compact start
    compact status
    repair start
    repair status
    gc run
    gc status
    hints list
    hints pause
    hints resume
    hints replay
    hints drop --for n2 --yes
    certs list
    debug bundle
    certs reload
    plan diff -f wanted.toml
    plan create -f wanted.toml --out p.json
    plan show p.json
    plan apply p.json --yes
    plan discard p.json
    apply -f wanted.toml
    quorum set --w 3 --yes
    nodes add n4=$n4 --yes --op-id add
    ops list
    ops show add
    ops wait add
    ops pause add
    ops throttle add 1MiB/s
    ops resume add
    8 ops cancel add --yes
    nodes replace n4 --with n5=$n5 --yes
    nodes set n5 --weight 2 --yes
    rebalance
    nodes remove n5 --yes
    keyspaces set logs --ttl 1h --yes
    keyspaces truncate logs --yes --force=data-loss
    keyspaces delete logs --dry-run
    regions rename default eu --yes
    nodes add n6=$n6 --region us --yes
    quorum set --regions eu=3,us=1 --yes
    regions list
    regions links
    status
    keyspaces list
    regions remove us --yes
    ring history
";

const DESIRED_STATE: &str = "
    [[keyspaces]]
    name = 'default'
    r = 1
    w = 3
    [[keyspaces]]
    name = 'logs'
    [[keyspaces]]
    name = 'counters'
    [[keyspaces]]
    name = 'sets'
    [[keyspaces]]
    name = 'short'
";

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

/// Returns the names of all commands that print JSON.
fn list_json_commands(cluster: &Cluster) -> BTreeSet<String> {
    let listed = parse_json_output(&run_ok(cluster.kvctl(&["schema", "-o", "json"])));
    let documents = listed["data"].as_array().unwrap();
    let commands = documents.iter().flat_map(|it| it["commands"].as_array().unwrap());
    commands.map(|command| command.as_str().unwrap().to_owned()).collect()
}

#[test(long)]
fn every_command_output_matches_its_schema() {
    let cluster = Cluster::start_blank(3);
    let mut blank = ["n4", "n5", "n6"].map(|name| Node::new(cluster.dir(), name));
    blank.iter_mut().for_each(Node::start);
    let file = |name: &str| cluster.dir().join(name).display().to_string();
    fs::write(file("bad.jsonl"), "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\"}\n").unwrap();
    fs::write(file("wanted.toml"), DESIRED_STATE).unwrap();
    let members = cluster.nodes.iter().map(|node| format!("{}={}", node.name, node.address));
    let members: Vec<String> = members.collect();
    let init = format!("cluster init --name test --yes {}", members.join(" "));

    let all = list_json_commands(&cluster);
    let error_schema = fetch_strict_schema(&cluster, "error");
    let mut untried = all.clone();
    for line in [init.as_str()].into_iter().chain(COMMANDS.trim().lines().map(str::trim)) {
        let (exit, command) = match line.split_once(' ') {
            Some((exit, command)) if exit.parse::<i32>().is_ok() => {
                (exit.parse().unwrap(), command)
            }
            _ => (0, line),
        };
        let path =
            |word: &str| word.ends_with(".toml") || word.contains(".json") || word == "backups";
        let typed = |word: &str| match path(word) {
            true => file(word),
            false => blank.iter().fold(word.to_owned(), |word, node| {
                word.replace(&format!("${}", node.name), &node.address)
            }),
        };
        let typed: Vec<String> = command.split(' ').map(typed).collect();
        let name = all.iter().filter(|name| format!("{command} ").starts_with(&format!("{name} ")));
        let name = name.max_by_key(|name| name.len()).unwrap();
        let output = run(cluster.kvctl(&["-o", "json"]).with_args(&typed));
        let error = to_string_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(exit), "{line}: {error}");
        let printed =
            validate_documents(&fetch_strict_schema(&cluster, name), &output.stdout, line);
        let failed = error.lines().filter(|line| line.starts_with("{\"error\""));
        let failed = validate_documents(&error_schema, failed.collect::<String>().as_bytes(), line);
        assert!(printed + failed > 0, "{line} printed nothing");
        untried.remove(name);
    }
    untried.remove("edit"); // see the next test
    assert!(untried.is_empty(), "commands not tested: {untried:?}");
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
