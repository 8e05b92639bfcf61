//! A lock in a linearizable keyspace, with renewal, a fencing token and notice of loss.
//!
//! The lock is a key with a TTL, as `docs/guides/locks.md` specifies. Its value is a random owner
//! ID, so that the holder can resolve a write with an unknown outcome by reading the key.

use crate::error::{Error, ErrorKind, Outcome};
use crate::keyspace::Keyspace;
use crate::retry::backoff;
use crate::write::Write;
use bytes::Bytes;
use futures_util::StreamExt;
use proto_base::backoff::jitter;
use rustix::time::{ClockId, clock_gettime};
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const TTL_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(365 * 86_400);

/// The interval between a waiter's attempts if the nodes cannot serve a watch.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of rounds in which an acquisition tries to resolve an unknown outcome.
const ACQUIRE_ATTEMPTS_MAX: usize = 4;

/// Maximum number of deletes per release. A delete fails if a delayed renewal precedes it.
const RELEASE_ATTEMPTS_MAX: usize = 3;

/// The maximum duration of one timer. Timers stop while the machine is suspended.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// A clock that continues while the machine is suspended, unlike the clock of `Instant`.
#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::Monotonic;

/// A held lock. A background task renews it three times per TTL.
///
/// Dropping the lock releases it in the background. If the process exits first, the lock expires.
#[derive(Debug)]
#[must_use = "the lock is released when it is dropped"]
pub struct Lock {
    fencing_token: u64,
    /// The time until which the lock is certainly held. Once it has passed, it is never extended.
    held_until: watch::Receiver<Duration>,
    /// Dropping this sender makes the task release the lock.
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Error>>,
}

/// One client's attempt to hold a lock.
struct Claim {
    keyspace: Keyspace,
    key: Bytes,
    owner: Bytes,
    ttl: Duration,
}

/// A successful put of the lock's key.
struct Lease {
    /// The time before the put was first sent. The cluster starts the TTL later than this.
    sent_at: Duration,
    context: Bytes,
    revision: u64,
}

