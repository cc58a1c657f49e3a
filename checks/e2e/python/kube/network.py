"""What a network plugin and a wiretap do: enforces NetworkPolicies, and captures the traffic of pods."""

import contextlib
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from .commands import get, run

Object = dict[str, Any]
ALL_PROTOCOLS = 3
SO_RCVBUFFORCE = 33
SOL_PACKET = 263
PACKET_STATISTICS = 6


@contextlib.contextmanager
def repeated(step: Callable[[], None], pause: float) -> Iterator[None]:
    """Repeats `step` in a thread during the block, and raises its exception afterwards."""
    done = threading.Event()

    def repeat() -> None:
        while not done.wait(pause):
            step()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
        running.result()


@contextlib.contextmanager
def capture() -> Iterator[bytearray]:
    """Collects every packet that a pod sends or receives during the block."""
    packets = bytearray()
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS)) as tap:
        tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 256 << 20)
        tap.setblocking(False)

        def drain() -> None:
            with contextlib.suppress(BlockingIOError):
                for _ in range(1_000_000):
                    packet, (interface, *_) = tap.recvfrom(1 << 17)
                    if interface != "lo":
                        packets.extend(packet)

        with repeated(drain, 0.1):
            yield packets
        drain()
        _, dropped = struct.unpack("II", tap.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
        assert dropped == 0, f"the capture lost {dropped} packets"


@contextlib.contextmanager
def enforced_policies() -> Iterator[None]:
    """Enforces NetworkPolicies between pods during the block. Changes take effect within about 2 s.

    As in Kubernetes, the machine reaches every pod. Selectors support `matchLabels` and `matchExpressions`.
    """

    def update() -> None:
        run("nft -f -", policy_rules(get("pods,namespaces,networkpolicies --all-namespaces")["items"]))

    update()
    try:
        with repeated(update, 1):
            yield
    finally:
        run("nft delete table ip policies")


def selects(selector: Object, target: Object) -> bool:
    labels = target["metadata"].get("labels", {})
    for term in selector.get("matchExpressions", []):
        found = labels.get(term["key"]) in term["values"] if term.get("values") else term["key"] in labels
        if found != (term["operator"] in ("In", "Exists")):
            return False
    return selector.get("matchLabels", {}).items() <= labels.items()


def policy_rules(objects: list[Object]) -> str:
    namespaces = {it["metadata"]["name"]: it for it in objects if it["kind"] == "Namespace"}
    pods = [it for it in objects if it["kind"] == "Pod" and it["status"].get("podIP") and it["status"]["phase"] in ("Pending", "Running")]
    lines = ["add table ip policies", "flush table ip policies"]
    # Each direction has its own chain, because a packet must pass both.
    for direction, own, other, peers in ("Ingress", "daddr", "saddr", "from"), ("Egress", "saddr", "daddr", "to"):
        allowed = ["ct state established,related"]
        isolated = set()
        for policy in objects:
            if policy["kind"] != "NetworkPolicy" or direction not in policy["spec"]["policyTypes"]:
                continue
            home = policy["metadata"]["namespace"]
            for pod in pods:
                if pod["metadata"]["namespace"] != home or not selects(policy["spec"]["podSelector"], pod):
                    continue
                subject = f"ip {own} {pod['status']['podIP']}"
                isolated.add(subject)
                for rule in policy["spec"].get(direction.lower(), []):
                    for address, peer in peer_addresses(rule.get(peers), home, pods, namespaces, other):
                        server = pod if direction == "Ingress" else peer
                        allowed += [f"{subject} {address} {port}" for port in port_matches(rule.get("ports"), server)]
        lines.append(f"add chain ip policies {direction} {{ type filter hook forward priority 0; }}")
        lines += [f"add rule ip policies {direction} {match} accept" for match in allowed]
        lines += [f"add rule ip policies {direction} {match} drop" for match in isolated]
    return "\n".join(lines) + "\n"


def peer_addresses(
    peers: list[Object] | None, home: str, pods: list[Object], namespaces: Object, field: str
) -> Iterator[tuple[str, Object | None]]:
    """Yields an nftables match for each peer, with its pod if it is one."""
    if not peers:
        yield "", None
    for peer in peers or []:
        if block := peer.get("ipBlock"):
            yield f"ip {field} {block['cidr']}" + "".join(f" ip {field} != {cidr}" for cidr in block.get("except", [])), None
            continue
        for pod in pods:
            namespace = pod["metadata"]["namespace"]
            in_scope = selects(peer["namespaceSelector"], namespaces[namespace]) if "namespaceSelector" in peer else namespace == home
            if in_scope and selects(peer.get("podSelector", {}), pod):
                yield f"ip {field} {pod['status']['podIP']}", pod


def port_matches(ports: list[Object] | None, server: Object | None) -> Iterator[str]:
    if not ports:
        yield ""
    containers = server["spec"]["containers"] + server["spec"].get("initContainers", []) if server else []
    named = {port.get("name"): port["containerPort"] for container in containers for port in container.get("ports", [])}
    for port in ports or []:
        protocol = port["protocol"].lower()
        if "port" not in port:
            yield f"meta l4proto {protocol}"
        elif number := named.get(port["port"]) if isinstance(port["port"], str) else port["port"]:
            yield f"{protocol} dport {number}" + (f"-{port['endPort']}" if "endPort" in port else "")
