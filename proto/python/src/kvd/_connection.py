"""One HTTP/1.1 connection whose exchanges have a deadline.

http.client is not used, because it cannot read from an asyncio transport, and because its timeout
applies to each system call and therefore does not bound a request.
"""

import contextlib
import json
import re
import socket
import struct
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ._encoding import MALFORMED, Json
from ._hedge import Hedge
from ._runtime import Runtime, Stream
from ._security import Address, Credentials

RESPONSE_BYTES_MAX = 256 << 20
"""Enough for the JSON encoding of the largest set of siblings."""

NETWORK_ERRORS = (OSError, UnicodeError)
"""The exceptions of a failed connection or exchange. An invalid host name is a UnicodeError."""

_LINE_BYTES_MAX = 64 << 10
_HEADERS_MAX = 100
_STATUS_LINE = re.compile(r"HTTP/1\.([01]) +([1-9][0-9]{2})(?: .*)?")
_HEADER = re.compile(r"([-!#$%&'*+.^_`|~0-9A-Za-z]+):(.*)")
_CONTENT_LENGTH = re.compile(r"([0-9]{1,20})(?:[ \t]*,[ \t]*\1)*")
"""A length may be repeated, but the values must be identical."""

_CHUNK_SIZE = re.compile(r"([0-9A-Fa-f]{1,16})[ \t]*(?:;.*)?")
_RESET_ON_CLOSE = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)


@dataclass(slots=True)
class Response:
    status: int
    headers: dict[str, str]
    """The headers by lowercase name. The values of a repeated header are joined with commas."""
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


