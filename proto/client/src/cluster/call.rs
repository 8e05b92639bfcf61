//! Runs one call: selects a node for each attempt, and applies the decisions of [`Retries`].

use super::level::{check_level, is_level_confirmed};
use super::link::Link;
use super::seed::{ConnectFailure, SeedSource};
use super::window::AttemptLog;
use super::{Cluster, REFRESH_INTERVAL_MIN};
use crate::retry::{
    Decision, Fault, Retries, RetryMode, RetryPolicy, backoff, classify, retry_after,
    throttled_backoff,
};
use crate::ring::Route;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message;
use proto::v1::{ErrorCode, ErrorDetail, Outcome, PutManyReply, PutOutcome, put_outcome};
use proto::window::is_expired;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Status;

/// The bounds of the idle time after which a node is probed. Within them, the interval is 1/8 of the
/// call's timeout.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(250);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The minimum age at which a transient error replaces the connection to a seed. It limits the rate
/// of reconnections while the whole cluster is overloaded.
const SEED_AGE_MIN: Duration = Duration::from_millis(250);

/// The options of one call.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// The data that the call accesses.
    pub route: Route<'a>,
    /// Whether the call may be repeated.
    pub policy: RetryPolicy,
    /// The time limit for all attempts together.
    pub timeout: Duration,
}

/// The information needed to build the request for one attempt.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The time that the node may spend on this attempt.
    pub budget: Duration,
    /// Whether an earlier attempt may have taken effect.
    pub is_retry: bool,
    /// The causal context that the first attempt with an unknown outcome reported having used.
    pub context: Option<Bytes>,
}

/// A call that failed on every node that it tried.
#[derive(Clone, Debug)]
pub struct CallError {
    /// The most informative error.
    pub cause: Cause,
    /// Each endpoint with the reason why it was unusable, if no node accepted requests.
    pub unusable: Vec<(String, String)>,
    /// Whether any attempt may have taken effect.
    pub is_in_doubt: bool,
}

/// The error that ended a call.
#[derive(Clone, Debug)]
pub enum Cause {
    /// An attempt failed.
    Status(Status),
    /// No connection could be established.
    Unreachable(ConnectFailure),
}

/// Starts one attempt on the given connection.
pub type StartAttempt<'a, T> =
    &'a (dyn Fn(&Arc<Link>, &Attempt) -> BoxFuture<'static, Result<T, Status>> + Sync);

/// The state of a call between its attempts.
pub(super) struct Runner<'a> {
    cluster: &'a Cluster,
    call: Call<'a>,
    deadline: Instant,
    persists: bool,
    retries: Retries,
    failures: u32,
    context: Option<Bytes>,
    /// The endpoint of each failed attempt.
    tried: Vec<String>,
    /// The index in `tried` at which the current pass over the replicas began.
    pass_start: usize,
    skips_replicas: bool,
    /// The nodes that reject all requests, with their states.
    rejecting: Vec<(String, String)>,
    /// The error to report if all nodes reject requests.
    rejection: Option<Status>,
    /// The seed that rejected the previous attempt.
    rejected_by: Option<String>,
    /// The requested delay, if a rate limit rejected the previous attempt.
    retry_after: Option<Duration>,
    log: Option<&'a AttemptLog>,
    /// Whether the request has a consistency level, and therefore depends on the client's region.
    pub(super) accesses_keys: bool,
}

impl<'a> Runner<'a> {
    pub(super) fn new(cluster: &'a Cluster, call: Call<'a>) -> Self {
        let retry_mode = cluster.config().retry_mode;
        Self {
            cluster,
            call,
            deadline: deadline_after(call.timeout),
            persists: retry_mode == RetryMode::UntilDeadline,
            retries: Retries::new(call.policy, retry_mode),
            failures: 0,
            context: None,
            tried: Vec::new(),
            pass_start: 0,
            skips_replicas: false,
            rejecting: Vec::new(),
            rejection: None,
            rejected_by: None,
            retry_after: None,
            log: None,
            accesses_keys: matches!(call.route, Route::Key { .. }),
        }
    }

