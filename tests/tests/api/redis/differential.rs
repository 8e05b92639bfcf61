//! Sends the same random commands to kvd and to `redis-server`, and compares the replies. The
//! generator avoids only the differences that docs/reference/redis.md lists.

use super::{LAST_WRITE_WINS, LINEARIZABLE, start_cluster};
use proto::v1::GetRequest;
use tests::process::Cluster;
use tests::redis::{RedisClient, RedisServer, Reply};
use tests::rng::{Rng, choose_test_seed};
use tests::{select_size, time};

type Command = Vec<String>;

const KEYS: &[&str] = &["a", "b", "ab", "a*", "[c]", "é\r\n"];

const VALUES: &[&str] = &[
    "",
    "x",
    "0",
    "7",
    "-3",
    "007",
    " 5",
    "2.5",
    "a\r\nb",
    "9223372036854775807",
    "-9223372036854775808",
];

const PATTERNS: &[&str] = &["*", "a*", "?", "a\\*", "[a-b]", "[^a]*", "\\[c\\]", "*b", "[b", "x"];

/// The commands that every database accepts. An upper-case word after the name is a placeholder.
const COMMANDS: &[&str] = &[
    "GET KEY",
    "get KEY",
    "SET KEY VALUE",
    "SET KEY VALUE",
    "SET KEY VALUE OPTION",
    "SET KEY VALUE OPTION OPTION",
    "SET KEY VALUE OPTION OPTION OPTION",
    "SETEX KEY SECONDS VALUE",
    "PSETEX KEY MS VALUE",
    "SETEX KEY BAD VALUE",
    "SETNX KEY VALUE",
    "GETSET KEY VALUE",
    "GETDEL KEY",
    "GETEX KEY",
    "GETEX KEY persist",
    "GETEX KEY EXPIRY",
    "GETEX KEY nx",
    "MGET KEY",
    "MGET KEY KEY KEY",
    "MSET KEY VALUE",
    "MSET KEY VALUE KEY VALUE",
    "MSET KEY VALUE KEY",
    "STRLEN KEY",
    "GETRANGE KEY INDEX INDEX",
    "DEL KEY",
    "DEL KEY KEY KEY",
    "UNLINK KEY KEY",
    "EXISTS KEY",
    "EXISTS KEY KEY KEY",
    "TYPE KEY",
    "EXPIRE KEY SECONDS",
    "EXPIRE KEY SECONDS FLAG",
    "PEXPIRE KEY MS FLAG FLAG",
    "EXPIRE KEY BAD",
    "EXPIRE KEY -1 FLAG",
    "EXPIREAT KEY TIME",
    "PEXPIREAT KEY TIME_MS FLAG",
    "EXPIREAT KEY 1",
    "TTL KEY",
    "TTL KEY",
    "PTTL KEY",
    "EXPIRETIME KEY",
    "PEXPIRETIME KEY",
    "PERSIST KEY",
    "PING",
    "PING VALUE",
    "PING VALUE VALUE",
    "ECHO VALUE",
    "GET",
    "SET KEY",
    "TTL KEY KEY",
];

const LINEARIZABLE_COMMANDS: &[&str] = &[
    "APPEND KEY VALUE",
    "SETRANGE KEY INDEX VALUE",
    "INCR KEY",
    "DECR KEY",
    "INCRBY KEY VALUE",
    "DECRBY KEY VALUE",
    "INCRBYFLOAT float DECIMAL",
    "INCRBYFLOAT KEY x",
    "EVAL SCRIPT 1 KEY VALUE",
    "EVAL SCRIPT 1 KEY VALUE",
    "EVAL SCRIPT 1 KEY VALUE",
    "EVAL SCRIPT 2 KEY KEY VALUE",
    "EVAL MULTI_KEY_SCRIPT 2 KEY KEY VALUE",
    "EVAL MULTI_KEY_SCRIPT 2 KEY KEY VALUE",
    "EVAL MULTI_KEY_SCRIPT 2 HASH KEY VALUE",
];

