"""Discovery, health checks and the choice of a node for each request.

Every new connection starts with a conditional `GET /v1/ring`. It verifies that the peer is
responsive and belongs to the expected cluster before any write is sent, and it refreshes the ring.
A discovered node receives requests only after a background probe has reached it, so addresses that
are unreachable from the client's network do not delay requests.
"""

import contextlib
import functools
import json
import logging
import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ._connection import NETWORK_ERRORS, Connection, Response
from ._encoding import MALFORMED
from ._hedge import HedgeBudget
from ._node import Node
from ._process import ProcessLocal, is_uwsgi_master, rng
from ._queue import Queues
from ._ring import Ring
from ._runtime import Interrupt, Runtime
from ._security import Address, Credentials, parse_address
from ._window import ClockSample, parse_clock

REFRESH_INTERVAL_S = 10.0
_EARLY_REFRESH_INTERVAL_S = 1.0
_PROBE_TIMEOUT_S = 3.0
_PROBES_MAX = 8
_SPARE_NODES = 2
_LEVEL_MIN = 12
"""The protocol level of kvd 0.11.0. An older node can silently ignore request options."""

_log = logging.getLogger("kvd")


class WrongCluster(ConnectionError):
    """The peer belongs to another cluster."""


class OutdatedCluster(ConnectionError):
    """The peer's cluster is below the minimum protocol level."""


@dataclass(frozen=True, slots=True)
class Route:
    """The subject of a request. `key` is None if any node serves the request equally well."""

    keyspace: str
    key: bytes | None


