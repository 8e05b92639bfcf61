//! Runs Redis programs for the proposer. Every node does this, even if it has no Redis port.

use futures_util::future::BoxFuture;
use kvd_coordinator::register::{Interpreter, KeyState, ProgramResult, ProgramWrite};
use kvd_redis::{Entry, ProgramOutput, Server, Write};
use std::sync::Arc;

struct RedisInterpreter(Arc<Server>);

pub(super) fn create_interpreter(server: &Arc<Server>) -> Arc<dyn Interpreter> {
    Arc::new(RedisInterpreter(Arc::clone(server)))
}

impl Interpreter for RedisInterpreter {
    fn run<'a>(&'a self, body: &'a [u8], state: KeyState) -> BoxFuture<'a, Option<ProgramResult>> {
        let KeyState { value, value_type, expires_at_ms, context, expired_context } = state;
        let entry = Entry {
            value,
            value_type,
            expires_at_ms,
            version: context,
            expired_version: expired_context,
        };
        Box::pin(async move {
            let ProgramOutput { write, reply } = self.0.run_program(body, entry).await?;
            let write =
                write.map(|Write { value, value_type, ttl_ms, keeps_ttl, .. }| match value {
                    None => ProgramWrite::Delete,
                    Some(value) if keeps_ttl => ProgramWrite::Update { value, value_type },
                    Some(value) => ProgramWrite::Put { value, value_type, ttl_ms },
                });
            Some(ProgramResult { write, reply })
        })
    }
}
