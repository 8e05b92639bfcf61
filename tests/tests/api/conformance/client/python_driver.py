"""Runs the commands of the conformance test with the Python client library. See python.rs.

python_driver.py blocking|asyncio HOST:PORT...
"""

import base64
import functools
import json
import sys

import kvd
from asyncio_adapter import AdaptedClient


@functools.cache
def connect(seed):
    """Returns a client whose only seed is the node `seed`, or every node if `seed` is None."""
    addresses = sys.argv[2:]
    client_class = {"blocking": kvd.Client, "asyncio": AdaptedClient}[sys.argv[1]]
    return client_class(addresses if seed is None else addresses[seed])


def describe(result):
    if isinstance(result, kvd.Error):
        outcome = result.outcome and result.outcome.value
        return {
            "type": type(result).__name__,
            "code": result.code or "",
            "outcome": outcome,
            "message": str(result),
        }
    if isinstance(result, kvd.Written):
        return {
            "context": result.context,
            "revision": result.revision or 0,
            "siblings": result.siblings,
            "was_retried": result.was_retried,
        }
    if isinstance(result, kvd.Entry):
        values = [
            {
                "value_b64": base64.b64encode(sibling.value).decode(),
                "expires_at_ms": sibling.expires_at_ms or 0,
                "revision": sibling.revision or 0,
            }
            for sibling in result.siblings
        ]
        return {"key": result.key.decode(), "context": result.context, "values": values}
    return {"sum": result}


def run(command):
    def select(*names):
        return {name: command[name] for name in names if command.get(name) is not None}

    def to_operation(index, item):
        context = select("context") if index == 0 else {}
        if "value" in item:
            return kvd.Put(item["key"], base64.b64decode(item["value"]), ttl=ttl, **context)
        return kvd.Delete(item["key"], **context) if "delete" in item else kvd.Get(item["key"])

    keyspace = connect(command.get("seed")).keyspace(
        command["keyspace"], timeout=command["timeout_ms"] / 1000, **select("consistency")
    )
    ttl = command.get("ttl_ms") and command["ttl_ms"] / 1000  # None and 0 keep their meaning
    write = select("context", "if_absent", "if_present", "if_match", "w", "strict")
    item = command["items"][0]
    match command["op"]:
        case "get":
            return [keyspace.read(item["key"], **select("r"))]
        case "put":
            return [keyspace.put(item["key"], base64.b64decode(item["value"]), ttl=ttl, **write)]
        case "delete":
            return [keyspace.delete(item["key"], **write)]
        case "touch":
            if keyspace.touch(item["key"], ttl):
                return [None]
            return [kvd.NotFound("no value", code="KEY_UNKNOWN", outcome=kvd.Outcome.NOT_APPLIED)]
        case "add":
            return [keyspace.incr(item["key"], item["by"], ttl=ttl)]
        case "batch" | "batch delete":
            operations = [to_operation(*pair) for pair in enumerate(command["items"])]
            return keyspace.batch(operations, **select("r", "w", "strict"))
        case "list":
            return list(keyspace.scan(command["prefix"], page_size=command["page_size"]))
    raise ValueError(f"unknown operation in {command}")


for line in sys.stdin:
    try:
        results = run(json.loads(line))
    except kvd.Error as error:
        results = [error]
    print(json.dumps([describe(result) for result in results]), flush=True)
