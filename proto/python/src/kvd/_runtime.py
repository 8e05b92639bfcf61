"""The I/O and scheduling primitives in which the blocking and the asyncio client differ.

All other modules are shared. Their coroutines await only these primitives. The blocking primitives
never suspend, so the blocking client runs the coroutines without an event loop.
"""

import contextlib
import select
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from typing import Any, Protocol, TypeAlias, TypeVar

from ._process import ProcessLocal
from ._security import Address

T = TypeVar("T")

Job: TypeAlias = Callable[[], Coroutine[Any, Any, object]]
Join: TypeAlias = Callable[[float], Awaitable[object]]
"""Waits for a background job for up to the given number of seconds."""


class Stream(Protocol):
    """A TCP or TLS connection. Failures and timeouts raise OSError."""

    socket: socket.socket

    async def send(self, data: memoryview, timeout: float) -> int:
        """Returns the number of bytes that were accepted."""

    async def receive(self, timeout: float) -> bytes:
        """Returns the available bytes, which are empty at the end of the stream."""

    def is_readable(self) -> bool: ...

    def interrupt(self) -> None:
        """Ends a concurrent `send` or `receive`."""

    def close(self) -> None: ...


class Event(Protocol):
    def set(self) -> None: ...

    async def wait(self, timeout: float) -> bool: ...


class Runtime(Protocol):
    def check_caller(self) -> None:
        """Raises RuntimeError if the caller cannot use this runtime's connections."""

    def create_event(self) -> Event: ...

    async def connect(
        self, address: Address, tls: ssl.SSLContext | None, timeout: float
    ) -> Stream: ...

    async def sleep(self, seconds: float) -> None: ...

    def spawn(self, job: Job, name: str) -> Join: ...

    async def run_all(self, jobs: Sequence[Job], concurrency: int) -> None: ...

    async def shield(self, work: Coroutine[Any, Any, T], undo: Job | None = None) -> T:
        """Completes `work` even if the caller is cancelled, and in that case then runs `undo`."""


class _InterruptState:
    def __init__(self, event: Event) -> None:
        self.event = event
        self.mutex = threading.RLock()  # a signal handler may call trigger()
        self.stream: Stream | None = None


class Interrupt:
    """A signal with which one thread or task aborts the requests of another in the same process."""

    def __init__(self, runtime: Runtime) -> None:
        self.is_triggered = False
        self._state = ProcessLocal(lambda: _InterruptState(runtime.create_event()))

    def trigger(self) -> None:
        state = self._state.get()
        with state.mutex:
            self.is_triggered = True
            state.event.set()
            if state.stream is not None:
                state.stream.interrupt()

    async def wait(self, timeout: float) -> bool:
        """Returns whether the signal is triggered within `timeout`."""
        return self.is_triggered or await self._state.get().event.wait(timeout)

    @contextlib.contextmanager
    def covering(self, stream: Stream) -> Iterator[None]:
        state = self._state.get()
        with state.mutex:
            if self.is_triggered:
                raise InterruptedError("the request was cancelled")
            state.stream = stream
        try:
            yield
        finally:
            with state.mutex:
                state.stream = None


def is_socket_readable(sock: socket.socket) -> bool:
    if not hasattr(select, "poll"):
        return bool(select.select([sock], [], [], 0)[0])
    poller = select.poll()  # select() fails for descriptors above 1023
    poller.register(sock, select.POLLIN)
    return bool(poller.poll(0))
