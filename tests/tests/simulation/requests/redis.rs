//! Tests the lifetime of Redis connections, the round trips of pipelines, and the races of scripts, in
//! simulated time.

use crate::simulation::harness::network::REDIS_PORT;
use crate::simulation::{Simulation, ip_of, make_keyspace};
use futures_util::future::{join, join_all};
use kvd_conditions::Kind;
use proto::dial::{Dial, Stream};
use proto::v1::{Change, Mode, RedisDatabase, change};
use std::collections::BTreeSet;
use std::time::Duration;
use tests::redis::encode_command;
use tests::rng::choose_test_seed;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::{Instant, sleep};

async fn connect(node: usize) -> Box<dyn Stream> {
    Dial::default()
        .stream(&format!("{}:{REDIS_PORT}", ip_of(node)), Duration::from_secs(5))
        .await
        .unwrap()
}

async fn exchange(connection: &mut Box<dyn Stream>, request: &[u8], expected: &str) {
    connection.write_all(request).await.unwrap();
    let mut reply = vec![0; expected.len()];
    connection.read_exact(&mut reply).await.unwrap();
    assert_eq!(String::from_utf8(reply).unwrap(), expected);
}

#[test(slow)]
fn idle_connection_outlives_the_default_limits() {
    Simulation::start(3, choose_test_seed(), &[]).block_on(async {
        let mut connection = connect(0).await;
        tokio::time::sleep(Duration::from_secs(3700)).await;
        exchange(&mut connection, b"PING\r\n", "+PONG\r\n").await;
    });
}

/// Pipelines 100 increments of different keys over `connections`, and returns the simulated time.
async fn run_rate_limits(connections: usize) -> Duration {
    let script = format!("--{}\nreturn redis.call('incrby', KEYS[1], ARGV[1])", " ".repeat(300));
    let run = async |(first, mut connection)| {
        let (mut request, mut expected) = (Vec::new(), String::new());
        for number in (first..100_usize).step_by(connections) {
            let key = format!("{connections}:{number}");
            if number % 2 == 0 {
                request.extend(format!("MULTI\r\nINCRBY {key} {number}\r\nEXEC\r\n").bytes());
                expected += "+OK\r\n+QUEUED\r\n*1\r\n";
            } else {
                request.extend(encode_command(&["EVAL", &script, "1", &key, &number.to_string()]));
            }
            expected += &format!(":{number}\r\n");
        }
        exchange(&mut connection, &request, &expected).await;
    };
    let connections = join_all((0..connections).map(|_| connect(0))).await;
    let started = Instant::now();
    join_all(connections.into_iter().enumerate().map(run)).await;
    started.elapsed()
}

/// Sends a command on a new connection, and returns the first line of its reply.
async fn call(node: usize, command: &[&str]) -> String {
    let (mut connection, mut line) = (BufReader::new(connect(node).await), String::new());
    connection.write_all(&encode_command(command)).await.unwrap();
    connection.read_line(&mut line).await.unwrap();
    line.trim_end().into()
}

/// Maps database 0 with all options that allow more commands.
fn map_database(simulation: &Simulation, mapping: RedisDatabase) {
    let mapping = RedisDatabase {
        keyspace: "limits".into(),
        scripts: true,
        multi_key_scripts: true,
        non_atomic_multi: true,
        ..mapping
    };
    simulation
        .apply(vec![Change { change: Some(change::Change::MapRedisDatabase(mapping)) }], &[])
        .unwrap();
    simulation.wait_until_settled();
}

/// Starts three nodes that are 20 ms apart.
fn start_cluster(mapping: RedisDatabase) -> Simulation {
    let simulation = Simulation::start(3, choose_test_seed(), &[]);
    simulation.create_keyspaces([make_keyspace("limits", Mode::Linearizable)]);
    simulation.wait_until_level_is_active();
    map_database(&simulation, mapping);
    for (from, to) in (0..9).map(|it| (it / 3, it % 3)) {
        simulation.network.delay(ip_of(from), ip_of(to), Duration::from_millis(10));
    }
    simulation
}

#[test]
fn concurrent_keys_share_their_round_trips() {
    let simulation = start_cluster(RedisDatabase { concurrent_keys: true, ..Default::default() });
    let [many, one] = [50, 1].map(|connections| simulation.block_on(run_rate_limits(connections)));
    assert!(one <= 2 * many, "{one:?} on one connection, {many:?} on fifty");
}

#[test]
fn slow_transaction_is_reported_and_concurrent_keys_makes_it_as_fast_as_a_pipeline() {
    let simulation = start_cluster(RedisDatabase::default());
    let increment = |prefix: &str, is_transaction: bool| {
        let mut request = String::from_iter((0..200).map(|it| format!("INCR {prefix}{it}\r\n")));
        let mut expected = ":1\r\n".repeat(200);
        if is_transaction {
            request = format!("MULTI\r\n{request}EXEC\r\n");
            expected = format!("+OK\r\n{}*200\r\n{expected}", "+QUEUED\r\n".repeat(200));
        }
        let (mut connection, started) = (simulation.block_on(connect(0)), Instant::now());
        simulation.block_on(exchange(&mut connection, request.as_bytes(), &expected));
        started.elapsed()
    };
    increment("serial", true);
    let slow = simulation.expect_condition(Kind::RedisTransactionsSlow, 1, "n1");
    assert!(slow.remedy.unwrap().command.ends_with("--multi-key-scripts --concurrent-keys"));
    map_database(&simulation, RedisDatabase { concurrent_keys: true, ..Default::default() });
    let (pipeline, transaction) = (increment("pipeline", false), increment("transaction", true));
    assert!(transaction <= pipeline * 3 / 2, "{transaction:?}, and {pipeline:?} for a pipeline");
}

