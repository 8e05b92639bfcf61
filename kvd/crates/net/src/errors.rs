//! Every error a client can see: what happened, why, in what state things are, what to try.
//! Made here and nowhere else. What to try is a line each: a command that runs as it stands, or words.

use bytes::Bytes;
use kvd_core::key::KeyError;
use kvd_core::placement::layout::{Keyspace, Layout, LayoutError, Mode, is_name};
use kvd_core::quorum::sizes::QuorumError;
use kvd_core::value::Codec;
use kvd_core::version::context::ContextError;
use kvd_core::version::object::WriteRefused;
use proto::shell::{self, quoted};
use proto::ttl;
use proto::v1::{ErrorCode, ErrorDetail, Outcome, ReplicaAnswer, Sibling};

/// A failed request. Boxed: an error is rare, and large.
pub type Failure = Box<ErrorDetail>;

fn failure(code: ErrorCode, what: impl Into<String>, why: impl Into<String>) -> Failure {
    let (what, why) = (what.into(), why.into());
    Box::new(ErrorDetail { code: code.into(), what, why, ..Default::default() })
}

fn not_applied(mut failure: Failure) -> Failure {
    failure.outcome = Outcome::NotApplied.into();
    if failure.state.is_empty() {
        failure.state = "nothing was stored".into();
    }
    failure
}

/// A key as people are told it: of a long one the ends.
pub fn key_text(key: &[u8]) -> String {
    const SHOWN_MAX: usize = 128;
    match key.len() {
        0..=SHOWN_MAX => key.escape_ascii().to_string(),
        length => {
            let (head, tail) = (&key[..SHOWN_MAX / 2], &key[length - SHOWN_MAX / 4..]);
            format!("{}…{} ({length} bytes)", head.escape_ascii(), tail.escape_ascii())
        }
    }
}

/// The node has no cluster.
pub fn blank() -> Failure {
    let mut blank = failure(
        ErrorCode::Blank,
        "this node has not been given a cluster",
        "a kvd starts blank and waits, so that one which lost its disk never invents a new cluster",
    );
    blank.advice = shell::INIT.into();
    not_applied(blank)
}

/// The node is on its way out.
pub fn draining() -> Failure {
    let mut draining = failure(ErrorCode::Draining, "this node is shutting down", "");
    draining.advice = "another node".into();
    not_applied(draining)
}

/// The node ended while it was at what an operator asked for.
pub fn stopped_midway() -> Failure {
    let mut stopped = failure(ErrorCode::Draining, "this node shut down", "it was at work on this");
    stopped.outcome = Outcome::Unknown.into();
    stopped.state = "it may be done, and may not (outcome: unknown)".into();
    stopped.advice =
        "see by another node whether it is done, and if not say it again\nkvctl ops list".into();
    stopped
}

/// An operator wants the node to take no client requests.
pub fn drained(name: &str) -> Failure {
    let mut draining =
        failure(ErrorCode::Draining, format!("{name} is drained"), "an operator wants it so");
    draining.advice = format!("kvctl nodes undrain {}", quoted(name));
    not_applied(draining)
}

/// Too much at once.
pub fn overloaded(why: &str) -> Failure {
    let mut overloaded = failure(ErrorCode::Overloaded, "this node is overloaded", why);
    overloaded.advice = "again in a moment, or another node".into();
    not_applied(overloaded)
}

/// The coordinator's disk is past its watermark.
pub fn disk_full(name: &str) -> Failure {
    let why = "its disk is full, or all but; gets, deletes and repair go on";
    let mut full = failure(ErrorCode::DiskFull, format!("{name} takes no puts"), why);
    full.advice =
        "another node; and make room on this one's disk, it takes puts again by itself".into();
    not_applied(full)
}

/// Something that should not be possible.
pub fn internal(what: impl Into<String>) -> Failure {
    failure(ErrorCode::Internal, what, "this is a bug in kvd")
}