    /// Runs a unary call whose attempts `start` registers in `log`.
    pub(super) fn run_in_windows(
        mut self,
        start: StartAttempt<'a, Bytes>,
        log: &'a AttemptLog,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        self.log = Some(log);
        Box::pin(async move {
            let mut result = self.run(start).await;
            if log.retries_items()
                && let Ok(reply) = &mut result
            {
                Box::pin(self.retry_expired_items(reply, start, log)).await;
            }
            result.iter().for_each(|reply| log.record_reply(reply));
            // A failed call waits too, because its caller may complete the write with another call.
            if let Some(end) = log.lost_until() {
                sleep_until(end).await;
            }
            result
        })
    }

    /// Resends the items of a batch that missed their window, and updates their outcomes in `reply`.
    async fn retry_expired_items(
        &mut self,
        reply: &mut Bytes,
        start: StartAttempt<'_, Bytes>,
        log: &AttemptLog,
    ) {
        // `WriteManyReply` has the same encoding.
        let Ok(mut merged) = PutManyReply::decode(reply.clone()) else { return };
        loop {
            let (mut expired, mut is_unknown) = (Vec::new(), false);
            for (index, outcome) in merged.outcomes.iter_mut().enumerate() {
                if let Some(detail) = item_error(outcome)
                    && is_expired(detail)
                {
                    expired.push(index);
                    if detail.outcome() == Outcome::Unknown {
                        is_unknown = true;
                        log.record_unknown_outcome(Some(detail));
                    }
                }
            }
            if expired.is_empty() || !self.retries.record_expiry(is_unknown) {
                return;
            }
            log.widen();
            log.set_pending(expired.clone());
            let (outcomes, is_in_doubt) = match self.run(start).await.map(PutManyReply::decode) {
                Ok(Ok(retried)) if retried.outcomes.len() == expired.len() => {
                    (retried.outcomes, self.retries.is_in_doubt())
                }
                Ok(_) => (Vec::new(), true),
                Err(error) => (Vec::new(), error.is_in_doubt),
            };
            for (position, index) in expired.into_iter().enumerate() {
                let outcome = &mut merged.outcomes[index];
                if let Some(retried) = outcomes.get(position) {
                    outcome.clone_from(retried);
                }
                if is_in_doubt
                    && let Some(detail) = item_error(outcome)
                    && detail.outcome() == Outcome::NotApplied
                {
                    detail.set_outcome(Outcome::Unknown);
                    detail.state = "an earlier attempt may have been applied".into();
                }
            }
            *reply = merged.encode_to_vec().into();
            if outcomes.is_empty() {
                return;
            }
        }
    }

