"""Increments counters with the library that the first argument names. See frameworks.rs."""

import os
import select
import sys
from datetime import timedelta

import limits
import redis
import throttled
from django.conf import settings
from django.core.cache import cache

LIBRARY, ADDRESS, *KEYS = sys.argv[1:]
URL = f"redis://{ADDRESS}/0"
UNREACHED_LIMIT = 1_000_000
client = redis.Redis(*ADDRESS.split(":"))


def django_redis_rounds():
    backend = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}
    settings.configure(CACHES={"default": backend})
    while True:
        for key in KEYS:
            cache.add(key, 0, timeout=3600)
            print(key, cache.incr(key))
            assert 0 < cache.ttl(key) <= 3600
        yield True


def pipeline_rounds():
    """Writes 200 keys per transaction. A resent pipeline would leave a gap in the counts."""
    backend = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL}
    settings.configure(CACHES={"default": backend})
    keys = KEYS + [str(number) for number in range(200 - len(KEYS))]
    while True:
        pipeline = client.pipeline()
        for key in keys:
            pipeline.incr(key)
        values = {}
        for key, count in zip(keys, pipeline.execute(), strict=True):
            print(key, count)
            values[f"{os.getpid()}:{key}"] = count
        assert cache.set_many(values) == [] and cache.get_many(values) == values
        yield True


def sliding_window_rounds(count_hit, hit_short_window):
    """Checks that a long window counts every hit, and that a short one reopens repeatedly."""
    reopenings, was_allowed = 0, True
    while True:
        for key in KEYS:
            client.incr(f"started:{key}")
            finished = int(client.get(key) or 0)
            assert finished < count_hit(key) <= int(client.get(f"started:{key}"))
            print(key, client.incr(key))
            is_allowed = hit_short_window()
            reopenings += is_allowed and not was_allowed
            was_allowed = is_allowed
        yield reopenings >= 3


def limits_rounds():
    storage = limits.storage.storage_from_string(URL)
    limiter = limits.strategies.SlidingWindowCounterRateLimiter(storage)
    daily, short = limits.parse(f"{UNREACHED_LIMIT}/day"), limits.parse("2/second")

    def count_hit(key):
        assert limiter.hit(daily, key)
        return UNREACHED_LIMIT - limiter.get_window_stats(daily, key).remaining

    return sliding_window_rounds(count_hit, lambda: limiter.hit(short, "shared"))


def throttled_rounds():
    store = throttled.RedisStore(server=URL)
    # Windows are aligned to the epoch, so only a very long one cannot end during the test.
    quotas = throttled.per_duration(timedelta(days=10_000), UNREACHED_LIMIT), throttled.per_sec(2)
    long, short = (
        throttled.Throttled(using="sliding_window", quota=quota, store=store) for quota in quotas
    )
    return sliding_window_rounds(
        lambda key: UNREACHED_LIMIT - long.limit(key).state.remaining,
        lambda: not short.limit("shared").limited,
    )


# After each round, the generator yields whether the script may stop.
rounds = {
    "django-redis": django_redis_rounds,
    "pipelines": pipeline_rounds,
    "limits": limits_rounds,
    "throttled-py": throttled_rounds,
}[LIBRARY]()
next(rounds)
print("running", flush=True)
while not select.select([sys.stdin], [], [], 0)[0]:
    next(rounds)
for _ in range(4):
    next(rounds)
while not next(rounds):
    pass