/// The same failure of a request that writes nothing: it has no outcome.
pub fn of_a_read(mut failure: Failure) -> Failure {
    failure.outcome = Outcome::Unspecified.into();
    failure.state.clear();
    failure
}

/// The same failure of a write that may have been applied elsewhere before this one was refused.
pub fn in_doubt(mut failure: Failure) -> Failure {
    failure.outcome = Outcome::Unknown.into();
    failure.state = "an earlier try was sent, and may surface later (outcome: unknown)".into();
    failure.advice = RETRY.into();
    failure
}

/// The same failure of a write that the client may send again as the same one: with this context and
/// request id.
pub fn to_be_repeated(mut failure: Failure, context: Bytes, request_id: Bytes) -> Failure {
    if failure.outcome() == Outcome::Unknown {
        (failure.context, failure.request_id) = (context, request_id);
    }
    failure
}

/// The read that precedes a write failed.
pub fn not_seen(failure: Failure) -> Failure {
    let mut unseen = not_applied(of_a_read(failure));
    unseen.what = format!("failed to read the key before writing it: {}", unseen.what);
    unseen
}

/// A key that is to be touched has not one value.
pub fn not_one_value(key: &[u8], values: usize) -> Failure {
    let key = key_text(key);
    let mut failure = match values {
        0 => {
            failure(ErrorCode::KeyUnknown, format!("there is no key {key}"), "it may have expired")
        }
        _ => failure(
            ErrorCode::TooManySiblings,
            format!("{key} has {values} values"),
            "touch requires exactly one value",
        ),
    };
    if values > 1 {
        failure.advice =
            "put one value with the context of a get, or add 0 if the key is a counter".into();
    }
    not_applied(failure)
}

/// Too few replicas answered to say that there is nothing to delete, and those that did have nothing.
pub fn nothing_known(key: &[u8]) -> Failure {
    let what = format!("too few replicas of {} answer to know what to delete", key_text(key));
    let mut unknown = failure(ErrorCode::QuorumUnmet, what, "those that do have nothing");
    unknown.advice = "again when the replicas are back\nkvctl nodes list".into();
    not_applied(unknown)
}

const RETRY: &str = "the same request again, with the same context and request id";

/// A bad key.
pub fn key(error: &KeyError) -> Failure {
    let mut refused = failure(ErrorCode::KeyInvalid, "the key is not allowed", error.to_string());
    if let KeyError::NoGroup(separator) = error {
        let separator = char::from(*separator);
        refused.advice = format!("name the group first, as in GROUP{separator}KEY");
    }
    not_applied(refused)
}

/// A value over the keyspace's limit.
pub fn value_too_large(bytes: usize, max: u32, keyspace: &str) -> Failure {
    let why = format!("keyspace {keyspace} allows {max} bytes, this value has {bytes}");
    let mut large = failure(ErrorCode::ValueTooLarge, "the value is too large", why);
    large.advice = "split the value, or keep it elsewhere and store where it is".into();
    not_applied(large)
}

/// R or W that cannot be.
pub fn quorum_invalid(error: &QuorumError) -> Failure {
    not_applied(failure(ErrorCode::QuorumInvalid, "the quorum is not possible", error.to_string()))
}

/// An argument that is wrong in another way.
pub fn argument(what: &str, why: impl Into<String>) -> Failure {
    not_applied(failure(ErrorCode::ArgumentInvalid, what, why))
}

/// The layout has no such keyspace.
pub fn keyspace_unknown(name: &str, layout: &Layout) -> Failure {
    let known: Vec<&str> = layout.keyspaces().values().map(|it| it.name.as_str()).collect();
    let why = format!("the cluster has {}", known.join(", "));
    let mut unknown =
        failure(ErrorCode::KeyspaceUnknown, format!("there is no keyspace {name:?}"), why);
    unknown.advice = match layout.members().len() {
        _ if !is_name(name) => "kvctl keyspaces list".into(),
        few @ ..3 => format!("kvctl keyspaces create {name} --n {few}"),
        _ => format!("kvctl keyspaces create {name}"),
    };
    not_applied(unknown)
}

