//! Workloads that simulate counters and user sessions in siblings keyspaces and LWW keyspaces. The
//! results are checked after the cluster has recovered from all faults.

use super::{Client, RequestRecord, parse_counter_value, response_status};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::Scope;
use std::time::Duration;
use tests::http::HttpResponse;
use tests::process::to_string_lossy;

/// The keyspaces under test: a siblings keyspace with sloppy quorums, a siblings keyspace with
/// strict quorums, and an LWW keyspace.
const KEYSPACES: [&str; 3] = ["default", "strict", "newest"];

/// The documented maximum length, in characters, of the causal context for a key with a single
/// value.
const CONTEXT_CHARS_MAX: usize = 512;

/// The delay before each request. The delay limits the request rate and is not used for
/// synchronization.
const THINK_TIME: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Workload {
    /// The index of the simulated user session that is currently being written and having its TTL
    /// refreshed.
    current_session: AtomicUsize,
    /// The key path and expected final value of each simulated user session. A session is omitted
    /// if any write to it had an unknown outcome.
    sessions: Mutex<Vec<(String, Option<String>)>>,
    counters: [Counter; 2],
    touches: AtomicUsize,
}

#[derive(Default)]
struct Counter {
    acknowledged: AtomicUsize,
    /// The number of attempts with an unknown outcome. Attempts are counted instead of requests,
    /// because an increment that is retried on another replica may be applied twice.
    unknown: AtomicUsize,
}

fn session_path(number: usize) -> String {
    format!("{}/session-{number}?", KEYSPACES[number % KEYSPACES.len()])
}

/// Sends a request after `THINK_TIME`. Returns `None` without sending it if the run has ended.
fn send_unless_stopped(
    client: &mut Client,
    method: &str,
    path: &str,
    header: Option<(&str, &str)>,
    body: &str,
) -> Option<RequestRecord> {
    std::thread::sleep(THINK_TIME);
    let is_over = client.shared.is_stopped.load(Ordering::Relaxed);
    (!is_over).then(|| client.send_with_retries(method, path, header, body))
}

fn extract_and_check_context(answer: &HttpResponse) -> &str {
    let context = answer.header("kvd-context");
    assert!(context.len() < CONTEXT_CHARS_MAX, "the context is too long: {answer:?}");
    context
}

impl Workload {
    pub(super) fn spawn<'scope, 'a: 'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        mut client: impl FnMut() -> Client<'a>,
    ) {
        for index in [0, 0, 1, 1] {
            let client = client();
            scope.spawn(move || self.run_increment_loop(client, index));
        }
        let (writer, touchers) = (client(), [client(), client()]);
        scope.spawn(move || self.write_sessions(writer));
        touchers
            .into_iter()
            .for_each(|client| _ = scope.spawn(move || self.run_touch_loop(client)));
    }

    fn run_increment_loop(&self, mut client: Client, index: usize) {
        let (counter, path) = (&self.counters[index], format!("{}/total?add=1&", KEYSPACES[index]));
        while let Some(add) = send_unless_stopped(&mut client, "POST", &path, None, "") {
            assert!(
                matches!(response_status(&add), None | Some(200)),
                "{path}: {:?}",
                add.response
            );
            counter.acknowledged.fetch_add(add.response.iter().len(), Ordering::Relaxed);
            counter.unknown.fetch_add(add.unknown_attempts, Ordering::Relaxed);
        }
    }

    /// Sends touch requests in a loop until the test run ends. Each request refreshes the TTL of
    /// the current user session, the previous user session or a counter.
    fn run_touch_loop(&self, mut client: Client) {
        loop {
            let current = self.current_session.load(Ordering::Relaxed);
            let path = match client.rng.below(8) {
                index @ (0 | 1) => format!("{}/total?", KEYSPACES[index]),
                2 => session_path(current.saturating_sub(1)),
                _ => session_path(current),
            };
            let ttl = Some(("kvd-ttl", "1h"));
            let Some(touch) = send_unless_stopped(&mut client, "PATCH", &path, ttl, "") else {
                return;
            };
            // A put that was retried can leave two values.
            let may_conflict = path.contains("session") && !path.starts_with("newest");
            match response_status(&touch) {
                Some(204) => _ = self.touches.fetch_add(1, Ordering::Relaxed),
                Some(409) if may_conflict => {}
                None | Some(404) => {}
                Some(_) => panic!("{path}: {:?}", touch.response),
            }
        }
    }

    /// Writes simulated user sessions. Each session is a series of puts to one key, where each put
    /// sends the causal context returned by the previous put. About half of the sessions are then
    /// deleted, either individually or in a batch.
    fn write_sessions(&self, mut client: Client) {
        'sessions: loop {
            let path = session_path(self.current_session.fetch_add(1, Ordering::Relaxed) + 1);
            let puts = if client.rng.percent_chance(10) { 40 } else { 1 + client.rng.below(4) };
            let values = (0..puts).map(|put| Some(put.to_string()));
            let writes = values.chain(client.rng.percent_chance(50).then_some(None));
            let (mut context, mut last) = ("kvc1.".to_owned(), None);
            for value in writes {
                let method = if value.is_some() { "PUT" } else { "DELETE" };
                let (header, body) =
                    (("kvd-context", &context[..]), value.as_deref().unwrap_or(""));
                let write = match value.is_none() && client.rng.percent_chance(50) {
                    true => Some(client.delete_in_batch(&path, Some(&context))),
                    false => send_unless_stopped(&mut client, method, &path, Some(header), body),
                };
                let Some(write) = write else { return };
                if write.may_have_been_applied() {
                    continue 'sessions;
                }
                if let Some(answer) = &write.response {
                    assert_eq!(answer.status, 204, "{path}: {}", to_string_lossy(&answer.body));
                    (context, last) = (extract_and_check_context(answer).to_owned(), value);
                }
            }
            self.sessions.lock().push((path, last));
        }
    }

    /// Checks that each counter's value is within the expected range, and that each simulated user
    /// session reflects its last write.
    pub(super) fn check(&self, observer: &mut Client) {
        for (counter, keyspace) in self.counters.iter().zip(KEYSPACES) {
            let acknowledged = counter.acknowledged.load(Ordering::Relaxed);
            let permitted = acknowledged..=acknowledged + counter.unknown.load(Ordering::Relaxed);
            let get = observer.get_with_retries(&format!("{keyspace}/total?r=3&"));
            assert_eq!(response_status(&get), Some(200), "{:?}", get.response);
            extract_and_check_context(get.response.as_ref().unwrap());
            let total = parse_counter_value(&get).unwrap();
            eprintln!("the counter in {keyspace} is {total}; permitted: {permitted:?}");
            assert!(permitted.contains(&total), "{keyspace}: {total} is not in {permitted:?}");
            assert!(acknowledged >= 20, "too few increments succeeded in {keyspace}");
        }
        let (sessions, touches) = (self.sessions.lock(), self.touches.load(Ordering::Relaxed));
        eprintln!("{} sessions, {touches} acknowledged touches", sessions.len());
        assert!(sessions.len() >= 5 && touches >= 20, "too few sessions or touches");
        for (path, last) in sessions.iter() {
            let answer = observer.get_with_retries(&format!("{path}r=3&")).response.unwrap();
            let found = (answer.status != 404).then(|| to_string_lossy(&answer.body));
            assert_eq!(&found, last, "{path}");
            extract_and_check_context(&answer);
        }
    }
}
