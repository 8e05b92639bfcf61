//! Runs a sequence of steps against both the cluster and the model, and shrinks failing sequences.

use super::client::Clients;
use super::model::{ExecutedItem, KeyState};
use super::request::{
    Action, Condition, Context, Request, RequestItem, Response, Status, format_key_name,
};
use super::spec::Spec;
use super::step::{
    HOUR_MS, KEYS, Keyspace, KeyspaceKind, Op, RequestIdFormat, SHORT_TTL_MS, Setting, Step,
    Transport, TtlPolicy,
};
use bytes::Bytes;
use proto::v1::change::Change;
use proto::v1::{Compression, ConfigureKeyspace, Consistency};
use std::time::{Duration, Instant};
use tests::time::now_ms;
use tests::{eventually, random_bytes};

/// The time limit for shrinking a failing sequence. When the limit is reached, the runner reports
/// the shortest failing sequence found so far.
const SHRINK_TIME_LIMIT: Duration = Duration::from_secs(20);

/// The number of write IDs reserved for each request item. A restore needs one ID per restored
/// value.
const IDS_PER_ITEM: usize = 1000;

/// The maximum number of random key groups to try before giving up on finding one whose replicas are
/// all up.
const GROUP_ATTEMPTS_MAX: usize = 10_000;

/// The values and expiry times that a dump or backup saved, indexed by key.
type Snapshot = Vec<Vec<(Bytes, u64)>>;

/// The first step at which the cluster and the model disagreed.
pub(crate) struct StepFailure {
    pub(crate) at: usize,
    pub(crate) reason: String,
}

pub(crate) struct Runner<'a> {
    pub(crate) spec: &'a Spec,
    pub(crate) keyspace: &'a Keyspace,
    pub(crate) clients: &'a mut Clients,
}

impl Runner<'_> {
    /// Runs `steps` on previously unused keys. Returns one entry per step: `Some(true)` if the
    /// request succeeded, `Some(false)` if it did not, and `None` if the step sent no request.
    pub(crate) fn run(&mut self, steps: &[Step]) -> Result<Vec<Option<bool>>, StepFailure> {
        let mut sequence = SequenceRun::new(self.spec, self.keyspace, self.clients);
        let run = |(at, step)| sequence.run_step(step).map_err(|reason| StepFailure { at, reason });
        let result = steps.iter().enumerate().map(run).collect();
        // A backup or an unordered list reads the whole keyspace, so it has to stay small.
        sequence.clients.clean_up(self.keyspace, &sequence.group);
        result
    }

    /// Shrinks a failing sequence by removing steps and options while the failure still reproduces.
    /// Returns a description of the shrunk sequence and its failure.
    pub(crate) fn shrink(&mut self, steps: &[Step], failure: StepFailure) -> String {
        let StepFailure { at, mut reason } = failure;
        let (mut steps, until) = (steps[..=at].to_vec(), Instant::now() + SHRINK_TIME_LIMIT);
        let mut skipped = 0;
        while Instant::now() < until {
            let Some(candidate) = generate_shrink_candidates(&steps).nth(skipped) else { break };
            match self.run(&candidate) {
                Ok(_) => skipped += 1,
                Err(failure) => {
                    steps = candidate[..=failure.at].to_vec();
                    reason = failure.reason;
                    skipped = 0;
                }
            }
        }
        let steps: String = steps.iter().map(|step| format!("  {step:?}\n")).collect();
        format!("in {:?}, after\n{steps}{reason}", self.keyspace)
    }
}

/// Returns candidate simplifications of a sequence, starting with those that remove the most steps.
fn generate_shrink_candidates(steps: &[Step]) -> impl Iterator<Item = Vec<Step>> {
    let last = steps.len() - 1;
    let sizes = [16, 8, 4, 2, 1].into_iter().filter(move |size| *size <= last);
    let ranges = sizes.flat_map(move |size| (0..last).step_by(size).map(move |at| (at, size)));
    let shorter =
        ranges.map(move |(at, size)| [&steps[..at], &steps[last.min(at + size)..]].concat());
    let settings = (0..=last).flat_map(|at| (0..steps[at].settings.len()).map(move |it| (at, it)));
    shorter.chain(settings.map(|(at, setting)| {
        let mut simpler = steps.to_vec();
        simpler[at].settings.remove(setting);
        simpler
    }))
}