/// The keyspace is there already.
pub fn keyspace_exists(name: &str) -> Failure {
    let mut exists =
        failure(ErrorCode::KeyspaceExists, format!("keyspace {name:?} exists already"), "");
    exists.state = "it was not changed".into();
    exists.advice = format!("kvctl keyspaces show {}", quoted(name));
    not_applied(exists)
}

/// A layout that cannot be.
pub fn layout_refused(error: &LayoutError) -> Failure {
    match error {
        LayoutError::KeyspaceExists { name } => keyspace_exists(name),
        other => argument("the layout would not be valid", other.to_string()),
    }
}

/// A new keyspace wants more copies than there are nodes.
pub fn too_few_nodes(wanted: &Keyspace, nodes: u8) -> Failure {
    let why = format!("N={} needs {} nodes, the cluster has {nodes}", wanted.n, wanted.n);
    let what = format!("keyspace {} cannot be made", wanted.name);
    let mut few = failure(ErrorCode::ArgumentInvalid, what, why);
    few.advice = format!("kvctl keyspaces create {} --n {nodes}", quoted(&wanted.name));
    // All else is to be as it was wanted, as far as so few nodes can.
    let majority = |n: u8| n / 2 + 1;
    for (flag, asked) in [("--r", wanted.r), ("--w", wanted.w)] {
        if asked != majority(wanted.n) && asked.min(nodes) != majority(nodes) {
            few.advice += &format!(" {flag} {}", asked.min(nodes));
        }
    }
    if wanted.mode == Mode::Strict {
        few.advice += " --mode strict";
    }
    few.advice += match wanted.compression {
        None => "",
        Some(Codec::Lz4) => " --compression lz4",
        Some(Codec::Zstd) => " --compression zstd",
    };
    if wanted.value_bytes_max != proto::VALUE_BYTES_MAX {
        few.advice += &format!(" --value-bytes-max {}", wanted.value_bytes_max);
    }
    not_applied(few)
}

/// A context that is refused.
pub fn context(error: &ContextError) -> Failure {
    let code = match error {
        ContextError::Mismatch(_) => ErrorCode::ContextMismatch,
        _ => ErrorCode::ContextInvalid,
    };
    let mut refused = failure(code, "the context is refused", error.to_string());
    refused.advice = "read the key again and use the context that comes with it".into();
    not_applied(refused)
}

const NOT_A_NUMBER_ADVICE: &str = "get the key to check its value; a put replaces it";

/// A write that the coordinator refused because of what the key holds.
pub fn write_refused(refused: &WriteRefused) -> Failure {
    let (code, advice) = match refused {
        WriteRefused::TooManySiblings(_) => (
            ErrorCode::TooManySiblings,
            "get the key and put the merged value with the context that came with it",
        ),
        WriteRefused::TooLarge(_) => (
            ErrorCode::ObjectTooLarge,
            "get the key and put one value with the context that came with it",
        ),
        WriteRefused::NoNumber => (ErrorCode::NotANumber, NOT_A_NUMBER_ADVICE),
        WriteRefused::NotOneValue(values) => return not_one_value(b"", *values),
        WriteRefused::StaleContext => (
            ErrorCode::ConditionFailed,
            "get the key again and use its new context, or send the write without a context",
        ),
        WriteRefused::TooManyExpired => (
            ErrorCode::TooManySiblings,
            "put the key without a context to replace all its values, or wait for the replicas",
        ),
        WriteRefused::NeedsRead => (ErrorCode::Overloaded, "send the write again"),
    };
    let mut detail = failure(code, "the write is refused", refused.to_string());
    detail.advice = advice.into();
    not_applied(detail)
}

/// This node's copy of a key failed its checksum.
pub fn checksum_failed() -> Failure {
    failure(
        ErrorCode::RecordBad,
        "the copy failed its checksum",
        "it counts as absent, has no vote, and is healed from the other replicas",
    )
}

