//! One client's watch. A watcher reads only when its caller requests the next reply, so a slow client
//! skips intermediate states instead of accumulating a backlog.

use super::hub::{POLL_INTERVAL, WatchHub};
use super::read::{Reading, Source};
use super::topic::{Resources, Signal, Topic, TopicState};
use bytes::Bytes;
use kvd_cluster::node::{Cluster, Locality};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::watch::cursor::Progress;
use kvd_core::watch::group::{Delivery, Plan, ReadOrder};
use kvd_core::watch::{KeyState, StateHash, Target};
use kvd_net::errors::{self, Failure};
use kvd_runtime::{backoff, clock};
use proto::v1::{WatchReply, WatchRequest};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, watch};

/// The maximum number of retries, and the time after which no retry starts. Retries hide the failure
/// of a replica or a layout change during a read.
const RETRIES_MAX: u32 = 5;
const RETRY_PERIOD: Duration = Duration::from_secs(3);

/// The longest wait for an expiry. The wall clock can jump while the monotonic timer runs.
const EXPIRY_WAIT_MAX: Duration = Duration::from_secs(60);

/// An open watch. It counts toward the node's watcher limit until it is dropped.
pub struct Watcher {
    hub: Arc<WatchHub>,
    topic: Arc<Topic>,
    signal: watch::Receiver<Signal>,
    progress: Progress,
    without_values: bool,
    /// Whether the client has a state that a snapshot would replace.
    has_state: bool,
    /// Whether [`Self::read`] has been called.
    has_started: bool,
    /// Whether the first read may omit changes whose notifications are still in flight.
    relies_on_notifications: bool,
    has_next_step: bool,
    /// Whether the last step discarded a listing in order to request the change lists again.
    has_retried_lists: bool,
    /// The time at which a delivered value expires, in Unix milliseconds.
    expiry_ms: Option<u64>,
    /// The permit that a group watcher needs while its progress is not compact.
    view_permit: Option<OwnedSemaphorePermit>,
    _permit: OwnedSemaphorePermit,
}

impl Watcher {
    /// Validates a request and opens its watch.
    pub fn open(hub: &Arc<WatchHub>, request: WatchRequest) -> Result<Self, Failure> {
        let node = &hub.resources.node;
        node.admission.check_accepting()?;
        node.fence().check()?;
        let cluster = node.cluster()?;
        let source = resolve_source(&cluster, &request)?;
        let (permit, progress) =
            (hub.admit()?, Progress::open(&cluster.sealer, &source.target, &request.cursor));
        let topic = hub.join(source);
        Ok(Self {
            hub: Arc::clone(hub),
            signal: topic.signal.subscribe(),
            topic,
            progress,
            without_values: request.without_values,
            has_state: !request.cursor.is_empty(),
            has_started: false,
            relies_on_notifications: false,
            has_next_step: false,
            has_retried_lists: false,
            expiry_ms: None,
            view_permit: None,
            _permit: permit,
        })
    }

    /// Lets the first read skip querying the replicas if the topic can continue from the cursor. The
    /// caller must be able to wait, because a recent change may only be returned by a later read.
    pub fn rely_on_notifications(&mut self) {
        self.relies_on_notifications = true;
    }

    /// Returns the next reply, or `None` if the client is up to date. The watcher must be dropped if
    /// this future is cancelled or fails.
    pub async fn read(&mut self) -> Result<Option<WatchReply>, Failure> {
        if !std::mem::replace(&mut self.has_started, true) {
            let is_resumed =
                self.relies_on_notifications && self.topic.try_resume(&self.progress).await;
            if !is_resumed {
                // A cached result may be older than a state that the client has already seen.
                self.topic.refresh(false);
            }
        }
        let (mut retries, mut first_failure) = (0, None);
        loop {
            self.hub.resources.node.admission.check_accepting()?;
            self.hub.resources.node.fence().check()?;
            self.follow_truncation()?;
            match self.step().await {
                Ok(None) if self.has_next_step => (retries, first_failure) = (0, None),
                Ok(reply) => return Ok(reply),
                Err(failure) => {
                    let failing_for = first_failure.get_or_insert_with(clock::now).elapsed();
                    if retries == RETRIES_MAX || failing_for >= RETRY_PERIOD {
                        return Err(failure);
                    }
                    tokio::time::sleep(backoff::WATCH_READ.delay(retries)).await;
                    self.topic.refresh(false);
                    retries += 1;
                }
            }
        }
    }

