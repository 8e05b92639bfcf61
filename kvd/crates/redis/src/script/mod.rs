//! Lua scripts: the script cache, and the threads that run scripts.

mod cache;
mod convert;
pub(crate) mod queue;
mod sandbox;

pub(crate) use sandbox::{
    Invocation, RUNNING_TIME_MAX, check_deadline, compute_deadline, run, time_reply,
};

use crate::argument::to_integer;
use crate::backend::{Backend, Database};
use crate::error::{Error, ErrorKind};
use crate::policy;
use bytes::Bytes;
use cache::Cache;
use kvd_runtime::pool::{Pool, PoolOptions};
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_runtime::weak_map::WeakMap;
use kvd_runtime::{panics, threads};
use queue::{Queue, QueueId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// The maximum size of a script, in bytes.
const SCRIPT_BYTES_MAX: usize = 64 * 1024;

/// The maximum number of scripts that run concurrently on a node with up to eight cores.
const RUNNING_SCRIPTS_MAX: usize = 4;

/// The maximum time that a script waits for a permit.
pub(crate) const QUEUE_TIME_MAX: Duration = Duration::from_secs(5);

/// The stack size of a script's thread. Lua allows 200 nested C calls, each with a large buffer.
const STACK_BYTES: usize = 8 * 1024 * 1024;

/// A node's script cache and its limit on running scripts.
pub(crate) struct Scripts {
    cache: Mutex<Cache>,
    permits: Arc<Semaphore>,
    pool: Pool,
    pub(crate) queues: WeakMap<QueueId, Queue>,
}

impl Default for Scripts {
    fn default() -> Self {
        let threads_max = threads::scale_limit(RUNNING_SCRIPTS_MAX);
        Self {
            cache: Mutex::default(),
            permits: Arc::new(Semaphore::new(threads_max)),
            pool: Pool::new(PoolOptions {
                name: "kvd-script",
                threads_max,
                stack_bytes: STACK_BYTES,
            }),
            queues: WeakMap::default(),
        }
    }
}

/// Returns the keys among the arguments of `EVAL` or `EVALSHA`.
pub(crate) fn parse_keys(arguments: &[Bytes]) -> Result<&[Bytes], Error> {
    let count = usize::try_from(to_integer(&arguments[1])?);
    let count = count.map_err(|_| Error::invalid("Number of keys can't be negative"))?;
    let keys = arguments[2..].get(..count);
    keys.ok_or_else(|| Error::invalid("Number of keys can't be greater than number of args"))
}

impl Scripts {
    /// Parses the arguments of `EVAL` or `EVALSHA`, and checks that the database accepts the script.
    pub(crate) async fn prepare(
        &self,
        backend: &impl Backend,
        database: &Database,
        name: &str,
        mut arguments: Vec<Bytes>,
    ) -> Result<Arc<Invocation>, Error> {
        backend.check_permission(database, false)?;
        let mut other_keys = parse_keys(&arguments)?.to_vec();
        policy::check_script(database, other_keys.len())?;
        let (digest, source) = match name {
            "eval" => {
                check_size(&arguments[0])?;
                let digest = sandbox::sha1_hex(&arguments[0]);
                if self.lock().find_in(&database.keyspace, &digest).is_none() {
                    self.publish(backend, database, &arguments[0]).await?;
                }
                (digest, arguments[0].clone())
            }
            _ => self.resolve(backend, database, &arguments[0]).await.ok_or_else(|| {
                Error::new(ErrorKind::NoScript, "No matching script. Please use EVAL.")
            })?,
        };
        let arguments = arguments.split_off(2 + other_keys.len());
        let key = (!other_keys.is_empty()).then(|| other_keys.remove(0));
        Ok(Arc::new(Invocation { digest, source, key, other_keys, arguments }))
    }

    /// Compiles and caches a script, and returns its digest.
    pub(crate) async fn load(
        &self,
        backend: &impl Backend,
        database: &Database,
        source: Bytes,
    ) -> Result<String, Error> {
        check_size(&source)?;
        let compiled = source.clone();
        self.run_on_thread(QUEUE_TIME_MAX, move || sandbox::check_syntax(&compiled)).await?;
        self.publish(backend, database, &source).await
    }

    async fn publish(
        &self,
        backend: &impl Backend,
        database: &Database,
        source: &Bytes,
    ) -> Result<String, Error> {
        let digest = self.insert(&database.keyspace, source)?;
        Box::pin(backend.publish_script(database, &digest, source)).await;
        Ok(digest)
    }

    /// Returns the normalized digest and the source of a script that was loaded through any node.
    pub(crate) async fn resolve(
        &self,
        backend: &impl Backend,
        database: &Database,
        digest: &[u8],
    ) -> Option<(String, Bytes)> {
        let digest = str::from_utf8(digest).ok()?.to_ascii_lowercase();
        if let Some(source) = self.lock().find_in(&database.keyspace, &digest) {
            return Some((digest, source));
        }
        let source = match self.find(&digest) {
            Some(source) => source,
            None => Box::pin(backend.fetch_script(&digest)).await?,
        };
        (self.insert(&database.keyspace, &source).ok()? == digest).then_some((digest, source))
    }

    pub(crate) fn find(&self, digest: &str) -> Option<Bytes> {
        self.lock().find(digest)
    }

    pub(crate) fn flush(&self, kept: &[String]) {
        self.lock().flush(kept);
    }

    /// Runs `work` on a script thread, so that a slow script does not delay other requests.
    /// Fails with [`ErrorKind::TryAgain`] if no thread is available within `wait_max`.
    pub(crate) async fn run_on_thread<T: Send + 'static>(
        &self,
        wait_max: Duration,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let busy =
            || Error::new(ErrorKind::TryAgain, "too many scripts are running; no data was written");
        let permit = tokio::time::timeout(wait_max, Arc::clone(&self.permits).acquire_owned());
        let permit = permit.await.ok().and_then(Result::ok).ok_or_else(busy)?;
        let (sender, result) = oneshot::channel();
        let spawned = self.pool.spawn(move || {
            if let Ok(result) = panics::contain_sync(work) {
                let _ = sender.send(result); // the client may have disconnected
            }
            drop(permit);
        });
        if spawned.is_err() {
            tokio::time::sleep(wait_max).await; // the caller may try again immediately
            return Err(busy());
        }
        result.await.unwrap_or_else(|_| {
            Err(Error::unsupported("the script hit an internal error; no data was written".into()))
        })
    }

    pub(crate) fn insert(&self, keyspace: &str, source: &[u8]) -> Result<String, Error> {
        check_size(source)?;
        let digest = sandbox::sha1_hex(source);
        self.lock().insert(keyspace, &digest, source);
        Ok(digest)
    }

    fn lock(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock()
    }
}

fn check_size(source: &[u8]) -> Result<(), Error> {
    match source.len() <= SCRIPT_BYTES_MAX {
        true => Ok(()),
        false => Err(Error::unsupported(format!("the script exceeds {SCRIPT_BYTES_MAX} bytes"))),
    }
}