/// This node's storage has stopped. A write in flight may or may not be on its disk.
pub fn storage_stopped(why: &str) -> Failure {
    let mut stopped = failure(ErrorCode::StorageFailed, "this node's storage has stopped", why);
    stopped.outcome = Outcome::Unknown.into();
    stopped.state = "the node no longer votes, and exits".into();
    stopped.advice = "another node; and look at this one's disk".into();
    stopped
}

/// The storage writer stopped before it answered a write.
pub fn storage_dropped() -> Failure {
    storage_stopped("it dropped a write")
}

/// A replica's copy is damaged, and cannot be healed now.
pub fn damaged(why: impl Into<String>) -> Failure {
    let mut damaged = failure(ErrorCode::RecordBad, "the copy is damaged", why);
    damaged.advice = "again when the other replicas are back\nkvctl nodes list".into();
    not_applied(damaged)
}

/// What a request that misses its quorum was.
pub struct Unmet<'a> {
    /// `get`, `put` or `delete`.
    pub verb: &'a str,
    /// The key, for people.
    pub key: &'a [u8],
    /// R or W.
    pub quorum: (&'a str, u8),
    /// Answers or acknowledgements so far.
    pub acks: Vec<String>,
    /// What each replica said.
    pub replicas: Vec<ReplicaAnswer>,
    /// How long was waited, milliseconds.
    pub waited_ms: u128,
    /// `None` for a get.
    pub outcome: Option<Outcome>,
}

/// R or W was not met.
pub fn quorum_unmet(unmet: Unmet<'_>) -> Failure {
    let Unmet { verb, key, quorum: (name, needed), acks, replicas, waited_ms, outcome } = unmet;
    let key = key_text(key);
    let got = acks.len();
    let noun = if outcome.is_some() { "ack" } else { "answer" };
    let plural = if got == 1 { "" } else { "s" };
    // Fallbacks that keep nothing of the key make up the number, and are no proof that it is absent.
    let proves_nothing = outcome.is_none() && got >= usize::from(needed);
    let is_set = matches!(name, "R" | "W");
    let wanted = if is_set { format!("{name}={needed}") } else { format!("{name} ({needed})") };
    let mut what =
        format!("{verb} {key} needed {wanted}, got {got} {noun}{plural} in {waited_ms} ms");
    if proves_nothing {
        what += " and none from a replica that knows whether there is anything";
    }
    let silent: Vec<String> = replicas
        .iter()
        .filter(|r| !r.error.is_empty())
        .map(|r| format!("{} {}", r.node, r.error))
        .collect();
    let why = match silent.len() {
        0 => "no replica failed, but the deadline passed".to_owned(),
        failed => {
            format!("{failed} of {} replicas did not answer: {}", replicas.len(), silent.join(", "))
        }
    };
    let mut detail = failure(ErrorCode::QuorumUnmet, what, why);
    detail.state = match outcome {
        Some(Outcome::NotApplied) => "nothing was stored and nothing was sent".into(),
        Some(_) if acks.is_empty() => "it may surface later (outcome: unknown)".into(),
        Some(_) => format!(
            "{} kept it and it may surface later (outcome: unknown); not rolled back",
            acks.join(", ")
        ),
        None => String::new(),
    };
    detail.advice = match outcome {
        Some(Outcome::Unknown) => RETRY.into(),
        _ if proves_nothing || !is_set || matches!(verb, "add" | "touch") => {
            "again when the replicas are back\nkvctl nodes list".into()
        }
        _ => format!("again when the replicas are back, or with a lower {name}\nkvctl nodes list"),
    };
    detail.outcome = outcome.unwrap_or_default().into();
    detail.acks = got as u32;
    detail.needed = needed.into();
    detail.replicas = replicas;
    detail
}

