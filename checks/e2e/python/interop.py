"""Runs the test suites of others against nodes; prints a line {"case", "passed", "why"} for each suite and way, with its score.

Instances are at home on the second node, so calls through the first take two hops.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
import time
from pathlib import Path

# Of 145 cases.
H2SPEC_PASSED_MIN = 140

# All that need neither TLS nor an account with Google.
INTEROP_CASES = """empty_unary large_unary client_streaming server_streaming ping_pong empty_stream timeout_on_sleeping_server
cancel_after_begin cancel_after_first_response status_code_and_message special_status_message custom_metadata
unimplemented_method unimplemented_service""".split()

CONFORMANCE_FEATURES = {
    "versions": ["HTTP_VERSION_2"],
    "protocols": ["PROTOCOL_GRPC"],
    "codecs": ["CODEC_PROTO"],
    "supportsTls": False,
}
# What the suite says of an error with the right code and a google.rpc.ErrorInfo, as all of Weft's have.
HAS_ERROR_INFO = "actual error contain 1 details; expecting 0"


def say(case, passed, why):
    print(json.dumps({"case": case, "passed": passed, "why": why}), flush=True)


def run(*command):
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=600)


@contextlib.contextmanager
def running(*command, **how):
    process = subprocess.Popen(command, **how)
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


def wait_for(what, holds):
    deadline = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < deadline, f"{what} does not come about"
        time.sleep(0.1)


@contextlib.contextmanager
def registered(args, service, port):
    """An instance at home on the second node that every node can call."""
    if args.spoil == "unregistered":
        yield
        return

    def weft(node, *words):
        return subprocess.run([args.weft, "--server", node, "service", *words], check=True, stdout=subprocess.PIPE).stdout

    def is_healthy(node):
        return json.loads(weft(node, "describe", service, "--json"))["service"]["instances_healthy"] == 1

    nodes, address = args.nodes.split(","), f"127.0.0.1:{port}"
    weft(nodes[1], "register", service, "--address", address, "--metadata", "weft-direct=off")
    wait_for(f"a healthy {service}", lambda: all(map(is_healthy, nodes)))
    try:
        yield
    finally:
        weft(nodes[1], "deregister", service, "--address", address)


def h2spec(args, node):
    host, port = node.split(":")
    output = run(args.programs / "h2spec", "--host", host, "--port", port, "--timeout", "5").stdout
    (args.folder / "h2spec.log").write_text(output)
    total, passed = re.search(r"(\d+) tests, (\d+) passed", output).groups()
    say("h2spec", int(passed) >= H2SPEC_PASSED_MIN, f"{passed} of {total}")


def interop(args, way, address):
    host, port = address.split(":")
    client = [args.programs / "interop-client", "--server_host", host, "--server_port", port, "--test_case"]
    failed = [f"; {case}: {ran.stdout.strip()}" for case in INTEROP_CASES if (ran := run(*client, case)).returncode]
    say(f"interop {way}", not failed, f"{len(INTEROP_CASES) - len(failed)} of {len(INTEROP_CASES)}" + "".join(failed))


def nginx(file, port, node):
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    folders = " ".join(f"{kind}_temp_path {file}.{kind};" for kind in kinds)
    file.write_text(f"""daemon off; master_process off; pid {file}.pid; error_log stderr; events {{}}
