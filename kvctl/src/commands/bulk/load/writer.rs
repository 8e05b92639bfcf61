//! Stores one key: reads its current values, and sends the puts that the conflict policy requires.

use super::batcher::Batcher;
use super::item::{ItemValues, LoadItem, LoadValue};
use super::options::LoadOptions;
use super::outcome::{KeyOutcome, KeyResult};
use super::puts::{DesiredState, KeyAction, PlannedPut, plan_key};
use super::reader::BudgetedItem;
use super::target::TargetKeyspace;
use crate::args::OnConflict;
use crate::commands::bulk::tree::TreeFile;
use crate::commands::data::get::fetch_key;
use crate::commands::data::write::{PutParams, read_current_values, send_put, strict_override};
use crate::config::Settings;
use crate::connection::Connection;
use crate::connection::batch::item_error;
use crate::error::Failure;
use crate::exit::Exit;
use crate::value::check_size;
use crate::{counter, key, value};
use bytes::Bytes;
use kvd_client::cluster::AttemptLog;
use proto::v1::replica_answer::Verdict;
use proto::v1::{GetReply, Mode, OnlyIf, PutRequest, get_outcome};
use tokio::sync::Semaphore;

/// Maximum number of concurrent unbatched requests.
pub(super) const UNBATCHED_MAX: usize = 64;

/// Maximum number of attempts to write a key when the write conflicts with concurrent writes from
/// other clients.
const ATTEMPTS_MAX: usize = 4;

pub(super) struct KeyWriter<'a> {
    settings: &'a Settings,
    connection: &'a Connection,
    options: &'a LoadOptions,
    target: &'a TargetKeyspace,
    skip_quorum: SkipQuorum,
    batcher: Batcher,
    unbatched_permits: Semaphore,
}

/// Quorum settings for the read that precedes each put. The put is skipped if this read finds that
/// enough replicas already store the value.
struct SkipQuorum {
    /// Number of replicas to read.
    r: u32,
    /// Minimum number of replicas that must hold all of the key's values.
    w: u32,
}

impl SkipQuorum {
    fn new(options: &LoadOptions, target: &TargetKeyspace) -> Self {
        // The cluster may serve the load from any of the keyspace's regions, including the smallest.
        let regions = target
            .keyspace
            .regions
            .iter()
            .filter(|_| target.keyspace.scope() == proto::v1::Scope::Regional);
        let n = regions.map(|region| region.n).min().unwrap_or(target.keyspace.n);
        let w = options.quorum.w.unwrap_or(target.keyspace.w);
        let r = w.max(target.keyspace.r).min(n);
        Self { r, w }
    }
}

impl<'a> KeyWriter<'a> {
    pub(super) fn new(
        settings: &'a Settings,
        connection: &'a Connection,
        options: &'a LoadOptions,
        target: &'a TargetKeyspace,
        batcher: Batcher,
    ) -> Self {
        let skip_quorum = SkipQuorum::new(options, target);
        let unbatched_permits = Semaphore::new(UNBATCHED_MAX);
        Self { settings, connection, options, target, skip_quorum, batcher, unbatched_permits }
    }

    /// Returns the read quorum for the get that precedes each put.
    pub(super) fn read_quorum(&self) -> u32 {
        self.skip_quorum.r
    }

    /// Returns whether the limit on keys with unacknowledged writes has been reached.
    pub(super) fn has_too_many_unsettled_keys(&self) -> bool {
        self.batcher.unsettled_keys().is_full()
    }

    pub(super) async fn load_item(&self, budgeted: BudgetedItem) -> KeyResult {
        let BudgetedItem { item, permit: _permit } = budgeted;
        let LoadItem {
            key,
            values,
            is_complete: is_all,
            context,
            position: place,
            source_bytes,
            ..
        } = item;
        let mut is_capped = false;
        let outcome = async {
            let mut values = match values {
                ItemValues::InMemory(values) => values,
                ItemValues::File(file) => vec![read_file(&file).await?.into()],
                ItemValues::Invalid(failure) => return Err(failure),
                ItemValues::Unsupported => return Ok(KeyOutcome::Unsupported),
            };
            is_capped = self.options.prepare_values(self.target, &mut values)?;
            if values.is_empty() {
                return Ok(KeyOutcome::Expired);
            }
            self.store_values(&key, &values, is_all, context.as_ref()).await
        };
        let outcome = outcome.await;
        KeyResult { key, place, source_bytes, is_capped, outcome }
    }