#[test]
fn contending_scripts_share_their_round_trips() {
    const HIT: &str = "redis.call('get', KEYS[2]) return redis.call('incr', KEYS[1])";
    let simulation = start_cluster(RedisDatabase::default());
    let [few, many] = [3, 300].map(|count| {
        let (key, started) = (format!("hits{count}"), Instant::now());
        let command = ["EVAL", HIT, "2", &key, "blocked"];
        let replies = simulation.block_on(join_all((0..count).map(|it| call(it % 3, &command))));
        let expected = BTreeSet::from_iter((1..=count).map(|hit| format!(":{hit}")));
        assert_eq!(BTreeSet::from_iter(replies), expected);
        started.elapsed()
    });
    assert!(many <= 4 * few, "{many:?} for 300 scripts, and {few:?} for 3");
}

/// Another client changes a key that the script only reads, at every stage of the script's execution.
#[test]
fn script_never_succeeds_with_a_read_that_was_stale_at_its_commit() {
    const COPY: &str = "local exists = redis.call('exists', KEYS[2]) \
        redis.call('set', KEYS[1], 1) return exists";
    let simulation = start_cluster(RedisDatabase::default());
    let mut outcomes = BTreeSet::new();
    for (number, delay_ms) in (0..300).step_by(5).enumerate() {
        let [written, read] = ["written", "read"].map(|name| format!("{name}{number}"));
        // An existing key has a TTL, because its deletion must not be mistaken for an expiry.
        let set = ["SET", &read, "1", "EX", "60"];
        let (delete, stale) = (["DEL", &read], format!(":{}", number % 2));
        if number % 2 == 1 {
            simulation.block_on(call(0, &set));
        }
        let interfere = async {
            sleep(Duration::from_millis(delay_ms)).await;
            call(1, if number % 2 == 1 { &delete } else { &set }).await;
            call(1, &["EXISTS", &written]).await == ":0"
        };
        let script = ["EVAL", COPY, "2", &written, &read];
        let (reply, preceded_commit) = simulation.block_on(join(call(0, &script), interfere));
        assert!(
            !preceded_commit || reply != stale,
            "the script missed a change after {delay_ms} ms"
        );
        outcomes.extend(reply.split(' ').next().map(str::to_owned));
    }
    assert_eq!(Vec::from_iter(outcomes), ["-PARTIAL", ":0", ":1"]);
}

#[test]
fn expiry_during_a_script_is_not_a_conflict() {
    const HIT: &str = "redis.call('incr', KEYS[1]) redis.call('get', KEYS[2]) \
        return redis.call('incr', KEYS[3])";
    let simulation = start_cluster(RedisDatabase::default());
    for ttl_ms in (50..400).step_by(10) {
        let keys = ["first", "read", "last"].map(|name| format!("{name}{ttl_ms}"));
        let ttl = ttl_ms.to_string();
        let sets = [&keys[1], &keys[2]].map(|key| ["SET", key, "7", "PX", &ttl]);
        simulation.block_on(join(call(0, &sets[0]), call(0, &sets[1])));
        let reply = simulation.block_on(call(0, &["EVAL", HIT, "3", &keys[0], &keys[1], &keys[2]]));
        assert!(reply == ":1" || reply == ":8", "with a TTL of {ttl_ms} ms: {reply}");
        simulation.block_on(sleep(Duration::from_secs(1)));
        // An increment that keeps the TTL must not revive the key.
        let exists = simulation.block_on(call(0, &["EXISTS", &keys[2]]));
        assert_eq!(exists, if reply == ":1" { ":1" } else { ":0" });
    }
}

#[test]
fn concurrent_transactions_wait_instead_of_exceeding_the_admission_limit() {
    let simulation = start_cluster(RedisDatabase { concurrent_keys: true, ..Default::default() });
    simulation.block_on(join_all((0..8).map(async |client| {
        let increments = String::from_iter((0..200).map(|it| format!("INCR {client}.{it}\r\n")));
        let request = format!("MULTI\r\n{increments}EXEC\r\n");
        let expected =
            format!("+OK\r\n{}*200\r\n{}", "+QUEUED\r\n".repeat(200), ":1\r\n".repeat(200));
        exchange(&mut connect(0).await, request.as_bytes(), &expected).await;
    })));
}

/// Another client increments the script's second key, at every stage of the script's execution.
#[test]
fn conflict_after_the_first_write_is_retried_only_if_that_write_is_unaffected() {
    let simulation = start_cluster(RedisDatabase::default());
    for (first_write, expected) in [
        ("redis.call('incr', KEYS[1])", &[":1", ":2"][..]),
        (
            "redis.call('incrby', KEYS[1], 1 + redis.call('exists', KEYS[2]))",
            &["-PARTIAL", ":1", ":2"],
        ),
    ] {
        let script = format!("{first_write} return redis.call('incr', KEYS[2])");
        let mut outcomes = BTreeSet::new();
        for delay_ms in (0..300).step_by(5) {
            let [first, second] = [1, 2].map(|key| format!("{}.{delay_ms}.{key}", expected.len()));
            let interfere = async {
                sleep(Duration::from_millis(delay_ms)).await;
                call(1, &["INCR", &second]).await
            };
            let command = ["EVAL", &script, "2", &first, &second];
            let (reply, other) = simulation.block_on(join(call(0, &command), interfere));
            assert_ne!(reply, other, "an increment was lost");
            let stored = simulation.block_on(call(0, &["INCRBY", &first, "0"]));
            let depends = expected.len() == 3;
            assert_eq!(stored, if depends && reply == ":2" { ":2" } else { ":1" }, "{reply}");
            outcomes.extend(reply.split(' ').next().map(str::to_owned));
        }
        assert_eq!(Vec::from_iter(outcomes), expected);
    }
}