class Cluster:
    """The state that all handles of a client share. It is safe for threads and across fork()."""

    def __init__(
        self,
        runtime: Runtime,
        seeds: Sequence[Address],
        credentials: Credentials,
        *,
        region: str | None,
        allows_region_failover: bool,
        is_direct: bool,
        connections_max: int,
    ) -> None:
        self.runtime = runtime
        self.ring: Ring | None = None
        self.clock: ClockSample | None = None
        self.is_closed = False
        self.hedges = HedgeBudget()
        self.queues = Queues(runtime)
        self._configured_region = self._region = region
        self._is_region_confirmed = region is not None
        self._allows_region_failover = allows_region_failover
        self._credentials = credentials
        self._is_direct = is_direct
        self._connections_max = connections_max
        self._seeds = [Node(it, connections_max, is_seed=True) for it in dict.fromkeys(seeds)]
        self._members: dict[str, Node] = {}
        self._cluster_id: str | None = None
        self._refreshed_at: float | None = None
        self._is_refresh_urgent = False
        self._mutex = ProcessLocal(threading.Lock)
        self._probing: ProcessLocal[set[Node]] = ProcessLocal(set)
        self._suspects: set[Node] = set()

    def choose_nodes(self, route: Route) -> Iterator[Node]:
        """Yields the nodes for one round of attempts, best first. A node can occur repeatedly."""
        self.runtime.check_caller()
        ring, region, members = self.ring, self._region, self._members
        # The same key goes to the same node, and different keys are spread over all candidates.
        spread = rng.getrandbits(30) if route.key is None else zlib.crc32(route.key)
        replicas = []
        if ring is not None and route.key is not None:
            found = ring.find_replicas(route.keyspace, route.key, region or "")
            replicas = [members[it.address] for it in found if it.address in members]
        if ring is not None and route.keyspace not in ring:
            self._is_refresh_urgent = True
        self._start_due_probes(replicas)
        up = [node for node in _rotate(replicas, spread) if node.is_up]
        yield from sorted(up, key=Node.should_avoid)

        local = [it for it in self._seeds if it.is_up and it.region in (None, region)]
        yield from sorted(_rotate(local, spread), key=Node.should_avoid)
        others = [it for it in _rotate(list(members.values()), spread) if not it.is_seed]
        spare = [it for it in others if it.is_up and it.region == region and it not in replicas]
        yield from spare[:_SPARE_NODES]
        yield from (it for it in self._seeds if it.region in (None, region) and not it.has_failed)
        if any(node.is_up for node in (*replicas, *local, *spare)):
            return

        # No node in the client's region is up, so try other regions and nodes that were down.
        # Only a region with replicas can serve the keyspace on its own. The order is fixed, so that
        # reads go to the region that has received the client's writes.
        regions = [region, *(ring.list_regions(route.keyspace) if ring else ())]
        reached = {node.region for node in members.values() if node.is_up}
        for candidate in dict.fromkeys(it for it in regions if it not in reached):
            for node in self._find_spares_to_probe(candidate):
                self._start_probe(node)

        def rank(node: Node) -> int:
            return regions.index(node.region) if node.region in regions else len(regions)

        others = [node for node in others if node.was_ever_up]
        others.sort(key=lambda node: (not node.is_up, rank(node), node.probe_at))
        yield from sorted([*self._seeds, *others[:_SPARE_NODES]], key=lambda node: not node.is_up)

    def choose_locality(self, keyspace: str, consistency: str | None) -> dict[str, str | None]:
        """Returns the query parameters that select the quorum of a request.

        A request to a strict keyspace names the client's region, because a node in another region
        would use its own quorum and could miss an acknowledged write. While the client's region is
        unknown, only a quorum in every region keeps that guarantee.
        """
        ring, region = self.ring, self._configured_region
        if ring and not self._allows_region_failover and ring.may_be_strict_regional(keyspace):
            if self._is_region_confirmed:
                region = self._region
            else:
                consistency = "each"
        return {"consistency": consistency, "region": region}

    async def open_connection(
        self, node: Node, deadline: float, interrupt: Interrupt | None = None
    ) -> Connection:
        """Opens a connection and checks the peer. Raises one of NETWORK_ERRORS."""
        connection = await Connection.open(self.runtime, node.address, self._credentials, deadline)
        try:
            with interrupt.covering(connection.stream) if interrupt else contextlib.nullcontext():
                await self._fetch_ring(node, connection, deadline)
        except BaseException:
            connection.close()
            raise
        if connection.is_reusable:
            return connection
        connection.close()  # a proxy without keep-alive
        return await Connection.open(self.runtime, node.address, self._credentials, deadline)

    def mark_down(self, node: Node, reason: object) -> None:
        _log.log(
            logging.INFO if node.is_up else logging.DEBUG, "%s is down: %s", node.address, reason
        )
        self._is_refresh_urgent |= node.is_up
        node.mark_down()

    def suspect(self, node: Node) -> None:
        """Has the next request start a background probe of `node`."""
        self._suspects.add(node)

    def has_request_history(self, keyspace: str) -> bool:
        """Returns whether a retry takes effect at most once and returns the original result."""
        return self.ring is not None and self.ring.is_linearizable(keyspace)

    def estimate_session_time_ms(self, keyspace: str) -> int | None:
        """Returns the cluster's time if writes to `keyspace` should use session request IDs."""
        if self.clock is None or not self.has_request_history(keyspace):
            return None
        return self.clock.estimate_now_ms()

    async def probe_all(self, timeout: float) -> list[str]:
        """Probes the seeds and the region's nodes, and returns the addresses that are up."""
        self.runtime.check_caller()
        deadline = time.monotonic() + timeout

        async def probe(node: Node) -> None:
            if time.monotonic() < deadline:
                await self._probe(node, min(deadline, time.monotonic() + _PROBE_TIMEOUT_S))

        # The seeds are probed in order, because the first one determines the client's region.
        for seed in self._seeds:
            await probe(seed)
            if seed.is_up:
                break
        nodes = sorted(self._list_nodes(), key=lambda node: node.region != self._region)
        await self.runtime.run_all([functools.partial(probe, it) for it in nodes], _PROBES_MAX)
        return [str(node.address) for node in nodes if node.is_up]

    def close(self) -> None:
        self.is_closed = True
        for node in self._list_nodes():
            node.close()

    def _list_nodes(self) -> list[Node]:
        return list(dict.fromkeys([*self._seeds, *self._members.values()]))

    def _start_due_probes(self, replicas: list[Node]) -> None:
        while self._suspects:
            self._start_probe(self._suspects.pop())
        if self._refreshed_at is None:
            return  # the first request tries the seeds in order
        now = time.monotonic()
        unfit = [it for it in (*replicas, *self._seeds) if not it.is_up or it.avoid_percent]
        due = [node for node in unfit if node.probe_at <= now]
        interval = _EARLY_REFRESH_INTERVAL_S if self._is_refresh_urgent else REFRESH_INTERVAL_S
        if now - self._refreshed_at >= interval:
            self._refreshed_at, self._is_refresh_urgent = now, False
            up = [node for node in self._list_nodes() if node.is_up]
            sources = [node for node in up if node.region == self._region] or up
            due[:0] = rng.sample(sources, min(1, len(sources)))
            due += self._find_spares_to_probe(self._region)
        for node in due:
            self._start_probe(node)

    def _find_spares_to_probe(self, region: str | None) -> list[Node]:
        """Returns a few nodes of a region, for failover if all seeds fail."""
        now = time.monotonic()
        nodes = [node for node in self._members.values() if node.region == region]
        due = [node for node in nodes if not node.is_up and node.probe_at <= now]
        return rng.sample(due, min(_SPARE_NODES, len(due)))

    def _start_probe(self, node: Node) -> None:
        if is_uwsgi_master():
            return
        probing = self._probing.get()
        with self._mutex.get():
            # The limit is per region, so that probes of a silent region cannot prevent a failover.
            running = sum(it.region == node.region for it in probing.copy())
            if node in probing or running >= _PROBES_MAX or self.is_closed:
                return
            probing.add(node)

        async def run() -> None:
            try:
                await self._probe(node, time.monotonic() + _PROBE_TIMEOUT_S)
            finally:
                probing.discard(node)

        try:
            self.runtime.spawn(run, "kvd-probe")
        except RuntimeError:  # the interpreter is exiting, or the process has no threads left
            probing.discard(node)

    async def _probe(self, node: Node, deadline: float) -> None:
        connection = None
        try:
            connection = node.take_idle_connection()
            if connection is not None:
                await self._fetch_ring(node, connection, deadline)
                if not connection.is_reusable:
                    return
            connection = connection or await self.open_connection(node, deadline)
            status = (await _get(connection, "/readyz", {}, deadline)).status
            # A proxy may not forward /readyz.
            if status == 200 or (node.is_seed and status < 500):
                node.mark_up()
            else:
                self.mark_down(node, f"its readiness check returned status {status}")
        except NETWORK_ERRORS as error:
            self.mark_down(node, error)
        finally:
            if connection is not None:
                node.return_connection(connection)

    async def _fetch_ring(self, node: Node, connection: Connection, deadline: float) -> None:
        known = self.ring
        headers = {"If-None-Match": known.etag} if known and known.etag else {}
        sent_at = time.monotonic()
        response = await _get(connection, "/v1/ring", headers, deadline)
        node.record_health(response)
        node.clock = parse_clock(response.headers, time.monotonic() - sent_at) or node.clock
        self.clock = node.clock or self.clock
        cluster_id, region = (response.headers.get(it) for it in ("kvd-cluster-id", "kvd-region"))
        ring = _parse_ring(response) if cluster_id and response.status == 200 else None
        if found := _describe_outdated_node(response, ring):
            connection.is_reusable = False
            raise OutdatedCluster(
                f"{found}, but level {_LEVEL_MIN} (kvd 0.11.0) or later is required; upgrade the"
                " nodes and remove any lower --protocol-level-max, or use a library from the"
                " cluster's release"
            )
        with self._mutex.get():
            self._cluster_id = self._cluster_id or cluster_id
            if cluster_id is not None and cluster_id != self._cluster_id:
                connection.is_reusable = False
                raise WrongCluster(f"belongs to cluster {cluster_id} instead of {self._cluster_id}")
            if cluster_id is None and not node.is_seed:
                connection.is_reusable = False
                raise ConnectionError(f"did not identify its cluster (status {response.status})")
            self._refreshed_at = self._refreshed_at or time.monotonic()
            if cluster_id is not None:
                node.region = region or ""
            if ring is None or (self.ring is not None and ring.version < self.ring.version):
                self._confirm_region()
                return
            self._adopt(ring, region or "")
            self._confirm_region()
        for spare in self._find_spares_to_probe(self._region):
            self._start_probe(spare)

    def _confirm_region(self) -> None:
        """Replaces the region of the first node that responded with the first seed's, if known."""
        ring, seed = self.ring, self._seeds[0]
        if self._is_region_confirmed or ring is None:
            return
        advertised = (it.region for it in ring.members if it.address == str(seed.address))
        region = seed.region if seed.region in ring.regions else next(advertised, None)
        if region is not None:
            self._region = region
        self._is_region_confirmed = region is not None or len(ring.regions) == 1

    def _adopt(self, ring: Ring, source_region: str) -> None:
        if self._configured_region is None and self._region not in ring.regions:
            self._region = source_region
        known = {node.address: node for node in self._list_nodes()}
        members = {}
        for member in ring.members if self._is_direct else ():
            try:
                address = parse_address(member.address)[1]
            except ValueError:
                continue
            if self._credentials.may_contact(address):
                node = known.pop(address, None) or Node(
                    address, self._connections_max, is_seed=False
                )
                node.region = member.region
                members[member.address] = node
        self._members, self.ring = members, ring
        for node in known.values():
            if not node.is_seed:
                node.close()


def _rotate(nodes: list[Node], spread: int) -> list[Node]:
    first = spread % len(nodes) if nodes else 0
    return nodes[first:] + nodes[:first]


async def _get(
    connection: Connection, path: str, headers: dict[str, str], deadline: float
) -> Response:
    timeout = deadline - time.monotonic()
    return await connection.exchange(
        "GET", path, headers, b"", stall_timeout=timeout, deadline=deadline
    )


def _describe_outdated_node(response: Response, ring: Ring | None) -> str | None:
    if ring is not None and ring.level < _LEVEL_MIN:
        return f"uses protocol level {ring.level}"
    # A proxy that blocks the path sends no error code.
    if response.status == 404 and response.error_document().get("code") == "ARGUMENT_INVALID":
        return "runs a release that does not report its protocol level"
    return None


def _parse_ring(response: Response) -> Ring | None:
    etag = response.headers.get("etag", "")
    try:
        return Ring(json.loads(response.body), etag if etag.isprintable() else "")
    except MALFORMED as error:
        _log.warning("ignoring a malformed ring: %r", error)
        return None
