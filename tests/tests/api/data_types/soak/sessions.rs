//! A session store workload with sliding expiry. Each response is checked as soon as it is
//! received.

use super::client::{Client, RequestRecord};
use crate::api::data_types::fixture::{KeyHandle, run_concurrently, ttl_header};
use std::ops::RangeInclusive;
use tests::process::Cluster;
use tests::rng::Rng;

const TTL: &str = "1500ms";
const TTL_MS: u64 = 1500;

/// The state of one client in the session store workload: its statistics and the sessions it has
/// deleted.
#[derive(Default)]
pub(super) struct SessionStore {
    sessions: usize,
    touches: usize,
    /// The number of reads that found a session after its original expiry time, because a touch had
    /// extended it.
    extended_reads: usize,
    expired: usize,
    /// The number of sessions that were abandoned because the outcome of a write was unknown.
    abandoned: usize,
    signed_out: Vec<String>,
}

/// The expected state of a session.
#[derive(Debug)]
struct Session {
    path: String,
    value: String,
    context: String,
    /// The range in which the session's expiry time must lie.
    expiry_ms: RangeInclusive<u64>,
    /// The latest possible expiry time of the value if it had never been touched.
    untouched_expiry_ms: u64,
    /// The earliest expiry time requested by a touch with an unknown outcome. Such a touch may
    /// still take effect later.
    indeterminate_expiry_ms: Option<u64>,
}

pub(super) fn run_workload(client: &Client, keyspace: &str, mut rng: Rng) -> SessionStore {
    let mut store = SessionStore::default();
    while !client.is_stopped() {
        store.sessions += 1;
        store.run_session(client, keyspace, &mut rng);
        // The most recent sessions would not have expired yet if their deletion were lost.
        for name in store.signed_out.iter().rev().take(2) {
            let path = format!("{keyspace}/{name}");
            for (method, headers) in [("PATCH", &[ttl_header(TTL)][..]), ("GET", &[])] {
                let late = client.send(method, &path, headers, "");
                assert!(
                    matches!(late.status(), None | Some(404)),
                    "{path} was resurrected: {late:?}"
                );
            }
        }
    }
    store
}

impl SessionStore {
    fn run_session(&mut self, client: &Client, keyspace: &str, rng: &mut Rng) {
        let name = format!("session-{}", self.sessions);
        let path = format!("{keyspace}/{name}");
        let touch = || client.send("PATCH", &path, &[ttl_header(TTL)], "");
        let put = |value: &str, context: &str| {
            client.send("PUT", &path, &[ttl_header(TTL), ("kvd-context", context)], value)
        };
        let sign_in = put("0", "kvc1.");
        let Some(mut session) = Session::from_put(&path, "0", &sign_in) else {
            self.abandoned += 1;
            return;
        };
        // Some sessions only read and touch, and so outlive their first TTL.
        let (steps, put_percent) =
            if rng.percent_chance(10) { (50, 0) } else { (rng.below(8), 40) };
        for step in 1..=steps {
            if rng.percent_chance(put_percent) {
                let value = step.to_string();
                let (touched, update) = run_concurrently(touch, || put(&value, &session.context));
                if update.reply.is_none() || update.is_in_doubt {
                    self.abandoned += 1;
                    return;
                }
                let earliest_ms = *session.expiry_ms.start();
                session = Session::from_put(&path, &value, &update).unwrap();
                session.record_racing_touch(&touched, earliest_ms);
            } else {
                let (one, other) = run_concurrently(touch, touch);
                self.touches += session.record_touches(&[one, other]);
            }
            if !self.read_and_check(client, &mut session) {
                return;
            }
        }
        if rng.percent_chance(15) {
            while !client.is_stopped() && self.read_and_check(client, &mut session) {}
            return;
        }
        let context = [("kvd-context", &session.context[..])];
        let headers = if rng.percent_chance(50) { &context[..] } else { &[] };
        let (touched, delete) =
            run_concurrently(touch, || client.send("DELETE", &path, headers, ""));
        assert!(matches!(touched.status(), None | Some(204 | 404)), "{path}: {touched:?}");
        match delete.reply {
            Some(reply) => {
                reply.expect_status(204);
                self.signed_out.push(name);
            }
            None => self.abandoned += 1,
        }
    }

