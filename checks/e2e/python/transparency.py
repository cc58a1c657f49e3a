"""Runs one table of cases without agents and with them, and then the cases that need agents: transparency.py DIRECTORY FAULT."""

import json
import os
import shutil
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import agents_site as site
import transparency_successors as successors
import transparency_writers as writers
from agents_site import NODES, admin, healthy, ip, run, start, stop, until
from cases import run_cases
from transparency_app import PORT, PROXY_PORT, STOPPED_PORT
from transparency_table import ask, connect, echoes, ip6, outcome, run_table, unplugged

APP = f"{sys.executable} -B {Path(__file__).with_name('transparency_app.py')}"
# `app0` is unplugged. `outside` never gets an agent.
SERVERS = ["db", "app0", "outside"]
FLAGS = {
    "db": f"--serve tcp:app={PORT} --serve tcp:pg=5432 --serve tcp:stopped={STOPPED_PORT} --serve tcp:proxied={PROXY_PORT} --proxy-protocol tcp:proxied",
    "app0": f"--serve tcp:lost={PORT} --capture 7411",
    "front": "--capture 7411",
}
SERVICES = ["tcp:app", "tcp:pg", "tcp:proxied", "tcp:lost"]


def is_refused(host, server):
    return "refused" in run(host, f"timeout 20 bash -c ': 2>&1 < /dev/tcp/{ip(server)}/{PORT}; true'")


def stays_refused(host, server):
    """Lets one connection fail. A client that only writes would lose the data of each further one that is accepted."""
    assert not reaches(host, server, PORT)
    # Longer than the rules keep a refusal by themselves.
    for _ in range(20):
        assert is_refused(host, server)
        time.sleep(0.25)


def reaches(host, server, port):
    command = site.command_at(host, f"bash -c 'exec 3<> /dev/tcp/{ip(server)}/{port}; echo echo >&3; read -u 3'")
    return subprocess.run(command, capture_output=True, timeout=60, check=False).returncode == 0


class Site:
    def __init__(self, fault):
        site.create_network([*NODES, "db", "app0", "standby"])
        for host in "front", *SERVERS, *NODES:
            run(host, f"ip address add {ip6(host)}/64 dev eth0 nodad")
        site.create_credentials(NODES)
        self.nodes = {node: site.start_node(node) for node in NODES}
        for host in SERVERS:
            start(host, "server", APP)
        site.start_postgres()
        until(lambda: all(outcome(lambda host=host: ask(ip(host), b"echo")) == b"echo" for host in SERVERS))
        self.without_agents = run_table()
        self.earlier = connect(ip("outside"))

        for node in NODES:
            site.await_node(node)
        admin("role set workload --allow serve --allow call --service 'tcp:*' --service 'http:*'")
        site.issue_token("workload")
        self.flags = dict(FLAGS)
        if fault == "loopback":
            self.flags["db"] = FLAGS["db"].replace("tcp:app=", "tcp:app=127.0.0.1:")
        self.agents = {}
        for host, flags in self.flags.items():
            site.install_rules(host, flags)
            self.start_agent(host)
        until(lambda: all(map(healthy, SERVICES)) and all(self.is_redirected(host, "db") for host in ("front", "app0")))
        until(lambda: self.is_redirected("front", "app0") and f"{ip6('db')} . {STOPPED_PORT}" in run("front", "nft list set inet weft refused6"))

    def start_agent(self, host, more=""):
        self.agents[host] = site.start_agent(host, "workload", f"{self.flags[host]} {more}")

    def is_redirected(self, host, server):
        rules = run(host, "nft list table inet weft")
        return "ipv6 timeout" in rules and f"{ip(server)} . {PORT}" in rules


def both_runs_of_the_table_agree(mesh):
    assert mesh.without_agents["lost_host"] == (True, True), mesh.without_agents
    assert mesh.without_agents["outage"] == (True, b"echo\n", *["TimeoutError"] * 3), mesh.without_agents
    with_agents = run_table()
    differences = {name: (result, with_agents[name]) for name, result in mesh.without_agents.items() if with_agents[name] != result}
    assert not differences, f"the results differ: {differences}"
    assert echoes(mesh.earlier), "the rules cut an open connection"


