//! Errors for requests that are invalid, or that the keyspace or the stored value does not allow.

use super::{Failure, format_key, invalid_argument, mark_not_applied, new_failure};
use kvd_core::key::KeyError;
use kvd_core::placement::layout::Keyspace;
use kvd_core::quorum::sizes::QuorumError;
use kvd_core::version::context::ContextError;
use kvd_core::version::object::WriteRejection;
use proto::ttl;
use proto::v1::{ErrorCode, Sibling};

/// Returns the error for a touch (TTL update) of a key that does not have exactly one value.
pub fn touch_requires_one_value(key: &[u8], values: usize) -> Failure {
    let key = format_key(key);
    let mut failure = match values {
        0 => new_failure(
            ErrorCode::KeyUnknown,
            format!("key {key} does not exist"),
            "it may have expired",
        ),
        _ => new_failure(
            ErrorCode::TooManySiblings,
            format!("key {key} has {values} values"),
            "touch requires exactly one value",
        ),
    };
    if values > 1 {
        failure.advice = "resolve the siblings with a put that uses the context from a get".into();
    }
    mark_not_applied(failure)
}

/// Returns the error for an invalid key.
pub fn invalid_key(error: &KeyError) -> Failure {
    let mut rejection = new_failure(ErrorCode::KeyInvalid, "invalid key", error.to_string());
    if let KeyError::NoGroup(separator) = error {
        let separator = char::from(*separator);
        rejection.advice = format!("prefix the key with its key group, as in GROUP{separator}KEY");
    }
    mark_not_applied(rejection)
}

/// Returns the error for a value that exceeds the keyspace's size limit.
pub fn value_too_large(bytes: usize, max: u32, keyspace: &str) -> Failure {
    let reason =
        format!("keyspace {keyspace} allows at most {max} bytes, but the value has {bytes}");
    let mut large = new_failure(ErrorCode::ValueTooLarge, "the value is too large", reason);
    large.advice =
        "split the value, or store it elsewhere and keep a reference to it in kvd".into();
    mark_not_applied(large)
}

/// Returns the error for an invalid read quorum (R) or write quorum (W).
pub fn invalid_quorum(error: &QuorumError) -> Failure {
    mark_not_applied(new_failure(ErrorCode::QuorumInvalid, "invalid quorum", error.to_string()))
}

/// Returns the error for an increment of a key that has integers from concurrent puts.
pub fn conflicting_integers(key: &[u8], count: usize) -> Failure {
    let mut failure = new_failure(
        ErrorCode::TooManySiblings,
        format!("key {} has {count} conflicting integers", format_key(key)),
        "an increment cannot choose between values that were written concurrently",
    );
    failure.advice = "get the key, and put the correct value with the returned context, or run: \
                      kvctl put KEY VALUE --resolve\n\
                      if the key is a counter from kvd 0.1.0 or from its dump, convert it: \
                      kvctl resolve KEY --sum-integers"
        .into();
    mark_not_applied(failure)
}

/// Returns the error for an invalid causal context.
pub fn invalid_context(error: &ContextError) -> Failure {
    let code = match error {
        ContextError::Mismatch(_) => ErrorCode::ContextMismatch,
        _ => ErrorCode::ContextInvalid,
    };
    let mut rejection = new_failure(code, "invalid causal context", error.to_string());
    rejection.advice = "read the key again and use the context returned with it".into();
    mark_not_applied(rejection)
}

const NOT_A_NUMBER_ADVICE: &str =
    "get the key to check its value, or overwrite the value with a put";

