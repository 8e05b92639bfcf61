"""A web application that uses its client at import, before the server forks its workers."""

import json
import os
import threading
from unittest import mock

import kvd

db = kvd.Client(os.environ["TEST_SEED"], "locks", timeout=60)
with mock.patch("threading.Thread", wraps=threading.Thread) as create_thread:
    db.put("visits", "0")
with db.lock("startup", ttl=60):
    pass
# A probe is counted even if it happens to finish before the fork.
BACKGROUND_THREADS = create_thread.call_count + threading.active_count() - 1


def application(environ, start_response):
    reply = {
        "value": db.get(environ["PATH_INFO"]).decode(),
        "visit": db.incr("visits"),
        "pid": os.getpid(),
        "threads_at_fork": BACKGROUND_THREADS,
    }
    body = json.dumps(reply).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