def both_ways_of_installing_give_the_same_rules(_):
    flags = f"--capture 7411 --serve tcp:app={PORT} --open 22 --bypass 123 --close-ports --close-destinations"
    listings = [
        run("front", f"unshare --net sh -c '{install}; {install}; nft list ruleset'")
        for install in (f"./weft agent {flags} --print-rules 7 | nft -f -", f"./weft agent {flags} --install-rules 7")
    ]
    assert "redirect" in listings[0]
    assert listings[0] == listings[1], listings


def a_server_learns_its_caller(_):
    assert ask(ip("db"), b"caller", PROXY_PORT) == f"{ip('front')} workload".encode()


def health_checks_do_not_connect(_):
    assert ask(ip("db"), b"silent") == b""


def a_server_that_has_just_started_can_be_called_back(mesh):
    # It invites a call, as a new member of a cluster does. `app0` makes one attempt.
    stop(mesh.agents["front"])
    site.install_rules("front", f"{FLAGS['front']} --serve tcp:member={PORT}")
    mesh.start_agent("front", f"--serve tcp:member={PORT} --ephemeral")
    try:
        for _ in range(3):
            until(lambda: f"{ip('front')} . {PORT}" in run("app0", "nft list set inet weft refused4"))
            with socket.create_server(("", PORT)) as server, connect(ip("app0")) as member:
                member.sendall(f"send {ip('front')}\n".encode())
                assert member.recv(99) == b"send\n"
                # Some servers accept only one connection.
                server.settimeout(30)
                with server.accept()[0] as first:
                    greeting = first.recv(99)
                    assert greeting == b"hello", (greeting, first.getpeername())
    finally:
        stop(mesh.agents["front"])
        site.install_rules("front", FLAGS["front"])
        mesh.start_agent("front")


def a_full_backlog_delays_connections(mesh):
    stop(mesh.agents["front"])
    site.install_rules("front", f"{FLAGS['front']} --serve tcp:member={PORT}")
    mesh.start_agent("front", f"--serve tcp:member={PORT} --ephemeral")
    try:
        with socket.create_server(("", PORT), backlog=1) as server:
            until(lambda: healthy("tcp:member") and f"{ip('front')} . {PORT}" not in run("app0", "nft list set inet weft refused4"))
            until(lambda: mesh.is_redirected("app0", "front"))
            for _ in range(5):
                assert ask(ip("app0"), f"send {ip('front')}".encode()) == b"send"
            # Longer than two nodes wait for an instance.
            time.sleep(8)
            server.settimeout(30)
            peers = []
            for _ in range(20):
                client, (peer, _) = server.accept()
                with client:
                    peers += [peer] if client.recv(99) else []
                if len(peers) == 5:
                    break
            assert peers == [ip("app0")] * 5, peers
    finally:
        stop(mesh.agents["front"])
        site.install_rules("front", FLAGS["front"])
        mesh.start_agent("front")
        until(lambda: outcome(lambda: ask(ip("db"), b"echo")) == b"echo")


def no_caller_appears_local_without_connection_tracking(_):
    failures = ["ConnectionResetError", "ConnectionRefusedError"]
    # If only the caller's address is not tracked, the server sees the relaying node's.
    nodes = [ip(node).encode() for node in NODES]
    for rule, expected in (f"tcp sport {PORT} notrack", failures), (f"ip daddr {ip('front')} notrack", failures + nodes):
        run("db", "nft -f -", f"table inet raw {{ chain output {{ type filter hook output priority -300; {rule}; }}; }}")
        try:
            # Nothing may reach the port that the agent dials at the caller's host.
            with socket.create_server(("", PORT ^ 0x8000)):
                peer = outcome(lambda: ask(ip("db"), b"peer"))
                assert peer in expected, (rule, peer)
        finally:
            run("db", "nft delete table inet raw")
        until(lambda: outcome(lambda: ask(ip("db"), b"peer")) == ip("front").encode())


def a_stopped_agent_keeps_its_host_in_the_mesh(mesh):
    site.install_rules("db", f"{mesh.flags['db']} --permissive")
    stop(mesh.agents["db"])
    try:
        # Longer than its lease.
        for _ in range(15):
            assert not reaches("front", "db", PORT), "a connection has left the mesh"
            time.sleep(1)
    finally:
        site.install_rules("db", mesh.flags["db"])
        mesh.start_agent("db")
        until(lambda: all(outcome(lambda port=port: ask(ip("db"), b"echo", port)) == b"echo" for port in (PORT, PROXY_PORT)))


