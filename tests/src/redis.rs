//! A Redis client, a reference `redis-server`, and the setup of a cluster's Redis ports.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use crate::process::{Cluster, Node, reserve_address, run, run_ok, to_string_lossy};
use crate::{WAIT_TIMEOUT, eventually};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

const LISTEN_VARIABLE: &str = "KVD_REDIS_LISTEN";

/// Gives a node a Redis port.
pub fn enable_redis(node: &mut Node) {
    node.env.push((LISTEN_VARIABLE, reserve_address()));
}

/// Returns the address that [`enable_redis`] chose.
pub fn redis_address(node: &Node) -> &str {
    &node.env.iter().find(|(name, _)| *name == LISTEN_VARIABLE).unwrap().1
}

/// Creates the keyspace `dbNUMBER` with `keyspace_flags`, and maps it with `map_flags`.
pub fn create_database(cluster: &Cluster, number: u8, keyspace_flags: &str, map_flags: &str) {
    let create = format!("keyspaces create db{number} {keyspace_flags}");
    run_ok(cluster.kvctl(&Vec::from_iter(create.split_whitespace())));
    let map = format!("redis map {number} db{number} --yes {map_flags}");
    // A new cluster needs a moment to activate the protocol level and to report the newest layout.
    eventually("the database to be mapped", || {
        let output = run(cluster.kvctl(&Vec::from_iter(map.split_whitespace())));
        assert!(matches!(output.status.code(), Some(0 | 8)), "{}", to_string_lossy(&output.stderr));
        output.status.success().then_some(())
    });
}

/// A reply in RESP2 or RESP3.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reply {
    /// A simple string.
    Status(String),
    /// An error, including its code.
    Error(String),
    /// An integer.
    Integer(i64),
    /// A bulk or verbatim string. Bytes that are not printable ASCII are escaped.
    Bulk(String),
    /// A null, with its type marker.
    Null(char),
    /// An array, or the alternating keys and values of a map.
    Array(Vec<Reply>),
    /// A RESP3 double.
    Double(String),
    /// A RESP3 set, sorted.
    Set(Vec<Reply>),
}

impl Reply {
    /// Formats the reply for comparison with a literal, as in `[OK, 1, (nil)]`.
    pub fn text(&self) -> String {
        match self {
            Self::Status(text) | Self::Error(text) | Self::Bulk(text) | Self::Double(text) => {
                text.clone()
            }
            Self::Integer(number) => number.to_string(),
            Self::Null(_) => "(nil)".into(),
            Self::Array(items) | Self::Set(items) => {
                format!("[{}]", Vec::from_iter(items.iter().map(Self::text)).join(", "))
            }
        }
    }

    /// Returns the elements of an array.
    #[track_caller]
    pub fn into_items(self) -> Vec<Self> {
        let Self::Array(items) = self else { panic!("expected an array, got {self:?}") };
        items
    }
}

/// A blocking connection to a Redis port.
pub struct RedisClient<S = TcpStream>(BufReader<S>);

impl RedisClient {
    /// Connects to `address`.
    pub fn connect(address: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Self::new(stream)
    }

    /// Connects to a node and selects a database.
    pub fn select(node: &Node, database: u8) -> Self {
        let mut client = Self::connect(redis_address(node));
        client.check(&format!("SELECT {database}"), "OK");
        client
    }
}

impl<S: Read + Write> RedisClient<S> {
    /// Wraps an open stream.
    pub fn new(stream: S) -> Self {
        Self(BufReader::new(stream))
    }