class Connection:
    """A connection that one thread or task uses at a time."""

    def __init__(self, stream: Stream, address: Address, credentials: Credentials) -> None:
        self.stream = stream
        self.is_reusable = True
        self.last_used = time.monotonic()
        self._address, self._credentials = address, credentials
        self._buffer = bytearray()
        self._stall_timeout = self._deadline = 0.0

    @classmethod
    async def open(
        cls, runtime: Runtime, address: Address, credentials: Credentials, deadline: float
    ) -> "Connection":
        if not credentials.may_contact(address):
            raise PermissionError("sending a token to a non-loopback address requires TLS")
        timeout = max(deadline - time.monotonic(), 0.001)
        stream = await runtime.connect(address, credentials.get_tls_context(), timeout)
        return cls(stream, address, credentials)

    async def exchange(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes,
        *,
        stall_timeout: float,
        deadline: float,
        hedge: Hedge[Any] | None = None,
    ) -> Response:
        """Sends a request. Fails at `deadline`, or after `stall_timeout` without progress."""
        self.is_reusable = False
        self._stall_timeout, self._deadline = stall_timeout, deadline
        try:
            await self._send(method, target, headers, body)
            if hedge is not None:
                try:
                    self._buffer += await self.stream.receive(
                        min(hedge.delay, self._next_timeout())
                    )
                except TimeoutError:
                    hedge.start()
            return await self._receive()
        except BaseException:
            # After a normal close, the kernel keeps retransmitting the request. An abandoned write
            # could then arrive when a network partition heals, and replace a later write.
            with contextlib.suppress(OSError, ValueError):  # uvloop's error for a closed socket
                self.stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            raise

    def is_stale(self) -> bool:
        """Returns whether the peer has closed this idle connection or sent unexpected data."""
        return bool(self._buffer) or self.stream.is_readable()

    def close(self) -> None:
        self.stream.close()

    def _next_timeout(self) -> float:
        timeout = min(self._stall_timeout, self._deadline - time.monotonic())
        if timeout <= 0:
            raise TimeoutError("timed out")
        return timeout

    async def _send(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes
    ) -> None:
        lines = [f"{method} {target} HTTP/1.1", f"Host: {self._address}"]
        lines.append("Accept-Encoding: identity")  # otherwise a proxy may choose any coding
        lines += [f"{name}: {value}" for name, value in headers.items()]
        if token := self._credentials.get_token():
            lines.append(f"Authorization: Bearer {token}")
        if method != "GET":
            lines.append(f"Content-Length: {len(body)}")
        unsent = memoryview("\r\n".join([*lines, "", ""]).encode("latin-1") + body)
        while unsent:
            unsent = unsent[await self.stream.send(unsent[: 256 << 10], self._next_timeout()) :]

    async def _receive(self) -> Response:
        status = 100
        while status < 200:
            line = _match(_STATUS_LINE, await self._read_line(), "status line")
            status, headers = int(line[2]), await self._read_headers()
        options = _split_list(headers.get("connection", ""))
        is_persistent = "close" not in options and (line[1] == "1" or "keep-alive" in options)
        length = headers.get("content-length")
        if status in (204, 304):
            body = b""
        elif set(_split_list(headers.get("content-encoding", ""))) - {"identity"}:
            coding = headers["content-encoding"]
            raise ConnectionError(f"the response has an unsupported content coding: {coding!r:.80}")
        elif (coding := headers.get("transfer-encoding", "identity")).lower() != "identity":
            if _split_list(coding) != ["chunked"] or length is not None or line[1] == "0":
                raise ConnectionError(
                    f"the response has an unsupported or ambiguous transfer coding: {coding!r:.80}"
                )
            body = await self._read_chunks()
        elif length is not None:
            body = await self._read(int(_match(_CONTENT_LENGTH, length, "content length")[1]))
        else:
            while await self._fill(may_end=True):
                _check_size(len(self._buffer))
            body, is_persistent = await self._read(len(self._buffer)), False
        self.is_reusable, self.last_used = is_persistent, time.monotonic()
        return Response(status, headers, body)

    async def _read_headers(self) -> dict[str, str]:
        headers: dict[str, str] = {}
        name = ""
        for _ in range(_HEADERS_MAX + 1):
            if not (line := await self._read_line()):
                return headers
            if name and line[0] in " \t":  # a folded line continues the previous value
                separator, value = " ", line
            else:
                field = _match(_HEADER, line, "header")
                name, separator, value = field[1].lower(), ", ", field[2]
            earlier = headers[name] + separator if name in headers else ""
            headers[name] = (earlier + value.strip(" \t")).strip(" \t")
        raise ConnectionError(f"the response has more than {_HEADERS_MAX} headers")

    async def _read_chunks(self) -> bytes:
        body = bytearray()
        while size := int(_match(_CHUNK_SIZE, await self._read_line(), "chunk size")[1], 16):
            _check_size(len(body) + size)
            body += await self._read(size)
            if await self._read(2) != b"\r\n":
                raise ConnectionError("a chunk of the response does not have its declared size")
        await self._read_headers()  # trailers
        return bytes(body)

    async def _read_line(self) -> str:
        while (end := self._buffer.find(b"\n", 0, _LINE_BYTES_MAX)) < 0:
            if len(self._buffer) >= _LINE_BYTES_MAX:
                raise ConnectionError(f"a line of the response exceeds {_LINE_BYTES_MAX} bytes")
            await self._fill()
        line = (await self._read(end + 1))[:-1].removesuffix(b"\r")
        if b"\r" in line or b"\0" in line:
            raise ConnectionError(f"a line of the response contains CR or NUL: {line[:80]!r}")
        return line.decode("latin-1")

    async def _read(self, size: int) -> bytes:
        _check_size(size)
        while len(self._buffer) < size:
            await self._fill()
        with memoryview(self._buffer) as view:
            data = bytes(view[:size])
        del self._buffer[:size]
        return data

    async def _fill(self, *, may_end: bool = False) -> bool:
        data = await self.stream.receive(self._next_timeout())
        if not data and not may_end:
            raise ConnectionError("the connection was closed before the end of the response")
        self._buffer += data
        return bool(data)


def _match(pattern: re.Pattern[str], text: str, name: str) -> re.Match[str]:
    if (match := pattern.fullmatch(text)) is None:
        raise ConnectionError(f"the response has an invalid {name}: {text[:80]!r}")
    return match


def _split_list(value: str) -> list[str]:
    return [item for it in value.lower().split(",") if (item := it.strip(" \t"))]


def _check_size(size: int) -> None:
    if size > RESPONSE_BYTES_MAX:
        raise ConnectionError(f"the response exceeds {RESPONSE_BYTES_MAX} bytes")