struct TrackedKey {
    /// The model states that are consistent with all responses received so far.
    states: Vec<KeyState>,
    /// The contexts that the cluster has returned, oldest first.
    contexts: Vec<Context>,
    /// The write requests that were sent with a request ID and can therefore be resent.
    sent: Vec<Request>,
    /// The indexes of the key's replicas, and of all other nodes.
    nodes: (Vec<usize>, Vec<usize>),
}

struct SequenceRun<'a> {
    spec: &'a Spec,
    keyspace: &'a Keyspace,
    clients: &'a mut Clients,
    group: String,
    keys: Vec<TrackedKey>,
    /// The number of request items executed so far, used to generate unique values, request IDs and
    /// write IDs.
    serial: usize,
    dump: Option<(Bytes, Snapshot)>,
    backup: Option<Snapshot>,
}

impl<'a> SequenceRun<'a> {
    fn new(spec: &'a Spec, keyspace: &'a Keyspace, clients: &'a mut Clients) -> Self {
        // The model verifies each write on all replicas, so a node that is down must not be one.
        let has_all_replicas = |group: &String| {
            (0..KEYS).all(|key| {
                let (replicas, _) = clients.partition_nodes(keyspace, &format_key_name(group, key));
                replicas.len() == keyspace.placement.replicas()
            })
        };
        let mut groups = (0..GROUP_ATTEMPTS_MAX).map(|_| proto::format::hex(&random_bytes(8)));
        let group = groups.find(has_all_replicas).expect("every key group has a replica down");
        let key = |key| TrackedKey {
            states: vec![KeyState::new(now_ms())],
            contexts: Vec::new(),
            sent: Vec::new(),
            nodes: clients.partition_nodes(keyspace, &format_key_name(&group, key)),
        };
        let keys = (0..KEYS).map(key).collect();
        Self { spec, keyspace, clients, group, keys, serial: 0, dump: None, backup: None }
    }

    fn run_step(&mut self, step: &Step) -> Result<Option<bool>, String> {
        for key in 0..KEYS {
            if self.keys[key].contexts.is_empty() {
                self.verify_replicas(key, &KeyState::default())?;
            }
        }
        let request = match step.op {
            Op::Collect => {
                if !self.keys[step.key].states[0].has_value() {
                    let (name, nodes) =
                        (format_key_name(&self.group, step.key), &self.keys[step.key].nodes);
                    self.clients.wait_for_tombstone_collection(self.keyspace, &name, &nodes.0);
                }
                None
            }
            Op::Truncate => {
                let truncate = Change::TruncateKeyspace(self.keyspace.name.clone());
                self.clients.apply_change(self.choose_node(step), &truncate);
                for key in &mut self.keys {
                    key.states = vec![key.states[0].truncated(now_ms())];
                    (key.contexts, key.sent) = Default::default();
                }
                (0..KEYS).try_for_each(|key| self.verify_replicas(key, &KeyState::default()))?;
                None
            }
            Op::Reconfigure => {
                let codec =
                    [Compression::Off, Compression::Lz4, Compression::Zstd][step.variant % 3];
                let (name, compression) = (self.keyspace.name.clone(), Some(codec.into()));
                let rate_max = Some([0, 1_000_000][step.variant / 3 % 2]);
                let size_max_bytes = Some([0, 1 << 40][step.variant / 6 % 2]);
                let change = ConfigureKeyspace {
                    name,
                    compression,
                    rate_max,
                    size_max_bytes,
                    ..Default::default()
                };
                self.clients
                    .apply_change(self.choose_node(step), &Change::ConfigureKeyspace(change));
                None
            }
            Op::Resend => {
                let sent = &self.keys[step.key].sent;
                let earlier = sent.iter().rev().nth(step.variant % 4 % sent.len().max(1)).cloned();
                earlier.map(|it| Request {
                    node: self.choose_node(step),
                    is_retry: step.is_retry,
                    ..it
                })
            }
            Op::Restore if self.backup.iter().flatten().all(Vec::is_empty) => {
                // Create data to restore, with an expiry that differs from the default.
                let ttl_ms = if self.keyspace.ttl == TtlPolicy::Default { 0 } else { HOUR_MS / 2 };
                let load = (Op::Load, vec![Setting::Ttl(ttl_ms)]);
                for (op, settings) in [load, (Op::Backup, Vec::new()), (Op::Delete, Vec::new())] {
                    self.run_step(&Step { op, settings, ..step.clone() })?;
                }
                return self.run_step(step);
            }
            _ => Some(self.build_request(step)),
        };
        let Some(request) = request else { return Ok(None) };
        let has_succeeded =
            self.execute(&request).map_err(|reason| format!("{request:?}\n{reason}"))?;
        let is_write = matches!(step.op, Op::Put | Op::Delete | Op::Add) || step.op.is_batch();
        if is_write && request.id.is_some() && request.ttl_ms != Some(SHORT_TTL_MS) {
            self.keys[step.key].sent.push(request);
        }
        Ok(Some(has_succeeded))
    }

