//! Tests the advice for a member that restarts with an empty data directory.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use tests::eventually;
use tests::http::send_request;
use tests::process::{Cluster, Kvctl, Node, run, run_ok, to_string_lossy};

#[test]
fn node_with_an_empty_volume_suggests_a_replace_command_that_works() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["put", "k", "v", "--w", "3"]));
    cluster.nodes[2].kill();
    std::fs::remove_dir_all(&cluster.nodes[2].data_dir).unwrap();
    cluster.nodes[2].start();
    let address = &cluster.nodes[2].address;
    let replace = format!("nodes replace n3 --dead --with n3={address}");
    let probe = || send_request(address, "GET", "/readyz", &[], b"");
    eventually("n3 to log the command", || cluster.nodes[2].log().contains(&replace).then_some(()));
    assert_eq!((probe().status, &probe().json()["code"]), (503, &"BLANK".into()));

    // Without cached member addresses, kvctl cannot fail over to another node.
    let home = tempfile::tempdir().unwrap();
    let through_n3 = |args: &[&str]| Kvctl::new(home.path(), address, args);
    let init = |order: [usize; 2]| {
        let members =
            order.map(|at| &cluster.nodes[at]).map(|it| format!("{}={}", it.name, it.address));
        through_n3(&["cluster", "init", "--name", "test", "--yes"]).with_args(&members)
    };
    // kvctl sends this request to the first listed node.
    let refused = to_string_lossy(&run(init([0, 2])).stderr);
    assert!(refused.contains("nodes replace NODE --dead"), "{refused}");
    let mut messages = vec![to_string_lossy(&probe().body)];
    for kvctl in [through_n3(&["status"]), through_n3(&["get", "k"]), init([2, 0])] {
        messages.push(to_string_lossy(&run(kvctl).stderr));
    }
    for message in &messages {
        assert!(message.contains(&replace) && !message.contains("cluster init"), "{message}");
    }
    cluster.wait_until_up(0, &["n1", "n2"]);
    eventually("n1 to suggest the same command", || {
        let shown = run_ok(cluster.kvctl_via(0, &["nodes", "show", "n3", "-o", "json"]));
        to_string_lossy(&shown).contains(&replace).then_some(())
    });

    let (_, suggested) = messages[1].split_once("kvctl ").unwrap();
    // No anti-entropy round has shown yet that the other nodes have all of n3's writes.
    let words: Vec<&str> =
        suggested.split_whitespace().chain(["--yes", "--force=data-loss"]).collect();
    cluster.wait_until_up(1, &["n1", "n2"]);
    run_ok(through_n3(&words));
    eventually("n3 to be ready", || (probe().status == 200).then_some(()));
    assert!(cluster.read_copy(2, "n3", b"k").present);
}

/// Forwards connections from `from` to `to`, and records the bytes that are sent to `to`.
fn record_traffic(from: &str, to: String) -> Arc<Mutex<Vec<u8>>> {
    let listener = TcpListener::bind(from).unwrap();
    let traffic = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&traffic);
    let forward = |mut source: TcpStream, mut target: TcpStream, copy: Arc<Mutex<Vec<u8>>>| {
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = source.read(&mut buffer) {
                copy.lock().unwrap().extend(&buffer[..length]);
                let _ = target.write_all(&buffer[..length]);
            }
            let _ = target.shutdown(Shutdown::Both);
        })
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(&to) else { return };
            forward(server.try_clone().unwrap(), client.try_clone().unwrap(), Arc::default());
            forward(client, server, Arc::clone(&recorded));
        }
    });
    traffic
}

#[test]
fn blank_node_at_a_member_address_is_not_sent_the_cluster_secret() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[2].kill();
    let mut stranger = Node::new(cluster.dir(), "stranger");
    stranger.start();
    let traffic = record_traffic(&cluster.nodes[2].address, stranger.address.clone());

    eventually("the node to be invited", || stranger.log().contains("replace n3").then_some(()));
    // In an encoded `AdoptRequest`, the cluster's name is followed by the secret or by the history.
    let contains = |bytes: &[u8]| memchr::memmem::find(&traffic.lock().unwrap(), bytes).is_some();
    assert!(!contains(b"\x12\x04test\x1a\x10"), "the invitation contains the secret");
    assert!(contains(b"\x12\x04test\x22"));
    assert!(stranger.log().contains("only if that volume has been lost"), "{}", stranger.log());
}

#[test]
fn new_node_suggests_both_creating_a_cluster_and_replacing_a_member() {
    let cluster = Cluster::start_blank(1);
    for args in [&["status"][..], &["get", "k"]] {
        let message = to_string_lossy(&run(cluster.kvctl(args)).stderr);
        assert!(message.contains("cluster init") && message.contains("--dead"), "{message}");
    }
}
