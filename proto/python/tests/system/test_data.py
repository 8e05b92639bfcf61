"""Reads and writes. The conformance test covers the combinations of their options."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import kvd
from cluster import NODES, ClusterTest, fetch


class DataTest(ClusterTest):
    def test_any_key_and_value_round_trip(self):
        client = self.connect()
        keys = [b".", b"..", b"../a", b"a//b/", b"a?b=c#d", b"100%", b"%2F", b"a+b c", b"\r\n"]
        keys += ["é\u2028".encode(), bytes(range(256)), b"\xff" * 4096]
        for key in keys:
            client.put(key, key)
            self.assertEqual(client.get(key), key)
            self.assertIn((key, key), [(it.key, it.value) for it in client.scan(key)])
        self.assertEqual([entry.value for entry in client.get_many(keys)], keys)
        client.put(keys[0], b"")
        self.assertEqual(client.get(keys[0]), b"")
        self.assertEqual(client.delete_many(keys), len(keys))
        self.assertEqual({client.get(key) for key in keys}, {None})

    def test_errors_are_typed(self):
        client = self.connect()
        client.put("text", "a")
        for kind, write in [
            (kvd.InvalidRequest, lambda: client.put("", "v")),
            (kvd.InvalidRequest, lambda: client.put("k", bytes(9 << 20))),
            (kvd.InvalidRequest, lambda: client.lock("k").acquire()),
            (kvd.NotFound, lambda: client.keyspace("missing").touch("k", 1)),
            (kvd.Conflict, lambda: client.incr("text")),
            (kvd.BatchError, lambda: client.keyspace("groups").put_many({"no-group": "v"})),
        ]:
            with self.assertRaises(kind) as raised:
                write()
            self.assertEqual(raised.exception.outcome, kvd.Outcome.NOT_APPLIED)

    def test_update_merges_siblings(self):
        client = self.connect()
        empty = client.read("cart").context
        for value in ["apples", "pears"]:
            client.put("cart", value, context=empty, w=3)
        self.assertRaises(kvd.SiblingsError, client.get, "cart")
        self.assertEqual(client.get("cart", sorted), [b"apples", b"pears"])
        client.update("cart", lambda values: b",".join(sorted(values)))
        self.assertEqual(client.get("cart"), b"apples,pears")
        client.update("cart", lambda _: None)
        self.assertIsNone(client.get("cart"))

    def test_retry_with_the_condition_of_a_failure_stays_conditional(self):
        client = self.connect(keyspace="locks")

        def fail(write, *arguments, **options):
            with self.assertRaises(kvd.ConditionFailed) as raised:
                write("swapped", *arguments, **options)
            return raised.exception

        stale = client.put("swapped", "first").context
        client.delete("swapped")
        deleted = fail(client.put, "mine", if_match=stale)
        self.assertIsNone(deleted.context)

        client.put("swapped", bytes(2000))
        fail(client.delete, if_match=deleted.condition)
        overwritten = fail(client.put, "mine", if_match=deleted.condition)
        self.assertEqual(client.get("swapped"), bytes(2000))

        client.delete("swapped", if_match=overwritten.condition)
        client.put("swapped", "mine", if_match=deleted.condition)
        self.assertEqual(client.get("swapped"), b"mine")

    def test_missing_condition_never_means_no_condition(self):
        client = self.connect(keyspace="locks")
        client.put("guarded", "theirs")
        for missing in [None, ""]:
            for option in ["if_match", "context"]:
                self.assertRaises(ValueError, client.put, "guarded", "mine", **{option: missing})
                self.assertRaises(ValueError, client.delete, "guarded", **{option: missing})
            put = kvd.Put("guarded", "mine", context=missing)
            self.assertRaises(ValueError, client.batch, [put])
            self.assertRaises(ValueError, client.batch, [kvd.Delete("guarded", context=missing)])
        self.assertRaises(ValueError, client.put, "guarded", "mine", if_absent=None)
        self.assertRaises(kvd.ConditionFailed, client.put, "guarded", "mine", context="kvc1.")
        [result] = client.batch([kvd.Put("guarded", "mine", context="kvc1.")])
        self.assertIsInstance(result, kvd.ConditionFailed)
        self.assertEqual(client.get("guarded"), b"theirs")

    def test_last_write_wins_update_requires_accepting_lost_updates(self):
        client = self.connect(keyspace="newest")
        with self.assertRaisesRegex(kvd.InvalidRequest, "allow_lost_updates") as raised:
            client.update("lossy", lambda _: "v")
        self.assertEqual(raised.exception.outcome, kvd.Outcome.NOT_APPLIED)
        self.assertIsNone(client.get("lossy"))
        client.update("lossy", lambda _: "v", allow_lost_updates=True)
        self.assertEqual(client.get("lossy"), b"v")

    def test_update_removes_the_ttl_only_on_request(self):
        def update(client, **options):
            if client.name == "newest":
                options["allow_lost_updates"] = True
            client.update("session", lambda _: "v", **options)
            return client.read("session").siblings[0].expires_at_ms

        for keyspace in ["plain", "newest", "locks"]:
            client = self.connect(keyspace=keyspace)
            first = update(client, ttl=3600, keep_ttl=True)
            self.assertIsNotNone(first)
            with mock.patch("time.time", return_value=0):
                self.assertEqual(update(client), first)
            self.assertEqual(update(client, ttl=9, keep_ttl=True), first)
            self.assertGreater(update(client, ttl=7200), first + 3_000_000)
            self.assertIsNone(update(client, ttl=0))
            self.assertIsNone(update(client, ttl=9, keep_ttl=True))

    def test_update_keeps_the_maximum_ttl_instead_of_the_default(self):
        client = self.connect(keyspace="capped")
        client.put("session", "old", ttl=5400)
        [old] = client.read("session").siblings
        client.update("session", lambda _: "new")
        [new] = client.read("session").siblings
        self.assertEqual((new.value, new.expires_at_ms), (b"new", old.expires_at_ms))
        client.update("session", lambda _: "new", keep_ttl=False)
        self.assertLess(client.read("session").siblings[0].expires_at_ms, old.expires_at_ms)

    def test_update_keeps_the_type_of_a_collection(self):
        client, headers = self.connect(keyspace="locks"), {"Kvd-Value-Type": "set"}
        fetch(NODES[0], "/v1/kv/locks/tags", method="PUT", headers=headers, data=b'["a"]')
        for keep_ttl in [False, True]:
            client.update("tags", lambda _: '["b"]', keep_ttl=keep_ttl)
        entries = [client.read("tags"), *client.get_many(["tags"]), *client.scan("tags")]
        entries += client.watch("tags").poll()
        self.assertEqual([it.siblings[0].value_type for it in entries], ["set"] * 4)
        self.assertRaises(kvd.InvalidRequest, client.update, "tags", lambda _: "not JSON")
        client.put("tags", "text")
        self.assertIsNone(client.read("tags").siblings[0].value_type)

    def test_concurrent_linearizable_updates_are_all_applied(self):
        client = self.connect(keyspace="locks")

        def add_one(_):
            client.update("sum", lambda values: str(sum(map(int, values)) + 1))

        with ThreadPoolExecutor(4) as executor:
            list(executor.map(add_one, range(20)))
        self.assertEqual(client.incr("sum", -1), 19)

    def test_batch_exceeds_every_limit_of_a_request(self):
        client = self.connect(keyspace="newest")
        rows = {f"small{number}": str(number).encode() for number in range(2100)}
        rows |= {f"large{number}": bytes([number]) * (2 << 20) for number in range(7)}
        self.assertEqual(client.put_many(rows, ttl=3600), len(rows))
        entries = client.get_many(rows)
        self.assertTrue([entry.value for entry in entries] == list(rows.values()))
        self.assertTrue(all(entry.siblings[0].expires_at_ms for entry in entries))
        self.assertEqual(sum(1 for _ in client.scan("small", keys_only=True)), 2100)
        listed = next(client.scan("small", keys_only=True))
        self.assertRaises(ValueError, client.delete, listed.key, context=listed.context)
        self.assertRaises(
            ValueError, client.batch, [kvd.Delete(listed.key, context=listed.context)]
        )
        self.assertRaises(TypeError, client.put_many, ["ab"])

    def test_range_of_a_group_spans_pages(self):
        client = self.connect(keyspace="groups")
        client.put_many((f"days/{day}", "") for day in range(9))
        entries = client.scan("days/", start="2", end="8", reverse=True, limit=5, page_size=2)
        self.assertEqual(
            [entry.key for entry in entries], [b"days/%d" % it for it in range(7, 2, -1)]
        )
