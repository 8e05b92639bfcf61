//! The supported commands, and the unsupported ones that get a specific error.

use crate::error::{Error, quote};
use bytes::Bytes;
use proto_base::value_type::ValueType::{self, Hash, Set, SortedSet};

/// The properties of a command, as `COMMAND` reports them.
#[derive(Debug)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    /// The number of arguments including the name, or the negated minimum number.
    pub(crate) arity: i8,
    pub(crate) flag: &'static str,
    /// The index of the first key, the index of the last key, and the distance between keys.
    pub(crate) keys: [i8; 3],
    /// The type that the key must have, if the command is for collections.
    pub(crate) collection: Option<ValueType>,
}

const NO_KEY: [i8; 3] = [0, 0, 0];
const ONE_KEY: [i8; 3] = [1, 1, 1];
const ALL_KEYS: [i8; 3] = [1, -1, 1];

const fn read(name: &'static str, arity: i8, keys: [i8; 3]) -> Spec {
    Spec { name, arity, collection: None, flag: "readonly", keys }
}

const fn write(name: &'static str, arity: i8, keys: [i8; 3]) -> Spec {
    Spec { name, arity, collection: None, flag: "write", keys }
}

const fn other(name: &'static str, arity: i8) -> Spec {
    Spec { name, arity, collection: None, flag: "noscript", keys: NO_KEY }
}

const fn query(value_type: ValueType, name: &'static str, arity: i8) -> Spec {
    Spec { collection: Some(value_type), ..read(name, arity, ONE_KEY) }
}

const fn update(value_type: ValueType, name: &'static str, arity: i8) -> Spec {
    Spec { collection: Some(value_type), ..write(name, arity, ONE_KEY) }
}

/// The supported commands. The most frequent ones are first, because the lookup is linear.
pub(crate) const COMMANDS: &[Spec] = &[
    read("get", 2, ONE_KEY),
    write("set", -3, ONE_KEY),
    write("del", -2, ALL_KEYS),
    write("expire", -3, ONE_KEY),
    write("append", 3, ONE_KEY),
    other("auth", -2),
    other("client", -2),
    other("command", -1),
    other("config", -2),
    read("dbsize", 1, NO_KEY),
    write("decr", 2, ONE_KEY),
    write("decrby", 3, ONE_KEY),
    other("discard", 1),
    read("echo", 2, NO_KEY),
    other("eval", -3),
    other("evalsha", -3),
    other("exec", 1),
    read("exists", -2, ALL_KEYS),
    write("expireat", -3, ONE_KEY),
    read("expiretime", 2, ONE_KEY),
    write("flushdb", -1, NO_KEY),
    write("getdel", 2, ONE_KEY),
    write("getex", -2, ONE_KEY),
    read("getrange", 4, ONE_KEY),
    write("getset", 3, ONE_KEY),
    other("hello", -1),
    write("incr", 2, ONE_KEY),
    write("incrby", 3, ONE_KEY),
    write("incrbyfloat", 3, ONE_KEY),
    other("info", -1),
    read("keys", 2, NO_KEY),
    read("mget", -2, ALL_KEYS),
    write("mset", -3, [1, -1, 2]),
    other("multi", 1),
    write("persist", 2, ONE_KEY),
    write("pexpire", -3, ONE_KEY),
    write("pexpireat", -3, ONE_KEY),
    read("pexpiretime", 2, ONE_KEY),
    read("ping", -1, NO_KEY),
    write("psetex", 4, ONE_KEY),
    read("pttl", 2, ONE_KEY),
    other("quit", -1),
    write("rename", 3, [1, 2, 1]),
    write("renamenx", 3, [1, 2, 1]),
    other("role", 1),
    read("scan", -2, NO_KEY),
    other("script", -2),
    other("select", 2),
    other("sentinel", -2),
    write("setex", 4, ONE_KEY),
    write("setnx", 3, ONE_KEY),
    write("setrange", 4, ONE_KEY),
    read("strlen", 2, ONE_KEY),
    read("time", 1, NO_KEY),
    read("ttl", 2, ONE_KEY),
    read("type", 2, ONE_KEY),
    write("unlink", -2, ALL_KEYS),
    other("unwatch", 1),
    Spec { keys: ALL_KEYS, ..other("watch", -2) },
    update(Hash, "hdel", -3),
    query(Hash, "hexists", 3),
    query(Hash, "hget", 3),
    query(Hash, "hgetall", 2),
    update(Hash, "hincrby", 4),
    update(Hash, "hincrbyfloat", 4),
    query(Hash, "hkeys", 2),
    query(Hash, "hlen", 2),
    query(Hash, "hmget", -3),
    update(Hash, "hmset", -4),
    query(Hash, "hrandfield", -2),
    query(Hash, "hscan", -3),
    update(Hash, "hset", -4),
    update(Hash, "hsetnx", 4),
    query(Hash, "hstrlen", 3),
    query(Hash, "hvals", 2),
    update(Set, "sadd", -3),
    query(Set, "scard", 2),
    query(Set, "sismember", 3),
    query(Set, "smembers", 2),
    query(Set, "smismember", -3),
    update(Set, "spop", -2),
    query(Set, "srandmember", -2),
    update(Set, "srem", -3),
    query(Set, "sscan", -3),
    update(SortedSet, "zadd", -4),
    query(SortedSet, "zcard", 2),
    query(SortedSet, "zcount", 4),
    update(SortedSet, "zincrby", 4),
    query(SortedSet, "zlexcount", 4),
    query(SortedSet, "zmscore", -3),
    update(SortedSet, "zpopmax", -2),
    update(SortedSet, "zpopmin", -2),
    query(SortedSet, "zrandmember", -2),
    query(SortedSet, "zrange", -4),
    query(SortedSet, "zrangebylex", -4),
    query(SortedSet, "zrangebyscore", -4),
    query(SortedSet, "zrank", 3),
    update(SortedSet, "zrem", -3),
    update(SortedSet, "zremrangebylex", 4),
    update(SortedSet, "zremrangebyrank", 4),
    update(SortedSet, "zremrangebyscore", 4),
    query(SortedSet, "zrevrange", -4),
    query(SortedSet, "zrevrangebylex", -4),
    query(SortedSet, "zrevrangebyscore", -4),
    query(SortedSet, "zrevrank", 3),
    query(SortedSet, "zscan", -3),
    query(SortedSet, "zscore", 3),
];