http {{ access_log off; {folders}
  server {{ listen 127.0.0.1:{port} http2; client_max_body_size 0; location / {{ grpc_pass grpc://{node}; }} }} }}
""")
    return ["-e", "stderr", "-c", file]


def haproxy(file, port, node):
    file.write_text(f"""listen weft
  mode http
  timeout connect 10s
  timeout client 1m
  timeout server 1m
  bind 127.0.0.1:{port} proto h2
  server node {node} proto h2
""")
    return ["-f", file]


def envoy(file, port, node):
    def address(port):
        return {"socket_address": {"address": "127.0.0.1", "port_value": int(port)}}

    def typed(name, **fields):
        return {"name": name, "typed_config": {"@type": f"type.googleapis.com/envoy.extensions.filters.{name}", **fields}}

    route = {"match": {"prefix": "/"}, "route": {"cluster": "weft", "timeout": "0s"}}
    manager = typed(
        "network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="weft",
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        http_filters=[typed("http.router.v3.Router")],
    )
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": address(node.split(":")[1])}}]}]
    cluster = {"name": "weft", "http2_protocol_options": {}, "load_assignment": {"cluster_name": "weft", "endpoints": endpoints}}
    listener = {"address": address(port), "filter_chains": [{"filters": [manager]}]}
    file.write_text(json.dumps({"static_resources": {"listeners": [listener], "clusters": [cluster]}}))
    return ["--config-path", file, "--disable-hot-restart", "--concurrency", "1", "--log-level", "error"]


def interop_behind(args, configure, node):
    """Through another proxy in front of the node, if it is installed."""
    name = configure.__name__
    program = shutil.which(name, path=os.environ["PATH"] + ":/usr/sbin")
    if not program:
        return print(f"SKIPPED: interop behind {name}, which is not installed", file=sys.stderr)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with running(program, *configure(args.folder / f"{name}.json", port, node), stdout=sys.stderr):
        wait_for(f"a port of {name}", listens)
        interop(args, f"behind {name}", f"127.0.0.1:{port}")


def conformance(args):
    """Whatever grpc-go's server passes by itself, it passes through two nodes, but for the details of errors that Weft itself gives."""
    features = args.folder / "features.yaml"
    features.write_text(json.dumps({"features": CONFORMANCE_FEATURES}))

    def failed(name, *server):
        output = run(args.programs / "conformance", "--conf", features, "--mode", "server", "--max-servers", "1", "--", *server).stdout
        (args.folder / f"conformance-{name}.log").write_text(output)
        return dict(re.findall(r"^FAILED: (.*):\n((?:\t.*\n)*)", output, re.M)), int(re.search(r"Total cases: (\d+)", output)[1])

    def is_error_of_weft(case, why):
        return (case.startswith("Timeouts/") or case.endswith("/unexpected-uri")) and why.strip() == HAS_ERROR_INFO

    alone, _ = failed("alone", args.programs / "conformance-server")
    through, total = failed("through", sys.executable, *sys.argv, "--conformance-server")
    score = f"{total - len(through)} of {total}, {total - len(alone)} without Weft"
    wrong = [f"; {case}: {why.strip()}" for case, why in through.items() if case not in alone and not is_error_of_weft(case, why)]
    say("conformance", not wrong, score + "".join(wrong))


def conformance_server(args):
    """Stands for the suite's server: starts it, and gives the suite the address of a node in place of its own."""

    def message(stream):
        length = stream.read(4)
        return length + stream.read(struct.unpack(">I", length)[0])

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with running(args.programs / "conformance-server", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        server.stdin.write(message(sys.stdin.buffer))
        server.stdin.flush()
        # Two fields in protobuf: the host, and the port as a varint.
        host = b"\x0a\x09127.0.0.1\x10"
        port = sum((byte & 127) << 7 * place for place, byte in enumerate(message(server.stdout)[4 + len(host) :]))
        with registered(args, "connectrpc.conformance.v1.ConformanceService", port):
            port = int(args.nodes.split(",")[0].split(":")[1])
            answer = host + bytes([port & 127 | 128, port >> 7 & 127 | 128, port >> 14])
            sys.stdout.buffer.write(struct.pack(">I", len(answer)) + answer)
            sys.stdout.buffer.flush()
            server.wait()


def main():
    parser = argparse.ArgumentParser()
    for name in ("--weft", "--programs", "--folder"):
        parser.add_argument(name, type=Path, required=True)
    parser.add_argument("--nodes", required=True)
    parser.add_argument("--spoil", default="")
    parser.add_argument("--conformance-server", action="store_true")
    args = parser.parse_args()
    if args.conformance_server:
        return conformance_server(args)
    nodes = args.nodes.split(",")
    h2spec(args, nodes[0])
    with running(args.programs / "interop-server", stdout=subprocess.PIPE) as server:
        with registered(args, "grpc.testing.TestService", int(server.stdout.readline())):
            interop(args, "one hop", nodes[1])
            interop(args, "two hops", nodes[0])
            for proxy in (nginx, haproxy, envoy):
                interop_behind(args, proxy, nodes[0])
    conformance(args)


main()
