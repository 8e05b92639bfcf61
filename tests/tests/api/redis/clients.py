"""Exercises redis-py, Django and limits. Database 0 is linearizable, 1 is not."""

import sys
import uuid
from concurrent.futures import ThreadPoolExecutor

import django
import limits
import redis
from django.conf import settings

URL = sys.argv[1]


def check_redis_py(protocol):
    client = redis.Redis.from_url(f"{URL}/0", protocol=protocol, client_name="test")
    key = str(uuid.uuid4())
    assert client.ping() and client.client_getname() in ("test", b"test")
    assert client.info()["redis_mode"] == "standalone"
    assert client.set(key, 1, ex=100) and client.incr(key) == 2
    assert list(client.scan_iter(match=f"{key[:8]}*")) == [key.encode()]

    def double(pipeline):
        value = int(pipeline.get(key))
        pipeline.multi()
        pipeline.set(key, 2 * value, keepttl=True)

    assert client.transaction(double, key) == [True]
    assert client.get(key) == b"4" and 0 < client.ttl(key) <= 100


def check_lock():
    client = redis.Redis.from_url(f"{URL}/0")
    name, total = str(uuid.uuid4()), str(uuid.uuid4())
    with client.lock(name, timeout=100) as lock:
        assert not client.lock(name).acquire(blocking=False)
        assert lock.extend(100) and client.ttl(name) > 100
        assert lock.reacquire() and client.ttl(name) <= 100

    def increment(_):
        with client.lock(name, timeout=100, sleep=0.01):
            client.set(total, int(client.get(total) or 0) + 1)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(increment, range(20)))
    assert client.get(total) == b"20" and not client.exists(name)


def check_limits():
    storage = limits.storage.storage_from_string(f"{URL}/0")
    limiter = limits.strategies.FixedWindowRateLimiter(storage)
    limit, user = limits.parse("10/hour"), str(uuid.uuid4())
    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(lambda _: limiter.hit(limit, user), range(25))) == 10
    assert storage.check() and limiter.get_window_stats(limit, user).remaining == 0
    limiter.clear(limit, user)
    assert limiter.test(limit, user)


def check_django():
    backend = "django.core.cache.backends.redis.RedisCache"
    settings.configure(
        SECRET_KEY="test",
        CACHES={
            "default": {"BACKEND": backend, "LOCATION": f"{URL}/0"},
            "sessions": {"BACKEND": backend, "LOCATION": f"{URL}/1"},
        },
        SESSION_CACHE_ALIAS="sessions",
    )
    django.setup()
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import cache

    assert cache.add("n", 1) and not cache.add("n", 5) and cache.incr("n") == 2
    assert cache.touch("n", None) and cache.has_key("n")
    assert cache.set_many({"a": [1], "b": "x"}) == []
    assert cache.get_many(["a", "b", "c"]) == {"a": [1], "b": "x"}
    cache.delete_many(["a", "b"])
    assert cache.get_or_set("a", "new") == "new"
    assert cache.clear() and cache.get("n") is None

    session = SessionStore()
    session["user"] = 42
    session.save()
    session.cycle_key()
    key = session.session_key
    assert SessionStore(key)["user"] == 42
    session.flush()
    assert not SessionStore().exists(key)


check_redis_py(2)
check_redis_py(3)
check_lock()
check_limits()
check_django()
print("all clients passed")
