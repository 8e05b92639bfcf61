"""The entry point of the library."""

import ssl
from collections.abc import Iterable
from typing import Generic, TypeVar

from ._call import Scope
from ._cluster import Cluster
from ._encoding import Duration, to_seconds
from ._keyspace import AsyncKeyspace, Consistency, Handle, Keyspace
from ._runtime import Runtime
from ._runtime_asyncio import AsyncioRuntime
from ._runtime_blocking import BlockingRuntime, run_blocking
from ._security import Credentials, FilePath, TlsFiles, parse_address

R = TypeVar("R", bound=Runtime)


class _BaseClient(Handle, Generic[R]):
    _runtime_class: type[R]

    def __init__(
        self,
        seeds: str | Iterable[str] = "127.0.0.1:7400",
        keyspace: str = "default",
        *,
        timeout: Duration = 10,
        consistency: Consistency | None = None,
        region: str | None = None,
        allow_region_failover: bool = False,
        direct: bool = True,
        max_connections: int = 16,
        ca_file: FilePath | None = None,
        cert_file: FilePath | None = None,
        key_file: FilePath | None = None,
        ssl_context: ssl.SSLContext | None = None,
        token: str | None = None,
        token_file: FilePath | None = None,
    ) -> None:
        parsed = [
            parse_address(it) for it in (seeds.split(",") if isinstance(seeds, str) else seeds)
        ]
        if not parsed:
            raise ValueError("seeds is empty; pass the address of at least one node")
        if max_connections < 1:
            raise ValueError(f"max_connections must be at least 1, but is {max_connections}")
        if region and allow_region_failover:
            raise ValueError("region cannot be combined with allow_region_failover")
        schemes, addresses = {scheme for scheme, _ in parsed}, [address for _, address in parsed]
        has_files = any(file is not None for file in (ca_file, cert_file, key_file))
        if ssl_context is not None and has_files:
            raise ValueError("ssl_context cannot be combined with ca_file, cert_file or key_file")
        tls: ssl.SSLContext | TlsFiles | None = ssl_context
        if tls is None and (has_files or "https" in schemes):
            tls = TlsFiles(ca_file, cert_file, key_file)
        if tls is not None and "http" in schemes:
            raise ValueError("a seed starts with http://, but TLS is enabled; use https://")
        credentials = Credentials(tls, token, token_file)
        for address in addresses:
            if not credentials.may_contact(address):
                raise ValueError(
                    f"sending a token to the non-loopback address {address} requires TLS"
                )
        self._runtime = self._runtime_class()
        cluster = Cluster(
            self._runtime,
            addresses,
            credentials,
            region=region or None,
            allows_region_failover=allow_region_failover,
            is_direct=direct,
            connections_max=max_connections,
        )
        super().__init__(Scope(cluster, keyspace, to_seconds(timeout, "timeout"), consistency))


class Client(_BaseClient[BlockingRuntime], Keyspace):
    """A client for one cluster, which is also the handle for one of its keyspaces.

    Create one client and share it. It is safe for threads and across fork(), and connects when it
    is first used.

    Args:
        seeds: Addresses of nodes or proxies, as `HOST[:PORT]` or URLs. A string can list several,
            separated by commas.
        keyspace: The keyspace of this handle. `keyspace()` returns handles for others.
        timeout: The deadline of an operation, including its retries. An attempt that makes no
            progress for a third of this time is abandoned.
        consistency: The consistency level in a regional keyspace.
        region: The region whose replicas serve the requests. By default, the client prefers the
            region of the first seed, and leaves it only if none of its nodes is up.
        allow_region_failover: Whether a strict keyspace may use another region's quorum, whose
            reads can miss acknowledged writes. By default, such requests fail.
        direct: Whether to connect to discovered nodes. If False, only the seeds are contacted.
        max_connections: The maximum number of concurrent requests to one address. Each watch and
            each lock can use one more.
        ca_file: The CA certificates to trust, instead of the system's. Enables TLS, as do an
            `https://` seed and the next three arguments.
        cert_file: The client certificate. New connections use the latest valid contents of
            `ca_file`, `cert_file` and `key_file`.
        key_file: The private key, unless `cert_file` contains it.
        ssl_context: Complete TLS settings, as an alternative to the three files.
        token: A bearer token. Without TLS, it is sent only to loopback addresses.
        token_file: A file that contains the token. Changes take effect within a second.
    """

    _runtime_class = BlockingRuntime

    def discover(self) -> list[str]:
        """Refreshes the ring, checks every node, and returns the addresses that are up.

        Calling this is optional. Otherwise the same happens in the background, while the first
        requests go through a seed.
        """
        return run_blocking(self._scope.cluster.probe_all(self._scope.timeout))

    def close(self) -> None:
        """Closes the connections. Later operations on any handle fail, and held locks are lost."""
        self._scope.cluster.close()

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()


class AsyncClient(_BaseClient[AsyncioRuntime], AsyncKeyspace):
    """The asyncio form of Client, with the same arguments.

    It can be created without an event loop, and belongs to the first loop that uses it.
    """

    _runtime_class = AsyncioRuntime

    async def discover(self) -> list[str]:
        """Checks every node, and returns the addresses that are up. See `Client.discover`."""
        return await self._scope.cluster.probe_all(self._scope.timeout)

    async def close(self) -> None:
        """Completes pending lock releases, and closes the connections. Held locks are lost."""
        await self._runtime.close(self._scope.cluster.close)

    async def __aenter__(self) -> "AsyncClient":
        return self

    async def __aexit__(self, *_exception: object) -> None:
        await self.close()
