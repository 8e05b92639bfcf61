//! Tests the replies to Sentinel discovery. `failover` tests how real clients react to them.

use super::{LINEARIZABLE, NEEDS_EVERY_NODE, start_cluster};
use tests::eventually;
use tests::process::{Cluster, Node, run, run_ok, to_string_lossy};
use tests::redis::{RedisClient, create_database, enable_redis, encode_command, redis_address};

/// Sends a command on a new connection. Returns `None` if the node closes it without a reply.
fn query(node: &Node, command: &str) -> Option<String> {
    let mut client = RedisClient::connect(redis_address(node));
    client.send_raw(&encode_command(&Vec::from_iter(command.split(' ')))).unwrap();
    client.receive().map(|reply| reply.text())
}

fn wait_until_offered(node: &Node, service: &str) {
    let own = format!("[{}]", redis_address(node).replace(':', ", "));
    let lookup = format!("SENTINEL get-master-addr-by-name {service}");
    eventually("the node to be ready", || query(node, &lookup).filter(|master| *master == own));
}

/// Waits until the node is not ready for `service`, and asserts that both lookups are disconnected.
#[track_caller]
fn assert_withdrawn(node: &Node, service: &str) {
    let lookup = format!("SENTINEL get-master-addr-by-name {service}");
    let reply = eventually("the node not to be ready", || {
        Some(query(node, &lookup))
            .filter(|reply| !reply.as_ref().is_some_and(|text| text.starts_with('[')))
    });
    assert_eq!(reply, None);
    assert_eq!(query(node, &format!("SENTINEL master {service}")), None);
}

#[test]
fn node_sends_sentinel_clients_elsewhere_only_for_the_keyspaces_that_it_cannot_serve() {
    let mut cluster = start_cluster(&[(LINEARIZABLE, ""), (NEEDS_EVERY_NODE, "")]);
    let [mut sentinel, mut client] = [(); 2].map(|()| RedisClient::select(&cluster.nodes[0], 0));
    for service in ["db0", "db1", "mymaster"] {
        wait_until_offered(&cluster.nodes[0], service);
    }
    sentinel.check("SENTINEL get-master-addr-by-name other", "(nil)");
    sentinel.check("SENTINEL replicas db0", "[]");
    eventually("the other sentinels", || {
        let listed = sentinel.run("SENTINEL sentinels db0");
        cluster.nodes[1..].iter().all(|node| listed.contains(redis_address(node))).then_some(())
    });
    // Jedis repeats its discovery only because its subscription fails.
    sentinel.check_error("SUBSCRIBE +switch-master", "ERR");
    client.check("ROLE", "[master, 0, []]");

    cluster.nodes[2].kill();
    assert_withdrawn(&cluster.nodes[0], "db1");
    wait_until_offered(&cluster.nodes[0], "db0");
    assert!(sentinel.run("SENTINEL master db0").contains("flags, master, "));
    let masters = sentinel.call(&["SENTINEL", "masters"]).into_items();
    let is_down = Vec::from_iter(masters.iter().map(|master| master.text().contains("s_down")));
    assert_eq!(is_down, [false, true, false], "{masters:?}");
    client.check("SET k v", "OK");
    let report = to_string_lossy(&run(cluster.kvctl(&["clients"])).stdout);
    assert!(report.contains("the connection was closed"), "{report}");

    cluster.nodes[1].kill();
    assert_withdrawn(&cluster.nodes[0], "db0");
    client.send_raw(b"GET k\r\n").unwrap();
    assert_eq!(client.receive(), None);
}

#[test]
fn blank_or_drained_node_sends_sentinel_clients_elsewhere() {
    let cluster = Cluster::start_blank_with(1, enable_redis);
    assert_withdrawn(&cluster.nodes[0], "mymaster");
    assert_eq!(query(&cluster.nodes[0], "SENTINEL masters"), None);
    assert_eq!(query(&cluster.nodes[0], "GET k"), None);

    let cluster = cluster.init();
    create_database(&cluster, 0, "--conflicts newest --n 1", "");
    wait_until_offered(&cluster.nodes[0], "db0");
    run_ok(cluster.kvctl(&["nodes", "drain", "n1", "--yes"]));
    assert_withdrawn(&cluster.nodes[0], "db0");
    // redis-rb names its connection to a sentinel, and would raise an error reply.
    assert_eq!(query(&cluster.nodes[0], "CLIENT SETNAME app").as_deref(), Some("OK"));
}
