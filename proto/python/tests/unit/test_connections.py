"""Discovery, fallback to the seeds, and connection pooling."""

import asyncio
import contextlib
import os
import socket
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import kvd
from fake_node import FOUND, STORED, FakeClusterTest, eventually, failure, make_ring
from kvd._connection import Connection
from kvd._runtime import Interrupt
from kvd._runtime_asyncio import AsyncioRuntime
from kvd._runtime_blocking import BlockingRuntime, SocketStream, run_blocking
from kvd._security import Address, Credentials

OK = b"HTTP/1.1 200 OK\r\nKvd-Context: kvc1.\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
KEYS = [f"key{number}" for number in range(30)]


def put_all(client):
    for key in KEYS:
        client.put(key, "v")


class DiscoveryTest(FakeClusterTest):
    def start_separate_nodes(self, count):
        nodes = self.start_nodes(count)
        for node in nodes:
            node.requests = []
        return nodes

    def test_client_finds_replicas_in_the_background_and_outlives_its_seed(self):
        seed, other = self.start_separate_nodes(2)
        client = self.connect([seed])
        eventually(lambda: put_all(client) or other.requests)
        seed.stop()
        other.requests.clear()
        put_all(client)
        self.assertEqual(len(other.requests), len(KEYS))

    def test_unreachable_addresses_are_never_tried_by_a_request(self):
        seed, *hidden = self.start_separate_nodes(3)
        seed.ring = make_ring(hidden)
        for node in hidden:
            node.is_frozen = True
        # An attempt on a frozen node would block this test for 20 minutes.
        client = self.connect([seed], timeout=3600)
        eventually(lambda: put_all(client) or all(node.connections for node in hidden))
        seed.requests.clear()
        put_all(client)
        self.assertEqual(len(seed.requests), len(KEYS))

    def test_node_of_another_or_an_unknown_cluster_receives_no_request(self):
        seed, foreign, hidden = self.start_separate_nodes(3)
        foreign.cluster_id, hidden.ring = "theirs", None
        client = self.connect([seed])
        self.assertEqual(client.discover(), [seed.address])
        put_all(client)
        self.assertEqual(len(seed.requests), len(KEYS))

    def test_cluster_below_level_12_receives_no_request(self):
        capped, ancient = self.start_nodes(2)
        capped.ring["protocol_level"] = 11
        ancient.ring, ancient.reply_without_ring = None, failure(404, "ARGUMENT_INVALID")
        for node, reason in [(capped, "uses protocol level 11"), (ancient, "does not report")]:
            client = self.connect([node], timeout=600)
            error = self.assert_fails(
                kvd.Unsupported, kvd.Outcome.NOT_APPLIED, client.put, "k", "v"
            )
            self.assertIn(reason, str(error))
            self.assert_fails(kvd.Unsupported, None, client.get, "k")
        self.assertEqual(self.requests, [])

    def test_cluster_is_checked_again_on_every_new_connection(self):
        seed, other = self.start_separate_nodes(2)
        client = self.connect([seed])
        eventually(lambda: len(client.discover()) == 2)
        other.cluster_id = "theirs"
        other.close_connections()
        put_all(client)
        self.assertEqual(other.requests, [])

    def test_requests_are_spread_over_seeds_without_a_ring(self):
        seeds = self.start_separate_nodes(2)
        for seed in seeds:
            seed.ring = None
        client = self.connect(seeds)
        eventually(lambda: put_all(client) or all(seed.requests for seed in seeds))

    def test_indirect_client_contacts_only_seeds(self):
        seed, other = self.start_separate_nodes(2)
        client = self.connect([seed], direct=False)
        self.assertEqual(client.discover(), [seed.address])
        put_all(client)
        self.assertEqual(other.connections, [])

    @mock.patch("kvd._cluster.REFRESH_INTERVAL_S", 0.01)
    def test_ring_is_refreshed_and_never_goes_back(self):
        seed, added = self.start_separate_nodes(2)
        seed.ring = added.ring = first = make_ring([seed])
        client = self.connect([seed])
        put_all(client)
        seed.ring = added.ring = make_ring([seed, added], version=2)
        eventually(lambda: put_all(client) or added.requests)
        seed.ring = added.ring = first
        self.assertIn(added.address, client.discover())

    def test_draining_node_is_avoided(self):
        draining, other = self.start_separate_nodes(2)
        draining.reply = lambda request: failure(503, "DRAINING", "not_applied")
        put_all(self.connect([draining, other]))
        self.assertEqual(len(other.requests), len(KEYS))


