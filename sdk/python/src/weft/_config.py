"""Connection settings, from arguments and environment variables."""

import ipaddress
import os
import re
from collections.abc import Iterable
from functools import partial
from typing import Literal, TypedDict

from ._arguments import check_options, choose, positive, to_list
from ._connection_state import StateCallback
from ._errors import invalid
from ._tls import TlsSource, read_text
from ._token import TokenSource

Compression = Literal["none", "gzip"]

_ADDRESS = re.compile(r"""(?:\[(?P<ipv6>[0-9A-Fa-f:.]+)\]|(?:(?![/,@\[\]?#":])[!-~])+):0*(?P<port>[1-9][0-9]{0,4})""")


class ConnectOptions(TypedDict, total=False):
    """Keyword arguments of `connect`."""

    namespace: str | None
    """The namespace of all topics and services. Defaults to that of the client's agent, or else to "default"."""
    seeds_only: bool
    """Uses only the given servers, for clients that cannot reach the addresses that nodes advertise."""
    ignore_redirects: bool
    """Stays with this cluster after a switch to its standby, as a tool that administers it must."""
    zone: str | None
    """Prefers the nodes in this zone, unless `seeds_only` is set. Defaults to WEFT_ZONE."""
    token: str | None
    """The authentication token. Defaults to WEFT_TOKEN."""
    token_file: str | os.PathLike[str] | None
    """A file with the token. Changes are picked up within a second. Defaults to WEFT_TOKEN_FILE."""
    tls_ca: str | os.PathLike[str] | None
    """A PEM file with the CA certificates to trust. Enables TLS. Defaults to WEFT_TLS_CA."""
    tls_cert: str | os.PathLike[str] | None
    """A PEM file with the client certificate, which is read again for each connection. Defaults to WEFT_TLS_CERT."""
    tls_key: str | os.PathLike[str] | None
    """A PEM file with the client certificate's key. Defaults to WEFT_TLS_KEY."""
    timeout: float
    """Seconds for which connecting and single requests are retried. Defaults to 10."""
    on_state_change: StateCallback | None
    """Receives each new `Client.state`, first "connected", and the cause of "reconnecting". It may be `async`."""
    compression: Compression
    """The compression of `publish` and `send`, and the default for producers. Defaults to "none"."""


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


def is_compressed(compression: Compression) -> bool:
    return choose("compression", compression, {"none": False, "gzip": True})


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
        self.ignore_redirects = options.get("ignore_redirects", False)
        zone = options.get("zone")
        self.zone = os.environ.get("WEFT_ZONE", "") if zone is None else zone
        self.timeout = positive("timeout", options.get("timeout", 10.0))
        self.tls = _tls_source({tls for _, tls in parsed}, options)
        self.compresses = is_compressed(options.get("compression", "none"))
        self.on_state_change = options.get("on_state_change")
        if not (self.on_state_change is None or callable(self.on_state_change)):
            raise TypeError(f"on_state_change must be a function, not {self.on_state_change!r}")

        self.namespace = options.get("namespace") or ""
        if not re.fullmatch(r"[!-~]*", self.namespace):
            raise invalid(f"the namespace {self.namespace!r} is invalid: use letters, digits, '.', '_' and '-'")

        token = options.get("token")
        token_file = options.get("token_file")
        if not token and not token_file:
            token = os.environ.get("WEFT_TOKEN")
            token_file = os.environ.get("WEFT_TOKEN_FILE")
        read_token = partial(read_text, "token_file", os.path.abspath(token_file)) if token_file else None
        self.tokens = TokenSource(token, read_token)

    @property
    def has_renewable_credentials(self) -> bool:
        """Whether the application can replace rejected credentials without creating another client."""
        return self.tokens.has_file or bool(self.tls and self.tls.has_client_certificate)


def _tls_source(schemes: set[bool | None], options: ConnectOptions) -> TlsSource | None:
    if {True, False} <= schemes:
        raise invalid("some servers use https:// and others http://: use TLS for all or for none")
    if False in schemes:
        return None
    authority = options.get("tls_ca") or os.environ.get("WEFT_TLS_CA")
    certificate = options.get("tls_cert") or os.environ.get("WEFT_TLS_CERT")
    key = options.get("tls_key") or os.environ.get("WEFT_TLS_KEY")
    return TlsSource(authority, certificate, key) if True in schemes or authority or certificate or key else None