def connections_wait_for_an_agent_that_is_stopped_and_started(mesh):
    for _ in range(2):
        stop(mesh.agents["db"])
        with ThreadPoolExecutor(8) as pool:
            try:
                responses = []
                for _ in range(8):
                    responses.append(pool.submit(ask, ip("db"), b"echo"))
                    time.sleep(0.25)
            finally:
                mesh.start_agent("db")
        assert [response.result() for response in responses] == [b"echo"] * 8


def a_tcp_check_fails_while_a_host_is_silent(_):
    def passes():
        return outcome(lambda: connect(ip("app0"), timeout=2).close()) is None

    until(passes)
    with unplugged("app0"):
        until(lambda: not passes(), 30)
        # Longer than a probe of both paths.
        for _ in range(20):
            time.sleep(1)
            assert not passes()
    until(lambda: reaches("front", "app0", PORT), 30)


def an_agent_that_reaches_no_node_stays_in_the_mesh(_):
    run("db", "nft -f -", "table inet cut { chain output { type filter hook output priority 0; tcp dport 7400 drop; }; }")
    try:
        # Longer than its lease.
        for _ in range(15):
            assert ask(ip("db"), b"caller", PROXY_PORT) == f"{ip('front')} workload".encode()
            time.sleep(1)
    finally:
        run("db", "nft delete table inet cut")


def a_connection_back_to_the_caller_does_not_inherit_a_translation(_):
    # Connection tracking reuses the entry of a connection that its server has reset.
    with connect(ip("db")) as server:
        server.sendall(b"port\n")
        port = int(server.recv(99))
        server.sendall(b"reset\n")
        assert outcome(lambda: server.recv(99)) == "ConnectionResetError"
    with socket.create_server(("", PORT)) as own:
        dial = f"import socket; socket.create_connection(({ip('front')!r}, {PORT}), 30, ({ip('db')!r}, {port})).send(b'x')"
        run("db", f"{sys.executable} -", dial)
        own.settimeout(10)
        own.accept()[0].close()


def a_killed_agent_resets_its_application(mesh):
    for host in "front", "db":
        until(lambda: outcome(lambda: ask(ip("db"), b"echo")) == b"echo")
        with connect(ip("db")) as server:
            server.sendall(f"hold {host}\n".encode())
            assert server.recv(99) == b"held\n"
            mesh.agents[host].kill()
            assert outcome(lambda: server.recv(99)) == "ConnectionResetError"
        mesh.start_agent(host)
        until(lambda: outcome(lambda: ask(ip("db"), b"echo")) == b"echo")
        assert ask(ip("db"), f"end {host}".encode()) == b"ConnectionResetError"


def denied_connections_are_refused_until_they_are_permitted(_):
    def permit(service):
        admin(f"role set visitor --allow call --service {service}")

    permit("tcp:pg")
    token = site.issue_token("visitor")
    site.install_rules("standby", "--capture 7411")
    agent = site.start_agent("standby", "visitor", "--capture 7411")
    try:
        until(lambda: f"{ip('db')} . {PORT}" in run("standby", "nft list set inet weft mesh4"))
        stays_refused("standby", "db")
        permit("tcp:app")
        until(lambda: reaches("standby", "db", PORT))

        admin(f"token revoke {token}")
        until(lambda: not reaches("standby", "db", PORT))
        stays_refused("standby", "db")
        site.issue_token("visitor")
        until(lambda: reaches("standby", "db", PORT))
    finally:
        stop(agent)
        run("standby", "nft delete table inet weft")


def a_caller_that_starts_without_any_role_is_refused(_):
    Path("newcomer.token").write_text(admin("token create newcomer"))
    site.install_rules("standby", "--capture 7411")
    agent = site.start_agent("standby", "newcomer", "--capture 7411")
    try:
        until(lambda: "7411" in run("standby", "ss -ltn"))
        stays_refused("standby", "db")
        admin("grant add workload newcomer")
        until(lambda: reaches("standby", "db", PORT))
    finally:
        stop(agent)
        run("standby", "nft delete table inet weft")


def callers_reach_a_host_that_the_nodes_have_no_route_to(_):
    for node in NODES:
        run(node, f"ip route add unreachable {ip('db')}/32")
    try:
        for _ in range(12):
            assert ask(ip("db"), b"echo") == b"echo"
            time.sleep(1)
    finally:
        for node in NODES:
            run(node, f"ip route del unreachable {ip('db')}/32")
    until(lambda: healthy("tcp:app"))