    fn execute(&mut self, request: &Request) -> Result<bool, String> {
        let before: Vec<KeyState> = self.keys.iter().map(|key| key.states[0].clone()).collect();
        let sent_ms = now_ms();
        let responses = self.clients.send(request)?;
        let times = sent_ms..=now_ms();
        if responses.len() != request.items.len() {
            return Err(format!("wrong number of responses: {responses:?}"));
        }
        for (index, response) in responses.iter().enumerate() {
            self.serial += 1;
            let (spec, keyspace, write) = (self.spec, self.keyspace, self.serial * IDS_PER_ITEM);
            self.check_response(
                &ExecutedItem { spec, keyspace, request, index, write, times: times.clone() },
                response,
            )?;
        }
        let has_succeeded = responses.iter().all(|response| response.status == Status::Ok);
        let snapshot = || before.iter().map(KeyState::snapshot).collect();
        match request.op {
            Op::Dump if has_succeeded => self.dump = Some((self.clients.last_output(), snapshot())),
            Op::Backup if has_succeeded => self.backup = Some(snapshot()),
            _ => {}
        }
        for (key, before) in before.iter().enumerate() {
            if request.items.iter().any(|it| it.key == key && !matches!(it.action, Action::Read)) {
                self.wait_for_expiry(key, times.clone())?;
                self.verify_replicas(key, before)?;
            }
        }
        Ok(has_succeeded)
    }

    /// Checks `response` against the model, and discards the model states that are inconsistent
    /// with it.
    fn check_response(&mut self, call: &ExecutedItem, response: &Response) -> Result<(), String> {
        let index = call.request.items[call.index].key;
        let key = &mut self.keys[index];
        let permitted: Vec<_> = key.states.iter().flat_map(|it| it.transitions(call)).collect();
        let (mut states, mut meanings) = (Vec::new(), Vec::new());
        for (expected, mut next) in permitted.clone() {
            // A backup has no response to compare; the restore checks its content.
            let is_saved = call.request.op == Op::Backup && response.status == Status::Ok;
            let response = if is_saved { &Response::with_min_value_count(0) } else { response };
            if next.accepts(self.keyspace.kind, &expected, response) {
                meanings.push(expected.seen);
                if !states.contains(&next) {
                    states.push(next);
                }
            }
        }
        if states.is_empty() {
            return Err(format!(
                "item {}: got {response:?}\npermitted: {permitted:#?}",
                call.index
            ));
        }
        let chars = response.context.as_ref().map_or(0, |it| proto::context::to_text(it).len());
        if states.iter().all(|state| chars > state.context_chars_max()) {
            return Err(format!("the context has {chars} characters: {response:?}"));
        }
        key.states = states;
        meanings.dedup();
        if let (Some(bytes), [Some(seen)]) = (response.context.clone(), &meanings[..]) {
            key.contexts.push(Context { bytes, key: index, seen: seen.clone() });
        }
        Ok(())
    }

