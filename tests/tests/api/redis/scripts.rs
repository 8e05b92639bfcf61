//! Tests the limits of the Lua sandbox, and the script cache.

use super::LINEARIZABLE;
use tests::process::Cluster;
use tests::redis::{RedisClient, Reply, create_database, enable_redis};

/// Scripts that must be stopped, each with a part of the expected error.
const STOPPED: [(&str, &str); 11] = [
    ("while true do end", "it exceeded the"),
    ("while true do pcall(function() while true do end end) end", "it exceeded the"),
    (
        "xpcall(function() while true do end end, function() while true do end end)",
        "it exceeded the",
    ),
    ("local s = 'x' while true do pcall(function() s = s .. s end) end", "memory limit"),
    ("pcall(redis.pcall, 'set', 'other', 'v')", "other than KEYS[1]"),
    ("local t = {} t[1] = t return t", "levels"),
    ("return {double = 1.5}", "'double' table"),
    ("return {map = {a = 1}}", "'map' table"),
    (
        "local t = {('x'):rep(100000)} for i = 1, 30 do t = {t, t} end return t",
        "reply would exceed",
    ),
    ("local s = ('x'):rep(4000000) while true do s:upper() end", "it exceeded the"),
    ("return ('a'):rep(200):find(('a*'):rep(20) .. 'b')", "it exceeded the"),
];

/// Scripts that raise an ordinary error, each with a part of it.
const FAILING: [(&str, &str); 12] = [
    ("return io", "nonexistent global variable 'io'"),
    ("return os", "nonexistent global"),
    ("return require", "nonexistent global"),
    ("return loadstring", "nonexistent global"),
    ("return coroutine", "nonexistent global"),
    ("return string.dump(pcall)", "nil value"),
    ("\x1bLuaQ", "Error compiling script"),
    ("return ('a'):rep(200):find(('a*'):rep(20) .. '(b)%1')", "too complex"),
    ("table.insert({}, -2000000000, 1)", "out of range"),
    ("return unpack({}, -2147483648, 2147483647)", "out of range"),
    ("local function f() ('a'):gsub('a', f) end f()", "stack overflow"),
    ("return redis.call('flushdb')", "not supported inside a script"),
];

/// Scripts that must succeed, each with its reply. The patterns have a high worst-case cost.
const SUCCEEDING: [(&str, &str); 7] = [
    (
        "return {('123e4567-e89b-12d3-a456-426614174000'):match('(%x+)-(%x+)-(%x+)-(%x+)-(%x+)')}",
        "[123e4567, e89b, 12d3, a456, 426614174000]",
    ),
    ("return #(' ' .. ('x'):rep(1000) .. '  '):match('^%s*(.-)%s*$')", "1000"),
    ("return {select(2, (('x'):rep(600) .. ':1:23'):match('(.*):(%d+):(%d+)'))}", "[1, 23]"),
    (
        "return {(('x'):rep(2000) .. '=12;'):find('()([=:])%s*(%d+)%s*;?')}",
        "[2001, 2004, 2001, =, 12]",
    ),
    ("local s, n = ('ab  '):rep(3000):gsub('%s+', '') return {#s, n}", "[6000, 3000]"),
    ("return ('a=1,'):rep(500):gsub('(%a+)=(%d+)', '%2=%1', 2):sub(1, 12)", "1=a,1=a,a=1,"),
    (
        "local n = 0 for _, v in ('a=2,'):rep(500):gmatch('(%a+)=(%d+)') do n = n + v end return n",
        "1000",
    ),
];

