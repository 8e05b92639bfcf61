"""One HTTP/1.1 connection whose exchanges have a deadline and can be interrupted.

http.client parses the responses. Its connection class is not used, because its timeout applies to
each system call and therefore does not bound a request.
"""

import contextlib
import http.client
import io
import json
import select
import socket
import ssl
import struct
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, cast

from ._encoding import MALFORMED, Json
from ._process import ProcessLocal
from ._security import Address, Credentials

RESPONSE_BYTES_MAX = 256 << 20
"""Enough for the JSON encoding of the largest set of siblings."""

NETWORK_ERRORS = (OSError, UnicodeError, http.client.HTTPException)
"""The exceptions of a failed connection or exchange. An invalid host name is a UnicodeError."""

_RESET_ON_CLOSE = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)


@dataclass(slots=True)
class Response:
    status: int
    headers: dict[str, str]
    """The headers by lowercase name."""
    body: bytes

    def error_document(self) -> Json:
        """Returns a node's error document. Any other response yields a document without a code."""
        with contextlib.suppress(*MALFORMED):
            document: Json = json.loads(self.body)
            if isinstance(document["code"], str) and "what" in document:
                return document
        is_text = self.headers.get("content-type", "text/plain").startswith("text/plain")
        text = " ".join(self.body[:300].decode(errors="replace").split()) if is_text else ""
        return {"what": f"unexpected HTTP status {self.status}", "why": text}


class _InterruptState:
    def __init__(self) -> None:
        self.event = threading.Event()
        self.mutex = threading.RLock()  # a signal handler may call trigger()
        self.socket: socket.socket | None = None


class Interrupt:
    """A signal with which one thread aborts the requests of another in the same process."""

    def __init__(self) -> None:
        self.is_triggered = False
        self._state = ProcessLocal(_InterruptState)

    def trigger(self) -> None:
        state = self._state.get()
        with state.mutex:
            self.is_triggered = True
            state.event.set()
            if state.socket is not None:
                with contextlib.suppress(OSError):
                    # SSLSocket.shutdown() would discard TLS state that the other thread is using.
                    socket.socket.shutdown(state.socket, socket.SHUT_RDWR)

    def wait(self, timeout: float) -> bool:
        """Returns whether the signal is triggered within `timeout`."""
        return self.is_triggered or self._state.get().event.wait(timeout)

    @contextlib.contextmanager
    def covering(self, sock: socket.socket) -> Iterator[None]:
        state = self._state.get()
        with state.mutex:
            if self.is_triggered:
                raise InterruptedError("the request was cancelled")
            state.socket = sock
        try:
            yield
        finally:
            with state.mutex:
                state.socket = None


def _limit_to(sock: socket.socket, deadline: float) -> None:
    remaining = deadline - time.monotonic()
    if remaining <= 0:
        raise TimeoutError("timed out")
    sock.settimeout(remaining)


class _Reader(io.RawIOBase):
    """Reads one response. Each read that makes progress allows `stall_timeout` more seconds."""

    def __init__(self, sock: socket.socket, stall_timeout: float, deadline: float) -> None:
        self._socket, self._stall_timeout, self._deadline = sock, stall_timeout, deadline

    def makefile(self, _mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        _limit_to(self._socket, min(self._deadline, time.monotonic() + self._stall_timeout))
        return self._socket.recv_into(buffer)


class Connection:
    """A connection that one thread uses at a time."""

    def __init__(self, address: Address, credentials: Credentials, deadline: float) -> None:
        if not credentials.may_contact(address):
            raise PermissionError("sending a token to a non-loopback address requires TLS")
        self._address, self._credentials = address, credentials
        self.is_reusable = True
        self.last_used = time.monotonic()
        timeout = max(deadline - self.last_used, 0.001)
        sock = socket.create_connection((address.host, address.port), timeout)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if credentials.tls is not None:
                _limit_to(sock, deadline)
                sock = credentials.tls.wrap_socket(sock, server_hostname=address.host)
        except BaseException:
            sock.close()
            raise
        self.socket = sock

    def exchange(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes,
        *,
        stall_timeout: float,
        deadline: float,
    ) -> Response:
        """Sends a request. Fails at `deadline`, or after `stall_timeout` without progress."""
        self.is_reusable = False
        try:
            self._send(method, target, headers, body, stall_timeout, deadline)
            return self._receive(method, stall_timeout, deadline)
        except BaseException:
            # After a normal close, the kernel keeps retransmitting the request. An abandoned write
            # could then arrive when a network partition heals, and replace a later write.
            with contextlib.suppress(OSError):
                self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            raise

    def _send(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes,
        stall_timeout: float,
        deadline: float,
    ) -> None:
        lines = [f"{method} {target} HTTP/1.1", f"Host: {self._address}"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        if token := self._credentials.get_token():
            lines.append(f"Authorization: Bearer {token}")
        if method != "GET":
            lines.append(f"Content-Length: {len(body)}")
        unsent = memoryview("\r\n".join([*lines, "", ""]).encode("latin-1") + body)
        while unsent:
            _limit_to(self.socket, min(deadline, time.monotonic() + stall_timeout))
            unsent = unsent[self.socket.send(unsent[: 256 << 10]) :]

    def _receive(self, method: str, stall_timeout: float, deadline: float) -> Response:
        reader = cast(socket.socket, _Reader(self.socket, stall_timeout, deadline))
        with http.client.HTTPResponse(reader, method=method) as response:
            response.begin()
            is_too_large = (response.length or 0) > RESPONSE_BYTES_MAX
            limit = RESPONSE_BYTES_MAX + 1 if response.length is None else None
            if is_too_large or len(content := response.read(limit)) > RESPONSE_BYTES_MAX:
                raise http.client.HTTPException(f"the response exceeds {RESPONSE_BYTES_MAX} bytes")
        self.is_reusable = not response.will_close
        self.last_used = time.monotonic()
        fields = {name.lower(): value for name, value in response.getheaders()}
        return Response(response.status, fields, content)

    def is_stale(self) -> bool:
        """Returns whether the peer has closed this idle connection or sent unexpected data."""
        if isinstance(self.socket, ssl.SSLSocket) and self.socket.pending():
            return True
        if not hasattr(select, "poll"):
            return bool(select.select([self.socket], [], [], 0)[0])
        poller = select.poll()  # select() fails for descriptors above 1023
        poller.register(self.socket, select.POLLIN)
        return bool(poller.poll(0))

    def close(self) -> None:
        """Closes the descriptor without a shutdown, so a parent process can keep using it."""
        self.socket.close()

    def __del__(self) -> None:
        if hasattr(self, "socket"):
            self.close()