    /// Waits until a value written with `SHORT_TTL_MS` has expired, and checks that it did not
    /// expire early.
    fn wait_for_expiry(
        &mut self,
        key: usize,
        times: std::ops::RangeInclusive<u64>,
    ) -> Result<(), String> {
        if !self.keys[key].states[0].has_short_lived_value() {
            return Ok(());
        }
        let (keyspace, name) = (self.keyspace, format_key_name(&self.group, key));
        let expired_ms = eventually("the TTL to expire", || {
            let has_expired = match keyspace.kind {
                KeyspaceKind::Linearizable => !self
                    .clients
                    .read_from_all_replicas(keyspace, &name)
                    .is_ok_and(|it| !it.values.is_empty()),
                _ => now_ms() > times.end() + SHORT_TTL_MS,
            };
            has_expired.then(now_ms)
        });
        self.keys[key].states.iter_mut().for_each(KeyState::expire_short_lived_values);
        match expired_ms >= times.start() + SHORT_TTL_MS {
            true => Ok(()),
            false => Err(format!("the value expired after {} ms", expired_ms - times.start())),
        }
    }

    /// Reads a key from all replicas until they agree, and compares the result with the model.
    ///
    /// The comparison verifies that a successful write took effect and that a rejected write did
    /// not. Waiting for the replicas to agree also makes the next step's result independent of its
    /// quorum size.
    fn verify_replicas(&mut self, index: usize, before: &KeyState) -> Result<(), String> {
        let actual = self
            .clients
            .read_from_all_replicas(self.keyspace, &format_key_name(&self.group, index))?;
        let key = &mut self.keys[index];
        let permitted = key.states.clone();
        key.states
            .retain_mut(|state| state.verify_against_replicas(self.keyspace.kind, before, &actual));
        let Some(state) = key.states.first() else {
            return Err(format!("key {index} now holds {actual:?}\npermitted: {permitted:#?}"));
        };
        let context =
            Context { bytes: actual.context.unwrap(), key: index, seen: state.observed_writes() };
        key.contexts.push(context);
        Ok(())
    }

    fn choose_node(&self, step: &Step) -> usize {
        let (replicas, others) = &self.keys[step.key].nodes;
        let nodes = if step.at_replica { replicas } else { others };
        nodes[step.variant % nodes.len()]
    }

    fn generate_value(&self, variant: usize) -> Bytes {
        let serial = self.serial;
        match variant / 6 % 8 {
            0 => Bytes::new(),
            1..=3 => serial.to_string().into(),
            4 => format!("compressible {serial} ").repeat(40).into(),
            5 => [b"\xff\0", serial.to_string().as_bytes()].concat().into(),
            _ => format!("value {serial}").into(),
        }
    }

    fn build_items(&self, step: &Step, reloads: bool) -> Vec<RequestItem> {
        let (key, value) = (step.key, self.generate_value(step.variant));
        let one = |action| vec![RequestItem { key, action }];
        let restore = |snapshot: &Snapshot| {
            let saved = snapshot.iter().enumerate().filter(|(_, values)| !values.is_empty());
            saved
                .map(|(key, values)| RequestItem { key, action: Action::Restore(values.clone()) })
                .collect()
        };
        match step.op {
            Op::Get | Op::Head => one(Action::Read),
            Op::Put => one(Action::Put(value)),
            Op::Delete => one(Action::Delete),
            Op::Touch => one(Action::Touch),
            Op::Add => one(Action::Add(step.variant as i64 % 7 - 2)),
            Op::Sadd => one(Action::AddMember),
            Op::Srem => one(Action::RemoveMember),
            Op::Batch | Op::BatchDelete => {
                let second = Action::Put(format!("second {}", self.serial).into());
                let (first, second) = match (step.op, step.variant / 3 % 4) {
                    (Op::Batch, _) => (Action::Put(value), second),
                    (_, 0) => (Action::Put(value), Action::Delete),
                    (_, 1) => (Action::Delete, second),
                    _ => (Action::Delete, Action::Delete),
                };
                // With a quorum of 1, an item need not see the earlier ones, so each has its own key.
                let is_weak =
                    step.settings.iter().any(|it| matches!(it, Setting::R(1) | Setting::W(1)));
                let (written, read) = if is_weak { (1, 2) } else { (step.variant, 0) };
                vec![
                    RequestItem { key, action: first },
                    RequestItem { key: (key + written) % KEYS, action: second },
                    RequestItem { key: (key + read) % KEYS, action: Action::Read },
                ]
            }
            Op::PrefixDelete => {
                (0..KEYS).map(|key| RequestItem { key, action: Action::DeleteListed }).collect()
            }
            Op::Load if reloads => restore(&self.dump.as_ref().unwrap().1),
            Op::Load => one(Action::Load(value)),
            Op::Restore => {
                let backup = self.backup.as_ref().unwrap();
                // Two thirds of the restores are exact, and delete the keys that the backup lacks.
                let absent = (0..KEYS)
                    .filter(|key| backup[*key].is_empty() && !step.variant.is_multiple_of(3));
                let deletes = absent.map(|key| RequestItem { key, action: Action::DeleteListed });
                let mut items: Vec<RequestItem> = restore(backup);
                items.extend(deletes);
                items
            }
            Op::List | Op::Smembers | Op::Dump | Op::Backup => {
                (0..KEYS).map(|key| RequestItem { key, action: Action::Read }).collect()
            }
            Op::Resend | Op::Collect | Op::Truncate | Op::Reconfigure => {
                unreachable!("these steps have no request of their own")
            }
        }
    }

