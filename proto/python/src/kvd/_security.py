"""Addresses, TLS settings and bearer tokens, and the rule for where a token may be sent."""

import contextlib
import ipaddress
import os
import re
import ssl
import stat
import time
from dataclasses import dataclass
from typing import TypeAlias

FilePath: TypeAlias = str | os.PathLike[str]

_DEFAULT_PORTS = {None: 7400, "http": 80, "https": 443}
_ADDRESS = re.compile(
    r"(?:(?P<scheme>https?)://)?(?:\[(?P<ipv6>[0-9A-Fa-f:.]+)\]|(?P<host>[\w-][\w.-]*))"
    r"(?::(?P<port>\d{1,5}))?/?",
    re.ASCII,
)
_TOKEN = re.compile(r"kvdt_[A-Za-z0-9_-]{32,128}")
_TOKEN_FILE_BYTES_MAX = 1024
_TOKEN_FILE_INTERVAL_S = 1.0


@dataclass(frozen=True, slots=True)
class Address:
    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def is_loopback(self) -> bool:
        try:
            ip = ipaddress.ip_address(self.host)
        except ValueError:
            return self.host == "localhost"
        return (getattr(ip, "ipv4_mapped", None) or ip).is_loopback


def parse_address(text: str) -> tuple[str | None, Address]:
    """Returns the scheme, if there is one, and the address."""
    match = _ADDRESS.fullmatch(text.strip())
    if match is None or not 0 < int(match["port"] or 1) < 65536 or "kvdt_" in text:
        # The text is not quoted, because it may contain credentials.
        raise ValueError("invalid address: expected HOST[:PORT], or an http or https URL of a host")
    port = int(match["port"] or _DEFAULT_PORTS[match["scheme"]])
    return match["scheme"], Address(match["ipv6"] or match["host"], port)


def _create_tls_context(
    ca_file: FilePath | None, cert_file: FilePath | None, key_file: FilePath | None
) -> ssl.SSLContext:
    if key_file is not None and cert_file is None:
        raise ValueError("key_file requires cert_file")
    # Unlike create_default_context() since Python 3.13, this context accepts certificates without
    # an authority key identifier, as the nodes and kvctl do.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca_file is None:
        context.load_default_certs()
    else:
        context.load_verify_locations(ca_file)
    if cert_file is not None:
        context.load_cert_chain(cert_file, key_file)
    return context


class TlsFiles:
    """A TLS context that follows its files, because a client can outlive a certificate."""

    def __init__(self, ca: FilePath | None, cert: FilePath | None, key: FilePath | None) -> None:
        self._paths = (ca, cert, key)
        self._current = (self._read_stamps(), _create_tls_context(*self._paths))

    def get_context(self) -> ssl.SSLContext:
        stamps = self._read_stamps()
        if stamps is not None and stamps != self._current[0]:
            # The files can be missing or mismatched while they are being replaced.
            with contextlib.suppress(OSError):
                self._current = (stamps, _create_tls_context(*self._paths))
        return self._current[1]

    def _read_stamps(self) -> list[tuple[int, int, int]] | None:
        """Returns None unless all paths are regular files. A pipe can be read only once."""
        try:
            files = [os.stat(path) for path in self._paths if path is not None]
        except OSError:
            return None
        if not all(stat.S_ISREG(file.st_mode) for file in files):
            return None
        return [(file.st_ino, file.st_size, file.st_ctime_ns) for file in files]


class Credentials:
    """The TLS context and the bearer token of a client."""

    def __init__(
        self, tls: ssl.SSLContext | TlsFiles | None, token: str | None, token_file: FilePath | None
    ) -> None:
        if token is not None and token_file is not None:
            raise ValueError("token and token_file are both set; pass only one of them")
        self._tls = tls
        self._token = None if token is None else _check_token(token, "the token argument")
        self._file = token_file
        self._read_at = time.monotonic()
        if token_file is not None:
            self._token = _read_token(token_file)

    def may_contact(self, address: Address) -> bool:
        """Returns False if a request to `address` would expose the token to the network."""
        return self._token is None or self._tls is not None or address.is_loopback()

    def get_tls_context(self) -> ssl.SSLContext | None:
        """Returns the TLS context for a new connection."""
        return self._tls.get_context() if isinstance(self._tls, TlsFiles) else self._tls

    def get_token(self) -> str | None:
        """Returns the current token. A token file is read again so that it can be rotated."""
        if self._file is not None and time.monotonic() - self._read_at >= _TOKEN_FILE_INTERVAL_S:
            self._read_at = time.monotonic()
            # The file can be missing or incomplete while it is being replaced.
            with contextlib.suppress(ValueError):
                if os.path.isfile(self._file):
                    self._token = _read_token(self._file)
        return self._token


def _read_token(path: FilePath) -> str:
    # The caller may have passed the token itself instead of a path.
    name = "token file " + re.sub(r"kvdt_[\w-]*", "kvdt_***", os.fspath(path))
    try:
        with open(path, "rb") as file:
            return _check_token(file.read(_TOKEN_FILE_BYTES_MAX).decode("latin-1"), name)
    except OSError as error:
        raise ValueError(f"cannot read {name}: {error.strerror}") from None


def _check_token(text: str, source: str) -> str:
    if not _TOKEN.fullmatch(text.strip()):
        raise ValueError(
            f"{source} does not contain a valid token: expected kvdt_ followed by 32 to 128"
            " letters, digits, '-' or '_'"
        )
    return text.strip()
