"""Name resolution, and TCP and TLS connections, also through an HTTP proxy."""

import asyncio
import base64
import ipaddress
import os
import random
import socket
import ssl
from typing import NamedTuple
from urllib.parse import SplitResult, unquote, urlsplit

from .._tasks import run_in_thread

PROXY_RESPONSE_BYTES_MAX = 16 << 10

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


class Endpoint(NamedTuple):
    """The target of one connection attempt."""

    address: str
    """`host:port`, whose host the certificate must cover."""
    ip: str
    """An IP address of the host, or else of the proxy."""
    proxy: SplitResult | None

    @property
    def host(self) -> str:
        return _host_of(self.address)

    @property
    def port(self) -> int:
        return int(self.address.rpartition(":")[2])


def _host_of(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def _parse_ip(host: str) -> IpAddress | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _first_variable(*names: str) -> str:
    return next(filter(None, map(os.environ.get, names)), "")


def _is_exempt(host: str, pattern: str) -> bool:
    if (ip := _parse_ip(host)) and "/" in pattern:
        try:
            return ip in ipaddress.ip_network(pattern, strict=False)
        except ValueError:
            return False
    return bool(pattern) and host.lower().endswith(pattern.lower())


def proxy_for(host: str) -> SplitResult | None:
    """Returns the proxy that grpcio would use, so that application stubs take the same route. Loopback has none."""
    ip = _parse_ip(host)
    if ip.is_loopback if ip else f".{host}".endswith(".localhost"):
        return None
    if any(_is_exempt(host, pattern.strip()) for pattern in _first_variable("no_grpc_proxy", "no_proxy").split(",")):
        return None
    proxy = urlsplit(_first_variable("grpc_proxy", "https_proxy", "http_proxy"))
    return proxy if proxy.scheme == "http" and proxy.hostname else None


async def resolve(address: str) -> list[Endpoint]:
    """Returns one endpoint per IP address, in random order. Raises OSError or ValueError."""
    proxy = proxy_for(_host_of(address))
    host = (proxy and proxy.hostname) or _host_of(address)
    if _parse_ip(host):
        return [Endpoint(address, host, proxy)]
    found = await run_in_thread(lambda: socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))
    endpoints = list({Endpoint(address, str(entry[4][0]), proxy) for entry in found})
    random.shuffle(endpoints)
    return endpoints


async def dial(endpoint: Endpoint, tls: ssl.SSLContext | None, protocol: asyncio.Protocol) -> None:
    """Connects `protocol` to an endpoint. Raises OSError or ValueError."""
    loop = asyncio.get_running_loop()
    stream = socket.socket(socket.AF_INET6 if ":" in endpoint.ip else socket.AF_INET)
    try:
        stream.setblocking(False)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if endpoint.proxy:
            await _tunnel(stream, endpoint, endpoint.proxy)
        else:
            await loop.sock_connect(stream, (endpoint.ip, endpoint.port))
    except BaseException:
        stream.close()
        raise
    await loop.create_connection(lambda: protocol, sock=stream, ssl=tls, server_hostname=endpoint.host if tls else None)


async def _tunnel(stream: socket.socket, endpoint: Endpoint, proxy: SplitResult) -> None:
    loop = asyncio.get_running_loop()
    request = f"CONNECT {endpoint.address} HTTP/1.1\r\nHost: {endpoint.address}\r\n"
    if proxy.username:
        credentials = unquote(f"{proxy.username}:{proxy.password or ''}")
        request += f"Proxy-Authorization: Basic {base64.b64encode(credentials.encode()).decode()}\r\n"
    port = proxy.port or 443
    response = b""
    try:
        await loop.sock_connect(stream, (endpoint.ip, port))
        await loop.sock_sendall(stream, f"{request}\r\n".encode())
        # The node's first frame can follow the response directly, so read no further than its end.
        while not response.endswith(b"\r\n\r\n") and len(response) < PROXY_RESPONSE_BYTES_MAX:
            if not (byte := await loop.sock_recv(stream, 1)):
                break
            response += byte
        status = response.partition(b"\r\n")[0].decode(errors="replace")
        if not status.partition(" ")[2].startswith("2"):
            raise ConnectionError(f"its response was {status[:100]!r}")
    except OSError as error:
        problem = f"the proxy {proxy.hostname}:{port} is unreachable or rejects the connection ({error})"
        raise ConnectionError(f"{problem}: correct it, or list the node in no_proxy") from None
