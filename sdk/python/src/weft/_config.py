"""Connection settings, from arguments and environment variables."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import TypedDict

import grpc

from ._arguments import check_options, positive, to_list
from ._errors import invalid
from ._token import TokenSource

MESSAGE_BYTES_MAX = 64 << 20

_ADDRESS = re.compile(r"""(?:\[(?P<ipv6>[0-9A-Fa-f:.]+)\]|(?:(?![/,@\[\]?#":])[!-~])+):0*(?P<port>[1-9][0-9]{0,4})""")


class ConnectOptions(TypedDict, total=False):
    """Keyword arguments of `connect`."""

    namespace: str | None
    """The namespace of all topics and services. Defaults to "default"."""
    seeds_only: bool
    """Uses only the given servers, for clients that cannot reach the addresses that nodes advertise."""
    token: str | None
    """The authentication token. Defaults to WEFT_TOKEN."""
    token_file: str | os.PathLike[str] | None
    """A file with the token. Changes are picked up within a second. Defaults to WEFT_TOKEN_FILE."""
    tls_ca: str | os.PathLike[str] | None
    """A PEM file with the CA certificates to trust. Enables TLS. Defaults to WEFT_TLS_CA."""
    tls_cert: str | os.PathLike[str] | None
    """A PEM file with the client certificate. Defaults to WEFT_TLS_CERT."""
    tls_key: str | os.PathLike[str] | None
    """A PEM file with the client certificate's key. Defaults to WEFT_TLS_KEY."""
    timeout: float
    """Seconds for which connecting and single requests are retried. Defaults to 10."""


def parse_address(text: str) -> tuple[str, bool | None]:
    """Returns `host:port`, and whether the address asks for TLS (None without a scheme)."""
    address = text.strip().rstrip("/")
    tls = None
    if address.startswith(("http://", "https://")):
        tls = address.startswith("https")
        address = address.partition("://")[2]

    error = invalid(f"the server address {text!r} is invalid: write host:port, for example 127.0.0.1:7400")
    match = _ADDRESS.fullmatch(address)
    if not match or int(match["port"]) > 65535:
        raise error
    if match["ipv6"]:
        try:
            ipaddress.IPv6Address(match["ipv6"])
        except ValueError:
            raise error from None
    return address, tls


def _is_loopback(address: str) -> bool:
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")


def _read(name: str, path: str | os.PathLike[str]) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise invalid(f"cannot read {name} {os.fspath(path)!r}: {error.strerror}") from None


def _read_pem(name: str, path: str | os.PathLike[str] | None) -> bytes | None:
    if not path:
        return None
    content = _read(name, path)
    if b"-----BEGIN" not in content:
        raise invalid(f"{name} {os.fspath(path)!r} is not a PEM file")
    return content


class Config:
    """Validated connection settings."""

    def __init__(self, servers: str | Iterable[str] | None, options: ConnectOptions) -> None:
        check_options(options, ConnectOptions)
        if servers is None:
            servers = os.environ.get("WEFT_SERVER") or "127.0.0.1:7400"
        parsed = [parse_address(part) for entry in to_list(servers) for part in entry.split(",") if part.strip()]
        if not parsed:
            raise invalid("servers is empty: pass at least one host:port")
        self.seeds = list(dict.fromkeys(address for address, _ in parsed))
        self.seeds_only = options.get("seeds_only", False)
        self.timeout = positive("timeout", options.get("timeout", 10.0))
        self.credentials = _credentials({tls for _, tls in parsed}, options)

        self.namespace = options.get("namespace") or ""
        if not re.fullmatch(r"[!-~]*", self.namespace):
            raise invalid(f"the namespace {self.namespace!r} is invalid: use letters, digits, '.', '_' and '-'")

        token = options.get("token")
        token_file = options.get("token_file")
        if not token and not token_file:
            token = os.environ.get("WEFT_TOKEN")
            token_file = os.environ.get("WEFT_TOKEN_FILE")
        self.tokens = TokenSource(token, partial(_read, "token_file", token_file) if token_file else None)

    def channel_options(self, address: str) -> list[tuple[str, int]]:
        return [
            ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
            ("grpc.max_metadata_size", 128 << 10),
            ("grpc.enable_retries", 0),
            ("grpc.enable_http_proxy", int(not _is_loopback(address))),
            ("grpc.service_config_disable_resolution", 1),
            # A new channel must not inherit the dead connection or the reconnect delay of an earlier one.
            ("grpc.use_local_subchannel_pool", 1),
        ]


def _credentials(schemes: set[bool | None], options: ConnectOptions) -> grpc.ChannelCredentials | None:
    if {True, False} <= schemes:
        raise invalid("some servers use https:// and others http://: use TLS for all or for none")
    if False in schemes:
        return None
    authority = _read_pem("tls_ca", options.get("tls_ca") or os.environ.get("WEFT_TLS_CA"))
    certificate = _read_pem("tls_cert", options.get("tls_cert") or os.environ.get("WEFT_TLS_CERT"))
    key = _read_pem("tls_key", options.get("tls_key") or os.environ.get("WEFT_TLS_KEY"))
    if bool(certificate) != bool(key):
        raise invalid("a client certificate needs both tls_cert and tls_key")
    if True in schemes or authority or certificate:
        return grpc.ssl_channel_credentials(authority, key, certificate)
    return None