    /// Stores `values` under `key`. `is_all` is true if `values` is known to contain all of the
    /// key's values in the source.
    async fn store_values(
        &self,
        key: &Bytes,
        values: &[LoadValue],
        is_all: bool,
        context: Option<&Bytes>,
    ) -> Result<KeyOutcome, Failure> {
        let bytes = values.iter().map(|value| value.bytes.len() as u64).sum();
        let (now_ms, keeps_siblings) = (self.target.now_ms(), self.target.keeps_siblings());
        let protects_counters = !self.options.integers.plain_integers;
        let desired = DesiredState {
            key,
            values,
            is_complete: is_all,
            context,
            now_ms,
            keeps_siblings,
            protects_counters,
        };
        // A dumped counter that is written blindly would be summed with the original when it
        // returns.
        let may_be_counter = protects_counters
            && keeps_siblings
            && context.is_some()
            && values.iter().any(|value| counter::parse_integer(&value.bytes).is_some());
        let may_write_blind = self.may_write_blind() && !may_be_counter;
        let replaces = self.options.on_conflict == OnConflict::Replace;
        'rounds: for round in 0..ATTEMPTS_MAX {
            let current = self.read_current(key).await;
            let is_lost = current.as_ref().is_err_and(|failure| failure.code() == "KEY_LOST");
            let (found, proven, is_blind) = match current {
                Ok((found, proven)) => (found, proven, false),
                // A lost key has no value to preserve, whatever the conflict policy.
                Err(_) if is_lost => (GetReply::default(), false, false),
                // With all replicas down, fallbacks accept a write but cannot prove a key absent.
                Err(failure) if failure.code() == "QUORUM_UNMET" && may_write_blind => {
                    (GetReply::default(), false, true)
                }
                Err(failure) => return Err(failure),
            };
            let puts = match plan_key(self.options.on_conflict, &found, proven, &desired) {
                KeyAction::Skip => return Ok(KeyOutcome::Skipped),
                KeyAction::NeedsSiblings => {
                    return Err(self.target.siblings_unsupported_error(key, values.len()));
                }
                KeyAction::InflatesCounter => return Err(counter_inflation_error(key)),
                KeyAction::UpToDate if replaces && found.siblings.len() > values.len() => {
                    return Err(not_replaced_error(key));
                }
                KeyAction::UpToDate if round == 0 => return Ok(KeyOutcome::Unchanged(bytes)),
                KeyAction::UpToDate => return Ok(KeyOutcome::Stored(bytes)),
                KeyAction::Put(puts) => puts,
            };
            // In a linearizable keyspace a context makes the put conditional, but an absent key may
            // have none. Only an unconditional put replaces a lost key.
            let is_absent = self.target.is_linearizable() && found.siblings.is_empty() && !is_lost;
            let only_if = if is_absent { OnlyIf::Absent } else { OnlyIf::Unspecified };
            // The memory budget does not cover the old values.
            drop(found);
            let mut siblings = 0;
            for put in puts {
                siblings = match self.put(key, put, only_if).await {
                    // Another client wrote the key after it was read.
                    Err(failure)
                        if failure.code() == "CONDITION_FAILED" && round + 1 < ATTEMPTS_MAX =>
                    {
                        continue 'rounds;
                    }
                    outcome => outcome?,
                };
            }
            // More siblings than were written means that another client wrote the key after it was
            // read.
            if !replaces || siblings <= values.len() {
                return Ok(if is_blind {
                    KeyOutcome::StoredBlind(bytes)
                } else {
                    KeyOutcome::Stored(bytes)
                });
            }
        }
        let what = format!(
            "{} has siblings because other clients keep writing to it",
            key::to_display_string(key)
        );
        Err(Failure::new(Exit::Conflict, "SIBLINGS", what)
            .state("the loaded value is one of the siblings; repeating the load replaces them all"))
    }

    /// Returns whether a key may be written blindly, that is, after the read of its current values
    /// has failed.
    ///
    /// A blind write requires a sloppy quorum. The `--on-conflict` policy must also be `replace`,
    /// or `sibling` in a keyspace that keeps siblings. In all other cases, the loader must know the
    /// existing values in order to preserve them.
    fn may_write_blind(&self) -> bool {
        let is_sloppy = self.target.keyspace.mode() == Mode::Sloppy;
        let is_allowed = match self.options.on_conflict {
            OnConflict::Replace => true,
            OnConflict::Sibling => self.target.keeps_siblings(),
            OnConflict::Skip => false,
        };
        is_allowed && strict_override(&self.options.quorum).map_or(is_sloppy, |strict| !strict)
    }

    /// Reads a key's current values. Also returns whether the values are stored on at least W
    /// replicas.
    async fn read_current(&self, key: &Bytes) -> Result<(GetReply, bool), Failure> {
        let (reply, proven) = self.read_batched(key).await?;
        // A linearizable read only returns what a majority holds, but does not list the replicas.
        let is_majority =
            self.target.is_linearizable() && self.skip_quorum.w <= self.target.keyspace.w;
        Ok((reply, proven || is_majority))
    }

    async fn read_batched(&self, key: &Bytes) -> Result<(GetReply, bool), Failure> {
        if let Some(outcome) = self.batcher.get(key).await
            && let Some(get_outcome::Outcome::Found(reply)) = outcome.outcome
        {
            reply.siblings.iter().try_for_each(|sibling| value::verify_checksum(key, sibling))?;
            return Ok((reply, outcome.held_by >= self.skip_quorum.w));
        }
        // Boxed, like the put below, because few keys take this path and it would enlarge every
        // future.
        Box::pin(self.read_unbatched(key)).await
    }

    async fn read_unbatched(&self, key: &Bytes) -> Result<(GetReply, bool), Failure> {
        let _permit = self.unbatched_permits.acquire().await;
        let SkipQuorum { r, w } = self.skip_quorum;
        match fetch_key(self.settings, self.connection, key, Some(r), true).await {
            Ok(reply) => {
                // A response from a fallback does not prove that a value is stored.
                let answers = reply.replicas.iter().map(|replica| replica.verdict());
                let holding = answers.filter(|verdict| *verdict == Verdict::Match).count();
                return Ok((reply, holding >= w as usize));
            }
            Err(failure) if failure.code() == "QUORUM_UNMET" && !self.target.is_linearizable() => {}
            Err(failure) => return Err(failure),
        }
        Ok((read_current_values(self.settings, self.connection, key).await?.reply, false))
    }

    /// Sends a put and returns the number of siblings that the key has after the write.
    async fn put(&self, key: &Bytes, put: PlannedPut, only_if: OnlyIf) -> Result<usize, Failure> {
        if self.batcher.unsettled_keys().contains(key) {
            return Err(unsettled_key_error(key));
        }
        let PlannedPut {
            value,
            value_type,
            expiry,
            context,
            fallback_context: instead,
            request_id,
        } = put;
        let put = |context: Bytes| async {
            let (settings, quorum) = (self.settings, &self.options.quorum);
            let (value, request_id) = (value.clone(), request_id.clone());
            let request = PutRequest {
                keyspace: settings.keyspace.clone(),
                key: key.clone(),
                value: value.clone(),
                value_type: value_type as i32,
                context: context.clone(),
                request_id: request_id.clone(),
                only_if: only_if.into(),
                w: quorum.w,
                strict: strict_override(quorum),
                ..PutRequest::default()
            };
            let (log, retry) = match self.batcher.put(request, expiry).await {
                Some(Ok(reply)) => return Ok(reply),
                Some(Err(failure)) => match failure.resend {
                    Some(log) => (log, failure.is_in_doubt),
                    None => {
                        let action = format!("put {}", key::to_display_string(key));
                        return Err(item_error(&failure, &action));
                    }
                },
                None => (AttemptLog::default(), false),
            };
            let _permit = self.unbatched_permits.acquire().await;
            let write = PutParams::new(key, value, context, self.target.ttl_ms(expiry))?;
            let write = PutParams { value_type, request_id, only_if, retry, log, ..write };
            let reply = Box::pin(send_put(settings, self.connection, write, quorum)).await;
            reply.map_err(|failure| if retry { failure.with_unknown_outcome() } else { failure })
        };
        let reply = match (put(context).await, instead) {
            (Err(failure), Some(seen)) if is_sibling_limit_error(&failure) => put(seen).await?,
            (reply, _) => reply?,
        };
        Ok(reply.siblings as usize)
    }
}