def the_rules_for_a_boot_refuse_the_mesh_of_the_last_state(_):
    flags = "--capture 7411 --state-dir standby-state"
    run("standby", f"install -d -o {site.AGENT_USER} standby-state")
    site.install_rules("standby", flags)
    agent = site.start_agent("standby", "workload", flags)
    until(lambda: reaches("standby", "db", PORT) and any(ip("db").encode() in it.read_bytes() for it in Path("standby-state").glob("*.state")))
    stop(agent)
    run("standby", "nft flush ruleset")
    try:
        run("standby", f"./weft agent {flags} --install-rules {site.AGENT_USER} --incoming-only")
        assert f"{ip('db')} . {PORT}" in run("standby", "nft list set inet weft mesh4")
        assert f"{ip6('db')} . {PORT}" in run("standby", "nft list set inet weft mesh6")
        assert reaches("standby", "outside", PORT)
        run("standby", "sh -c 'nft flush ruleset; echo damaged > standby-state/agent.state'")
        run("standby", f"./weft agent {flags} --install-rules {site.AGENT_USER} --incoming-only")
        assert not reaches("standby", "outside", PORT)
    finally:
        run("standby", "nft flush ruleset")


def a_node_that_is_cut_off_admits_no_revoked_caller(_):
    *majority, alone = NODES
    others = ", ".join(map(ip, majority))
    admin("role set guest --allow call --service tcp:app")
    site.issue_token("guest")
    site.install_rules("standby", "--capture 7411")
    run("standby", "nft -f -", f"table ip cut {{ chain out {{ type filter hook output priority 0; ip daddr {{ {others} }} reject; }}; }}")
    agent = site.start_agent("standby", "guest", "--capture 7411")
    try:
        until(lambda: reaches("standby", "db", PORT))
        rules = f"chain in {{ type filter hook input priority 0; ip saddr {{ {others} }} drop; }};"
        run(alone, "nft -f -", f"table ip cut {{ {rules} chain out {{ type filter hook output priority 0; ip daddr {{ {others} }} drop; }}; }}")
        # The server's agent cannot ask that node whether it is behind.
        run("db", "nft -f -", f"table ip cut {{ chain out {{ type filter hook output priority 0; ip daddr {ip(alone)} tcp dport 7400 drop; }}; }}")
        time.sleep(8)
        admin(f"--server {site.urls(majority)} role set guest --allow call --service tcp:pg")
        until(lambda: not any(reaches("standby", "db", PORT) for _ in range(10)), 30)
        assert reaches("front", "db", PORT)
    finally:
        run(alone, "nft flush ruleset")
        run("db", "nft -f -", "add table ip cut; delete table ip cut")
        stop(agent)
        run("standby", "nft flush ruleset")
        site.await_node(alone)


def a_floating_address_leads_to_its_current_host(_):
    floating = "192.0.2.99"
    for host in "db", "app0":
        run(host, f"ip address add {floating}/24 dev eth0")
        for other in "front", *NODES:
            run(other, "ip neighbour flush all")
        until(lambda: f"{floating} . {PORT}" in run("front", "nft list set inet weft mesh4"))
        until(lambda host=host: outcome(lambda: ask(floating, b"process")) == ask(ip(host), b"process"))
        assert ask(floating, b"addresses") == f"{ip('front')} ::ffff:{floating}".encode()
        run(host, f"ip address del {floating}/24 dev eth0")
        until(lambda: floating not in run("front", "nft list set inet weft mesh4"))


