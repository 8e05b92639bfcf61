<?php
// Increments counters with the PHP framework that the first argument names. frameworks.rs describes
// the output. The libraries are loaded from the include path, where Debian installs them.

use Illuminate\Cache;
use Illuminate\Redis\RedisManager;
use Symfony\Component\Lock;

const LIMIT = 15;

function check(bool $condition, string $failure): void
{
    if (!$condition) {
        throw new RuntimeException($failure);
    }
}

/** Returns a function that increments a session variable. Only the session lock makes it atomic. */
function sessionCounter(string $host, int $port): Closure
{
    ini_set('session.save_handler', 'redis');
    ini_set('session.save_path', "tcp://$host:$port");
    ini_set('redis.session.locking_enabled', '1');
    ini_set('redis.session.lock_wait_time', '10000');
    ini_set('redis.session.lock_retries', '3000');
    return function (string $key): int {
        session_id($key);
        check(session_start(), "failed to start session $key");
        $count = $_SESSION['count'] = ($_SESSION['count'] ?? 0) + 1;
        check(session_write_close(), "failed to save session $key");
        return $count;
    };
}

/** Returns a function that increments a string with GET and SET while it holds a lock. */
function symfonyCounter(string $host, int $port): Closure
{
    require_once 'Symfony/Component/Lock/autoload.php';
    $redis = new Redis();
    $redis->connect($host, $port);
    $locks = new Lock\LockFactory(new Lock\Store\RedisStore($redis));
    return function (string $key) use ($redis, $locks): int {
        $lock = $locks->createLock("lock:$key");
        $lock->acquire(blocking: true);
        check(!$locks->createLock("lock:$key")->acquire(), "lock $key was acquired twice");
        $count = (int) $redis->get($key) + 1;
        check($redis->set($key, $count), "failed to set $key");
        $lock->release();
        return $count;
    };
}

/** Acquires slots of a funnel until it is full, and returns how many were acquired. */
function fillFunnel(RedisManager $redis, string $name): int
{
    $hold = function () use ($redis, $name): int {
        check($redis->incr("holders:$name") <= 2, "funnel $name has too many holders");
        $slots = 1 + fillFunnel($redis, $name);
        $redis->decr("holders:$name");
        return $slots;
    };
    return $redis->funnel($name)->limit(2)->releaseAfter(3600)->block(0)->then($hold, fn () => 0);
}

/** Returns a function that records a hit in each of Laravel's limiters, and checks cache tags. */
function laravelCounter(string $host, int $port): Closure
{
    require_once 'Illuminate/Cache/autoload.php';
    require_once 'Illuminate/Redis/autoload.php';
    $redis = new RedisManager(null, 'phpredis', ['default' => ['host' => $host, 'port' => $port]]);
    $cache = new Cache\Repository(new Cache\RedisStore($redis));
    $limiter = new Cache\RateLimiter($cache);
    $previous = [];
    return function (string $key) use ($redis, $cache, $limiter, &$previous): int {
        $wasThrottled = $limiter->tooManyAttempts($key, LIMIT);
        $count = $limiter->hit($key, 3600);
        check(!$wasThrottled || $count > LIMIT, "hit $count of $key was throttled");
        check($count < LIMIT || $limiter->tooManyAttempts($key, LIMIT), "$key is not throttled");
        fillFunnel($redis, 'shared');

        // The remaining checks use keys that belong to this process.
        $name = getmypid() . ":$key";
        $attempts = $previous[$key] = ($previous[$key] ?? 0) + 1;
        $throttle = $redis->throttle($name)->allow(4)->every(3600)->block(0);
        $isAllowed = $throttle->then(fn () => true, fn () => false);
        check($isAllowed === ($attempts <= 4), "wrong result for attempt $attempts of $name");
        check(fillFunnel($redis, "funnel:$name") === 2, "funnel $name has too few slots");

        $tagged = $cache->tags($name);
        $tagged->put('item', 'value', 3600);
        $storedKey = $tagged->taggedItemKey('item');
        check($cache->get($storedKey) === 'value', "the item with tag $name is missing");
        $tagged->flush();
        check($cache->get($storedKey) === null, "the item with tag $name was not deleted");
        // phpredis returns false for most error replies, which Laravel ignores.
        check($redis->getLastError() === null, "a command failed: {$redis->getLastError()}");
        return $count;
    };
}

/**
 * Returns a function that flushes tagged items with a script of the same shape as in Laravel 12.32:
 * it declares up to 1,000 items, and receives the tags' sorted sets as arguments.
 */
function tagFlushCounter(string $host, int $port): Closure
{
    $script = <<<'LUA'
        for _, item in ipairs(KEYS) do
            redis.call('DEL', item)
            local member = string.gsub(item, ARGV[1], '')
            for tag = 2, #ARGV do redis.call('ZREM', ARGV[tag], member) end
        end
        LUA;
    $redis = new Redis();
    $redis->connect($host, $port);
    $size = 1010;
    return function (string $key) use ($redis, $script, &$size): int {
        $prefix = 'cache:' . getmypid() . ':';
        $tags = ["{$prefix}tag:one", "{$prefix}tag:two"];
        $items = array_map(fn ($number) => $prefix . $number, range(1, $size));
        check($redis->mset(array_fill_keys($items, 'value')), 'failed to store the items');
        $entries = array_merge(...array_map(fn ($number) => [-1, $number], range(1, $size)));
        foreach ($tags as $tag) {
            check($redis->zAdd($tag, ...$entries) === $size, "failed to fill $tag");
        }
        foreach (array_chunk($items, 1000) as $chunk) {
            $redis->eval($script, [...$chunk, $prefix, ...$tags], count($chunk));
        }
        check($redis->getLastError() === null, "the flush failed: {$redis->getLastError()}");
        check($redis->exists([...$items, ...$tags]) === 0, 'the flush left keys behind');
        $size = 3; // only the first flush is large
        return $redis->incr($key);
    };
}

// phpredis reports a failure to acquire or release a session lock only as a notice or a warning.
set_error_handler(fn ($_, $message) => throw new ErrorException($message), E_NOTICE | E_WARNING);

[$host, $port] = explode(':', $argv[2]);
$increment = match ($argv[1]) {
    'sessions' => sessionCounter($host, $port),
    'symfony' => symfonyCounter($host, $port),
    'laravel' => laravelCounter($host, $port),
    'tags' => tagFlushCounter($host, $port),
};
$runRound = function () use ($argv, $increment): void {
    foreach (array_slice($argv, 3) as $key) {
        // A session cannot start after `echo`, which sends the HTTP headers.
        fwrite(STDOUT, "$key {$increment($key)}\n");
    }
};

$runRound();
fwrite(STDOUT, "running\n");
stream_set_blocking(STDIN, false);
while (fread(STDIN, 1) === '' && !feof(STDIN)) {
    $runRound();
}
for ($round = 0; $round < 5; $round++) {
    $runRound();
}