    pub(super) async fn run<T>(&mut self, start: StartAttempt<'_, T>) -> Result<T, CallError> {
        let mut previous = None;
        let cause = loop {
            let selected = match self.persists {
                true => timeout_at(self.deadline, self.select_link()).await.ok(),
                false => Some(self.select_link().await),
            };
            let (cause, may_retry) = match selected {
                Some(Ok(link)) if Instant::now() < self.deadline => {
                    // Only a unary call has a log.
                    let _permit = match self.log {
                        None => None,
                        Some(_) => match self.wait_for_permit(&link).await {
                            Some(permit) => Some(permit),
                            None if Instant::now() < self.latest_start() => continue,
                            None => break previous.unwrap_or_else(|| Cause::Status(timed_out())),
                        },
                    };
                    let is_supported = is_level_confirmed(link.client())
                        || self.cluster.0.allows_any_level.load(Relaxed);
                    let result = if is_supported {
                        self.attempt(&link, start).await
                    } else {
                        Box::pin(self.attempt_with_level_check(&link, start)).await
                    };
                    match result {
                        Ok(reply) => return Ok(reply),
                        Err(status) => {
                            let may_retry = self.record_failure(&link, &status);
                            (Cause::Status(status), may_retry)
                        }
                    }
                }
                Some(Err(failure)) => {
                    // A retry cannot fix a certificate, but a node that was skipped may recover.
                    let is_final = failure.nodes.tls.is_some() && self.rejecting.is_empty();
                    let may_retry = self.persists && !is_final;
                    (self.explain_unreachable(failure), may_retry)
                }
                _ => break previous.unwrap_or_else(|| Cause::Status(timed_out())),
            };
            if let Some(earliest) = self.log.and_then(AttemptLog::earliest_retry) {
                sleep_until(earliest).await;
            }
            if !may_retry || !self.back_off().await {
                break cause;
            }
            previous = Some(cause);
        };
        // The list is complete only if `explain_unreachable` took the rejection.
        let unusable =
            if self.rejection.is_none() { std::mem::take(&mut self.rejecting) } else { Vec::new() };
        Err(CallError { cause, unusable, is_in_doubt: self.retries.is_in_doubt() })
    }

    async fn select_link(&mut self) -> Result<Arc<Link>, ConnectFailure> {
        let mut link = self.select_node().await?;
        while self.accesses_keys && self.cluster.must_learn_regions(&link) {
            let failure = match Box::pin(self.cluster.learn_regions(link)).await {
                Err(failure) if Instant::now() < self.deadline => failure,
                result => return result,
            };
            // The request has not been sent, so another endpoint can serve it.
            self.rejecting.extend(failure.nodes.tried.iter().cloned());
            self.rejected_by = None;
            link = self.select_node().await.map_err(|_| failure)?;
        }
        Ok(link)
    }

    async fn select_node(&mut self) -> Result<Arc<Link>, ConnectFailure> {
        if !self.skips_replicas {
            let tried = &self.tried[self.pass_start..];
            if let Some(link) = self.cluster.select_replica(self.call.route, tried).await {
                return Ok(link);
            }
        }
        if self.persists {
            (self.pass_start, self.skips_replicas) = (self.tried.len(), false);
        }
        let candidates = || {
            let mut endpoints = self.cluster.endpoints();
            endpoints.retain(|it| self.rejecting.iter().all(|(rejecting, _)| rejecting != it));
            endpoints.sort_by_key(|it| self.tried.iter().filter(|tried| *tried == it).count());
            endpoints
        };
        let failure = match self.cluster.connect_seed(&candidates).await {
            Ok(link) => return Ok(link),
            Err(failure) => failure,
        };
        // A different node may be serving the same address by now.
        if let Some(endpoint) = self.rejected_by.clone()
            && self.retries.try_reconnect()
            && let Ok(link) = self.cluster.connect_seed(&|| vec![endpoint.clone()]).await
        {
            return Ok(link);
        }
        Err(failure)
    }