    /// Waits until [`Self::read`] may return a reply or an error. This future can be cancelled.
    pub async fn wait(&mut self) {
        if self.has_next_step {
            return;
        }
        let until_expiry =
            |at_ms: u64| Duration::from_millis(at_ms.saturating_sub(clock::now_ms()));
        let expiry = self.expiry_ms.map(|at_ms| until_expiry(at_ms).min(EXPIRY_WAIT_MAX));
        let must_poll = matches!(&self.progress, Progress::Group(watch) if !watch.is_anchored());
        // The topic owns the sender, so waiting for a change cannot fail.
        let Some(limit) = expiry.into_iter().chain(must_poll.then_some(POLL_INTERVAL)).min() else {
            let _ = self.signal.changed().await;
            return;
        };
        if tokio::time::timeout(limit, self.signal.changed()).await.is_err() && must_poll {
            self.topic.refresh(true);
        }
    }

    /// Returns a reply without items that carries the current cursor.
    pub fn empty_reply(&self) -> Result<WatchReply, Failure> {
        let cluster = self.hub.resources.node.cluster()?;
        Ok(WatchReply {
            cursor: self.progress.seal(&cluster.sealer, &self.topic.source.target),
            more: matches!(&self.progress, Progress::Group(watch) if watch.owes_reply()),
            ..WatchReply::default()
        })
    }

    /// Returns the name of the watched keyspace.
    pub fn keyspace(&self) -> &str {
        &self.topic.source.keyspace
    }

    /// Starts again with a snapshot if the keyspace was truncated. Fails if it was deleted.
    fn follow_truncation(&mut self) -> Result<(), Failure> {
        let (cluster, source) = (self.hub.resources.node.cluster()?, &self.topic.source);
        if source.check_keyspace(&cluster).is_ok() {
            return Ok(());
        }
        let Source { target, keyspace, consistency, region } = source.clone();
        let mut request = WatchRequest { keyspace, consistency, region, ..WatchRequest::default() };
        *if target.is_group { &mut request.prefix } else { &mut request.key } =
            target.key.bytes().clone();
        let source = resolve_source(&cluster, &request)?;
        self.progress = Progress::open(&cluster.sealer, &source.target, &[]);
        self.topic = self.hub.join(source);
        self.topic.refresh(false);
        self.signal = self.topic.signal.subscribe();
        Ok(())
    }

    /// Compacts the progress of a group watch, unless it is large and a permit is available for it.
    fn limit_memory(&mut self) {
        let Progress::Group(watch) = &mut self.progress else { return };
        if watch.is_compact() {
            self.view_permit = None;
        } else if self.view_permit.is_none() {
            self.view_permit = Arc::clone(&self.hub.resources.full_views).try_acquire_owned().ok();
        }
        if self.view_permit.is_none() {
            watch.compact();
        }
    }

    /// Reads at most one page, and returns the reply for it, if any.
    async fn step(&mut self) -> Result<Option<WatchReply>, Failure> {
        let generation = self.signal.borrow_and_update().generation;
        let (topic, resources) = (&self.topic, &self.hub.resources);
        let mut state = topic.state.lock().await;
        topic.synchronize(resources, &mut state, generation).await?;
        let outcome =
            advance(&mut self.progress, &mut self.has_retried_lists, topic, resources, &mut state)
                .await;
        state.failure = outcome.as_ref().err().cloned();
        drop(state);
        let (delivery, readings) = outcome?;
        self.limit_memory();
        self.has_next_step = delivery.has_next_step;
        self.expiry_ms = match &self.progress {
            Progress::Key(_) => readings.first().and_then(|it| it.state.expires_at_ms),
            Progress::Group(watch) => watch.next_expiry_ms(),
        };
        if !delivery.must_reply {
            return Ok(None);
        }
        if std::mem::replace(&mut self.has_state, true) && delivery.is_reset {
            self.hub.resets.increment();
        }
        let mut items: Vec<_> =
            delivery.selected.iter().map(|at| readings[*at].item.clone()).collect();
        if self.without_values {
            items.iter_mut().flat_map(|it| &mut it.siblings).for_each(|it| it.value = Bytes::new());
        }
        Ok(Some(WatchReply { reset: delivery.is_reset, items, ..self.empty_reply()? }))
    }
}

