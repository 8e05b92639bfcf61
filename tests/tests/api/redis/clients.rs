//! Runs unmodified Redis clients against three nodes, before and directly after one node is killed.

use super::{LAST_WRITE_WINS, LINEARIZABLE, start_cluster};
use std::path::Path;
use std::process::Command;
use tests::process::to_string_lossy;
use tests::redis::redis_address;
use tests::requirements::python_interpreter;

/// Runs a client program twice. `build` receives a node's URL, and returns the command and the text
/// that it must print.
fn run_around_a_failure(build: impl Fn(&str) -> (Command, &'static str)) {
    let mut cluster = start_cluster(&[
        (LINEARIZABLE, "--scripts --non-atomic-multi"),
        (LAST_WRITE_WINS, "--weak-conditions --non-atomic-multi"),
    ]);
    for via in [2, 0] {
        let (mut command, expected) =
            build(&format!("redis://{}", redis_address(&cluster.nodes[via])));
        let output = command.output().unwrap();
        let printed = to_string_lossy(&output.stdout) + &to_string_lossy(&output.stderr);
        assert!(output.status.success() && printed.contains(expected), "{printed}");
        cluster.nodes[2].kill();
    }
}

fn run_script(interpreter: &str, script: &str, url: &str) -> (Command, &'static str) {
    let mut command = Command::new(interpreter);
    command
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/api/redis").join(script))
        .arg(url);
    (command, "all clients passed")
}

#[test(needs(PYTHON_REDIS))]
fn python_libraries_work_unchanged() {
    run_around_a_failure(|url| run_script(&python_interpreter(), "clients.py", url));
}

#[test(needs(NODE_REDIS))]
fn node_libraries_work_unchanged() {
    run_around_a_failure(|url| run_script("node", "clients.cjs", url));
}

#[test(needs(REDIS))]
fn redis_tools_work_unchanged() {
    const SCRIPT: &str = r#"set -e
        redis-cli -u "$0" -3 set n 41
        printf 'MULTI\nINCR n\nEXEC\n' | redis-cli -u "$0"
        printf 'SET piped 1\r\n' | redis-cli -u "$0" --pipe | tail -1
        redis-cli -u "$0" --scan --pattern 'pi*'
        redis-benchmark -u "$0" --dbnum 1 -t set,get -n 320 -c 2 -P 16 -r 100 -q >&2"#;
    run_around_a_failure(|url| {
        let mut command = Command::new("bash");
        command.args(["-c", SCRIPT, url]);
        (command, "OK\nOK\nQUEUED\n42\nerrors: 0, replies: 1\npiped\n")
    });
}
