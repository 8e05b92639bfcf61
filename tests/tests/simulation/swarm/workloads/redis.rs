//! A client of the Redis port. It moves to another node after a failure, and never retries.

use super::session::{Failure, Session};
use crate::simulation::harness::network::REDIS_PORT;
use crate::simulation::ip_of;
use crate::simulation::swarm::report;
use proto::dial::{Dial, Stream};
use std::time::Duration;
use tests::redis::encode_command;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

const TIMEOUT: Duration = Duration::from_secs(4);

/// The sessions from this ID on exist only to contend for a key.
pub(super) const FIRST_EXTRA_SESSION: u32 = 8;

type Connection = BufReader<Box<dyn Stream>>;

/// The text of a reply, or `None` for a null reply.
type Reply = Result<Option<String>, Failure>;

pub(super) struct RedisClient {
    database: u32,
    connection: Option<Connection>,
}

impl RedisClient {
    /// Returns a client if `session` should use the Redis port instead of the library.
    pub(super) fn for_session(session: &Session<'_>) -> Option<Self> {
        let database = session
            .workload
            .database
            .filter(|_| session.id == 0 || session.id >= FIRST_EXTRA_SESSION)?;
        Some(Self { database, connection: None })
    }

    pub(super) async fn call(&mut self, session: &mut Session<'_>, command: &[&str]) -> Reply {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let node = session.rng.below(session.world.plan.cluster.members);
                connect(node, self.database).await.ok_or(Failure::NotApplied)?
            }
        };
        let reply = exchange(&mut connection, command).await;
        session.log(command.join(" "), &reply);
        self.connection = reply.is_ok().then_some(connection);
        reply
    }
}

async fn connect(node: usize, database: u32) -> Option<Connection> {
    let address = format!("{}:{REDIS_PORT}", ip_of(node));
    let mut connection = BufReader::new(Dial::default().stream(&address, TIMEOUT).await.ok()?);
    exchange(&mut connection, &["SELECT", &database.to_string()]).await.ok()?;
    Some(connection)
}

async fn exchange(connection: &mut Connection, command: &[&str]) -> Reply {
    connection.write_all(&encode_command(command)).await.map_err(|_| Failure::Unknown)?;
    let line = read_line(connection).await?;
    match line.split_at(1) {
        ("$" | "*", "-1") => Ok(None),
        // The only array is the reply of a transaction with one command.
        ("$", _) | ("*", "1") => read_line(connection).await.map(Some),
        ("+" | ":", text) => Ok(Some(text.into())),
        ("-", error) if error.starts_with("TRYAGAIN") || error.starts_with("OOM") => {
            Err(Failure::NotApplied)
        }
        ("-", error) if error.starts_with("OUTCOMEUNKNOWN") || error.starts_with("PARTIAL") => {
            Err(Failure::Unknown)
        }
        _ => report::fail("request validity", format!("{command:?}: {line}")),
    }
}

async fn read_line(connection: &mut Connection) -> Result<String, Failure> {
    let mut line = String::new();
    match tokio::time::timeout(TIMEOUT, connection.read_line(&mut line)).await {
        Ok(Ok(_)) if line.ends_with("\r\n") => Ok(line.trim_end().into()),
        _ => Err(Failure::Unknown),
    }
}