def an_http_instance_has_only_its_own_address_and_is_refused_while_down(_):
    second = "192.0.2.98"
    run("standby", f"ip address add {second}/24 dev eth0")
    servers = {}
    for address in ip("standby"), second, "127.0.0.1":
        Path(address).mkdir()
        Path(address, "name").write_text(address)
        servers[address] = start("standby", "http", f"{sys.executable} -m http.server -p HTTP/1.1 -b {address} -d {address} 8000")
    site.install_rules("standby", "--serve http:files=8000 --permissive")
    agent = site.start_agent("standby", "workload", "--serve http:files=8000 --ephemeral")
    until(lambda: healthy("http:files") and f"{ip('standby')} . 8000" in run("front", "nft list set inet weft mesh4"))
    until(lambda: second not in run("front", "nft list set inet weft mesh4"))

    clients = {address: HTTPConnection(address, 8000, timeout=30) for address in (ip("standby"), second)}
    for address, client in clients.items():
        until(lambda address=address: outcome(lambda: connect(address, 8000).close()) is None)
        client.request("GET", "/name")
        assert client.getresponse().read().decode() == address
    # Apache's `Require local` admits a connection from the server's own address.
    peers = run("standby", f"ss -Htn state established src {ip('standby')}:8000").split()[3::4]
    assert peers and not any(peer.startswith(f"{ip('standby')}:") for peer in peers), peers
    servers[ip("standby")].kill()
    assert clients[ip("standby")].sock.recv(1) == b""
    until(lambda: outcome(lambda: connect(ip("standby"), 8000).close()) == "ConnectionRefusedError")
    stop(agent)
    for server in servers.values():
        server.kill()


def a_served_port_refuses_udp(_):
    # The server has both ports, and only the first is served.
    bind = f"s = [socket.socket(type=socket.SOCK_DGRAM) for _ in 'ab']; s[0].bind(('', {PORT})); s[1].bind(('', 7))"
    server = start("db", "udp", f'{sys.executable} -c "import socket, time; {bind}; time.sleep(60)"')
    try:
        until(lambda: ":7 " in run("db", "ss -lun"))
        for port, expected in (PORT, "ConnectionRefusedError"), (7, "TimeoutError"):
            with socket.socket(type=socket.SOCK_DGRAM) as client:
                client.settimeout(1)
                client.connect((ip("db"), port))
                assert outcome(lambda: client.send(b"?") and client.recv(1)) == expected, port
    finally:
        server.kill()


def a_served_port_is_closed_although_it_is_forwarded(_):
    # `app0` stands for a container to which `db` forwards the port.
    forward = f"ip daddr {ip('db')} tcp dport {STOPPED_PORT} dnat to {ip('app0')}:{PROXY_PORT}"
    run("db", "tee /proc/sys/net/ipv4/ip_forward", "1")
    run("db", "nft -f -", f"table ip containers {{ chain in {{ type nat hook prerouting priority -100; {forward}; }}; }}")
    try:
        assert "refused" in run("outside", f"timeout 20 bash -c ': 2>&1 < /dev/tcp/{ip('db')}/{STOPPED_PORT}; true'")
    finally:
        run("db", "nft delete table ip containers")


def an_agent_does_not_start_as_another_user(_):
    site.install_rules("standby", "--capture 7411")
    assert "name another user" in run("standby", "timeout 30 sh -c './weft agent --capture 7411 2>&1; true'")
    run("standby", "nft delete table inet weft")


def an_agent_reports_that_its_rules_are_gone(_):
    run("app0", "nft flush ruleset")
    until(lambda: "the packet rules are gone" in Path("app0-workload.log").read_text(), 30)
    site.install_rules("app0", FLAGS["app0"])
    until(lambda: reaches("app0", "db", PORT))


def rules_that_a_socket_owns_outlast_a_firewall(mesh):
    def install(flags=""):
        command = f"./weft agent {FLAGS['front']} --install-rules {site.AGENT_USER} {flags}"
        subprocess.run(site.command_at("front", command), stdin=owner, timeout=60, check=True)

    netlink_netfilter = 12
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, netlink_netfilter) as owner:
        try:
            install()
            until(lambda: f"{ip('db')} . {PORT}" in run("front", "nft list set inet weft-owned mesh4"))
            with connect(ip("db")) as server:
                assert echoes(server)
                # A firewall's file may have the printed rules.
                run("front", f"sh -c './weft agent {FLAGS['front']} --print-rules {site.AGENT_USER} | nft -f -'")
                install("--incoming-only")
                assert run("front", "nft list tables").split() == ["table", "inet", "weft-owned"]
                run("front", "nft flush ruleset")
                assert echoes(server)
            assert ask(ip("db"), b"caller", PROXY_PORT) == f"{ip('front')} workload".encode()
        finally:
            site.install_rules("front", FLAGS["front"])
    until(lambda: mesh.is_redirected("front", "db"))


