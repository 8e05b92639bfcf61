//! Runs the guide's Sentinel clients and the packaged HAProxy configuration while nodes fail.
//!
//! Each client is a program that increments ten keys for each line of input, and then prints `ok`
//! or the error. Run the tests with `--nocapture` to see the recovery times.

use super::NEEDS_EVERY_NODE;
use super::frameworks::create_app_database;
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::time::Instant;
use std::{fs, mem, thread};
use tests::net::{Net, node_ip, with_private_network};
use tests::process::{Cluster, reserve_ports, run_ok};
use tests::readme::parse_code_blocks;
use tests::redis::create_database;
use tests::requirements::python_interpreter;
use tests::sources::read_workspace_file;
use tests::{WAIT_TIMEOUT, eventually};

/// The clients for which the guide has an example.
const SENTINEL_CLIENTS: [&str; 6] =
    ["redis-py", "ioredis", "node-redis", "redis-rb", "Predis", "phpredis"];

const PYTHON_PROGRAM: &str = "import sys, redis
SETUP
for _ in sys.stdin:
    try:
        for key in range(10):
            client.incr(key)
        print('ok', flush=True)
    except redis.RedisError as error:
        print(repr(error), flush=True)";

const NODE_PROGRAM: &str = "SETUP
client.on('error', () => {});
require('node:readline').createInterface(process.stdin).on('line', async () => {
  try {
    for (let key = 0; key < 10; key++) await client.incr(String(key));
    console.log('ok');
  } catch (error) {
    console.log(error.message);
  }
});";

/// Creates a new client after an exception, as the next PHP request would.
const PHP_PROGRAM: &str = r#"require 'Predis/Autoloader.php';
Predis\Autoloader::register();
while (fgets(STDIN)) {
    try {
        if (!isset($client)) { SETUP }
        foreach (range(0, 9) as $key) $client->incr("$key") or throw new Exception('no count');
        echo "ok\n";
    } catch (Exception $error) {
        unset($client);
        echo $error->getMessage(), "\n";
    }
}"#;

const RUBY_PROGRAM: &str = "SETUP
$stdout.sync = true
$stdin.each_line do
  10.times { |key| client.incr(key) }
  puts 'ok'
rescue Redis::BaseError => error
  puts error.inspect
end";

/// A child process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill(); // the process may already have exited
        let _ = self.0.wait();
    }
}

struct Client {
    name: &'static str,
    /// The program's stdin and stdout. Unlike a pipe, a socket supports a read timeout.
    socket: BufReader<UnixStream>,
    _process: Process,
}

impl Client {
    /// Starts a program in which the code `setup` defines the variable `client`.
    fn start(name: &'static str, language: &str, setup: &str) -> Self {
        let (interpreter, flag, program) = match language {
            "python" => (python_interpreter(), "-c", PYTHON_PROGRAM),
            "js" => ("node".into(), "-e", NODE_PROGRAM),
            "php" => ("php".into(), "-r", PHP_PROGRAM),
            "ruby" => ("ruby".into(), "-e", RUBY_PROGRAM),
            _ => panic!("unknown language {language}"),
        };
        let (socket, remote) = UnixStream::pair().unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let mut command = Command::new(interpreter);
        command.args([flag, &program.replace("SETUP", setup)]);
        command.stdin(OwnedFd::from(remote.try_clone().unwrap())).stdout(OwnedFd::from(remote));
        Self { name, socket: BufReader::new(socket), _process: Process(command.spawn().unwrap()) }
    }

    /// Repeats the increments until all of them succeed.
    fn wait_for_success(&mut self, situation: &str) {
        let (name, started) = (self.name, Instant::now());
        eventually(&format!("{name} to succeed {situation}"), || {
            self.socket.get_mut().write_all(b"\n").unwrap();
            let mut result = String::new();
            let length = self.socket.read_line(&mut result).expect(name);
            assert!(length > 0, "{name} exited");
            println!("{name} {situation}, {:.1?}: {}", started.elapsed(), result.trim());
            (result == "ok\n").then_some(())
        });
    }
}

/// Starts three nodes whose Redis ports have the number `port`. No node is ready for the second
/// keyspace while any node is down, which must not affect the clients of `app`.
fn start_nodes(net: &Net, port: u16) -> Cluster {
    let cluster = net.start_cluster_with(3, |node| {
        let (host, _) = node.address.split_once(':').unwrap();
        node.env.push(("KVD_REDIS_LISTEN", format!("{host}:{port}")));
    });
    create_app_database(&cluster, &[]);
    create_database(&cluster, 1, NEEDS_EVERY_NODE, "");
    cluster
}

