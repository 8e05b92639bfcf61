//! Converts subscriptions and change lists to and from peer messages.

use bytes::Bytes;
use kvd_cluster::node::wire::key_from_peer;
use kvd_core::watch::Target;
use kvd_core::watch::list::{Changes, Position, REPORTED_KEYS_MAX};
use kvd_core::watch::subscriptions::SubscribeResult;
use proto::v1::{ChangePosition, Subscription, SubscriptionState};

/// The maximum number of subscriptions or notifications in one call.
pub(super) const CALL_TARGETS_MAX: usize = 256;

pub(super) fn subscription_to_wire(target: &Target, since: Option<Position>) -> Subscription {
    Subscription {
        keyspace: target.key.keyspace().0,
        key: target.key.bytes().clone(),
        is_group: target.is_group,
        since: since.map(position_to_wire),
    }
}

/// Returns the target of a subscription, or `None` if its key is invalid.
pub(super) fn target_from_wire(subscription: &Subscription) -> Option<Target> {
    // Copy the key, because it shares the buffer of a large message.
    let key = key_from_peer(subscription.keyspace, Bytes::copy_from_slice(&subscription.key));
    Some(Target { key: key.ok()?, is_group: subscription.is_group })
}

fn position_to_wire(Position { list, sequence }: Position) -> ChangePosition {
    ChangePosition { list, sequence }
}

pub(super) fn position_from_wire(ChangePosition { list, sequence }: ChangePosition) -> Position {
    Position { list, sequence }
}

pub(super) fn state_to_wire(result: Option<SubscribeResult>) -> SubscriptionState {
    let Some(SubscribeResult { was_subscribed, changes, .. }) = result else {
        return SubscriptionState { is_rejected: true, ..SubscriptionState::default() };
    };
    SubscriptionState {
        was_subscribed,
        position: changes.as_ref().map(|it| position_to_wire(it.position)),
        is_continuous: changes.as_ref().is_some_and(|it| it.is_continuous),
        changed_keys: changes.map(|it| it.keys).unwrap_or_default(),
        is_rejected: false,
    }
}

/// Returns the changes in the response to a group subscription.
pub(super) fn changes_from_wire(state: SubscriptionState) -> Option<Changes> {
    Some(Changes {
        position: position_from_wire(state.position?),
        is_continuous: state.is_continuous,
        has_more: state.changed_keys.len() >= REPORTED_KEYS_MAX,
        keys: state.changed_keys.iter().map(|key| Bytes::copy_from_slice(key)).collect(),
    })
}