/// Returns the error for a write that the coordinator rejected because of the key's current state.
pub fn write_rejected(rejection: &WriteRejection) -> Failure {
    let (code, advice) = match rejection {
        WriteRejection::TooManySiblings(_) => (
            ErrorCode::TooManySiblings,
            "get the key, merge its values, and put the result with the returned context",
        ),
        WriteRejection::TooLarge(_) => (
            ErrorCode::ObjectTooLarge,
            "get the key and put a single value with the returned context",
        ),
        WriteRejection::NotANumber => (ErrorCode::NotANumber, NOT_A_NUMBER_ADVICE),
        WriteRejection::ConflictingIntegers(count) => return conflicting_integers(b"", *count),
        WriteRejection::NotOneValue(values) => return touch_requires_one_value(b"", *values),
        WriteRejection::StaleContext => (
            ErrorCode::ConditionFailed,
            "get the key again and use its new context, or send the write without a context",
        ),
        WriteRejection::TooManyRetries => (
            ErrorCode::TooManySiblings,
            "get the key and send a new write if necessary; run `kvctl gc status` to find the \
             nodes that block the confirmation",
        ),
        WriteRejection::NeedsRead | WriteRejection::NeedsQuorumRead => {
            (ErrorCode::Overloaded, "retry the write")
        }
    };
    let mut detail = new_failure(code, "the write was rejected", rejection.to_string());
    detail.advice = advice.into();
    mark_not_applied(detail)
}

/// Returns the error for a locally stored record that failed checksum verification.
pub fn checksum_failed() -> Failure {
    new_failure(
        ErrorCode::RecordBad,
        "this node's copy of the key failed checksum verification",
        "the copy is treated as missing, does not count toward read quorums, and will be \
         repaired from the other replicas",
    )
}

/// Returns the error for a write whose TTL exceeds the keyspace's maximum TTL. A write that
/// requests no expiry also exceeds the maximum.
pub fn ttl_too_long(keyspace: &Keyspace) -> Failure {
    let max_ttl = ttl::text(keyspace.ttl_max_ms);
    // Version 0.11.0 of the Python library parses the maximum from this text.
    let reason = format!("the maximum TTL in keyspace {} is {max_ttl}", keyspace.name);
    let mut rejection = invalid_argument("the TTL is too long", reason);
    rejection.advice =
        format!("use a TTL of {max_ttl} or less, or omit it to use the keyspace's default");
    rejection
}

/// Returns the error for an operation that only linearizable keyspaces support.
pub fn keyspace_not_linearizable(keyspace: &str) -> Failure {
    let reason = format!(
        "keyspace {keyspace} is not linearizable: its replicas accept writes without running \
             consensus"
    );
    let mut rejection = invalid_argument("this operation requires a linearizable keyspace", reason);
    rejection.advice = "kvctl keyspaces create NAME --mode linearizable".into();
    rejection
}

/// Returns the error for an increment in a last-write-wins keyspace. Such keyspaces do not support
/// counters, because concurrent increments would overwrite each other.
pub fn counters_unsupported(keyspace: &str) -> Failure {
    let reason =
        "the keyspace uses last-write-wins, so concurrent increments would overwrite each other";
    let mut rejection =
        invalid_argument(&format!("keyspace {keyspace} does not support counters"), reason);
    rejection.advice = "kvctl keyspaces create NAME --mode linearizable".into();
    rejection
}

/// Returns the error for a touch request in a linearizable keyspace. In such a keyspace, a client
/// must extend a TTL with a conditional put, which verifies that the value is unchanged.
pub fn touch_unsupported(keyspace: &str) -> Failure {
    let reason = format!(
        "keyspace {keyspace} is linearizable, and a touch could extend the TTL of a value \
             that another client has since written"
    );
    let mut rejection = invalid_argument("linearizable keyspaces do not support touch", reason);
    rejection.advice =
        "rewrite the value with a conditional put: kvctl put KEY VALUE --ttl 30s --if-context \
         CONTEXT --keep-type"
            .into();
    rejection
}