impl Keyspace {
    /// Acquires a lock, and waits for as long as another client holds it. Requires a linearizable
    /// keyspace. `ttl` is how long a holder that has crashed blocks other clients, and must be at
    /// least 100 ms. The waiters of one client form a queue, and only the first one sends
    /// requests. Acquisition is not fair across clients.
    ///
    /// To limit the wait, use [`tokio::time::timeout`]. If the future is dropped or fails just as
    /// it acquires the lock, the lock remains held until `ttl` has elapsed.
    pub async fn lock(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Lock, Error> {
        let claim = Claim::new(self, key.as_ref(), ttl)?;
        let watch_max = ttl.max(self.timeout);
        let stall = watch_max.saturating_mul(2);
        let mut ticket = self.cluster.lock_queues().create_ticket(&self.name, &claim.key);
        ticket.wait(stall).await;
        loop {
            // In an outage, the waiters must not time out one after another.
            if let Some(lease) = claim.acquire().await.inspect_err(|_| ticket.dismiss_waiters())? {
                return Ok(claim.hold(lease));
            }
            ticket.wait(stall).await;
            // The timeout guards against a watch that stalls.
            let _ = timeout(watch_max, claim.wait_until_free()).await;
        }
    }

    /// Acquires a lock like [`Self::lock`], but returns `None` if another client holds it.
    pub async fn try_lock(
        &self,
        key: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Option<Lock>, Error> {
        let claim = Claim::new(self, key.as_ref(), ttl)?;
        Ok(claim.acquire().await?.map(|lease| claim.hold(lease)))
    }
}

impl Lock {
    /// Returns a number that is greater than the token of every earlier holder. Send it to the
    /// systems that the lock protects, so that they can reject a holder that has stalled.
    pub fn fencing_token(&self) -> u64 {
        self.fencing_token
    }

    /// Returns whether the lock is still held. The result turns false permanently when 90% of the
    /// TTL has elapsed since the last successful renewal was sent, which is before the cluster can
    /// give the lock to another client, or when a renewal finds that the key was deleted or replaced.
    pub fn is_held(&self) -> bool {
        let held_until = self.held_until.borrow();
        now() < *held_until
    }

    /// Completes when [`Self::is_held`] turns false. Use it in `tokio::select!` to stop the work
    /// that the lock protects.
    pub async fn lost(&self) {
        let mut held_until = self.held_until.clone();
        while self.is_held() {
            let until = *held_until.borrow_and_update();
            if let Ok(Err(_)) = timeout(pause_until(until), held_until.changed()).await {
                sleep(pause_until(until)).await;
            }
        }
    }

    /// Releases the lock. It never deletes the key of another holder.
    ///
    /// # Errors
    ///
    /// Fails with [`ErrorKind::LockLost`] if the lock was lost before this call. After any other
    /// error, the lock expires when its TTL has elapsed.
    pub async fn release(self) -> Result<(), Error> {
        let was_held = self.is_held();
        drop(self.stop);
        let released = self.task.await;
        if !was_held {
            return Err(lock_lost_error());
        }
        released.map_err(|it| Error::new(ErrorKind::Internal, it.to_string()).in_doubt_if(true))?
    }
}

impl Claim {
    fn new(keyspace: &Keyspace, key: &[u8], ttl: Duration) -> Result<Self, Error> {
        if !TTL_RANGE.contains(&ttl) {
            let message = format!("a lock's TTL must be between 100 ms and 365 days, not {ttl:?}");
            return Err(Error::invalid(message));
        }
        let owner = proto::format::hex(&crate::random::uuid()?).into();
        Ok(Self { keyspace: keyspace.clone(), key: Bytes::copy_from_slice(key), owner, ttl })
    }

    /// Tries to acquire the lock. Returns `None` if another client holds it.
    async fn acquire(&self) -> Result<Option<Lease>, Error> {
        for attempt in 0..ACQUIRE_ATTEMPTS_MAX {
            match self.put(&self.keyspace, Write::if_absent).await {
                Ok(Some(lease)) if now() < lease.sent_at + self.ttl / 2 => return Ok(Some(lease)),
                Err(error) if self.finds_other_owner(&error) => return Ok(None),
                Err(error)
                    if error.outcome() == Outcome::NotApplied
                        && error.kind() != ErrorKind::ConditionFailed =>
                {
                    return Err(error.in_doubt_if(attempt > 0));
                }
                _ => {}
            }
            // The key may hold this claim's value with an unknown remaining TTL.
            let entry = self.keyspace.get(&self.key).await.map_err(|it| it.in_doubt_if(true))?;
            match entry.value()? {
                Some(value) if *value == self.owner => {}
                Some(_) => return Ok(None),
                None => continue,
            }
            match self.renew(&self.keyspace, Some(entry.context)).await {
                Ok(Some(lease)) if now() < self.safe_until(&lease) => return Ok(Some(lease)),
                Ok(Some(_)) => {
                    let message =
                        format!("acquiring the lock took longer than its TTL of {:?}", self.ttl);
                    return Err(Error::new(ErrorKind::TimedOut, message).in_doubt_if(true));
                }
                Err(error) if error.kind() != ErrorKind::ConditionFailed => {
                    return Err(error.in_doubt_if(true));
                }
                // The key has expired or changed since the read.
                _ => {}
            }
        }
        let message = format!("the lock was not acquired after {ACQUIRE_ATTEMPTS_MAX} attempts");
        Err(Error::new(ErrorKind::Unavailable, message).in_doubt_if(true))
    }

    /// Returns whether `error` is a failed condition that reports another client's value.
    fn finds_other_owner(&self, error: &Error) -> bool {
        let current = error.detail().and_then(|detail| detail.current.as_ref());
        error.kind() == ErrorKind::ConditionFailed
            && current.is_some_and(|current| current.value != self.owner)
    }

    /// Restarts the TTL. Returns `None` if the key no longer belongs to this claim. Without a
    /// `context`, reads the key first.
    async fn renew(
        &self,
        keyspace: &Keyspace,
        context: Option<Bytes>,
    ) -> Result<Option<Lease>, Error> {
        let Some(context) = self.resolve_context(keyspace, context).await? else { return Ok(None) };
        self.put(keyspace, |write| write.if_unchanged(context)).await
    }

    /// Returns `None` if the put succeeded, but the key has been written again since.
    async fn put(
        &self,
        keyspace: &Keyspace,
        condition: impl FnOnce(Write) -> Write,
    ) -> Result<Option<Lease>, Error> {
        let (write, sent_at) = (Write::put(&self.key, self.owner.clone()), now());
        let written = keyspace.write(condition(write.ttl(self.ttl))).await?;
        let lease = Lease { sent_at, context: written.context, revision: written.revision };
        Ok((lease.revision > 0).then_some(lease))
    }

    /// Returns `known`, or else the key's current context if the key belongs to this claim.
    async fn resolve_context(
        &self,
        keyspace: &Keyspace,
        known: Option<Bytes>,
    ) -> Result<Option<Bytes>, Error> {
        if known.is_some() {
            return Ok(known);
        }
        let entry = keyspace.get(&self.key).await?;
        Ok((entry.value()? == Some(&self.owner)).then_some(entry.context))
    }

    /// Waits until the key may be absent, or holds this claim's value from a delayed put. Each wait
    /// needs its own watch, because a watch may skip a change that is undone.
    async fn wait_until_free(&self) {
        // A watch rejects an override of R.
        let mut keyspace = self.keyspace.clone();
        keyspace.r = None;
        let mut events = keyspace.watch(&self.key);
        while let Some(Ok(event)) = events.next().await {
            if event
                .entries
                .iter()
                .all(|entry| entry.siblings.iter().all(|it| it.value == self.owner))
            {
                return;
            }
        }
        sleep(jitter(POLL_INTERVAL, crate::random::number())).await;
    }

    /// Returns when the holder must stop. The margin allows for clock drift and late timers.
    fn safe_until(&self, lease: &Lease) -> Duration {
        lease.sent_at + self.ttl - self.ttl / 10
    }

    fn hold(self, lease: Lease) -> Lock {
        let (sender, held_until) = watch::channel(self.safe_until(&lease));
        let ((stop, stopped), fencing_token) = (oneshot::channel(), lease.revision);
        let task = tokio::spawn(async move {
            let context = self.keep_renewed(lease, &sender, stopped).await;
            self.release(context).await
        });
        Lock { fencing_token, held_until, stop, task }
    }

    /// Renews the lease until `stopped` completes. Returns the key's context if it is known.
    async fn keep_renewed(
        &self,
        lease: Lease,
        held_until: &watch::Sender<Duration>,
        mut stopped: oneshot::Receiver<()>,
    ) -> Option<Bytes> {
        let (mut due, mut context) = (lease.sent_at + self.ttl / 3, Some(lease.context));
        let mut failures = 0;
        while timeout(pause_until(due), &mut stopped).await.is_err() {
            if now() < due {
                continue;
            }
            let remaining = held_until.borrow().saturating_sub(now());
            if remaining.is_zero() {
                // The holder may still be stopping its work, so the key is not deleted yet.
                let _ = stopped.await;
                break;
            }
            let keyspace = self.keyspace.with_timeout(remaining.min(self.keyspace.timeout));
            let until = match self.renew(&keyspace, context.take()).await {
                Ok(Some(lease)) => {
                    let until = self.safe_until(&lease);
                    (due, context, failures) =
                        (lease.sent_at + self.ttl / 3, Some(lease.context), 0);
                    until
                }
                Ok(None) => now(),
                Err(error) if self.finds_other_owner(&error) => now(),
                // The next attempt reads the key to find out which client holds it.
                Err(_) => {
                    failures += 1;
                    due = now() + backoff(failures, crate::random::number()).min(self.ttl / 10);
                    continue;
                }
            };
            held_until.send_modify(|held_until| {
                if now() < *held_until {
                    *held_until = until;
                }
            });
        }
        context
    }

    async fn release(&self, mut known: Option<Bytes>) -> Result<(), Error> {
        let (mut result, mut is_in_doubt) = (Ok(()), false);
        // A delete with an unknown outcome may be the reason why the value is gone.
        let gone = |is_in_doubt: bool| if is_in_doubt { Ok(()) } else { Err(lock_lost_error()) };
        for _ in 0..RELEASE_ATTEMPTS_MAX {
            let context = self.resolve_context(&self.keyspace, known.take()).await;
            let Some(context) = context.map_err(|it| it.in_doubt_if(is_in_doubt))? else {
                return gone(is_in_doubt);
            };
            let delete = Write::delete(&self.key).if_unchanged(context);
            let Err(error) = self.keyspace.write(delete).await else { return Ok(()) };
            is_in_doubt |= error.outcome() != Outcome::NotApplied;
            if self.finds_other_owner(&error) {
                return gone(is_in_doubt);
            }
            let may_retry = error.is_stale_context();
            result = Err(error.in_doubt_if(is_in_doubt));
            if !may_retry {
                break;
            }
        }
        result
    }
}

fn lock_lost_error() -> Error {
    Error::new(ErrorKind::LockLost, "the lock was lost before its release")
}

/// Returns the current time on [`CLOCK`].
fn now() -> Duration {
    if let Some(simulation) = crate::simulation::SIMULATION.get() {
        return simulation.start.elapsed();
    }
    let time = clock_gettime(CLOCK);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Returns how long to sleep before comparing the clock with `deadline` again.
fn pause_until(deadline: Duration) -> Duration {
    deadline.saturating_sub(now()).min(SLEEP_MAX)
}