/// A strict get found its replicas apart and could not bring the join to a write quorum.
pub fn repair_unmet(key: &[u8], held: Vec<String>, w: u8, replicas: Vec<ReplicaAnswer>) -> Failure {
    let (key, got) = (key_text(key), held.len());
    let what =
        format!("get {key} read replicas that differ, and brought them level on {got} of W={w}");
    let why = "a strict get answers only what a write quorum holds, so that no later one misses it";
    let mut detail = failure(ErrorCode::QuorumUnmet, what, why);
    detail.advice = "again when the replicas are back\nkvctl nodes list".into();
    (detail.acks, detail.needed, detail.replicas) = (got as u32, w.into(), replicas);
    detail
}

/// Too few replicas of a partition answered a scan that wants all or nothing; `why`: those that did
/// not.
pub fn scan_unmet(partition: u32, (got, needed): (usize, u8), why: &[String]) -> Failure {
    let what = format!("the scan needed R={needed} of partition {partition}, got {got}");
    let mut detail = failure(ErrorCode::QuorumUnmet, what, why.join(", "));
    detail.advice =
        "again when the replicas are back, or without require_complete\nkvctl nodes list".into();
    (detail.acks, detail.needed) = (got as u32, needed.into());
    detail
}

/// A value may not be there for so long, or for good.
pub fn ttl_too_long(keyspace: &Keyspace) -> Failure {
    let (name, most) = (&keyspace.name, ttl::text(keyspace.ttl_max_ms));
    let why = format!("no value of keyspace {name} is there for longer than {most}");
    let mut refused = argument("the ttl is not allowed", why);
    refused.advice = format!("a ttl of {most} or less, or none: then it is the keyspace's");
    refused
}

/// What only a linearizable keyspace can do.
pub fn not_linearizable(keyspace: &str) -> Failure {
    let why =
        format!("the replicas of {keyspace} keep what comes, and agree on nothing beforehand");
    let mut refused = argument("that needs a linearizable keyspace", why);
    refused.advice = "kvctl keyspaces create NAME --mode linearizable".into();
    refused
}

/// Where the newest wins, of two additions one would be lost.
pub fn no_sums(keyspace: &str) -> Failure {
    let why = "it is last-write-wins, so one of two concurrent increments would be lost";
    let mut refused = argument(&format!("keyspace {keyspace} does not support counters"), why);
    refused.advice = "kvctl keyspaces create NAME --mode linearizable".into();
    refused
}

/// There a value's time is nobody's to prolong who does not know that it is still there.
pub fn no_touch(keyspace: &str) -> Failure {
    let why =
        format!("keyspace {keyspace} is linearizable, and another client may own the key by now");
    let mut refused = argument("linearizable keyspaces do not support touch", why);
    refused.advice =
        "put it again, if it is unchanged: kvctl put KEY VALUE --ttl 30s --if-context CONTEXT"
            .into();
    refused
}

/// What is there is not what a write wants there.
pub fn condition_failed(key: &[u8], current: Option<Sibling>) -> Failure {
    let key = key_text(key);
    let why = match &current {
        None => "it has no value".to_owned(),
        Some(there) if there.value.len() as u64 == there.size => {
            format!("its value is {}", key_text(&there.value))
        }
        Some(there) => format!("it has a value of {} bytes", there.size),
    };
    let what = format!("precondition failed for key {key}");
    let mut failed = failure(ErrorCode::ConditionFailed, what, why);
    failed.advice = "read the key, and use a new request ID for the next attempt".into();
    failed.context = current.as_ref().map(|it| it.context.clone()).unwrap_or_default();
    failed.current = current;
    not_applied(failed)
}

/// A get whose `If-Match` does not name the current version.
pub fn read_condition_failed(key: &[u8]) -> Failure {
    let what = format!("precondition failed for key {}", key_text(key));
    failure(ErrorCode::ConditionFailed, what, "If-Match does not list the current ETag")
}

/// There is nothing to add to.
pub fn not_a_number(key: &[u8]) -> Failure {
    let what = format!("cannot increment {}", key_text(key));
    let why = "its value is not a 64-bit integer, or the sum would overflow";
    let mut failed = failure(ErrorCode::NotANumber, what, why);
    failed.advice = NOT_A_NUMBER_ADVICE.into();
    not_applied(failed)
}

