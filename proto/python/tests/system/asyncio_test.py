"""Repeats tests with the asyncio client. They reuse keys, so they need their own cluster."""

import test_data
import test_lock
import test_routing
import test_watch
from asyncio_adapter import AdaptedClient


class AsyncioTest(
    test_data.DataTest, test_lock.LockTest, test_routing.RoutingTest, test_watch.WatchTest
):
    client_class = AdaptedClient
    test_client_behind_nat_uses_its_seed = None  # its NAT intercepts only blocking sockets