const COLLECTION_COMMANDS: &[&str] = &[
    "HSET HASH NAME VALUE",
    "HSET HASH NAME VALUE NAME VALUE",
    "HMSET HASH NAME VALUE",
    "HSET HASH NAME VALUE NAME",
    "HSETNX HASH NAME VALUE",
    "HGET HASH NAME",
    "HMGET HASH NAME NAME",
    "HDEL HASH NAME NAME",
    "HLEN HASH",
    "HEXISTS HASH NAME",
    "HSTRLEN HASH NAME",
    "HINCRBY HASH NAME VALUE",
    "HINCRBYFLOAT HASH float DECIMAL",
    "HINCRBYFLOAT HASH NAME x",
    "SADD MEMBERS NAME NAME",
    "SREM MEMBERS NAME NAME",
    "SCARD MEMBERS",
    "SISMEMBER MEMBERS NAME",
    "SMISMEMBER MEMBERS NAME NAME",
    "SPOP MEMBERS -1",
    "ZADD ZSET SCORE NAME SCORE NAME",
    "ZADD ZSET SCORE NAME SCORE NAME",
    "ZADD ZSET MODE SCORE NAME",
    "ZADD ZSET MODE MODE SCORE NAME",
    "ZADD ZSET MODE SCORE NAME SCORE NAME",
    "ZINCRBY ZSET SCORE NAME",
    "ZREM ZSET NAME",
    "ZCARD ZSET",
    "ZSCORE ZSET NAME",
    "ZMSCORE ZSET NAME NAME",
    "ZRANK ZSET NAME",
    "ZREVRANK ZSET NAME",
    "ZCOUNT ZSET BOUND BOUND",
    "ZRANGE ZSET 0 -1 withscores",
    "ZRANGE ZSET INDEX INDEX VIEW",
    "ZREVRANGE ZSET INDEX INDEX VIEW",
    "ZRANGE ZSET BOUND BOUND byscore VIEW VIEW",
    "ZRANGEBYSCORE ZSET BOUND BOUND VIEW",
    "ZREVRANGEBYSCORE ZSET BOUND BOUND VIEW",
    "ZREMRANGEBYSCORE ZSET BOUND BOUND",
    "ZREMRANGEBYRANK ZSET INDEX INDEX",
    "ZPOPMIN ZSET",
    "ZPOPMAX ZSET INDEX",
    "ZADD lex 0 NAME 0 NAME",
    "ZRANGEBYLEX lex LEX LEX",
    "ZREVRANGEBYLEX lex LEX LEX VIEW",
    "ZRANGE lex LEX LEX bylex VIEW",
    "ZLEXCOUNT lex LEX LEX",
    "ZREMRANGEBYLEX lex LEX LEX",
];

/// The linearizable commands that cannot be queued, or whose replies have no defined order.
const STANDALONE_COMMANDS: &[&str] = &[
    "RENAME KEY KEY",
    "RENAME HASH KEY",
    "RENAMENX KEY KEY",
    "HGETALL HASH",
    "HKEYS HASH",
    "HVALS HASH",
    "HSCAN HASH 0 match PATTERN",
    "HRANDFIELD HASH 99 withvalues",
    "SMEMBERS MEMBERS",
    "SSCAN MEMBERS 0 count 1000",
    "SSCAN MEMBERS 0 count 0",
    "SRANDMEMBER MEMBERS 99",
    "SPOP MEMBERS 99",
    "ZSCAN ZSET 0",
    "ZRANDMEMBER ZSET 99 withscores",
];

/// The commands that are generated only outside transactions.
const TOP_LEVEL_COMMANDS: &[&str] = &[
    "KEYS PATTERN",
    "SCAN 0 count 1000 match PATTERN",
    "SCAN x",
    "SCAN 0 count 1000 type KIND",
    "SCAN 0 count 0",
    "DBSIZE",
    "EXEC",
    "DISCARD",
    "UNWATCH",
    "CLIENT setname VALUE",
    "CLIENT getname",
    "SELECT x",
    "HELLO 4",
];