/// A retry whose first attempt the register may no longer have on record.
pub fn forgotten(key: &[u8]) -> Failure {
    let why =
        "the request is a retry, and the key's request history no longer reaches back far enough";
    undecidable(key, why)
}

/// A write whose client has since sent a request with a higher sequence number.
pub fn fenced(key: &[u8]) -> Failure {
    let why =
        "the key has seen a request ID with the same first 16 digits and a higher sequence number";
    undecidable(key, why)
}

fn undecidable(key: &[u8], why: &str) -> Failure {
    let what =
        format!("cannot determine whether this write to {} was already applied", key_text(key));
    let mut unknown = failure(ErrorCode::QuorumUnmet, what, why);
    unknown.outcome = Outcome::Unknown.into();
    unknown.state =
        "this attempt was not applied; an earlier one may have been (outcome: unknown)".into();
    unknown.advice = "read the key, and use a new request ID if the write is still needed".into();
    unknown
}

/// A write that allows fallbacks, in a keyspace that cannot use them.
pub fn sloppy_in_linearizable(keyspace: &str) -> Failure {
    let why =
        format!("keyspace {keyspace} is linearizable and needs a majority of a key's replicas");
    let mut refused = argument("a sloppy quorum is not allowed", why);
    refused.advice = "remove strict=false or --sloppy".into();
    refused
}

/// A replica that lost data may have promised what it does not know of.
pub fn no_vote() -> Failure {
    let why = "it lost data, and is not level with its replicas yet";
    not_applied(failure(ErrorCode::RecordBad, "this node has no vote", why))
}

/// A part of the keys in their order, where they have none.
pub fn no_order(keyspace: &Keyspace) -> Failure {
    let name = &keyspace.name;
    let (why, advice) = match keyspace.group_by.map(char::from) {
        Some(mark) => (
            format!(
                "only within a group of {name}: the prefix has to name one, through its {mark}"
            ),
            format!("prefix GROUP{mark}"),
        ),
        None => (
            format!("those of {name} lie by their hash"),
            "a keyspace whose keys lie in groups: kvctl keyspaces create NAME --group-by /".into(),
        ),
    };
    let mut refused = argument("from, to and reverse need keys that lie in order", why);
    refused.advice = advice;
    refused
}

/// A put that had to be forwarded, and no replica took it.
pub fn forward_failed(verb: &str, key: &[u8], why: &[String], sent: bool) -> Failure {
    let result = if sent { "was not confirmed by any" } else { "reached no" };
    let what = format!("{verb} {} {result} replica of the key", key_text(key));
    let detail = failure(ErrorCode::QuorumUnmet, what, why.join(", "));
    if sent { in_doubt(detail) } else { not_applied(detail) }
}

/// A write changes nothing as the key is now, but a replica that did not answer may make it later.
pub fn still_held(key: &[u8]) -> Failure {
    let what = format!("this write of {} was not made so far", key_text(key));
    let why =
        "the replica it was given to did not answer, and may make it once the key has changed";
    in_doubt(failure(ErrorCode::QuorumUnmet, what, why))
}

/// A forwarded write arrived at a node that is no replica of its key: the layouts differ.
pub fn layout_stale() -> Failure {
    not_applied(failure(
        ErrorCode::LayoutStale,
        "this node is not a replica of the key",
        "the sender's layout differs from this node's",
    ))
}

/// A replica knows replicas of the key that the coordinator does not: what it stored does not count.
pub fn write_stale() -> Failure {
    failure(
        ErrorCode::LayoutStale,
        "the coordinator's layout is out of date",
        "it does not know all replicas of the key",
    )
}

/// A replica is not read under that layout any more.
pub fn replica_closed() -> Failure {
    failure(
        ErrorCode::ReplicaClosed,
        "the key is read from other replicas now",
        "the layout has changed",
    )
}