    /// Sends bytes without interpreting them.
    pub fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.get_mut().write_all(bytes)
    }

    /// Sends all commands in one write, and then reads their replies.
    pub fn pipeline<A: AsRef<[u8]>>(&mut self, commands: &[Vec<A>]) -> Vec<Reply> {
        let bytes: Vec<u8> = commands.iter().flat_map(|command| encode_command(command)).collect();
        self.send_raw(&bytes).unwrap();
        commands.iter().map(|_| self.receive().expect("the connection was closed")).collect()
    }

    /// Sends one command and returns its reply.
    pub fn call(&mut self, command: &[&str]) -> Reply {
        self.pipeline(&[command.to_vec()]).remove(0)
    }

    /// Sends a command whose arguments are separated by single spaces, and returns its reply as text.
    pub fn run(&mut self, command: &str) -> String {
        self.call(&Vec::from_iter(command.split(' '))).text()
    }

    /// Asserts that [`Self::run`] returns `expected`.
    #[track_caller]
    pub fn check(&mut self, command: &str, expected: &str) {
        assert_eq!(self.run(command), expected, "{command}");
    }

    /// Asserts that a command fails with an error that contains `expected`.
    #[track_caller]
    pub fn check_error(&mut self, command: &str, expected: &str) {
        let reply = self.call(&Vec::from_iter(command.split(' ')));
        assert!(
            matches!(&reply, Reply::Error(text) if text.contains(expected)),
            "{command}: {reply:?}"
        );
    }

    /// Reads one reply, or returns `None` if the connection was closed.
    pub fn receive(&mut self) -> Option<Reply> {
        let mut line = String::new();
        match self.0.read_line(&mut line) {
            Ok(0) => return None,
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return None,
            result => _ = result.unwrap(),
        }
        let (marker, text) = line.strip_suffix("\r\n").unwrap().split_at(1);
        Some(match (marker, text) {
            ("+", _) => Reply::Status(text.into()),
            ("-", _) => Reply::Error(text.into()),
            (":", _) => Reply::Integer(text.parse().unwrap()),
            (",", _) => Reply::Double(text.into()),
            ("~", _) => {
                let mut items: Vec<Reply> = (0..text.parse().unwrap())
                    .map(|_: usize| self.receive())
                    .collect::<Option<_>>()?;
                items.sort();
                Reply::Set(items)
            }
            ("_", _) | (_, "-1") => Reply::Null(marker.parse().unwrap()),
            ("$" | "=", _) => {
                let mut bytes = vec![0; text.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut bytes).unwrap();
                bytes.truncate(bytes.len() - 2);
                Reply::Bulk(
                    String::from_utf8(bytes)
                        .unwrap_or_else(|it| it.as_bytes().escape_ascii().to_string()),
                )
            }
            ("*" | "%", _) => {
                let count = text.parse::<usize>().unwrap() * if marker == "%" { 2 } else { 1 };
                Reply::Array((0..count).map(|_| self.receive()).collect::<Option<_>>()?)
            }
            _ => panic!("malformed reply: {line:?}"),
        })
    }
}

/// Encodes a command as an array of bulk strings.
pub fn encode_command<A: AsRef<[u8]>>(command: &[A]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", command.len()).into_bytes();
    for argument in command.iter().map(AsRef::as_ref) {
        bytes.extend([format!("${}\r\n", argument.len()).as_bytes(), argument, b"\r\n"].concat());
    }
    bytes
}

/// A `redis-server` process without persistence, which is killed on drop.
pub struct RedisServer {
    /// The address that the server listens on.
    pub address: String,
    child: Child,
    _dir: tempfile::TempDir,
}

impl RedisServer {
    /// Starts the server with additional `flags`.
    pub fn start(flags: &[&str]) -> Self {
        crate::requirements::REDIS.assert_declared();
        Self::start_undeclared(flags)
    }

    /// Like [`Self::start`], for a benchmark, which declares no requirements.
    pub fn start_undeclared(flags: &[&str]) -> Self {
        let (address, dir) = (reserve_address(), tempfile::tempdir().unwrap());
        let (host, port) = address.split_once(':').unwrap();
        let mut command = Command::new("redis-server");
        command.args(["--bind", host, "--port", port, "--save", ""]).args(flags);
        let child = command.current_dir(&dir).stdout(Stdio::null()).spawn().unwrap();
        let server = Self { address, child, _dir: dir };
        eventually("Redis to accept connections", || TcpStream::connect(&server.address).ok());
        server
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        let _ = self.child.kill(); // the process may already have exited
        let _ = self.child.wait();
    }
}
