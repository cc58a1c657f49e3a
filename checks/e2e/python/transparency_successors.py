"""The cases of transparency.py in which an agent is replaced."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import agents_site as site
from agents_site import healthy, ip, run, stop, until
from transparency_table import ask, connect, echoes, outcome

SHORT_DRAIN = "--drain-timeout 3s"


def is_served():
    return outcome(lambda: ask(ip("db"), b"echo")) == b"echo"


def replace(mesh, host, flags=""):
    """Returns the predecessor, once it has released its ports."""
    log = Path(f"{host}-workload.log")
    releases = log.read_text().count("releasing the ports")
    predecessor = mesh.agents[host]
    mesh.start_agent(host, flags)
    time.sleep(0.5)
    predecessor.terminate()
    until(lambda: log.read_text().count("releasing the ports") > releases, 20)
    return predecessor


@contextlib.contextmanager
def restored(mesh, host):
    try:
        yield
    finally:
        mesh.agents[host].terminate()
        mesh.agents[host].wait(120)
        mesh.start_agent(host)
        until(is_served)


@contextlib.contextmanager
def rejecting(hook, match):
    run("db", "nft -f -", f"table ip cut {{ chain cut {{ type filter hook {hook} priority 0; {match} reject; }}; }}")
    try:
        yield
    finally:
        run("db", "nft delete table ip cut")


def a_successor_takes_over_while_old_connections_go_on(mesh):
    until(is_served)
    with restored(mesh, "db"):
        assert replace(mesh, "db", SHORT_DRAIN).wait(30) == 0
        with connect(ip("db")) as old:
            assert echoes(old)
            # The caller's heartbeats reach this agent.
            time.sleep(3)
            predecessor = replace(mesh, "db")
            with connect(ip("db")) as new:
                for _ in range(10):
                    assert echoes(old)
                    assert echoes(new)
                    time.sleep(1)
        assert predecessor.wait(30) == 0


def no_connection_is_refused_while_agents_are_replaced(mesh):
    def replace_repeatedly():
        for host in ["front", "db"] * 5:
            assert replace(mesh, host).wait(30) == 0

    with ThreadPoolExecutor() as pool:
        replacements = pool.submit(replace_repeatedly)
        while not replacements.done():
            assert ask(ip("db"), b"echo") == b"echo"
    replacements.result()


def a_successor_with_a_denied_service_serves_the_others(mesh):
    with restored(mesh, "db"):
        assert replace(mesh, "db", "--serve thrift:denied=9090").wait(30) == 0
        for _ in range(5):
            assert is_served()
            time.sleep(1)


def a_check_finds_the_settings_that_the_cluster_rejects(mesh):
    def check(flags):
        return run("db", f"sh -c './weft {flags} agent {mesh.flags['db']} --check > /dev/null 2>&1; echo $?'").strip() == "0"

    Path("unknown.token").write_text(Path("workload.token").read_text().strip()[:-4] + "0000")
    assert check("--namespace shop --token-file workload.token")
    run("front", "./weft --namespace other --token-file workload.token agent --capture 7411 --check")
    assert not check("--namespace typo --token-file workload.token")
    assert not check("--namespace shop --token-file unknown.token")


def a_successor_with_another_service_needs_no_node(mesh):
    # The agent saves its table within a second.
    time.sleep(2)
    with restored(mesh, "db"), rejecting("output", "tcp dport 7400"):
        assert replace(mesh, "db", "--serve tcp:added=9090").wait(30) == 0
        assert is_served()


def a_host_that_registers_again_as_unhealthy_stays_in_the_mesh(mesh):
    site.install_rules("db", f"{mesh.flags['db']} --permissive")
    log = Path("db-workload.log")
    with restored(mesh, "db"), contextlib.ExitStack() as afterwards:
        afterwards.callback(site.install_rules, "db", mesh.flags["db"])
        stop(mesh.agents["db"])
        with rejecting("input", "tcp dport 7410"):
            registrations = log.read_text().count('registered the workload service="tcp:app"')
            mesh.start_agent("db")
            until(lambda: log.read_text().count('registered the workload service="tcp:app"') > registrations)
            stop(mesh.agents["db"])
        assert not healthy("tcp:app")
        for _ in range(3):
            assert not is_served(), "a connection has left the mesh"
            time.sleep(3)


CASES = [
    a_successor_takes_over_while_old_connections_go_on,
    no_connection_is_refused_while_agents_are_replaced,
    a_successor_with_a_denied_service_serves_the_others,
    a_check_finds_the_settings_that_the_cluster_rejects,
    a_successor_with_another_service_needs_no_node,
    a_host_that_registers_again_as_unhealthy_stays_in_the_mesh,
]
