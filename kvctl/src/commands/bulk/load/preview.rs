//! Predicts what a load would do to a key, using the same rules as the loader. This module performs
//! no I/O.

use super::item::{ItemValues, LoadItem};
use super::options::LoadOptions;
use super::puts::{DesiredState, KeyAction, plan_key};
use super::target::TargetKeyspace;
use super::writer::counter_inflation_error;
use crate::error::Failure;
use proto::v1::GetReply;

/// The effect of loading one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoadEffect {
    /// The key does not exist and is created.
    Create,
    /// The key's values or expiry times change.
    Overwrite,
    Unchanged,
    /// The key is left alone because of `--on-conflict skip`.
    Skip,
    /// The key is left alone because all of its values in the source have expired.
    Expired,
}

/// Returns the effect of loading `item` over the `current` values, or the error with which the key
/// would be rejected.
pub(crate) fn predict_effect(
    target: &TargetKeyspace,
    options: &LoadOptions,
    item: &LoadItem,
    current: &GetReply,
) -> Result<LoadEffect, Failure> {
    let ItemValues::InMemory(values) = &item.values else {
        return Err(Failure::internal("only values in memory can be compared"));
    };
    let mut values = values.clone();
    options.prepare_values(target, &mut values)?;
    if values.is_empty() {
        return Ok(LoadEffect::Expired);
    }
    let desired = DesiredState {
        key: &item.key,
        values: &values,
        is_complete: item.is_complete,
        context: item.context.as_ref(),
        now_ms: target.now_ms(),
        keeps_siblings: target.keeps_siblings(),
        protects_counters: !options.integers.plain_integers,
    };
    // Rewriting an under-replicated value does not change what clients read.
    match plan_key(options.on_conflict, current, true, &desired) {
        KeyAction::Skip => Ok(LoadEffect::Skip),
        KeyAction::UpToDate => Ok(LoadEffect::Unchanged),
        KeyAction::Put(_) if current.siblings.is_empty() => Ok(LoadEffect::Create),
        KeyAction::Put(_) => Ok(LoadEffect::Overwrite),
        KeyAction::NeedsSiblings => Err(target.siblings_unsupported_error(&item.key, values.len())),
        KeyAction::InflatesCounter => Err(counter_inflation_error(&item.key)),
    }
}