#[test]
fn scripts_are_confined() {
    let cluster = Cluster::start_with(1, enable_redis);
    create_database(&cluster, 0, &format!("{LINEARIZABLE} --n 1"), "--scripts");
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    let stopped =
        STOPPED.map(|(it, error)| (format!("redis.call('set', KEYS[1], 'v'); {it}"), error));
    for (script, expected) in
        stopped.into_iter().chain(FAILING.map(|(it, error)| (it.into(), error)))
    {
        let reply = client.call(&["EVAL", &script, "1", "k"]);
        assert!(
            matches!(&reply, Reply::Error(text) if text.contains(expected)),
            "{script}: {reply:?}"
        );
        client.check("EXISTS k", "0");
    }
    for (script, expected) in SUCCEEDING {
        assert_eq!(client.call(&["EVAL", script, "0"]).text(), expected, "{script}");
    }
    client.check_error("MSET a 1 b 2", "kvctl redis map 0 db0 --non-atomic-multi --scripts");
    client.check_error("EVAL return 2 a b", "only a script with one key");
    client.check("EVAL return{ok='a\\r\\n+forged'} 0", "a  +forged");

    let digest = client.run("SCRIPT LOAD return(ARGV[1])");
    client.check(&format!("EVALSHA {} 0 x", digest.to_uppercase()), "x");
    client.check(&format!("SCRIPT EXISTS {digest} 00"), "[1, 0]");
    client.check_error("SCRIPT LOAD )", "Error compiling script");
    let others: Vec<String> = (0..512).map(|it| format!("return {it}")).collect();
    client.pipeline(&Vec::from_iter(others.iter().map(|it| vec!["SCRIPT", "LOAD", it])));
    client.check_error(&format!("EVALSHA {digest} 0"), "NOSCRIPT");
}

#[test]
fn sliding_window_that_names_requests_by_their_time_admits_only_its_limit() {
    const LIMITER: &str = "local time = redis.call('time') \
        if redis.call('zcard', KEYS[1]) >= 100 then return 0 end \
        redis.call('zadd', KEYS[1], time[1], time[1] .. '.' .. time[2]) return 1";
    let cluster = Cluster::start_with(1, enable_redis);
    create_database(&cluster, 0, &format!("{LINEARIZABLE} --n 1"), "--scripts");
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    // Concurrent scripts for one key are executed in batches.
    let count_admitted = || {
        let mut client = RedisClient::select(&cluster.nodes[0], 0);
        (0..20).filter(|_| client.call(&["EVAL", LIMITER, "1", "window"]).text() == "1").count()
    };
    let admitted: usize = std::thread::scope(|scope| {
        let clients = [(); 16].map(|()| scope.spawn(count_admitted));
        clients.into_iter().map(|client| client.join().unwrap()).sum()
    });
    assert_eq!(admitted, 100);

    let to_micros = |reply: Reply| {
        let parts = reply.into_items();
        parts.iter().fold(0, |sum, part| sum * 1_000_000 + part.text().parse::<u64>().unwrap())
    };
    let before_us = tests::time::now_ms() * 1000;
    let times =
        Vec::from_iter(client.pipeline(&vec![vec!["TIME"]; 300]).into_iter().map(to_micros));
    assert!(times.is_sorted_by(|earlier, later| earlier < later), "{times:?}");
    assert!((before_us..(tests::time::now_ms() + 2) * 1000).contains(&times[0]), "{times:?}");
}

#[test]
fn each_script_has_its_own_random_numbers() {
    let cluster = Cluster::start_with(2, enable_redis);
    create_database(&cluster, 0, &format!("{LINEARIZABLE} --n 1"), "--scripts");
    let mut clients = [0, 1].map(|node| RedisClient::select(&cluster.nodes[node], 0));
    let mut run =
        |script: &str| clients.each_mut().map(|client| client.call(&["EVAL", script, "0"]).text());

    let [first, second] = run("return tostring(math.random())");
    assert_ne!(first, second);
    let [first, second] = run("math.randomseed(7) return tostring(math.random())");
    assert_eq!(first, second);
    let [first, second] = run("return tostring(math.random())");
    assert_ne!(first, second, "a seed must not affect later scripts");

    let counts = "local seen = {} for _ = 1, 500 do \
        seen[math.random(3)], seen[math.random(4, 5)] = 1, 1 end return {#seen, seen[0] or 0}";
    assert_eq!(run(counts), ["[5, 0]", "[5, 0]"]);
    assert!(run("return math.random(0)")[0].contains("interval is empty"));
}
