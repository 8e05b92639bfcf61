"""The runtime of the blocking client, which uses blocking sockets and threads."""

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar, cast

from ._runtime import Event, Job, Join, Stream, is_socket_readable
from ._security import Address

T = TypeVar("T")


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that awaits only the primitives of BlockingRuntime."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    except RuntimeError as error:
        # Python wraps a StopIteration from the application's callback when it leaves a coroutine.
        if error.__cause__ is not None and str(error) == "coroutine raised StopIteration":
            raise error.__cause__ from None
        raise
    raise AssertionError("a blocking operation was suspended")


class SocketStream:
    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock

    async def send(self, data: memoryview, timeout: float) -> int:
        self.socket.settimeout(timeout)
        return self.socket.send(data)

    async def receive(self, timeout: float) -> bytes:
        self.socket.settimeout(timeout)
        return self.socket.recv(64 << 10)

    def is_readable(self) -> bool:
        is_buffered = isinstance(self.socket, ssl.SSLSocket) and self.socket.pending() > 0
        return is_buffered or is_socket_readable(self.socket)

    def interrupt(self) -> None:
        with contextlib.suppress(OSError):
            # SSLSocket.shutdown() would discard TLS state that the other thread is using.
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Closes the descriptor without a shutdown, so a parent process can keep using it."""
        self.socket.close()

    __del__ = close


class _Event:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout: float) -> bool:
        return self._event.wait(timeout)


class BlockingRuntime:
    def check_caller(self) -> None:
        pass

    def create_event(self) -> Event:
        return _Event()

    async def connect(self, address: Address, tls: ssl.SSLContext | None, timeout: float) -> Stream:
        deadline = time.monotonic() + timeout
        sock = socket.create_connection((address.host, address.port), timeout)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls is not None:
                sock.settimeout(max(deadline - time.monotonic(), 0.001))
                sock = tls.wrap_socket(sock, server_hostname=address.host)
        except BaseException:
            sock.close()
            raise
        return SocketStream(sock)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def spawn(self, job: Job, name: str) -> Join:
        thread = threading.Thread(target=lambda: run_blocking(job()), name=name, daemon=True)
        thread.start()

        async def join(timeout: float) -> None:
            thread.join(timeout)

        return join

    async def run_all(self, jobs: Sequence[Job], concurrency: int) -> None:
        with ThreadPoolExecutor(concurrency) as executor:
            list(executor.map(lambda job: run_blocking(job()), jobs))

    async def shield(self, work: Coroutine[Any, Any, T], undo: Job | None = None) -> T:
        return await work