const SCRIPTS: &[&str] = &[
    "return redis.call('get', KEYS[1])",
    "return {redis.call('set', KEYS[1], ARGV[1]), redis.call('strlen', KEYS[1]), nil, 1}",
    "return redis.call('set', KEYS[1], 10 / 2, 'nx', 'get')",
    // Lua rounds the largest sums to 2^63, for which the reply of Redis depends on the processor.
    "local n = redis.pcall('incrby', KEYS[1], ARGV[1]) return n == 2^63 and 'max' or n",
    "redis.call('append', KEYS[1], '1') return redis.call('incr', KEYS[1]) > 0",
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0",
    "return {pcall(redis.call, 'decr', KEYS[1])} ~= nil",
    "return {1.9, -1.9, true, false, {'nested', {ok = 'fine'}}, redis.sha1hex(ARGV[1])}",
    "return {string.match(ARGV[1], '^(-?)(%d+)$')}",
    "local t = {3, 1, 2} table.sort(t) table.insert(t, 1, #ARGV[1]) return {unpack(t, 1, 3)}",
    "return (string.gsub(ARGV[1], '%d', function(digit) return digit + 1 end))",
    "return redis.error_reply('CUSTOM failure')",
    "return redis.error_reply('-CUSTOM failure')",
    "return redis.error_reply('failure')",
    "return redis.status_reply(1)",
    "redis.call('persist', KEYS[1]) error('stop')",
    "redis.call('zadd', KEYS[1], 1.5, ARGV[1]) return redis.call('zrange', KEYS[1], 0, -1, 'withscores')",
    "return {redis.pcall('hincrby', KEYS[1], 'a', ARGV[1]) ~= 0, redis.call('type', KEYS[1])}",
    "return missing",
];

/// Scripts for two keys. The second is passed as the last argument if it is undeclared.
const MULTI_KEY_SCRIPTS: &[&str] = &[
    "return redis.call('mget', a, b)",
    "redis.call('mset', a, ARGV[1], b, 1) return redis.call('incr', b)",
    "redis.call('set', b, redis.call('get', a) or ARGV[1], 'keepttl') return redis.call('del', a)",
    "redis.call('rename', a, b) return {redis.call('type', b), redis.call('ttl', b) > 0}",
    "return redis.call('renamenx', a, b)",
    "redis.call('append', a, 1) redis.call('expire', b, 5000) return redis.call('hget', a, 'a')",
    "redis.call('persist', a) return redis.call('sadd', b, ARGV[1], redis.call('exists', a, b))",
    "return redis.call('del', a, b, a) + redis.call('setnx', b, ARGV[1])",
];

#[test(needs(REDIS))]
fn replies_match_redis() {
    let cluster = start_cluster(&[
        (LINEARIZABLE, "--non-atomic-multi --scripts --multi-key-scripts"),
        (LAST_WRITE_WINS, "--non-atomic-multi --weak-conditions"),
        (LINEARIZABLE, "--non-atomic-multi --scripts --multi-key-scripts --concurrent-keys"),
    ]);
    let (redis, seed) = (RedisServer::start(&[]), choose_test_seed());
    for database in [0, 1, 2] {
        let mut generator =
            Generator { rng: Rng::new(seed + u64::from(database)), is_linearizable: database != 1 };
        for (node, protocol) in cluster.nodes.iter().zip(["2", "3", "2"]) {
            let (mut kvd, mut reference) =
                (RedisClient::select(node, database), RedisClient::connect(&redis.address));
            reference.check(&format!("SELECT {database}"), "OK");
            for client in [&mut kvd, &mut reference] {
                assert!(
                    client
                        .run(&format!("HELLO {protocol}"))
                        .contains(&format!("proto, {protocol}"))
                );
            }
            for _ in 0..select_size(100, 5000) {
                let pipeline = generator.generate_pipeline();
                let replies =
                    kvd.pipeline(&pipeline).into_iter().zip(reference.pipeline(&pipeline));
                for (index, (found, expected)) in replies.enumerate() {
                    assert!(
                        is_equivalent(&pipeline[index], &found, &expected),
                        "database {database}: kvd replied {found:?} and Redis {expected:?} to the last of {:?}",
                        &pipeline[..=index]
                    );
                }
            }
            assert_same_values_over_grpc(&cluster, database, &mut reference);
        }
    }
}