/// Replaces the example addresses with those from [`start_nodes`].
fn replace_addresses(text: &str, port: u16) -> String {
    let text = text.replace("6379", &port.to_string());
    (0..3).fold(text, |text, node| text.replace(&format!("10.0.0.{}", node + 1), &node_ip(node)))
}

/// A way in which a node can be unable to serve.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Frozen,
    Isolated,
    Drained,
    /// The node runs without its data directory, so it does not belong to the cluster.
    Blank,
}

impl Fault {
    const ALL: [Self; 5] = [Self::Killed, Self::Frozen, Self::Isolated, Self::Drained, Self::Blank];

    /// Runs `check` while the node at `position` has this fault.
    fn apply_during(self, net: &Net, cluster: &mut Cluster, position: usize, check: impl FnOnce()) {
        let node = &mut cluster.nodes[position];
        match self {
            Self::Killed => {
                node.kill();
                check();
                node.start();
            }
            Self::Frozen => {
                node.signal(Signal::STOP);
                check();
                node.signal(Signal::CONT);
            }
            Self::Isolated => {
                net.split(&[position], &[(position + 1) % 3, (position + 2) % 3]);
                check();
                net.heal();
            }
            Self::Drained => {
                let name = node.name.clone();
                run_ok(cluster.kvctl(&["nodes", "drain", &name, "--yes"]));
                check();
                run_ok(cluster.kvctl(&["nodes", "undrain", &name, "--yes"]));
            }
            Self::Blank => {
                let empty_dir = node.data_dir.with_extension("blank");
                node.kill();
                let data_dir = mem::replace(&mut node.data_dir, empty_dir);
                node.start();
                check();
                node.kill();
                node.data_dir = data_dir;
                node.start();
            }
        }
    }
}

fn wait_for_clients(clients: &mut [Client], situation: &str) {
    thread::scope(|scope| {
        for client in clients {
            scope.spawn(|| client.wait_for_success(situation));
        }
    });
}

/// Applies each fault to each node in turn, so that it hits every client's node at least once. New
/// clients must also get past a fault of the first node in their list.
fn fail_every_node(net: &Net, mut cluster: Cluster, start_clients: impl Fn() -> Vec<Client>) {
    let mut clients = start_clients();
    for fault in Fault::ALL {
        for node in 0..3 {
            (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
            wait_for_clients(&mut clients, "without a fault");
            let situation = format!("with n{} {fault:?}", node + 1);
            fault.apply_during(net, &mut cluster, node, || {
                wait_for_clients(&mut clients, &situation);
                if node == 0 {
                    wait_for_clients(&mut start_clients(), &format!("starting {situation}"));
                }
            });
        }
    }
}

#[test(long, needs(NETWORK))]
#[ignore = "requires the guide's six Redis clients; .ci/release runs this test"]
fn sentinel_clients_in_the_guide_recover_from_every_fault() {
    with_private_network(|net| {
        let port = reserve_ports(1);
        let cluster = start_nodes(net, port);
        let guide = replace_addresses(&read_workspace_file("docs/guides/redis.md"), port);
        let examples = parse_code_blocks(&guide);
        let start_client = |name: &'static str| {
            let example = examples.iter().find(|(_, lines)| lines[0].ends_with(name));
            let (language, lines) = example.expect(name);
            Client::start(name, language, &lines.join("\n"))
        };
        fail_every_node(net, cluster, || SENTINEL_CLIENTS.map(start_client).into());
    });
}

#[test(long, needs(NETWORK))]
#[ignore = "requires HAProxy and redis-py; .ci/release runs this test"]
fn packaged_haproxy_configuration_recovers_from_every_fault() {
    with_private_network(|net| {
        let port = reserve_ports(1);
        let cluster = start_nodes(net, port);
        let packaged = read_workspace_file("kvd/packaging/haproxy/haproxy.cfg");
        let path = cluster.dir().join("haproxy.cfg");
        fs::write(&path, replace_addresses(&packaged, port)).unwrap();
        let _haproxy = Process(Command::new("haproxy").arg("-f").arg(path).spawn().unwrap());
        eventually("HAProxy to listen", || TcpStream::connect(("127.0.0.1", port)).ok());
        // Without a timeout, the client leaves a frozen node only if HAProxy disconnects it.
        let setup = format!("client = redis.Redis('127.0.0.1', {port}, socket_timeout=None)");
        fail_every_node(net, cluster, || vec![Client::start("HAProxy", "python", &setup)]);
    });
}
