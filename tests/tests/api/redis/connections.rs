//! Tests framing, limits, draining, TLS and access control on the Redis port.

use super::super::tokens::Tokens;
use proto::tls::{client_config, roots};
use rustix::process::Signal;
use rustls::pki_types::ServerName;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tests::eventually;
use tests::http::{connect, send_request};
use tests::process::{Cluster, run_ok, to_string_lossy};
use tests::redis::{RedisClient, create_database, enable_redis, encode_command, redis_address};

const ONE_REPLICA: &str = "--conflicts newest --n 1";

#[test]
fn input_is_bounded_and_connections_drain() {
    let mut cluster = Cluster::start_with(1, |node| {
        enable_redis(node);
        node.env.push(("KVD_CLIENT_MIB", "64".into()));
    });
    create_database(&cluster, 0, ONE_REPLICA, "");
    let address = redis_address(&cluster.nodes[0]).to_owned();
    let mut client = RedisClient::connect(&address);
    check_malformed_input(&address);
    client.check("EXISTS smuggled", "0");
    check_large_pipelines(&mut client);
    check_memory_limit(&address);

    let metrics = send_request(&cluster.nodes[0].address, "GET", "/metrics", &[], b"").body;
    for name in [
        "kvd_redis_commands_total ",
        "kvd_requests_total{keyspace=\"db0\",kind=\"put\",code=\"OK\"}",
    ] {
        assert!(to_string_lossy(&metrics).contains(name), "{name}");
    }
    run_ok(cluster.kvctl(&["nodes", "drain", "n1", "--yes"]));
    client.check_error("PING", "TRYAGAIN n1 is drained");
    assert_eq!(client.receive(), None);
    run_ok(cluster.kvctl(&["nodes", "undrain", "n1", "--yes"]));
    let mut idle = RedisClient::select(&cluster.nodes[0], 0);
    assert!(cluster.nodes[0].stop().success());
    assert_eq!(idle.receive(), None);

    cluster.nodes[0].env.push(("KVD_CONNECTION_AGE", "1s".into()));
    cluster.nodes[0].start();
    let mut old = RedisClient::select(&cluster.nodes[0], 0);
    assert_eq!(old.receive(), None);
}

fn check_malformed_input(address: &str) {
    for (request, expected) in [
        (
            "PING\r\n*1\r\n$999999999\r\n",
            &["PONG", "ERR Protocol error: invalid bulk length: the limit is 16 MiB"][..],
        ),
        (
            "*999999999\r\n",
            &["ERR Protocol error: invalid multibulk length: the limit is 65536 arguments"],
        ),
        ("*1\r\n+PING\r\n", &["ERR Protocol error: expected '$'"]),
        ("POST / HTTP/1.1\r\nHost: x\r\n\r\nSET smuggled 1\r\n", &[]),
        ("GET /key HTTP/1.1\r\n\r\n", &[]),
        ("ECHO \"a b\"\r\nQUIT\r\nSET smuggled 1\r\n", &["a b", "OK"]),
    ] {
        let mut client = RedisClient::connect(address);
        client.send_raw(request.as_bytes()).unwrap();
        let replies = Vec::from_iter(std::iter::from_fn(|| client.receive()).map(|it| it.text()));
        assert_eq!(replies, expected, "{request}");
    }
}

fn check_large_pipelines(client: &mut RedisClient) {
    // The requests and the replies both exceed the socket buffers, and the client does not read yet.
    let text = "x".repeat(100_000);
    assert!(client.pipeline(&vec![vec!["ECHO", &text]; 150]).iter().all(|it| it.text() == text));
    // These values do not fit in one batch.
    let value = "v".repeat(2_000_000);
    let mut pipeline = vec![vec!["SET", "large", &value], vec!["SET", "small", "1"]];
    pipeline.extend(vec![vec!["STRLEN", "large"]; 4]);
    pipeline.extend([vec!["SET", "other", "2"], vec!["GET", "small"]]);
    let replies = Vec::from_iter(client.pipeline(&pipeline).iter().map(|it| it.text())).join(" ");
    assert_eq!(replies, "OK OK 2000000 2000000 2000000 2000000 OK 1");
    client.check_error(&format!("MGET{}", " large".repeat(20)), "limit");

    client.check("MULTI", "OK");
    let replies = client.pipeline(&vec![vec!["GET", "small"]; 16_385]);
    assert!(replies[16_384].text().contains("exceeds the limit"), "{:?}", replies[16_384]);
    client.check_error("EXEC", "EXECABORT");
}

/// One address may use half of the 64 MiB, so not all of these unfinished requests fit.
fn check_memory_limit(address: &str) {
    let request = encode_command(&["ECHO", &"x".repeat(15 << 20)]);
    let (start, end) = request.split_at(request.len() - 1);
    let mut clients = Vec::from_iter((0..4).map(|_| RedisClient::connect(address)));
    // The node may close a connection before the write ends.
    clients.iter_mut().for_each(|client| _ = client.send_raw(start));
    let replies = clients.iter_mut().rev().filter_map(|client| {
        let _ = client.send_raw(end);
        client.receive().map(|reply| reply.text().chars().take(8).collect::<String>())
    });
    let replies = Vec::from_iter(replies);
    assert!(
        replies.contains(&"TRYAGAIN".into()) && replies.contains(&"xxxxxxxx".into()),
        "{replies:?}"
    );
}