fn assert_same_values_over_grpc(cluster: &Cluster, database: u8, reference: &mut RedisClient) {
    let client = cluster.client(0);
    for key in KEYS {
        let get = GetRequest {
            keyspace: format!("db{database}"),
            key: (*key).into(),
            ..Default::default()
        };
        let found = cluster.block_on(client.kv().get(get)).unwrap().into_inner().siblings.pop();
        assert_eq!(
            found.as_ref().map_or("none", |it| it.stored_type().name()),
            reference.call(&["TYPE", key]).text()
        );
        if found.as_ref().is_some_and(|it| it.stored_type().is_collection()) {
            continue;
        }
        let found = found.map_or("(nil)".into(), |it| String::from_utf8(it.value.into()).unwrap());
        assert_eq!(found, reference.call(&["GET", key]).text(), "{key}");
    }
}

fn is_equivalent(command: &Command, found: &Reply, expected: &Reply) -> bool {
    let name = command[0].as_str();
    match (found, expected) {
        (Reply::Array(found), Reply::Array(expected)) => {
            let [mut found, mut expected] = [found.clone(), expected.clone()];
            if name == "HGETALL" {
                [found, expected] = [found, expected].map(|items| {
                    items.chunks(2).map(|it| Reply::Bulk(format!("{it:?}"))).collect()
                });
            }
            if matches!(name, "KEYS" | "SCAN")
                || STANDALONE_COMMANDS.iter().any(|it| it.split(' ').next() == Some(name))
            {
                found.sort();
                expected.sort();
            }
            found.len() == expected.len()
                && found
                    .iter()
                    .zip(&expected)
                    .all(|(one, other)| is_equivalent(command, one, other))
        }
        // The two servers execute a command at different times. A TTL is 1000 s or more.
        (Reply::Integer(found), Reply::Integer(expected @ 900..))
            if name == "EXEC" || name.ends_with("TTL") || name.ends_with("EXPIRETIME") =>
        {
            let is_time = *expected < 1 << 44;
            found.abs_diff(*expected)
                <= if is_time { (*expected as u64 / 100).min(60_000) } else { 0 }
        }
        // Only Redis appends the line number to the error of a script.
        (Reply::Error(found), Reply::Error(expected)) => {
            found == expected.split(", on @user_script").next().unwrap()
        }
        _ => found == expected,
    }
}

struct Generator {
    rng: Rng,
    is_linearizable: bool,
}

impl Generator {
    fn generate_pipeline(&mut self) -> Vec<Command> {
        let mut pipeline = Vec::new();
        for _ in 0..=self.rng.below(12) {
            match self.rng.below(20) {
                0 => {
                    let template = self.pick(TOP_LEVEL_COMMANDS);
                    if template == "DBSIZE" {
                        // Redis counts an expired key until it is evicted, which an access forces.
                        pipeline.extend(KEYS.iter().map(|&key| vec!["EXISTS".into(), key.into()]));
                    }
                    pipeline.push(self.expand(template));
                }
                3 | 4 if self.is_linearizable => {
                    let template = self.pick(STANDALONE_COMMANDS);
                    pipeline.push(self.expand(template));
                }
                5 if self.is_linearizable => {
                    // MGET waits for the script, which fails if a later command uses its undeclared key.
                    pipeline.push(self.expand("EVAL MULTI_KEY_SCRIPT 1 KEY VALUE KEY"));
                    pipeline.push(self.expand("MGET KEY KEY"));
                }
                1 | 2 => pipeline.extend(self.generate_transaction()),
                _ => pipeline.push(self.generate_command()),
            }
        }
        pipeline
    }