class ExchangeTest(FakeClusterTest):
    def test_closed_idle_connection_does_not_put_an_increment_in_doubt(self):
        [node] = self.start_nodes(1, (200, {}, b"1"))
        client = self.connect([node], direct=False)
        client.incr("k")
        node.close_connections()
        self.assertEqual(client.incr("k"), 1)

    def test_proxy_without_keep_alive_works(self):
        [node] = self.start_nodes(1)
        node.reply = lambda _: (200, {**FOUND[1], "Connection": "close"}, b"value")
        client = self.connect([node])
        self.assertEqual([client.get("k"), client.get("k")], [b"value"] * 2)

    def test_threads_share_a_bounded_pool(self):
        together, peers = threading.Barrier(3, timeout=60), set()

        def reply(_request):
            peers.add(threading.get_ident())
            together.wait()
            return STORED

        [node] = self.start_nodes(1)
        client = self.connect([node], max_connections=3, timeout=120, direct=False)
        client.put("k", "v")
        self.script[:] = [reply]
        with ThreadPoolExecutor(12) as executor:
            list(executor.map(lambda key: client.put(key, "v"), KEYS[:12]))
        self.assertEqual((len(peers), len(node.connections)), (3, 3))

    def test_closed_client_fails(self):
        client = self.scripted_client()
        client.close()
        self.assert_fails(kvd.Error, kvd.Outcome.NOT_APPLIED, client.put, "k", "v")

    def test_every_framing_of_a_body_is_understood(self):
        for response in [
            OK + b"\r\nvalue",
            b"HTTP/1.1 100 Continue\r\n\r\n" + OK + b"content-length:5\r\n\r\nvalue",
            CHUNKED + b"2;name=x\r\nva\r\n3\r\nlue\r\n0\r\nTrailer: x\r\n\r\n",
        ]:
            self.assertEqual(self.scripted_client(response).get("k"), b"value")

    def test_malformed_or_oversized_response_is_retried(self):
        client = self.scripted_client()
        for response in [
            OK,
            OK + b"Content-Length: -1\r\n\r\nx",
            OK + b"Content-Length: 2000\r\n\r\n" + bytes(2000),
            OK + b"\r\n" + bytes(2000),
            OK + b"A: b\r\n" * 100 + b"\r\n",
            OK + b"A: " + b"b" * (64 << 10) + b"\r\n\r\n",
            CHUNKED + b"1\r\nx\r\n",
            CHUNKED + b"1\r\nxx\r\n0\r\n\r\n",
            CHUNKED + b"1\r\nx\r\n" * 2000 + b"0\r\n\r\n",
        ]:
            self.script[:] = [response, FOUND]
            with (
                self.subTest(response[:90]),
                mock.patch("kvd._connection.RESPONSE_BYTES_MAX", 1999),
            ):
                self.assertEqual(client.get("k"), b"value")


class SocketTest(FakeClusterTest):
    def test_abandoned_request_is_not_delivered_later(self):
        run_blocking(self.abandon_request(BlockingRuntime()))
        asyncio.run(self.abandon_request(AsyncioRuntime()))

    async def abandon_request(self, runtime):
        # A full receive buffer holds back the rest of the request, as a network partition would.
        listener = socket.socket()
        self.addCleanup(listener.close)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        credentials, deadline = Credentials(None, None, None), time.monotonic() + 60
        connection = await Connection.open(
            runtime, Address(*listener.getsockname()), credentials, deadline
        )
        with self.assertRaises(TimeoutError):
            body = bytes(8192) + b"end"
            await connection.exchange("PUT", "/", {}, body, stall_timeout=0.1, deadline=deadline)
        connection.close()
        await runtime.sleep(0)  # a transport closes its socket in the next iteration
        received = b""
        with listener.accept()[0] as peer, contextlib.suppress(ConnectionResetError):
            while data := peer.recv(65536):
                received += data
        self.assertFalse(received.endswith(b"end"))

    def test_child_process_uses_its_own_connections_and_request_ids(self):
        [node] = self.start_nodes(1)
        client = self.connect([node], direct=False)
        client.put("k", "v")
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # the fake node has threads
            child = os.fork()
        if child == 0:
            try:
                client.put("k", "v")
                os._exit(0)
            finally:
                os._exit(1)
        self.assertEqual(os.waitpid(child, 0)[1], 0)
        client.put("k", "v")
        self.assertEqual(len(node.connections), 2)
        self.assertEqual(len(set(self.sent("Kvd-Request-Id"))), 3)

    def test_changed_process_id_is_detected_without_fork_hooks(self):
        [node] = self.start_nodes(1)
        client = self.connect([node], direct=False)
        client.put("k", "v")
        with mock.patch("os.getpid", return_value=os.getpid() + 1):
            client.put("k", "v")
        self.assertEqual(len(node.connections), 2)
        self.assertEqual(len({it[:16] for it in self.sent("Kvd-Request-Id")}), 2)

    def test_child_process_does_not_interrupt_a_request_of_its_parent(self):
        interrupt = Interrupt(BlockingRuntime())
        ours, peer = socket.socketpair()
        stream = SocketStream(ours)
        with ours, peer, interrupt.covering(stream):
            with mock.patch("os.getpid", return_value=os.getpid() + 1):
                interrupt.trigger()
            self.assertEqual(ours.send(b"x"), 1)