#[test(needs(LOCALHOST))]
fn tls_and_tokens_apply_to_the_redis_port() {
    let tokens = Tokens::create();
    let cluster = Cluster::start_tls_with(1, |node| {
        enable_redis(node);
        tokens.configure(node);
    });
    create_database(&cluster, 0, ONE_REPLICA, "");
    let address = redis_address(&cluster.nodes[0]);
    RedisClient::connect(address).check_error("PING", "requires TLS");

    let mut client = connect_with_tls(&cluster);
    let [admin, app] = ["ops", "app"].map(|name| tokens.secret(name));
    for command in ["PING", "GET k", "HELLO 3", "INFO", "MULTI", "FLUSHDB"] {
        client.check_error(command, "NOAUTH");
    }
    client.check_error("AUTH wrong", "WRONGPASS");
    client.check_error(&format!("AUTH ops {app}"), "WRONGPASS");
    assert!(client.run(&format!("HELLO 3 AUTH app {app}")).contains("proto, 3"));
    for command in ["GET k", "SET k v", "DBSIZE", "FLUSHDB"] {
        client.check_error(command, "NOPERM");
    }
    client.check(&format!("AUTH {admin}"), "OK");
    client.check("SET k v", "OK");

    // The TLS listener also serves as a source for `kvctl load`.
    let url = format!("rediss://localhost:{}", address.rsplit_once(':').unwrap().1);
    let ca = cluster.files.ca.as_ref().unwrap().display().to_string();
    run_ok(
        cluster
            .kvctl(&["load", &url])
            .with_env("SSL_CERT_FILE", &ca)
            .with_env("REDISCLI_AUTH", &admin),
    );
    assert_eq!(to_string_lossy(&run_ok(cluster.kvctl(&["get", "k"]))).trim(), "v");

    tokens.write_access_file(&["app"]);
    run_ok(cluster.kvctl(&["certs", "reload"]));
    eventually("the token to be revoked", || {
        client.run("GET k").starts_with("NOAUTH").then_some(())
    });
    assert!(!cluster.nodes[0].log().contains(&admin));
}

fn connect_with_tls(cluster: &Cluster) -> RedisClient<impl Read + Write + use<>> {
    let mut config =
        client_config(roots(cluster.files.ca.as_ref().unwrap()).unwrap(), None).unwrap();
    config.alpn_protocols.clear();
    let session =
        rustls::ClientConnection::new(Arc::new(config), ServerName::try_from("localhost").unwrap());
    let stream = connect(redis_address(&cluster.nodes[0]));
    RedisClient::new(rustls::StreamOwned::new(session.unwrap(), stream))
}

#[test(needs(LOCALHOST))]
fn client_cannot_flush_or_evict_the_scripts_of_another_keyspace() {
    let tokens = Tokens::create();
    let access = tokens.path("access.toml");
    let grants = std::fs::read_to_string(&access).unwrap().replace("default", "db1");
    std::fs::write(access, grants).unwrap();
    let cluster = Cluster::start_tls_with(2, |node| {
        enable_redis(node);
        tokens.configure(node);
    });
    let [mut admin, mut app] = [(0, "ops"), (1, "app")].map(|(number, name)| {
        create_database(&cluster, number, "--mode linearizable --n 1", "--scripts");
        let mut client = connect_with_tls(&cluster);
        client.check(&format!("AUTH {}", tokens.secret(name)), "OK");
        client.check(&format!("SELECT {number}"), "OK");
        client
    });
    let kept = admin.run("SCRIPT LOAD return(1)");
    let own = Vec::from_iter((2..520).map(|it| app.run(&format!("SCRIPT LOAD return({it})"))));
    app.check("SCRIPT FLUSH", "OK");
    admin.check(&format!("SCRIPT EXISTS {kept} {}", own[517]), "[1, 0]");
    // As in Redis, a script can be used in any database, and a privileged client flushes all of them.
    app.check(&format!("EVALSHA {kept} 0"), "1");
    admin.check("SCRIPT FLUSH", "OK");
    app.check(&format!("SCRIPT EXISTS {kept}"), "[0]");
}

#[test]
fn burst_of_connections_is_queued_while_the_node_is_busy() {
    let cluster = Cluster::start_with(1, enable_redis);
    let node = &cluster.nodes[0];
    let system_max = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
    let burst = system_max.trim().parse::<usize>().unwrap().min(300);

    node.signal(Signal::STOP);
    let connected = [&node.address, redis_address(node)].map(|address| {
        let connect =
            |_| TcpStream::connect_timeout(&address.parse().unwrap(), Duration::from_secs(5));
        (0..burst).map(connect).map_while(Result::ok).collect::<Vec<_>>().len()
    });
    node.signal(Signal::CONT);
    assert_eq!(connected, [burst; 2]);
}

#[test(needs(REDIS))]
fn redis_cli_stat_finds_every_field() {
    let cluster = Cluster::start_with(1, enable_redis);
    create_database(&cluster, 0, ONE_REPLICA, "");
    let url = format!("redis://{}", redis_address(&cluster.nodes[0]));
    // The output is line-buffered only on request, and the program runs until it is killed.
    let mut command = Command::new("stdbuf");
    command.args(["-oL", "redis-cli", "-u", &url, "--stat"]).stdout(Stdio::piped());
    let mut stat = command.spawn().unwrap();
    let row = BufReader::new(stat.stdout.take().unwrap()).lines().nth(2);
    stat.kill().and_then(|()| stat.wait()).unwrap();

    let row = row.unwrap().unwrap();
    let cells = Vec::from_iter(row.split_whitespace());
    assert!(cells[1].ends_with('M') && cells[2..4] == ["1", "0"] && !row.contains('-'), "{row}");
}
