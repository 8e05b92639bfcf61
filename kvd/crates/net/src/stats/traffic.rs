//! Bounded summaries of a node's client traffic: the busiest clients, the largest values, slow requests
//! and rejected Redis commands.

use crate::access::token::PresentedToken;
use crate::access::{Access, AuthMethod, Credentials};
use bytes::Bytes;
use kvd_core::admission::fair_queue::FlowId;
use kvd_core::health::heavy_hitters::HeavyHitters;
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use proto::v1::{ClientTraffic, LargeKey, RedisRejection, SlowRequest, TrafficReply};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;

/// The number of clients that a window tracks. A client counts once for each keyspace that it uses.
const CLIENTS_MAX: usize = 64;

/// The length of a window. Rates cover the current window and the previous one.
const WINDOW: Duration = Duration::from_secs(5);

/// The number of large values, of slow requests and of rejected commands that are kept.
const RECENT_MAX: usize = 16;

/// The time for which they are kept.
const RETENTION: Duration = Duration::from_secs(600);

/// How long the health summary reports a rejected Redis command or a slow transaction.
const REJECTION_NOTICE: Duration = Duration::from_secs(60);

/// The number of bytes that count as much as one request when clients are ranked.
pub const BYTES_PER_REQUEST: f64 = 4096.0;

/// The sender of a request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sender<'a> {
    pub credentials: Credentials<'a>,
    pub address: Option<IpAddr>,
}

/// The number, size and outcomes of some requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub requests: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    pub errors: u64,
    pub throttled: u64,
}

/// A request that has ended.
pub struct FinishedRequest<'a> {
    pub sender: Sender<'a>,
    /// Identifies the keyspace even if the request was rejected before its name was decoded.
    pub flow: FlowId,
    /// The keyspace's name, or empty if it is unknown.
    pub keyspace: &'a str,
    pub counts: Counts,
    pub largest: Option<&'a SizedKey>,
}

/// A key and the size of its value.
pub struct SizedKey {
    pub key: Bytes,
    pub bytes: u64,
}

/// The traffic summaries of one node.
#[derive(Debug, Default)]
pub struct TrafficTracker(Mutex<Summaries>);

#[derive(Debug, Default)]
struct Summaries {
    previous: Window,
    current: Window,
    throttled_at: Option<Instant>,
    /// Largest first.
    large: Vec<Recent<LargeKey>>,
    /// Newest first, like `rejections`.
    slow: Vec<Recent<SlowRequest>>,
    rejections: Vec<Recent<RedisRejection>>,
    /// The command that would have prevented the last slow Redis transaction.
    remedy: Option<Recent<String>>,
}

#[derive(Debug)]
struct Window {
    started_at: Instant,
    clients: HeavyHitters<ClientEntry>,
}

impl Default for Window {
    fn default() -> Self {
        Self { started_at: clock::now(), clients: HeavyHitters::new(CLIENTS_MAX) }
    }
}

#[derive(Debug)]
struct ClientEntry {
    id: u64,
    certificate: Option<String>,
    token: Option<PresentedToken>,
    address: Option<IpAddr>,
    keyspace: String,
    counts: Counts,
}

#[derive(Debug)]
struct Recent<T> {
    at: Instant,
    entry: T,
}

impl Sender<'_> {
    /// Returns the name of the sender's token or certificate, or otherwise its address.
    pub fn name(&self, access: &Access) -> String {
        match access.authenticate(self.credentials) {
            Ok(it) if it.method == AuthMethod::Token => format!("token:{}", it.name),
            Ok(it) => format!("cert:{}", it.name),
            Err(_) => self.format_address(),
        }
    }

    fn format_address(&self) -> String {
        self.address.map(|it| it.to_string()).unwrap_or_default()
    }

    /// Returns the same ID for all processes that share a credential.
    fn id(&self) -> u64 {
        let is_anonymous =
            self.credentials.token.is_none() && self.credentials.certificate.is_none();
        let mut hasher = DefaultHasher::new();
        (self.credentials, self.address.filter(|_| is_anonymous)).hash(&mut hasher);
        hasher.finish()
    }
}