/// Performs the next read of a watch, and records its result in `progress` if it succeeds.
async fn advance(
    progress: &mut Progress,
    has_retried: &mut bool,
    topic: &Topic,
    resources: &Resources,
    state: &mut TopicState,
) -> Result<(Delivery, Vec<Arc<Reading>>), Failure> {
    let watch = match progress {
        Progress::Group(watch) => watch,
        Progress::Key(delivered) => {
            let keys = BTreeMap::from([(topic.source.target.key.bytes().clone(), Vec::new())]);
            let readings = topic.read_keys(resources, state, &keys).await?;
            let hash = readings.first().map_or(StateHash::ABSENT, |it| it.state.hash);
            return Ok((Delivery::for_key(delivered.replace(hash), hash), readings));
        }
    };
    let (replicas, reports) = topic.collect_reports(resources, state, watch).await;
    let reported: Vec<Uid> = reports.iter().map(|(replica, _)| *replica).collect();
    // A failed read must not discard the anchored lists, because their replicas may return.
    let mut next = watch.clone();
    let order = match topic.source.target.key.keyspace().is_linearizable() {
        true => ReadOrder::Monotonic,
        false => ReadOrder::Unordered,
    };
    let outcome = match next.plan(&replicas, reports, order, clock::now_ms()) {
        Plan::Read(changed) => {
            let readings = topic.read_keys(resources, state, &changed.keys).await?;
            (next.apply_changes(changed, &collect_states(&readings)), readings)
        }
        Plan::List(after) => {
            let is_first = after.is_empty();
            let page = topic.list(resources, state, after).await?;
            let has_returned =
                |uid: &Uid| watch.position(*uid).is_some() && !reported.contains(uid);
            if is_first
                && page.covered.iter().any(has_returned)
                && !std::mem::replace(has_retried, true)
            {
                // A replica that did not report its changes is responding again.
                topic.refresh(false);
                return Ok((Delivery { has_next_step: true, ..Delivery::default() }, Vec::new()));
            }
            let (states, through) = (collect_states(&page.readings), page.through.clone());
            (
                next.apply_listing(&states, through, &page.covered, clock::now_ms()),
                page.readings.clone(),
            )
        }
    };
    (*watch, *has_retried) = (next, false);
    Ok(outcome)
}

fn collect_states(readings: &[Arc<Reading>]) -> Vec<&KeyState> {
    readings.iter().map(|reading| &reading.state).collect()
}

fn resolve_source(cluster: &Cluster, request: &WatchRequest) -> Result<Source, Failure> {
    let keyspace = cluster.keyspace(&request.keyspace)?;
    cluster.resolve_consistency(keyspace, Locality::new(request.consistency, &request.region))?;
    let is_group = request.key.is_empty();
    if is_group == request.prefix.is_empty() {
        let reason = "a watch requires either a key or the prefix of a key group, but not both";
        return Err(errors::invalid_argument("invalid watch target", reason));
    }
    // Copy the key, because it may share the buffer of a connection.
    let key = Bytes::copy_from_slice(if is_group { &request.prefix } else { &request.key });
    let key = Key::new(keyspace.id(), key);
    let group = key.as_ref().ok().and_then(Target::group_of);
    if is_group && group.is_none_or(|group| *group.key.bytes() != request.prefix) {
        return Err(errors::prefix_not_a_group(&request.prefix, keyspace));
    }
    Ok(Source {
        target: Target { key: key.map_err(|error| errors::invalid_key(&error))?, is_group },
        keyspace: keyspace.name.clone(),
        consistency: request.consistency,
        region: request.region.clone(),
    })
}
