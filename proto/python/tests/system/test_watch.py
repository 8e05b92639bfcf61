"""Watches of keys and groups."""

from cluster import EU, ClusterTest
from relay import Relay


def apply_until(watch, state, expected):
    """Applies changes to `state` until it equals `expected`."""
    for _ in range(100):
        entry = next(watch)
        state[entry.key] = entry.value
        if {key: value for key, value in state.items() if value is not None} == expected:
            return
    raise AssertionError(f"{state} never became {expected}")


class WatchTest(ClusterTest):
    def test_key_watch_reports_writes_deletes_and_expiry(self):
        key = b"../watched?\xff"
        for keyspace in ["plain", "newest", "locks"]:
            client, state = self.connect(keyspace=keyspace), {}
            with client.watch(key) as watch:
                self.assertEqual([(it.key, it.value) for it in watch.poll()], [(key, None)])
                client.put(key, b"\xfe")
                apply_until(watch, state, {key: b"\xfe"})
                client.delete(key)
                apply_until(watch, state, {})
                client.put(key, "second")
                apply_until(watch, state, {key: b"second"})
                client.put(key, "brief", ttl=0.1)
                apply_until(watch, state, {})
            self.assertEqual(list(watch), [])

    def test_group_watch_resumes_on_another_node(self):
        writer, state = self.connect(keyspace="groups"), {}
        writer.put_many({"room/a": "1", "room/b": "1", "other/a": "1"})
        with Relay(EU[0]) as first, Relay(EU[1]) as second:
            client = self.connect([first.address, second.address], "groups", 6, direct=False)
            with client.watch(prefix="room/") as watch:
                second.is_cut = True
                apply_until(watch, state, {b"room/a": b"1", b"room/b": b"1"})
                first.is_cut, second.is_cut = True, False
                writer.delete("room/a")
                writer.put("room/c", "2")
                for entry in watch.poll(wait=0.1):
                    state[entry.key] = entry.value
                writer.put("room/b", "3")
                apply_until(watch, state, {b"room/b": b"3", b"room/c": b"2"})
