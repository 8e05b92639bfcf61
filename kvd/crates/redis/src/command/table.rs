//! The supported commands, and the unsupported ones that get a specific error.

use crate::error::{Error, quote};
use bytes::Bytes;

/// The properties of a command, as `COMMAND` reports them.
#[derive(Debug)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    /// The number of arguments including the name, or the negated minimum number.
    pub(crate) arity: i8,
    pub(crate) flag: &'static str,
    /// The index of the first key, the index of the last key, and the distance between keys.
    pub(crate) keys: [i8; 3],
}

const NO_KEY: [i8; 3] = [0, 0, 0];
const ONE_KEY: [i8; 3] = [1, 1, 1];
const ALL_KEYS: [i8; 3] = [1, -1, 1];

const fn read(name: &'static str, arity: i8, keys: [i8; 3]) -> Spec {
    Spec { name, arity, flag: "readonly", keys }
}

const fn write(name: &'static str, arity: i8, keys: [i8; 3]) -> Spec {
    Spec { name, arity, flag: "write", keys }
}

const fn other(name: &'static str, arity: i8) -> Spec {
    Spec { name, arity, flag: "noscript", keys: NO_KEY }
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
    read("scan", -2, NO_KEY),
    other("script", -2),
    other("select", 2),
    write("setex", 4, ONE_KEY),
    write("setnx", 3, ONE_KEY),
    read("strlen", 2, ONE_KEY),
    read("time", 1, NO_KEY),
    read("ttl", 2, ONE_KEY),
    read("type", 2, ONE_KEY),
    write("unlink", -2, ALL_KEYS),
    other("unwatch", 1),
    Spec { keys: ALL_KEYS, ..other("watch", -2) },
];

/// The features that are out of scope, each with its commands.
const OUT_OF_SCOPE: [(&str, &str); 6] = [
    (
        "lists",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush \
         lpushx lrange lrem lset ltrim rpop rpoplpush rpush rpushx",
    ),
    (
        "hashes",
        "hdel hexists hexpire hget hgetall hgetdel hgetex hincrby hincrbyfloat hkeys hlen hmget \
         hmset hpersist hpexpire hpttl hrandfield hscan hset hsetex hsetnx hstrlen httl hvals",
    ),
    (
        "sets",
        "sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember \
         smove spop srandmember srem sscan sunion sunionstore",
    ),
    (
        "sorted sets",
        "bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard \
         zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex \
         zrangebyscore zrangestore zrank zrem zremrangebylex zremrangebyrank zremrangebyscore \
         zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion zunionstore",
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
            "unsupported command '{}': {feature} are out of scope; the Redis port supports only strings",
            quote(name)
        )),
        None => {
            let message = format!("unknown command '{}'; see COMMAND LIST", quote(name));
            // Other text may be a misplaced value or secret, which must not be shown to operators.
            let is_word = name.len() <= 20 && name.iter().all(u8::is_ascii_alphabetic);
            if is_word { Error::unsupported(message) } else { Error::invalid(message) }
        }
    }
}