/// The node was removed from its cluster.
pub fn removed(name: &str) -> Failure {
    let mut removed = failure(
        ErrorCode::Removed,
        format!("{name} was removed from this cluster"),
        "a node that was removed never comes back as what it was",
    );
    removed.advice = "start it with a new, empty data directory, and add it".into();
    not_applied(removed)
}

/// What a plan asks for cannot be.
pub fn plan_refused(why: impl Into<String>, advice: &str) -> Failure {
    let mut refused = failure(ErrorCode::PlanRefused, "the plan is refused", why);
    refused.state = "nothing was changed".into();
    refused.advice = advice.into();
    refused
}

/// What a plan would do now is not what it says.
pub fn plan_stale(why: impl Into<String>) -> Failure {
    let what = "the cluster has changed since the plan was made";
    let mut stale = failure(ErrorCode::PlanStale, what, why);
    stale.state = "nothing was changed".into();
    stale.advice = "make the plan anew and look at it".into();
    stale
}

/// No such operation.
pub fn op_unknown(name: &str) -> Failure {
    let why = "it never was, or it ended so long ago that it is forgotten";
    let mut unknown = failure(ErrorCode::OpUnknown, format!("there is no operation {name:?}"), why);
    unknown.advice = "kvctl ops list".into();
    unknown
}

/// While the replicas of a key change hands, too few are left that may be read: for a moment.
pub fn too_few_readable(key: &[u8], there: u8, needed: u8) -> Failure {
    let what = format!("get {} needed R={needed}, and {there} may be read now", key_text(key));
    let mut few = failure(ErrorCode::QuorumUnmet, what, "its replicas are just changing");
    few.advice = "the same again in a moment".into();
    few
}

/// A message that does not belong here.
pub fn stranger(why: impl Into<String>) -> Failure {
    not_applied(failure(ErrorCode::Stranger, "refused: not a node of this cluster", why))
}

/// Who speaks as a node shows no node's certificate.
pub fn no_node(who: &str) -> Failure {
    stranger(format!("{who} shows no node's certificate: it has no name {}", proto::tls::NODE_NAME))
}

/// Nobody is known without a certificate.
pub fn certificate_wanted() -> Failure {
    let why = "this cluster knows its clients by their certificates, and none was shown";
    let mut wanted = failure(ErrorCode::CertificateWanted, "not permitted", why);
    wanted.advice = "kvctl --tls-cert FILE --tls-key FILE status".into();
    not_applied(wanted)
}

/// What the bearer of a certificate may not do.
pub fn not_permitted(name: &str, right: &str, keyspace: Option<&str>) -> Failure {
    let why = match keyspace {
        Some(keyspace) => format!("{name} has no right to {right} in keyspace {keyspace}"),
        None if right == "admin" => format!("{name} is no admin"),
        None => format!("{name} is not in the access file of this node"),
    };
    let mut refused = failure(ErrorCode::NotPermitted, "not permitted", why);
    refused.advice =
        "the certificate of somebody who may, or the right in the nodes' access file".into();
    not_applied(refused)
}

/// No such node.
pub fn node_unknown(name: &str) -> Failure {
    let what = format!("there is no node {name:?}");
    let mut unknown = failure(ErrorCode::NodeUnknown, what, "it is not in the layout");
    unknown.advice = "kvctl nodes list".into();
    unknown
}

/// A node that would have to answer does not.
pub fn node_unreachable(node: &str, why: &str) -> Failure {
    let what = format!("{node} cannot be reached");
    let mut unreachable = failure(ErrorCode::NodeUnreachable, what, why);
    unreachable.advice =
        "see that a kvd runs there and what its log says, then the same again".into();
    not_applied(unreachable)
}

/// A cluster is there already.
pub fn cluster_exists(what: impl Into<String>) -> Failure {
    let mut exists =
        failure(ErrorCode::ClusterExists, what, "a node belongs to one cluster, for good");
    exists.state = "nothing was changed".into();
    exists.advice = "use blank nodes: new, empty data directories".into();
    not_applied(exists)
}
