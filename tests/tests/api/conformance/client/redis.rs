//! Sends conformance requests as Redis commands.

use crate::api::conformance::request::{Action, Condition, Request, Response, Status, Value};
use crate::api::conformance::step::Op;
use bytes::Bytes;
use tests::eventually;
use tests::redis::{RedisClient, Reply};

/// The text that identifies each expected `ERR` reply, and the equivalent error code.
const ERRORS: [(&str, &str); 4] = [
    ("not an integer", "NOT_A_NUMBER"),
    ("the maximum TTL in keyspace", "ARGUMENT_INVALID"),
    ("requires a linearizable keyspace", "ARGUMENT_INVALID"),
    ("--weak-conditions", "ARGUMENT_INVALID"),
];

type Command = Vec<Bytes>;

/// A connection to one Redis database on every node.
pub(crate) struct RedisDriver {
    connections: Vec<RedisClient>,
}

impl RedisDriver {
    pub(crate) fn connect(addresses: &[String], database: usize) -> Self {
        let select = format!("SELECT {database}");
        let connect = |address: &String| {
            let mut client = RedisClient::connect(address);
            eventually("the database to be mapped", || (client.run(&select) == "OK").then_some(()));
            client
        };
        Self { connections: addresses.iter().map(connect).collect() }
    }

    /// Sends the commands for all items of a request as one pipeline.
    pub(super) fn send(&mut self, request: &Request) -> Result<Vec<Response>, String> {
        let client = &mut self.connections[request.node];
        if request.op == Op::List {
            return scan(client, request);
        }
        let commands =
            Vec::from_iter((0..request.items.len()).map(|at| build_commands(request, at)));
        let mut replies = client.pipeline(&commands.concat()).into_iter();
        let mut responses = Vec::new();
        for (item, commands) in request.items.iter().zip(&commands) {
            let replies = Vec::from_iter(replies.by_ref().take(commands.len()));
            let response = parse_replies(&item.action, &replies);
            responses.push(response.ok_or_else(|| format!("{commands:?} returned {replies:?}"))?);
        }
        Ok(responses)
    }
}

fn build_commands(request: &Request, item: usize) -> Vec<Command> {
    let key = request.key(item);
    let command = |name: &str, arguments: &[&str]| -> Command {
        let words = [name, key.as_str()].into_iter().chain(arguments.iter().copied());
        words.map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
    };
    match &request.items[item].action {
        Action::Read => {
            let first = if request.op == Op::Head { "EXISTS" } else { "GET" };
            [first, "STRLEN", "PEXPIRETIME"].map(|name| command(name, &[])).to_vec()
        }
        Action::Put(value) => {
            let mut set = command("SET", &[]);
            set.push(value.clone());
            if let Some(ttl_ms) = request.ttl_ms {
                set.extend([Bytes::from("PX"), Bytes::from(ttl_ms.to_string())]);
            }
            match &request.condition {
                None => {}
                Some(Condition::Absent) => set.push("NX".into()),
                Some(Condition::Present) => set.push("XX".into()),
                Some(other) => unreachable!("Redis cannot express {other:?}"),
            }
            vec![set]
        }
        Action::Delete => vec![command("DEL", &[])],
        Action::Touch => match request.ttl_ms.unwrap() {
            // The `PERSIST` command does not distinguish a missing key from one without a TTL.
            0 => vec![command("GETEX", &["PERSIST"])],
            ttl_ms => vec![command("PEXPIRE", &[ttl_ms.to_string().as_str()])],
        },
        Action::Add(by) => vec![command("INCRBY", &[by.to_string().as_str()])],
        other => unreachable!("Redis cannot express {other:?}"),
    }
}

/// Converts the replies for one item. Returns `None` if they are unexpected or inconsistent.
fn parse_replies(action: &Action, replies: &[Reply]) -> Option<Response> {
    use Reply::{Bulk, Integer, Null};
    let reject = |code: &'static str| Response {
        status: Status::Rejected(vec![code]),
        message: format!("{replies:?}"),
        ..Response::default()
    };
    Some(match (action, replies) {
        (_, [Reply::Error(text)]) if text.starts_with("ERR ") => {
            reject(ERRORS.iter().find(|error| text.contains(error.0))?.1)
        }
        (Action::Read, [Null(_) | Integer(0), Integer(0), Integer(-2)]) => Response::default(),
        (Action::Read, [first, Integer(size), Integer(at_ms @ (-1 | 1..))]) => {
            let bytes = match first {
                Bulk(text) => Some(decode_value(text)),
                Integer(1) => None,
                _ => return None,
            };
            let (size, expires_at_ms) =
                (Some(*size as u64), Some(u64::try_from(*at_ms).unwrap_or(0)));
            let value = Value { bytes, size, expires_at_ms, ..Value::default() };
            Response { values: vec![value], ..Response::default() }
        }
        (Action::Put(_), [Reply::Status(text)]) if text == "OK" => Response::default(),
        (Action::Put(_), [Null(_)]) => reject("CONDITION_FAILED"),
        (Action::Delete, [Integer(1)]) | (Action::Touch, [Integer(1) | Bulk(_)]) => {
            Response::default()
        }
        (Action::Delete, [Integer(0)]) | (Action::Touch, [Integer(0) | Null(_)]) => {
            reject("KEY_UNKNOWN")
        }
        (Action::Add(_), [Integer(sum)]) => Response { sum: Some(*sum), ..Response::default() },
        _ => return None,
    })
}

/// Reverses the escaping of [`Reply::Bulk`]. All generated binary values have the same prefix.
fn decode_value(text: &str) -> Bytes {
    match text.strip_prefix(r"\xff\x00") {
        Some(rest) => [&b"\xff\0"[..], rest.as_bytes()].concat().into(),
        None => text.to_owned().into(),
    }
}

fn scan(client: &mut RedisClient, request: &Request) -> Result<Vec<Response>, String> {
    let pattern = format!("{}/*", request.group);
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    loop {
        let reply = client.call(&["SCAN", &cursor, "MATCH", &pattern]);
        let Reply::Array(page) = reply else { return Err(format!("SCAN returned {reply:?}")) };
        let [next, Reply::Array(found)] = &page[..] else {
            return Err(format!("SCAN returned {page:?}"));
        };
        keys.extend(found.iter().map(Reply::text));
        cursor = next.text();
        if cursor == "0" {
            break;
        }
    }
    keys.sort(); // SCAN does not guarantee an order
    let listed = keys.into_iter().map(|key| (key, Response::with_min_value_count(1)));
    request.split_listing_by_key(listed.collect())
}