impl TrafficTracker {
    /// Counts a request.
    pub fn record(&self, request: &FinishedRequest<'_>, now: Instant) {
        let FinishedRequest { sender, flow, keyspace, counts, largest } = *request;
        let id = sender.id() ^ flow.0;
        let weight = counts.requests as f64
            + (counts.bytes_in + counts.bytes_out) as f64 / BYTES_PER_REQUEST;
        let create = || ClientEntry {
            id,
            certificate: sender.credentials.certificate.map(str::to_owned),
            token: sender.credentials.token,
            address: sender.address,
            keyspace: String::new(),
            counts: Counts::default(),
        };
        let mut summaries = self.lock(now);
        let client = summaries.current.clients.add_weighted(weight, |it| it.id == id, create);
        if client.keyspace.is_empty() {
            client.keyspace.push_str(keyspace);
        }
        client.counts.requests += counts.requests;
        client.counts.bytes_in += counts.bytes_in;
        client.counts.bytes_out += counts.bytes_out;
        client.counts.errors += counts.errors;
        client.counts.throttled += counts.throttled;
        if counts.throttled > 0 {
            summaries.throttled_at = Some(now);
        }
        if let Some(largest) = largest {
            summaries.record_size(keyspace, largest, now);
        }
    }

    /// Records a slow request.
    pub fn record_slow(&self, entry: SlowRequest) {
        let at = clock::now();
        let slow = &mut self.lock(at).slow;
        slow.insert(0, Recent { at, entry });
        slow.truncate(RECENT_MAX);
    }

    /// Records a rejected Redis command.
    pub fn record_rejection(&self, mut entry: RedisRejection) {
        let (at, reason) = (clock::now(), classify_rejection(&entry));
        let rejections = &mut self.lock(at).rejections;
        let earlier =
            rejections.extract_if(.., |it| classify_rejection(&it.entry) == reason).next();
        entry.count = 1 + earlier.map_or(0, |it| it.entry.count);
        rejections.insert(0, Recent { at, entry });
        rejections.truncate(RECENT_MAX);
    }

    /// Records a slow Redis transaction, and the command that would have prevented it.
    pub fn record_slow_transaction(&self, entry: SlowRequest, remedy: String) {
        self.record_slow(entry);
        let at = clock::now();
        self.lock(at).remedy = Some(Recent { at, entry: remedy });
    }

    /// Returns the command that would have prevented a recent slow transaction, if there was one.
    pub fn slow_transaction_remedy(&self) -> Option<String> {
        let summaries = self.lock(clock::now());
        let remedy = summaries.remedy.as_ref().filter(|it| it.at.elapsed() < REJECTION_NOTICE)?;
        Some(remedy.entry.clone())
    }

    /// Returns whether a request was recently throttled.
    pub fn is_throttling(&self) -> bool {
        self.lock(clock::now()).throttled_at.is_some_and(|at| at.elapsed() < WINDOW)
    }

    /// Returns whether a Redis command was recently rejected.
    pub fn is_rejecting_commands(&self) -> bool {
        self.lock(clock::now())
            .rejections
            .first()
            .is_some_and(|it| it.at.elapsed() < REJECTION_NOTICE)
    }

    /// Returns the summaries. A client can have several entries, whose rates add up.
    pub fn report(&self, access: &Access) -> TrafficReply {
        let now = clock::now();
        let Summaries { previous, current, large, slow, rejections, .. } = &*self.lock(now);
        let seconds = (now - previous.started_at).as_secs_f64().max(1.0);
        let clients =
            [previous, current].into_iter().flat_map(|it| it.clients.items_above_share(0.0));
        let ago_ms = |at: Instant| (now - at).as_millis() as u64;
        TrafficReply {
            clients: clients.map(|it| it.name.to_wire(access, seconds)).collect(),
            large_keys: large.iter().map(|it| it.entry.clone()).collect(),
            slow_requests: slow
                .iter()
                .map(|it| SlowRequest { ago_ms: ago_ms(it.at), ..it.entry.clone() })
                .collect(),
            redis_rejections: rejections
                .iter()
                .map(|it| RedisRejection { ago_ms: ago_ms(it.at), ..it.entry.clone() })
                .collect(),
            ..TrafficReply::default()
        }
    }

    fn lock(&self, now: Instant) -> MutexGuard<'_, Summaries> {
        let mut summaries = self.0.lock();
        while now >= summaries.current.started_at + WINDOW {
            summaries.start_window(now);
        }
        summaries
    }
}

