"""The runtime of the asyncio client, which uses transports and tasks.

asyncio.wait_for() is not used, because before Python 3.12 it can lose a cancellation or a result.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar, cast

from ._errors import Error
from ._runtime import Event, Job, Join, Stream, is_socket_readable
from ._security import Address

T = TypeVar("T")

_BUFFER_BYTES_MAX = 1 << 20


async def _acquire_within(
    timeout: float, acquire: Coroutine[Any, Any, T], release: Callable[[T], object]
) -> T:
    """Acquires a resource, and releases it if it arrives after a timeout or a cancellation."""
    task = asyncio.create_task(acquire)
    try:
        await asyncio.wait([task], timeout=timeout)
        if not task.done():
            raise TimeoutError("timed out")
    except BaseException:
        task.cancel()
        task.add_done_callback(lambda it: it.cancelled() or it.exception() or release(it.result()))
        raise
    return task.result()


class _Event:
    def __init__(self) -> None:
        self._future: asyncio.Future[None] | None = None
        self._is_set = False

    def set(self) -> None:
        self._is_set = True
        if self._future is not None and not self._future.done():
            self._future.set_result(None)

    async def wait(self, timeout: float) -> bool:
        if not self._is_set:
            self._future = self._future or asyncio.get_running_loop().create_future()
            await asyncio.wait([self._future], timeout=timeout)
        return self._is_set


class _TransportStream(asyncio.Protocol):
    def __init__(self) -> None:
        self._buffer = bytearray()
        self._readable, self._writable = _Event(), _Event()
        self._writable.set()
        self._is_closed = False
        self._error: Exception | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.socket: socket.socket = transport.get_extra_info("socket")

    def connection_lost(self, error: Exception | None) -> None:
        self._is_closed, self._error = True, error
        self._readable.set()
        self._writable.set()

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        self._readable.set()
        if len(self._buffer) > _BUFFER_BYTES_MAX:
            self._transport.pause_reading()

    def pause_writing(self) -> None:
        self._writable = _Event()

    def resume_writing(self) -> None:
        self._writable.set()

    async def send(self, data: memoryview, timeout: float) -> int:
        if self._is_open():
            self._transport.write(data)
        else:
            # The transport reports the cause, such as a TLS alert, after it has begun to close.
            await self._readable.wait(timeout)
            raise self._error or ConnectionResetError("the connection was closed")
        if not await self._writable.wait(timeout):
            raise TimeoutError("timed out")
        return len(data)

    async def receive(self, timeout: float) -> bytes:
        if not self._buffer and not self._is_closed:
            self._readable = _Event()
            if not await self._readable.wait(timeout):
                raise TimeoutError("timed out")
        if not self._buffer and self._error is not None:
            raise self._error
        data, self._buffer = bytes(self._buffer), bytearray()
        if len(data) > _BUFFER_BYTES_MAX and self._is_open():
            self._transport.resume_reading()
        return data

    def is_readable(self) -> bool:
        if self._buffer or not self._is_open() or self.socket.fileno() < 0:
            return True
        return is_socket_readable(self.socket)  # the event loop may not have polled it yet

    def close(self) -> None:
        # Transport.close() would still send the buffered part of an abandoned write.
        if not self._is_closed:
            self._transport.abort()
            self.connection_lost(None)

    interrupt = close

    def _is_open(self) -> bool:
        return not self._is_closed and not self._transport.is_closing()


class AsyncioRuntime:
    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._background: set[asyncio.Task[Any]] = set()
        self._shielded: set[asyncio.Task[Any]] = set()

    def check_caller(self) -> None:
        self._loop = self._loop or asyncio.get_running_loop()
        if self._loop is not asyncio.get_running_loop():
            raise RuntimeError("the client belongs to another event loop; create one per loop")

    def create_event(self) -> Event:
        return _Event()

    async def connect(self, address: Address, tls: ssl.SSLContext | None, timeout: float) -> Stream:
        loop = asyncio.get_running_loop()
        connect = loop.create_connection(_TransportStream, address.host, address.port, ssl=tls)
        return (await _acquire_within(timeout, connect, lambda it: it[1].close()))[1]

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(self, job: Job, name: str) -> Join:
        task = _start_task(job(), name, self._background)
        return lambda timeout: asyncio.wait([task], timeout=timeout)

    async def run_all(self, jobs: Sequence[Job], concurrency: int) -> None:
        queue = iter(jobs)

        async def work() -> None:
            for job in queue:
                await job()

        await asyncio.gather(*(work() for _ in range(concurrency)))

    async def shield(self, work: Coroutine[Any, Any, T], undo: Job | None = None) -> T:
        task = _start_task(work, "kvd-shielded", self._shielded)

        async def finish() -> None:
            with contextlib.suppress(Error):
                await task
                if undo is not None:
                    await undo()

        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            _start_task(finish(), "kvd-cleanup", self._shielded)
            raise
        return task.result()

    async def close(self, close_connections: Callable[[], None]) -> None:
        """Completes the shielded work, which needs connections, and cancels the other tasks."""
        self.check_caller()
        try:
            await asyncio.sleep(0)  # a task that is cancelled before it starts skips its cleanup
            if self._shielded:
                await asyncio.wait(self._shielded)
        finally:
            close_connections()
        for task in self._background:
            task.cancel()
        if self._background:
            await asyncio.wait(self._background)
        await asyncio.sleep(0)  # transports close their sockets in the next iteration


def _start_task(
    work: Coroutine[Any, Any, T], name: str, tasks: set[asyncio.Task[Any]]
) -> asyncio.Task[T]:
    task = asyncio.create_task(work, name=name)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task
