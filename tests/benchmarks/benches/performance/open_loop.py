"""The Python client of the sick-node benchmark. It mirrors open_loop.rs.

open_loop.py ADDRESS INTERVAL_S WARM_UP_S MEASURED_S KEYS KEYSPACE...

Prints one line for each measured request: its latency in seconds, and whether it succeeded.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor

import kvd

interval, warm_up, measured = map(float, sys.argv[2:5])
keys = int(sys.argv[5])
client = kvd.Client(sys.argv[1])
keyspaces = [client.keyspace(name) for name in sys.argv[6:]]
started = time.monotonic()


def send(number):
    due = started + number * interval
    time.sleep(max(0, due - time.monotonic()))
    keyspace, key = keyspaces[number // 2 % len(keyspaces)], f"python{number * 7919 // 8 % keys}"
    try:
        keyspace.get(key) if number % 2 else keyspace.put(key, b"v" * 1024)
    except kvd.Error as error:
        print(error, file=sys.stderr)
        return f"{time.monotonic() - due} false"
    return f"{time.monotonic() - due} true"


with ThreadPoolExecutor(32) as workers:
    lines = list(workers.map(send, range(round((warm_up + measured) / interval))))
print(*lines[round(warm_up / interval) :], sep="\n")