    fn build_request(&self, step: &Step) -> Request {
        let has_ttl = step.settings.iter().any(|setting| matches!(setting, Setting::Ttl(_)));
        let dump = self.dump.as_ref().filter(|(text, _)| !text.is_empty() && !has_ttl);
        let dump = dump.map(|(text, _)| text.clone()).filter(|_| step.op == Op::Load);
        let mut request = Request {
            op: step.op,
            transport: step.transport,
            node: self.choose_node(step),
            keyspace: self.keyspace.name.clone(),
            group: self.group.clone(),
            items: self.build_items(step, dump.is_some()),
            options: step.settings.iter().map(|setting| setting.option()).collect(),
            context: None,
            condition: None,
            ttl_ms: None,
            id: None,
            is_retry: false,
            r: None,
            w: None,
            strict: None,
            consistency: Consistency::Unspecified,
            header: step.header,
            page_size: [1, 2, 256][step.variant / 6 % 3],
            is_sorted: self.keyspace.has_groups,
            dump,
        };
        step.settings.iter().for_each(|setting| self.apply_setting(&mut request, step, *setting));
        if (step.op, step.transport) == (Op::Touch, Transport::Http) {
            request.ttl_ms.get_or_insert(self.keyspace.default_ttl_ms()); // PATCH requires a TTL
        }
        if request.condition.is_some() && request.transport != Transport::Http {
            request.context = None; // the condition uses the same field
        }
        request
    }

    fn apply_setting(&self, request: &mut Request, step: &Step, setting: Setting) {
        let contexts = &self.keys[step.key].contexts;
        let context = |age: usize| contexts[contexts.len() - 1 - age % contexts.len()].clone();
        match setting {
            Setting::Context(age) => request.context = Some(context(age)),
            Setting::EmptyContext => {
                request.context = Some(Context { key: step.key, ..Context::default() });
            }
            Setting::ContextOfAnotherKey => {
                let bytes = self.clients.foreign_context();
                request.context = Some(Context { bytes, key: KEYS, ..Context::default() });
            }
            Setting::IfAbsent => request.condition = Some(Condition::Absent),
            Setting::IfPresent => request.condition = Some(Condition::Present),
            Setting::IfUnchanged(age) => {
                request.condition = Some(Condition::Unchanged(vec![context(age)]));
            }
            Setting::IfAnyOf(one, other) => {
                request.condition = Some(Condition::Unchanged(vec![context(other), context(one)]));
            }
            Setting::IfChanged(age) => request.condition = Some(Condition::Changed(context(age))),
            Setting::Ttl(ttl_ms) => request.ttl_ms = Some(ttl_ms),
            Setting::RequestId(form) => {
                let serial = self.serial as u128;
                request.is_retry = step.is_retry;
                request.id = Some(match form {
                    RequestIdFormat::Random => {
                        u128::from_be_bytes(random_bytes(16).try_into().unwrap())
                    }
                    RequestIdFormat::UuidV7 => 0x0190_a5c3_1f00_7abc_bfff_ffff_ffff_ffff - serial,
                    RequestIdFormat::Sequence => (1 << 64) + 100_000 + serial,
                    RequestIdFormat::Delayed => (1 << 64) + 100_000 - 1 - serial,
                });
            }
            Setting::R(r) => request.r = Some(r),
            Setting::W(w) => request.w = Some(w),
            Setting::Strict(strict) => request.strict = Some(strict),
            Setting::Consistency(consistency) => request.consistency = consistency,
        }
    }
}
