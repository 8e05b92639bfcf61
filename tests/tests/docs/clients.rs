//! Runs the manual's example clients under contention and with a frozen node, and runs the clients
//! that are generated from the protobuf schema and the OpenAPI document.

use super::examples::extract_expected_output;
use crate::api::python_library::python_command;
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};
use tests::http::send_request;
use tests::process::{Cluster, run_ok, to_string_lossy};
use tests::requirements::{Requirement, python_interpreter, require_optional_tool, require_tools};
use tests::sources::{read_workspace_file, workspace_root};
use tests::{eventually, readme};

const NODE_JS: Requirement = Requirement { name: "Node.js", probe: || require_tools(&["node"]) };
const GO: Requirement = Requirement { name: "Go", probe: || require_optional_tool("go") };

// A driver takes the arguments KEYSPACE KEY COUNT PID. It runs COUNT concurrent updates, each of
// which adds its own number to the key, and fails if any update fails. It removes duplicates only
// when it merges siblings, so a linearizable key shows an update that was applied twice. Unless PID
// is 0, the driver freezes that process between a get and the following put.

const JAVASCRIPT_DRIVER: &str = r#"
const [keyspace, key, count, pid] = process.argv.slice(2);
await Promise.all(Array.from({ length: count }, (_, number) => update(keyspace, key, (values) => {
  if (pid !== "0") process.kill(Number(pid), "SIGSTOP");
  return values.length > 1 ? addWord(values, number) : [...values, number].join(" ");
})));
process.exit(); // pending connections to the frozen node would delay the exit
"#;

const GO_DRIVER: &str = r#"
package main

import ("bytes"; "log"; "os"; "strconv"; "sync"; "syscall")

func init() {
    count, _ := strconv.Atoi(os.Args[3])
    pid, _ := strconv.Atoi(os.Args[4])
    var updates sync.WaitGroup
    updates.Add(count)
    for number := 0; number < count; number++ {
        go func(word string) {
            defer updates.Done()
            _, err := update(os.Args[1], os.Args[2], func(values [][]byte) []byte {
                if pid != 0 { syscall.Kill(pid, syscall.SIGSTOP) }
                if len(values) > 1 { return addWord(values, word) }
                return bytes.Join(append(values, []byte(word)), []byte(" "))
            })
            if err != nil { log.Fatal(err) }
        }(strconv.Itoa(number))
    }
    updates.Wait()
}
"#;

const GRPC_DRIVER: &str = r#"
import concurrent.futures, os, signal, sys
keyspace, key, count, pid = sys.argv[1:]
def add(number):
    def change(values):
        if pid != "0":
            os.kill(int(pid), signal.SIGSTOP)
        word = b"%d" % number
        return add_word(values, word) if len(values) > 1 else b" ".join([*values, word])
    update(keyspace, key.encode(), change)
list(concurrent.futures.ThreadPoolExecutor(int(count)).map(add, range(int(count))))
"#;

const CART_DRIVER: &str = r#"
import concurrent.futures
list(concurrent.futures.ThreadPoolExecutor(50).map(lambda item: add_to_cart("ann", item), range(50)))
assert cart("ann") == list(range(50)), cart("ann")
"#;

const GO_GRPC_PROGRAM: &str = r#"
package main

import ("context"; "fmt"; "log"; "os"; "time"; "google.golang.org/grpc"; kvdv1 "kvd/v1")

func main() {
    ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
    defer cancel()
    connection, err := grpc.Dial(os.Args[1], grpc.WithInsecure())
    if err != nil { log.Fatal(err) }
    db, key := kvdv1.NewKvClient(connection), []byte{0xff}
    _, err = db.Put(ctx, &kvdv1.PutRequest{Key: key, Value: []byte{0, 0x80}})
    if err != nil { log.Fatal(err) }
    reply, err := db.Get(ctx, &kvdv1.GetRequest{Key: key})
    if err != nil { log.Fatal(err) }
    fmt.Printf("%x", reply.Siblings[0].Value)
}
"#;

