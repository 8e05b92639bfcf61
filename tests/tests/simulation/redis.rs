//! Tests the lifetime of Redis connections and the round trips of pipelines, in simulated time.

use super::{Simulation, ip_of, make_keyspace};
use crate::simulation::network::REDIS_PORT;
use futures_util::future::join_all;
use proto::dial::{Dial, Stream};
use proto::v1::{Change, Mode, RedisDatabase, change};
use std::time::Duration;
use tests::redis::encode_command;
use tests::rng::choose_test_seed;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

async fn connect() -> Box<dyn Stream> {
    Dial::default()
        .stream(&format!("{}:{REDIS_PORT}", ip_of(0)), Duration::from_secs(5))
        .await
        .unwrap()
}

async fn exchange(connection: &mut Box<dyn Stream>, request: &[u8], expected: &str) {
    connection.write_all(request).await.unwrap();
    let mut reply = vec![0; expected.len()];
    connection.read_exact(&mut reply).await.unwrap();
    assert_eq!(String::from_utf8(reply).unwrap(), expected);
}

#[test]
fn idle_connection_outlives_the_default_limits() {
    Simulation::start(3, choose_test_seed(), &[]).block_on(async {
        let mut connection = connect().await;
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
    let connections = join_all((0..connections).map(|_| connect())).await;
    let started = Instant::now();
    join_all(connections.into_iter().enumerate().map(run)).await;
    started.elapsed()
}

#[test]
fn concurrent_keys_share_their_round_trips() {
    let simulation = Simulation::start(3, choose_test_seed(), &[]);
    simulation.create_keyspaces([make_keyspace("limits", Mode::Linearizable)]);
    simulation.wait_until_level_is_active();
    let mapping = RedisDatabase {
        keyspace: "limits".into(),
        scripts: true,
        concurrent_keys: true,
        ..Default::default()
    };
    simulation
        .apply(vec![Change { change: Some(change::Change::MapRedisDatabase(mapping)) }], &[])
        .unwrap();
    simulation.wait_until_settled();
    for (from, to) in (0..9).map(|it| (it / 3, it % 3)) {
        simulation.network.delay(ip_of(from), ip_of(to), Duration::from_millis(10));
    }
    let [many, one] = [50, 1].map(|connections| simulation.block_on(run_rate_limits(connections)));
    assert!(one <= 2 * many, "{one:?} on one connection, {many:?} on fifty");
}
