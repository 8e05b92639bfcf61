"""Increments counters with django-redis. frameworks.rs describes the output."""

import select
import sys

from django.conf import settings
from django.core.cache import cache

ADDRESS, *KEYS = sys.argv[1:]


def run_round():
    for key in KEYS:
        cache.add(key, 0, timeout=3600)
        print(key, cache.incr(key))
        assert 0 < cache.ttl(key) <= 3600


backend = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"redis://{ADDRESS}/0"}
settings.configure(CACHES={"default": backend})
run_round()
print("running", flush=True)
while not select.select([sys.stdin], [], [], 0)[0]:
    run_round()
for _ in range(5):
    run_round()