#[test(slow, needs(NODE_JS))]
fn javascript_example_loses_no_updates() {
    let cluster = Cluster::start(3);
    let program = read_example(&cluster, "retries", "javascript");
    fs::write(cluster.dir().join("client.mjs"), program.clone() + JAVASCRIPT_DRIVER).unwrap();
    check_updates(&cluster, &["node", "client.mjs"], &program, "console.log(", "// ");
}

#[test(needs(GO))]
fn go_example_loses_no_updates() {
    let cluster = Cluster::start(3);
    let program = read_example(&cluster, "retries", "go");
    fs::write(cluster.dir().join("client.go"), &program).unwrap();
    fs::write(cluster.dir().join("driver.go"), GO_DRIVER).unwrap();
    run_script(cluster.dir(), "go build -o client client.go driver.go");
    let client = cluster.dir().join("client");
    check_updates(&cluster, &[client.to_str().unwrap()], &program, "fmt.Println(", "// ");
}

#[test(slow, needs(PYTHON_GRPC))]
fn grpc_example_loses_no_updates() {
    let cluster = Cluster::start(3);
    symlink(workspace_root().join("proto"), cluster.dir().join("proto")).unwrap();
    let python = python_interpreter();
    let generate = read_command("grpc", "python3 -m grpc_tools.protoc ");
    run_script(cluster.dir(), &generate.replacen("python3", &format!("'{python}'"), 1));
    let program = read_example(&cluster, "grpc", "python");
    fs::write(cluster.dir().join("client.py"), program.clone() + GRPC_DRIVER).unwrap();
    check_updates(&cluster, &[&python, "client.py"], &program, "print(", "# ");
}

#[test(needs(PYTHON))]
fn cart_example_keeps_concurrent_additions_while_a_node_is_frozen() {
    let cluster = Cluster::start(3);
    let program = read_example(&cluster, "examples", "python");
    let (functions, _) = program.split_once("\nme = ").unwrap();
    cluster.nodes[0].signal(Signal::STOP);
    let output = python_command().arg("-c").arg([functions, CART_DRIVER].concat()).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", to_string_lossy(&output.stderr));
}

#[test]
#[ignore = "requires Debian's Go gRPC packages; .ci/release runs this test"]
fn generated_go_client_stores_binary_values() {
    let cluster = Cluster::start(1);
    let sources = cluster.dir().join("src");
    fs::create_dir(&sources).unwrap();
    symlink(workspace_root().join("proto"), sources.join("proto")).unwrap();
    fs::write(sources.join("main.go"), GO_GRPC_PROGRAM).unwrap();
    let generate = read_command("grpc", "protoc ");
    run_script(&sources, &format!("{generate} proto/admin.proto proto/replica.proto"));
    let environment =
        format!("GO111MODULE=off GOPATH='{}:/usr/share/gocode'", cluster.dir().display());
    let script = format!("{environment} go run main.go {}", cluster.nodes[0].address);
    assert_eq!(run_script(&sources, &script), "0080");
}

#[test]
#[ignore = "requires @hey-api/openapi-ts; .ci/release runs this test"]
fn generated_typescript_client_stores_and_lists_binary_values() {
    let cluster = Cluster::start(3);
    let modules = std::env::var("NODE_PATH").expect("NODE_PATH is not set");
    symlink(modules, cluster.dir().join("node_modules")).unwrap();
    run_script(cluster.dir(), &replace_addresses(&cluster, &read_command("typescript", "npx ")));
    let program = read_example(&cluster, "typescript", "typescript");
    fs::write(cluster.dir().join("example.ts"), &program).unwrap();
    let compile = "node_modules/.bin/tsc --strict --target es2022 --module commonjs --types node";
    let printed = run_script(cluster.dir(), &format!("{compile} example.ts && node example.js"));
    let expected = extract_expected_output(&Vec::from_iter(program.lines()), "console.log(", "// ");
    assert_eq!(Vec::from_iter(printed.lines()), expected);
}

#[test(quick)]
fn every_openapi_operation_has_a_unique_id() {
    let document = read_workspace_file("kvd/src/api/http/openapi.json");
    let document: Value = serde_json::from_str(&document).unwrap();
    let mut ids = BTreeSet::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let is_unique = operation["operationId"].as_str().is_some_and(|id| ids.insert(id));
            assert!(is_unique || method == "parameters", "{method} {path} has no unique ID");
        }
    }
}