    /// Waits until `link` has a free stream. Returns `None` if the link fails or too little time is
    /// left. A request that waited in the transport instead would use up its budget and its write
    /// window there, and would have an unknown outcome even if it was never sent.
    async fn wait_for_permit<'l>(&self, link: &'l Link) -> Option<SemaphorePermit<'l>> {
        if let Ok(permit) = link.permits.try_acquire() {
            return Some(permit);
        }
        let (had_failed, interval) = (link.is_failed(), self.probe_interval());
        tokio::select! {
            biased;
            () = sleep_until(self.latest_start()) => None,
            permit = link.permits.acquire() => {
                permit.ok().filter(|_| had_failed || !link.is_failed())
            }
            () = link.wait_until_frozen(interval), if self.persists || link.is_routed() => None,
        }
    }

    /// Returns the time after which a delayed attempt is no longer started. An attempt that is
    /// likely to time out would turn a known outcome into an unknown one.
    fn latest_start(&self) -> Instant {
        self.deadline - (self.call.timeout / 10).min(PROBE_INTERVAL_MAX)
    }

    fn probe_interval(&self) -> Duration {
        (self.call.timeout / 8).clamp(PROBE_INTERVAL_MIN, PROBE_INTERVAL_MAX)
    }

    /// Makes an attempt on a node that has not reported a supported protocol level. A call
    /// without effects does not wait a round trip for the check.
    async fn attempt_with_level_check<T>(
        &self,
        link: &Arc<Link>,
        start: StartAttempt<'_, T>,
    ) -> Result<T, Status> {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        let limit = self.cluster.config().dialer.timeout.min(remaining / 2);
        let (check, attempt) = (check_level(link.client(), limit), self.attempt(link, start));
        // Other unary calls with this policy include idempotent admin actions, such as a drain.
        if self.call.policy == RetryPolicy::Read && (self.accesses_keys || self.log.is_none()) {
            let (checked, reply) = tokio::join!(biased; check, attempt);
            return checked.and(reply);
        }
        check.await?;
        attempt.await
    }

    async fn attempt<T>(&self, link: &Arc<Link>, start: StartAttempt<'_, T>) -> Result<T, Status> {
        let may_repeat = self.call.policy != RetryPolicy::Once;
        let mut budget = self.deadline.saturating_duration_since(Instant::now());
        // A node that is cut off from its peers must leave time for another node.
        if self.persists && may_repeat && self.failures == 0 {
            budget /= 2;
        }
        let (is_retry, context) = (self.retries.is_in_doubt(), self.context.clone());
        let (attempt, started) = (Attempt { budget, is_retry, context }, Instant::now());
        let reply = timeout_at(self.deadline, start(link, &attempt));
        // Only a unary call has a log.
        let is_hedged = self.persists
            && self.log.is_some()
            && matches!(
                self.call,
                Call { policy: RetryPolicy::Read, route: Route::Key { .. }, .. }
            );
        let interval = self.probe_interval();
        let frozen = async {
            link.wait_until_frozen(interval).await;
            // Other calls now avoid the node, but this call needs the node's response.
            if matches!(self.call.policy, RetryPolicy::Once | RetryPolicy::OrderedWrite) {
                std::future::pending::<()>().await;
            }
        };
        let reply = tokio::select! {
            biased;
            reply = reply => reply.unwrap_or_else(|_| Err(timed_out())),
            Some(reply) = self.hedge(link, &attempt, start), if is_hedged => return Ok(reply),
            () = frozen, if self.persists || link.is_routed() => {
                Err(Status::unavailable(format!("{} stopped responding", link.endpoint())))
            }
        };
        if reply.is_ok() {
            link.record_response();
            if is_hedged {
                self.cluster.0.hedges.record(started.elapsed());
            }
        }
        reply
    }

    /// Repeats a slow get on another replica than `first`, if the budget allows it.
    async fn hedge<T>(
        &self,
        first: &Link,
        attempt: &Attempt,
        start: StartAttempt<'_, T>,
    ) -> Option<T> {
        let hedges = &self.cluster.0.hedges;
        sleep(hedges.delay()).await;
        let tried = [first.endpoint().to_owned()];
        let link = Box::pin(self.cluster.select_replica(self.call.route, &tried)).await?;
        let reply = hedges.try_spend().then(|| start(&link, attempt))?;
        reply.await.ok().inspect(|_| link.record_response())
    }

    /// Records a failed attempt, and returns whether the call may continue.
    fn record_failure(&mut self, link: &Link, status: &Status) -> bool {
        let ((fault, is_unknown), endpoint) = (classify(status), link.endpoint().to_owned());
        let detail = proto::error::detail(status);
        if let Some(detail) = &detail {
            link.record_response();
            if detail.outcome() == Outcome::Unknown && !detail.request_id.is_empty() {
                self.context.get_or_insert_with(|| detail.context.clone());
            }
        }
        self.retry_after = detail.as_ref().and_then(retry_after);
        if let Some(delay) = self.retry_after {
            // The node is healthy. Another replica is a better choice only if a batch has used up this
            // node's share for a long time.
            if delay > self.call.timeout / 4 {
                self.tried.push(endpoint);
            }
            self.rejected_by = None;
            return true;
        }
        if let Some(log) = self.log {
            if is_unknown {
                log.record_unknown_outcome(detail.as_ref());
            }
            if detail.as_ref().is_some_and(is_expired) {
                log.widen();
                self.rejected_by = None;
                self.tried.push(endpoint);
                return self.retries.record_expiry(is_unknown);
            }
        }
        let is_unusable = match fault {
            Fault::Lost | Fault::Rejecting(_) => true,
            // With a short timeout, the call ends before a probe can detect a frozen node.
            Fault::TimedOut => {
                (self.persists || link.is_routed()) && link.idle_time() >= self.call.timeout / 2
            }
            Fault::Transient => self.persists && !link.is_routed() && link.age() > SEED_AGE_MIN,
            Fault::Outdated | Fault::Permanent => false,
        };
        if is_unusable {
            link.mark_failed();
        }
        if fault != Fault::Permanent {
            self.cluster.refresh_if_older(REFRESH_INTERVAL_MIN);
        }
        self.rejected_by = None;
        if let Fault::Rejecting(state) = fault
            && !link.is_routed()
        {
            self.rejecting.retain(|(other, _)| *other != endpoint);
            self.rejecting.push((endpoint.clone(), state.to_owned()));
            if self.rejection.as_ref().is_none_or(|it| rank_rejection(it) < rank_rejection(status))
            {
                self.rejection = Some(status.clone());
            }
            self.rejected_by = Some(endpoint.clone());
        }
        self.tried.push(endpoint);
        let decision = self.retries.record(fault, is_unknown, link.is_routed());
        self.skips_replicas |= decision == Decision::Seed;
        decision != Decision::Fail
    }

    /// Returns the error for a call that found no further node to try.
    fn explain_unreachable(&mut self, failure: ConnectFailure) -> Cause {
        let rejection = self.rejection.take().filter(|_| self.rejected_by.take().is_some());
        if self.persists || rejection.is_none() {
            // The nodes may have recovered by the next pass.
            self.rejecting.clear();
        } else {
            self.rejecting.extend(failure.nodes.tried.iter().cloned());
        }
        rejection.map_or(Cause::Unreachable(failure), Cause::Status)
    }

    /// Pauses before the next attempt. Returns false if too little time is left for one.
    async fn back_off(&mut self) -> bool {
        self.failures += 1;
        let pause = match self.retry_after.take() {
            Some(delay) => throttled_backoff(delay, crate::random::number()),
            None if self.persists => backoff(self.failures, crate::random::number()),
            None => return Instant::now() < self.deadline,
        };
        if Instant::now() + pause >= self.latest_start() {
            return false;
        }
        sleep(pause).await;
        true
    }
}

/// Returns the time at which `timeout` elapses. A timeout of more than a year counts as a year.
fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(Duration::from_secs(365 * 86_400))
}

fn item_error(item: &mut PutOutcome) -> Option<&mut ErrorDetail> {
    match &mut item.outcome {
        Some(put_outcome::Outcome::Failed(detail)) => Some(detail),
        _ => None,
    }
}

fn timed_out() -> Status {
    Status::deadline_exceeded("request timed out")
}

/// Ranks a node's reason for rejecting requests, so that the reported error does not depend on the
/// order of the nodes. A draining node ranks highest because it may recover soon.
fn rank_rejection(status: &Status) -> u8 {
    match proto::error::detail(status).map(|detail| detail.code()) {
        Some(ErrorCode::Draining) => 2,
        Some(ErrorCode::Removed) => 1,
        _ => 0,
    }
}