/// Returns whether the error means that the key has reached its limit on sibling count or total
/// size.
fn is_sibling_limit_error(failure: &Failure) -> bool {
    matches!(failure.code(), "OBJECT_TOO_LARGE" | "TOO_MANY_SIBLINGS")
}

fn unsettled_key_error(key: &[u8]) -> Failure {
    let what = format!("cannot load another value for {}", key::to_display_string(key));
    Failure::new(Exit::Unreachable, "UNREACHABLE", what)
        .why("a node did not respond to an earlier write to the key, and may still apply it")
        .state("this value was not written")
        .advice("repeat the load when all nodes are up")
}

pub(super) fn counter_inflation_error(key: &[u8]) -> Failure {
    let what = format!(
        "cannot load {}: the key may be a counter, and loading would change its total",
        key::to_display_string(key)
    );
    Failure::new(Exit::Conflict, "SIBLINGS", what)
        .why(
            "the existing and loaded integers would become siblings, and the next increment \
             would add them together",
        )
        .state("the key was not changed")
        .advice(
            "fix any unreadable line, then use --on-conflict replace or --on-conflict skip\n\
             to keep both integers, add --plain-integers",
        )
}

fn not_replaced_error(key: &[u8]) -> Failure {
    let what = format!("failed to replace all existing values of {}", key::to_display_string(key));
    Failure::new(Exit::Conflict, "SIBLINGS", what)
        .why(
            "an adjacent input line could not be parsed and may contain one of the key's \
             existing values",
        )
        .state("the loaded value is one of the key's siblings")
}

async fn read_file(file: &TreeFile) -> Result<Bytes, Failure> {
    check_size(usize::try_from(file.length).unwrap_or(usize::MAX))?;
    let read = tokio::fs::read(&file.path).await;
    read.map(Bytes::from).map_err(|error| Failure::file(&file.path, &error))
}