/// Runs `command`, which combines the example `program` with its driver. Checks that the example
/// prints its documented output, stores every update, and reports rejected requests.
fn check_updates(cluster: &Cluster, command: &[&str], program: &str, print: &str, comment: &str) {
    run_ok(cluster.kvctl(&["keyspaces", "create", "exact", "--mode", "linearizable"]));
    run_ok(cluster.kvctl(&["keyspaces", "create", "tiny", "--value-bytes-max", "1"]));
    let expected = extract_expected_output(&Vec::from_iter(program.lines()), print, comment);
    let run_driver = |keyspace: &str, key: &str, count: usize, pid: u32| {
        let mut driver = Command::new(command[0]);
        driver.args(&command[1..]).args([keyspace, key]).arg(count.to_string());
        driver.arg(pid.to_string()).current_dir(cluster.dir()).output().unwrap()
    };

    // The get fails in a missing keyspace, and the put fails because the value is too large.
    for keyspace in ["absent", "tiny"] {
        let output = run_driver(keyspace, "k", 11, 0);
        let error = to_string_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(keyspace), "{keyspace}: {error}");
    }

    let first_node = &cluster.nodes[0];
    for (key, pid) in [("healthy", 0), ("frozen", first_node.pid())] {
        // 200 concurrent puts exceed the limit on siblings.
        for (keyspace, count) in [("default", 200), ("exact", 20)] {
            let output = run_driver(keyspace, key, count, pid);
            first_node.signal(Signal::CONT);
            assert!(
                output.status.success(),
                "{keyspace}/{key}: {}",
                to_string_lossy(&output.stderr)
            );
            assert_eq!(Vec::from_iter(to_string_lossy(&output.stdout).lines()), expected);
            for position in 0..3 {
                cluster.wait_until_up(position, &["n1", "n2", "n3"]);
            }
            let mut stored = read_numbers(cluster, keyspace, key);
            if keyspace == "default" {
                stored.dedup();
            }
            assert_eq!(stored, Vec::from_iter(0..count), "{keyspace}/{key}");
        }
    }
}

/// Returns the sorted numbers in all of a key's values, on all replicas.
fn read_numbers(cluster: &Cluster, keyspace: &str, key: &str) -> Vec<usize> {
    let path = format!("/v1/kv/{keyspace}?r=3");
    let batch = format!(r#"[{{"key":"{key}"}}]"#);
    let values = eventually("all replicas to respond", || {
        let response =
            send_request(&cluster.nodes[1].address, "POST", &path, &[], batch.as_bytes());
        response.json()[0]["values"].as_array().cloned()
    });
    let words = values.iter().flat_map(|sibling| sibling["value"].as_str().unwrap().split(' '));
    let mut numbers: Vec<usize> = words.map(|word| word.parse().unwrap()).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns a guide's first program in `language`, with the addresses of `cluster`.
fn read_example(cluster: &Cluster, guide: &str, language: &str) -> String {
    let page = read_workspace_file(&format!("docs/guides/{guide}.md"));
    let blocks = readme::parse_code_blocks(&page);
    let (_, lines) = blocks.iter().find(|block| block.0 == language).unwrap();
    replace_addresses(cluster, &lines.join("\n"))
}

/// Returns a guide's first line that starts with `prefix`.
fn read_command(guide: &str, prefix: &str) -> String {
    let page = read_workspace_file(&format!("docs/guides/{guide}.md"));
    page.lines().find(|line| line.starts_with(prefix)).unwrap().to_owned()
}

fn replace_addresses(cluster: &Cluster, text: &str) -> String {
    cluster.nodes.iter().enumerate().fold(text.to_owned(), |text, (position, node)| {
        text.replace(&format!("127.0.0.1:740{position}"), &node.address)
    })
}

/// Runs a shell script in `dir`, and returns its standard output.
fn run_script(dir: &Path, script: &str) -> String {
    let mut shell = Command::new("bash");
    let output = shell.args(["-c", script]).current_dir(dir).stdin(Stdio::null()).output().unwrap();
    let printed = to_string_lossy(&output.stdout);
    assert!(output.status.success(), "{script}\n{printed}{}", to_string_lossy(&output.stderr));
    printed
}