/// Returns the database and the reason of a rejection. Sizes, and the keys in transient errors, are
/// omitted, so that one frequent reason cannot displace all others.
pub fn classify_rejection(rejection: &RedisRejection) -> (u32, String) {
    let RedisRejection { database, message, .. } = rejection;
    let reason = match message.split_once(' ') {
        Some((code @ ("TRYAGAIN" | "OUTCOMEUNKNOWN"), _)) => code,
        Some(("PARTIAL", cause)) => cause.split(':').next().unwrap_or(cause),
        _ => message,
    };
    (*database, reason.replace(|it: char| it.is_ascii_digit(), ""))
}

impl Summaries {
    fn start_window(&mut self, now: Instant) {
        let started_at = (self.current.started_at + WINDOW).max(now - WINDOW);
        self.previous =
            std::mem::replace(&mut self.current, Window { started_at, ..Window::default() });
        self.large.retain(|it| now - it.at < RETENTION);
        self.slow.retain(|it| now - it.at < RETENTION);
        self.rejections.retain(|it| now - it.at < RETENTION);
    }

    fn record_size(&mut self, keyspace: &str, SizedKey { key, bytes }: &SizedKey, at: Instant) {
        if *bytes <= self.large.get(RECENT_MAX - 1).map_or(0, |it| it.entry.bytes) {
            return;
        }
        match self.large.iter_mut().find(|it| it.entry.key == key && it.entry.keyspace == keyspace)
        {
            Some(same) if same.entry.bytes > *bytes => return,
            Some(same) => (same.at, same.entry.bytes) = (at, *bytes),
            None => {
                // A slice would keep the whole request in memory.
                let entry = LargeKey {
                    keyspace: keyspace.into(),
                    key: Bytes::copy_from_slice(key),
                    bytes: *bytes,
                };
                self.large.push(Recent { at, entry });
            }
        }
        self.large.sort_unstable_by_key(|it| std::cmp::Reverse(it.entry.bytes));
        self.large.truncate(RECENT_MAX);
    }
}

impl ClientEntry {
    fn to_wire(&self, access: &Access, seconds: f64) -> ClientTraffic {
        let sender = Sender {
            credentials: Credentials {
                certificate: self.certificate.as_deref(),
                token: self.token,
            },
            address: self.address,
        };
        let rate = |count: u64| count as f64 / seconds;
        ClientTraffic {
            client: sender.name(access),
            address: sender.format_address(),
            keyspace: self.keyspace.clone(),
            requests_per_second: rate(self.counts.requests),
            bytes_in_per_second: rate(self.counts.bytes_in),
            bytes_out_per_second: rate(self.counts.bytes_out),
            errors_per_second: rate(self.counts.errors),
            throttled_per_second: rate(self.counts.throttled),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn summaries_are_bounded_find_a_heavy_client_and_expire() {
        let tracker = TrafficTracker::default();
        for number in 1..=20_000_u32 {
            let address = if number % 10 == 0 { 0 } else { number };
            let sender =
                Sender { address: Some(address.to_be_bytes().into()), ..Sender::default() };
            let largest = SizedKey { key: number.to_string().into(), bytes: number.into() };
            let counts = Counts { requests: 1, ..Counts::default() };
            tracker.record(
                &FinishedRequest {
                    sender,
                    flow: FlowId(0),
                    keyspace: "k",
                    counts,
                    largest: Some(&largest),
                },
                clock::now(),
            );
            tracker.record_slow(SlowRequest::default());
            tracker.record_rejection(RedisRejection { database: number, ..Default::default() });
        }
        tokio::time::advance(Duration::from_secs(8)).await;
        let report = tracker.report(&Access::default());
        assert_eq!(
            (&report.clients[0].client[..], report.clients[0].requests_per_second),
            ("0.0.0.0", 250.0)
        );
        assert_eq!((report.clients.len(), report.large_keys[0].bytes), (CLIENTS_MAX, 20_000));
        assert_eq!(
            [report.large_keys.len(), report.slow_requests.len(), report.redis_rejections.len()],
            [RECENT_MAX; 3]
        );
        tokio::time::advance(RETENTION).await;
        assert_eq!(tracker.report(&Access::default()), TrafficReply::default());
    }
}