def a_blocked_path_is_relayed(_):
    run("db", "nft -f -", f"table inet block {{ chain input {{ type filter hook input priority 0; ip saddr {ip('front')} drop; }}; }}")
    try:
        assert ask(ip("db"), b"caller", PROXY_PORT) == f"{ip('front')} workload".encode()
    finally:
        run("db", "nft delete table inet block")


def closing_a_port_silences_its_direct_connections(_):
    port = PORT + 500
    with socket.create_server(("", port)) as server:
        reader = f"exec 3< /dev/tcp/{ip('front')}/{port}; ! read -t 10 -u 3"
        client = start("outside", "reader", f"bash -c '{reader}'")
        server.settimeout(30)
        with server.accept()[0] as direct:
            site.install_rules("front", f"{FLAGS['front']} --serve tcp:member={port}")
            outcome(lambda: direct.sendall(b"secret\n"))
            status = client.wait(30)
    site.install_rules("front", FLAGS["front"])
    assert status == 0, "a client without an agent has read from a closed port"


def closing_a_port_resets_idle_clients_but_not_the_mesh(mesh):
    install = f"./weft agent {mesh.flags['db']} --install-rules {site.AGENT_USER}"
    run("db", f"{install} --permissive")
    reader = f"exec 3<> /dev/tcp/{ip('db')}/{PORT}; echo hold idle >&3; read -u 3; echo held; read -u 3"
    client = start("outside", "idle", f"bash -c '{reader}'")
    with connect(ip("db")) as ipv4, connect(ip6("db")) as ipv6:
        try:
            until(lambda: "held" in Path("outside-idle.log").read_text())
            assert echoes(ipv4) and echoes(ipv6)
        finally:
            run("db", install)
        assert client.wait(30) != 0
        assert echoes(ipv4) and echoes(ipv6)


def bypasses_are_reported_in_both_directions(_):
    def reported():
        return {(it["inbound"], it["peer"].split()[0], it["port"]) for it in json.loads(admin("service bypasses --json"))}

    run("outside", f"bash -c ': < /dev/tcp/{ip('app0')}/{PROXY_PORT}'")
    agent = site.start_agent("outside", "workload", f"--serve tcp:permissive={PORT}")
    # Without packet rules, callers would appear local.
    until(lambda: "no packet rules" in Path("outside-workload.log").read_text())
    assert not healthy("tcp:permissive")
    stop(agent)
    agent = site.start_agent("outside", "workload", f"--serve tcp:permissive={ip('outside')}:{PORT}")
    until(lambda: healthy("tcp:permissive"))
    run("standby", f"bash -c 'exec 3<> /dev/tcp/{ip('outside')}/{PORT}; echo reset >&3; ! read -u 3'")
    until(lambda: (True, ip("standby"), PORT) in reported(), 30)
    stop(agent)
    until(lambda: f"{ip('outside')} . {PORT}" not in run("front", "nft list set inet weft mesh4"))
    assert ask(ip("outside"), b"echo") == b"echo"
    until(lambda: {(True, ip("outside"), PROXY_PORT), (False, ip("outside"), PORT)} <= reported(), 30)
    assert not [it for it in reported() if it[2] in (5432, 7400, 7410, 7411)], reported()


def pgbench_survives_a_rolling_restart_and_a_minute_without_nodes(mesh):
    login = f"-h {ip('db')} -U shop postgres"
    run("front", f"pgbench -i -q {login}")
    pgbench = start("front", "pgbench", f"pgbench -c 4 -R 50 -T 600 {login}")
    try:
        until(lambda: run("front", f"psql -At {login}", "select count(*) > 50 from pgbench_history").strip() == "t")
        for node in NODES:
            stop(mesh.nodes[node])
            mesh.nodes[node] = site.start_node(node)
            site.await_node(node)
        for node in NODES:
            mesh.nodes[node].kill()
        stop(mesh.agents["app0"])
        site.install_rules("app0", FLAGS["app0"])
        mesh.start_agent("app0")
        until(lambda: "7411" in run("app0", "ss -ltn"))
        assert mesh.is_redirected("app0", "db")
        assert ask(ip("outside"), b"echo") == b"echo"
        run("app0", f"bash -c ': < /dev/tcp/{ip('outside')}/{PORT}'")
        assert reaches("front", "db", PORT)
        # Its agent has restarted without a state directory.
        stays_refused("app0", "db")
        time.sleep(50)
        for node in NODES:
            mesh.nodes[node] = site.start_node(node)
        for node in NODES:
            site.await_node(node)

        def open_connections():
            callers = json.loads(admin("service describe tcp:pg --json"))["traffic"]["callers"]
            return sum(caller["open"] for caller in callers)

        until(lambda: open_connections() == 4)
        assert pgbench.poll() is None
        assert "error" not in Path("front-pgbench.log").read_text()
        until(lambda: reaches("front", "db", PORT) and reaches("app0", "db", PORT))
    finally:
        pgbench.kill()