/// The features that are out of scope, each with its commands.
const OUT_OF_SCOPE: [(&str, &str); 5] = [
    (
        "lists",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush \
         lpushx lrange lrem lset ltrim rpop rpoplpush rpush rpushx",
    ),
    ("TTLs of hash fields", "hexpire hgetex hpersist hpexpire hpttl hsetex httl"),
    (
        "blocking and multi-key set commands",
        "bzmpop bzpopmax bzpopmin sdiff sdiffstore sinter sintercard sinterstore smove sunion sunionstore \
         zdiff zdiffstore zinter zintercard zinterstore zmpop zrangestore zunion zunionstore",
    ),
    (
        "streams",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xsetid xtrim",
    ),
    (
        "pub/sub channels",
        "psubscribe publish pubsub punsubscribe spublish ssubscribe subscribe sunsubscribe \
         unsubscribe",
    ),
];

/// Commands that monitoring tools try routinely. Their failure does not affect applications.
const PROBES: &str = "cluster latency memory module slowlog";

/// Returns the supported command with this name, in any case.
pub(crate) fn find(name: &[u8]) -> Option<&'static Spec> {
    COMMANDS.iter().find(|spec| name.eq_ignore_ascii_case(spec.name.as_bytes()))
}

/// Returns the command that a request names, after checking its number of arguments.
pub(super) fn look_up(request: &[Bytes]) -> Result<&'static Spec, Error> {
    let name = request.first().map_or(&[][..], |name| name);
    let spec = find(name).ok_or_else(|| unknown_command_error(name))?;
    let count = usize::from(spec.arity.unsigned_abs());
    match request.len() == count || (spec.arity < 0 && request.len() > count) {
        true => Ok(spec),
        false => Err(Error::arity(spec.name)),
    }
}

fn unknown_command_error(name: &[u8]) -> Error {
    let lists_name =
        |names: &str| names.split(' ').any(|it| name.eq_ignore_ascii_case(it.as_bytes()));
    match OUT_OF_SCOPE.iter().find(|(_, names)| lists_name(names)) {
        Some((feature, _)) => Error::unsupported(format!(
            "unsupported command '{}': {feature} are out of scope; see COMMAND LIST",
            quote(name)
        )),
        None => {
            let message = format!("unknown command '{}'; see COMMAND LIST", quote(name));
            // Other text may be a misplaced value or secret, which must not be shown to operators.
            let is_word = name.len() <= 20 && name.iter().all(u8::is_ascii_alphabetic);
            if is_word && !lists_name(PROBES) {
                Error::unsupported(message)
            } else {
                Error::invalid(message)
            }
        }
    }
}
