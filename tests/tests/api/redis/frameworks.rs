//! Runs unmodified frameworks on a database from `kvctl redis create` while a node is killed.
//!
//! Each script takes a framework's name, a node's address and a list of keys. In each round, it
//! uses the framework to increment one counter per key, and prints `KEY COUNT`. It prints `running`
//! after the first round, continues until stdin is closed, and then runs at least five more rounds.
//! Any error is fatal.

use super::start_cluster;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use tests::eventually;
use tests::process::{Cluster, run, to_string_lossy};
use tests::redis::redis_address;
use tests::requirements::python_interpreter;

/// There are enough keys that the killed node is likely to be the proposer for some of them.
const KEYS: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];

/// The number of requests per key that the scripts' rate limiters allow.
const RATE_LIMIT: usize = 15;

/// A running script.
struct Worker {
    process: Child,
    output: JoinHandle<Vec<String>>,
}

impl Worker {
    /// Starts a script, and waits until it has completed its first round.
    fn start(command: &mut Command) -> Self {
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let stdout = BufReader::new(process.stdout.take().unwrap());
        let (report_running, running) = mpsc::channel();
        let output = thread::spawn(move || {
            let mut lines = Vec::new();
            for line in stdout.lines().map(Result::unwrap) {
                if line == "running" {
                    report_running.send(()).unwrap();
                } else {
                    lines.push(line);
                }
            }
            lines
        });
        let worker = Self { process, output };
        assert!(running.recv().is_ok(), "the script exited early: {:?}", worker.finish());
        worker
    }

    /// Waits for the script to exit, and returns the counts that it printed.
    fn finish(mut self) -> Vec<String> {
        let status = self.process.wait().unwrap();
        let lines = self.output.join().unwrap();
        assert!(status.success(), "the script failed with {status}: {lines:?}");
        lines
    }
}

/// Creates database 0 and the keyspace `app` as the guide does, with additional `flags`.
pub(super) fn create_app_database(cluster: &Cluster, flags: &[&str]) {
    // The command exits with code 8 until a new cluster has activated its protocol level.
    eventually("the database to be created", || {
        let create = ["redis", "create", "0", "app", "--non-atomic-multi", "--multi-key-scripts"];
        let output = run(cluster.kvctl(&[&create[..], &["--yes"], flags].concat()));
        assert!(matches!(output.status.code(), Some(0 | 8)), "{}", to_string_lossy(&output.stderr));
        output.status.success().then_some(())
    });
}

/// Runs four instances of a script through two nodes, and kills the third node. Asserts that no
/// increment was lost or applied twice.
fn count_during_a_failure(interpreter: &str, script: &str, framework: &str, flags: &[&str]) {
    let mut cluster = start_cluster(&[]);
    create_app_database(&cluster, flags);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/api/redis").join(script);
    // The workers start one at a time, because Laravel does not create a counter atomically.
    let mut workers = [0, 1, 0, 1].map(|via: usize| {
        let address = redis_address(&cluster.nodes[via]);
        Worker::start(Command::new(interpreter).arg(&script).arg(framework).arg(address).args(KEYS))
    });
    cluster.nodes[2].kill();
    for worker in &mut workers {
        drop(worker.process.stdin.take());
    }
    let lines: Vec<String> = workers.into_iter().flat_map(Worker::finish).collect();
    for key in KEYS {
        let prefix = format!("{key} ");
        let printed = lines.iter().filter_map(|line| line.strip_prefix(prefix.as_str()));
        let mut counts: Vec<usize> = printed.map(|count| count.parse().unwrap()).collect();
        counts.sort_unstable();
        assert!(counts.len() > RATE_LIMIT, "too few increments of {key}: {counts:?}");
        assert_eq!(counts, Vec::from_iter(1..=counts.len()), "wrong counts for {key}");
    }
}

#[test]
#[ignore = "requires django-redis; .ci/release runs this test"]
fn django_redis_counts_every_increment() {
    count_during_a_failure(&python_interpreter(), "frameworks.py", "django-redis", &[]);
}

#[test]
#[ignore = "requires redis-py and Django; .ci/release runs this test"]
fn pipelines_of_200_keys_are_applied_once() {
    let flags = ["--concurrent-keys"];
    count_during_a_failure(&python_interpreter(), "frameworks.py", "pipelines", &flags);
}

#[test]
#[ignore = "requires limits; .ci/release runs this test"]
fn sliding_windows_of_limits_count_every_hit() {
    count_during_a_failure(&python_interpreter(), "frameworks.py", "limits", &[]);
}

#[test]
#[ignore = "requires throttled-py; .ci/release runs this test"]
fn sliding_windows_of_throttled_py_count_every_hit() {
    count_during_a_failure(&python_interpreter(), "frameworks.py", "throttled-py", &[]);
}

#[test]
#[ignore = "requires rate-limiter-flexible; .ci/release runs this test"]
fn rate_limiter_flexible_allows_exactly_its_limit() {
    count_during_a_failure("node", "frameworks.cjs", "flexible", &[]);
}

#[test]
#[ignore = "requires the NestJS throttler; .ci/release runs this test"]
fn nestjs_throttler_blocks_and_unblocks() {
    count_during_a_failure("node", "frameworks.cjs", "nest", &[]);
}

#[test]
#[ignore = "requires redlock; .ci/release runs this test"]
fn redlock_is_exclusive_over_several_resources() {
    count_during_a_failure("node", "frameworks.cjs", "redlock", &[]);
}

#[test]
#[ignore = "requires PHP with phpredis; .ci/release runs this test"]
fn locked_php_sessions_lose_no_updates() {
    count_during_a_failure("php", "frameworks.php", "sessions", &[]);
}

#[test]
#[ignore = "requires Symfony Lock; .ci/release runs this test"]
fn symfony_locks_are_exclusive() {
    count_during_a_failure("php", "frameworks.php", "symfony", &[]);
}

#[test]
#[ignore = "requires Laravel's cache and Redis components; .ci/release runs this test"]
fn laravel_throttles_requests_and_flushes_tags() {
    count_during_a_failure("php", "frameworks.php", "laravel", &[]);
}

#[test]
#[ignore = "requires PHP with phpredis; .ci/release runs this test"]
fn scripted_tag_flush_deletes_every_item() {
    count_during_a_failure("php", "frameworks.php", "tags", &[]);
}