    fn generate_transaction(&mut self) -> Vec<Command> {
        let mut commands = Vec::new();
        if self.rng.percent_chance(40) {
            commands.push(self.expand("WATCH KEY"));
            let template =
                self.pick(&["SET KEY VALUE", "GET KEY", "EXPIRE KEY SECONDS", "GETDEL KEY"]);
            let command = self.expand(template);
            // With last-write-wins, deleting a missing key is a write, which aborts the transaction.
            if !self.is_linearizable && command[0] == "GETDEL" {
                commands.insert(0, vec!["SET".into(), command[1].clone(), "v".into()]);
            }
            commands.push(command);
        }
        commands.push(self.expand("MULTI"));
        commands.extend((0..self.rng.below(5)).map(|_| self.generate_command()));
        let end = self.pick(&["EXEC", "EXEC", "EXEC", "DISCARD"]);
        commands.push(self.expand(end));
        commands
    }

    fn generate_command(&mut self) -> Command {
        let templates = match self.rng.below(10) {
            0..2 if self.is_linearizable => LINEARIZABLE_COMMANDS,
            2..6 if self.is_linearizable => COLLECTION_COMMANDS,
            _ => COMMANDS,
        };
        let template = self.pick(templates);
        self.expand(template)
    }

    fn expand(&mut self, template: &str) -> Command {
        template.split(' ').flat_map(|word| self.expand_word(word)).collect()
    }

    fn expand_word(&mut self, word: &str) -> Vec<String> {
        // Expiry times are far apart, so that GT and LT do not depend on timing.
        let seconds = 1000 * (1 + self.rng.below(1_000_000) as u64);
        let templates: &[&str] = match word {
            "KEY" => return vec![self.pick(KEYS).into()],
            "VALUE" => return vec![self.pick(VALUES).into()],
            "SCRIPT" => return vec![self.pick(SCRIPTS).into()],
            "MULTI_KEY_SCRIPT" => {
                let script = self.pick(MULTI_KEY_SCRIPTS);
                return vec![format!("local a, b = KEYS[1], KEYS[2] or ARGV[#ARGV] {script}")];
            }
            "SECONDS" => return vec![seconds.to_string()],
            "MS" => return vec![(seconds * 1000).to_string()],
            "TIME" => return vec![(time::now_ms() / 1000 + seconds).to_string()],
            "TIME_MS" => return vec![(time::now_ms() + seconds * 1000).to_string()],
            "PATTERN" => PATTERNS,
            "HASH" => &["hash", "hash", "KEY"],
            "MEMBERS" => &["members", "members", "KEY"],
            "ZSET" => &["zset", "zset", "zset", "KEY"],
            "NAME" => &["a", "b", "ab", "7", "é", "\u{1}"],
            "KIND" => &["string", "hash", "zset", "list"],
            "INDEX" => &["0", "0", "1", "3", "-1", "-1", "-2", "-9", "x"],
            "SCORE" => &["0", "1", "1", "-2.5", "1e3", "0.25", "inf", "-inf", "nan"],
            "BOUND" => &["-inf", "+inf", "1", "(1", "(0", "1000", "x"],
            "LEX" => &["-", "+", "[a", "(a", "[b", "(é", "x"],
            "MODE" => &["nx", "xx", "gt", "LT", "ch", "incr"],
            "VIEW" => &["withscores", "withscores", "rev", "limit INDEX INDEX"],
            "DECIMAL" => &["1", "0.25", "-1.5", "2e2", "inf"],
            "BAD" => &["0", "-5", "x", "1.5", "9223372036854775807"],
            "FLAG" => &["nx", "xx", "gt", "LT", "other"],
            "EXPIRY" => &["ex SECONDS", "px MS", "exat TIME", "PXAT TIME_MS", "exat 1"],
            "OPTION" => &["nx", "XX", "get", "keepttl", "EXPIRY", "EXPIRY", "ex BAD", "other"],
            literal => return vec![literal.into()],
        };
        let template = self.pick(templates);
        self.expand(template)
    }

    fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        choices[self.rng.below(choices.len())]
    }
}