    /// Reads the session and checks the response. Returns false if the session has expired.
    fn read_and_check(&mut self, client: &Client, session: &mut Session) -> bool {
        let get = client.send("GET", &session.path, &[], "");
        let Some(reply) = &get.reply else { return true };
        if reply.status() == 404 {
            assert!(get.completed_ms >= *session.expiry_ms.start(), "lost {session:?}: {get:?}");
            self.expired += 1;
            return false;
        }
        assert_eq!(reply.values(), [&session.value[..]], "{session:?}");
        let expiry_ms = reply.expiry_ms().unwrap();
        let is_possible = session.expiry_ms.contains(&expiry_ms)
            && (get.sent_ms..=get.completed_ms + TTL_MS).contains(&expiry_ms);
        assert!(is_possible, "unexpected expiry time for {session:?}: {get:?}");
        self.extended_reads += usize::from(get.sent_ms > session.untouched_expiry_ms);
        true
    }

    /// Checks, after the cluster has recovered, that no deleted session was resurrected and that at
    /// least one touch succeeded. Returns a summary of the workload.
    pub(super) fn check_after_healing(&self, cluster: &Cluster, keyspace: &str) -> String {
        for name in &self.signed_out {
            KeyHandle::new(cluster, keyspace, name).get_from_all_replicas(0).expect_status(404);
        }
        let Self { sessions, touches, extended_reads, expired, abandoned, signed_out } = self;
        let summary = format!(
            "{sessions} sessions ({} signed out, {expired} expired, {abandoned} abandoned), \
             {touches} touches, {extended_reads} reads after the original expiry",
            signed_out.len()
        );
        assert!(*touches > 0, "no touch succeeded in {keyspace}: {summary}");
        summary
    }
}

impl Session {
    /// Returns the session's state after a put, or `None` if the outcome is unknown or the put may
    /// have been stored twice.
    fn from_put(path: &str, value: &str, put: &RequestRecord) -> Option<Self> {
        let reply = put.reply.as_ref().filter(|_| !put.is_in_doubt)?;
        assert_eq!(reply.status(), 204, "{path}: {put:?}");
        Some(Self {
            path: path.into(),
            value: value.into(),
            context: reply.context().1.into(),
            expiry_ms: put.sent_ms + TTL_MS..=put.completed_ms + TTL_MS,
            untouched_expiry_ms: put.completed_ms + TTL_MS,
            indeterminate_expiry_ms: None,
        })
    }

    /// Updates the expected expiry after concurrent touches, any one of which may win. Returns the
    /// number of acknowledged touches.
    fn record_touches(&mut self, touches: &[RequestRecord]) -> usize {
        let acknowledged = || touches.iter().filter(|touch| touch.status() == Some(204));
        touches.iter().for_each(|touch| self.check_touch(touch, *self.expiry_ms.start()));
        if let Some(first_ms) = acknowledged().map(|touch| touch.sent_ms + TTL_MS).min() {
            let earliest_ms = first_ms.min(self.indeterminate_expiry_ms.unwrap_or(u64::MAX));
            self.expiry_ms = earliest_ms..=*self.expiry_ms.end();
        }
        touches.iter().for_each(|touch| self.widen_expiry_range(touch));
        acknowledged().count()
    }

    /// Updates the expected expiry after a touch that raced with a put. The touch may have applied
    /// to either the new value or the replaced one.
    fn record_racing_touch(&mut self, touch: &RequestRecord, replaced_expiry_ms: u64) {
        self.check_touch(touch, replaced_expiry_ms);
        self.widen_expiry_range(touch);
    }

    fn check_touch(&self, touch: &RequestRecord, earliest_expiry_ms: u64) {
        let is_right = match touch.status() {
            None | Some(204) => true,
            Some(404) => touch.completed_ms >= earliest_expiry_ms,
            Some(_) => false,
        };
        assert!(is_right, "unexpected response to a touch of {self:?}: {touch:?}");
    }

    /// Widens the session's range of possible expiry times to include any expiry time that `touch`
    /// may have set.
    fn widen_expiry_range(&mut self, touch: &RequestRecord) {
        let (earliest_ms, mut latest_ms) = (touch.sent_ms + TTL_MS, touch.completed_ms + TTL_MS);
        if touch.is_in_doubt {
            self.indeterminate_expiry_ms.get_or_insert(earliest_ms);
            latest_ms = u64::MAX;
        } else if touch.status() != Some(204) {
            return;
        }
        let (start, end) = self.expiry_ms.clone().into_inner();
        self.expiry_ms = start.min(earliest_ms)..=end.max(latest_ms);
    }
}