/// Returns the error for a conditional write whose precondition does not match the current value.
pub fn condition_failed(key: &[u8], current: Option<Sibling>) -> Failure {
    let key = format_key(key);
    let reason = match &current {
        None => "the key has no value".to_owned(),
        Some(there) if there.value.len() as u64 == there.size => {
            format!("the current value is {}", format_key(&there.value))
        }
        Some(there) => format!("the current value is {} bytes long", there.size),
    };
    let message = format!("precondition failed for key {key}");
    let mut failed = new_failure(ErrorCode::ConditionFailed, message, reason);
    failed.advice = "read the key, and use a new request ID for the next attempt".into();
    failed.context = current.as_ref().map(|it| it.context.clone()).unwrap_or_default();
    failed.current = current;
    mark_not_applied(failed)
}

/// Returns the error for a get whose `If-Match` header does not list the current version.
pub fn read_condition_failed(key: &[u8]) -> Failure {
    let message = format!("precondition failed for key {}", format_key(key));
    new_failure(ErrorCode::ConditionFailed, message, "If-Match does not list the current ETag")
}

/// Returns the error for an increment that fails because the current value is not an integer or the
/// result would overflow.
pub fn value_not_a_number(key: &[u8]) -> Failure {
    let message = format!("cannot increment {}", format_key(key));
    let reason = "the key's value is not a 64-bit integer, or the sum would overflow";
    let mut failed = new_failure(ErrorCode::NotANumber, message, reason);
    failed.advice = NOT_A_NUMBER_ADVICE.into();
    mark_not_applied(failed)
}

/// Returns the error for a write that requests a sloppy quorum in a linearizable keyspace.
pub fn sloppy_quorum_unsupported(keyspace: &str) -> Failure {
    let reason = format!(
        "keyspace {keyspace} is linearizable, so every request requires a majority of the \
             key's replicas"
    );
    let mut rejection = invalid_argument("a sloppy quorum is not allowed", reason);
    rejection.advice = "remove strict=false or --sloppy".into();
    rejection
}

/// Returns the error for a range scan or reverse scan on keys that are not stored in sorted order.
pub fn keys_not_ordered(keyspace: &Keyspace) -> Failure {
    let name = &keyspace.name;
    let (reason, advice) = match keyspace.group_by.map(char::from) {
        Some(separator) => (
            format!(
                "keys in keyspace {name} are ordered only within a key group, so the prefix must \
                 include a group and its {separator} separator"
            ),
            format!("use a prefix of the form GROUP{separator}"),
        ),
        None => (
            format!("keys in keyspace {name} are distributed by hash"),
            "use a keyspace with key groups: kvctl keyspaces create NAME --group-by /".into(),
        ),
    };
    let mut rejection =
        invalid_argument("the scan options from, to and reverse require ordered keys", reason);
    rejection.advice = advice;
    rejection
}

/// Returns the error for a watch of a prefix that is not exactly the name of a key group.
pub fn prefix_not_a_group(prefix: &[u8], keyspace: &Keyspace) -> Failure {
    let (reason, advice) = match keyspace.group_by.map(char::from) {
        Some(separator) => (
            format!("the prefix must name one key group, so it must end with {separator} and contain no other {separator}"),
            format!("use a prefix of the form GROUP{separator}"),
        ),
        None => (
            format!("keyspace {} has no key groups", keyspace.name),
            "watch individual keys, or use a keyspace with key groups: kvctl keyspaces create NAME --group-by /".into(),
        ),
    };
    let mut rejection =
        invalid_argument(&format!("cannot watch prefix {}", format_key(prefix)), reason);
    rejection.advice = advice;
    rejection
}

/// Returns the error for a request that chooses a consistency level in a global keyspace.
pub fn consistency_unsupported(keyspace: &Keyspace) -> Failure {
    let reason = match keyspace.is_linearizable() {
        true => {
            "it is linearizable across regions, so every request needs a majority of all replicas"
        }
        false => "it has global scope, so its quorums span all regions",
    };
    let what = format!("keyspace {} does not support per-region quorums", keyspace.name);
    let mut unsupported = invalid_argument(&what, reason);
    unsupported.advice = "omit the consistency option".into();
    unsupported
}