def a_first_agent_lets_no_connection_out_before_a_node_has_responded(_):
    for flags in f"--server {site.urls(['n0']).replace('7400', '7499')}", "--tls-ca cluster/ca.pem":
        site.install_rules("standby", "--capture 7411")
        agent = site.start_agent("standby", "workload", f"--capture 7411 {flags}")
        until(lambda: "7411" in run("standby", "ss -ltn"))
        assert not reaches("standby", "outside", PORT), flags
        stop(agent)


def strict_rules_close_all_other_ports_and_destinations(mesh):
    flags = "--close-ports --close-destinations"
    assert reaches("app0", "outside", PORT)
    stop(mesh.agents["app0"])
    site.install_rules("app0", f"{FLAGS['app0']} {flags}")
    mesh.start_agent("app0", flags)
    until(lambda: reaches("front", "app0", PORT) and reaches("app0", "db", PORT))
    assert not reaches("app0", "outside", PORT)
    assert "refused" in run("outside", f"bash -c ': 2>&1 < /dev/tcp/{ip('app0')}/{PROXY_PORT}; true'")


def nodes_that_return_with_empty_disks_revoke_nothing(mesh):
    with connect(ip("db")) as server:
        assert echoes(server)
        for node in NODES:
            mesh.nodes[node].kill()
            mesh.nodes[node].wait()
            shutil.rmtree(node)
        for node in NODES:
            mesh.nodes[node] = site.start_node(node)
        for node in NODES:
            site.await_node(node)
        for _ in range(8):
            assert echoes(server)
            assert ask(ip("db"), b"echo") == b"echo"
            time.sleep(1)


CASES = [
    both_runs_of_the_table_agree,
    both_ways_of_installing_give_the_same_rules,
    a_server_learns_its_caller,
    health_checks_do_not_connect,
    a_full_backlog_delays_connections,
    no_caller_appears_local_without_connection_tracking,
    a_connection_back_to_the_caller_does_not_inherit_a_translation,
    a_server_that_has_just_started_can_be_called_back,
    a_killed_agent_resets_its_application,
    a_stopped_agent_keeps_its_host_in_the_mesh,
    connections_wait_for_an_agent_that_is_stopped_and_started,
    a_tcp_check_fails_while_a_host_is_silent,
    *writers.CASES,
    an_agent_that_reaches_no_node_stays_in_the_mesh,
    denied_connections_are_refused_until_they_are_permitted,
    a_caller_that_starts_without_any_role_is_refused,
    callers_reach_a_host_that_the_nodes_have_no_route_to,
    the_rules_for_a_boot_refuse_the_mesh_of_the_last_state,
    a_node_that_is_cut_off_admits_no_revoked_caller,
    a_floating_address_leads_to_its_current_host,
    an_http_instance_has_only_its_own_address_and_is_refused_while_down,
    a_served_port_refuses_udp,
    closing_a_port_silences_its_direct_connections,
    a_served_port_is_closed_although_it_is_forwarded,
    an_agent_does_not_start_as_another_user,
    an_agent_reports_that_its_rules_are_gone,
    rules_that_a_socket_owns_outlast_a_firewall,
    closing_a_port_resets_idle_clients_but_not_the_mesh,
    a_blocked_path_is_relayed,
    bypasses_are_reported_in_both_directions,
    pgbench_survives_a_rolling_restart_and_a_minute_without_nodes,
    *successors.CASES,
    a_first_agent_lets_no_connection_out_before_a_node_has_responded,
    strict_rules_close_all_other_ports_and_destinations,
    nodes_that_return_with_empty_disks_revoke_nothing,
]

if __name__ == "__main__":
    os.chdir(sys.argv[1])
    os.umask(0o022)
    mesh = Site(sys.argv[2])
    run_cases(CASES[:1] if sys.argv[2] == "loopback" else CASES, mesh)
