"""Operates the reference deployment under continuous load: deployment.py DIRECTORY FAULT. The directory contains `weft`."""

import contextlib
import itertools
import json
import os
import shutil
import signal
import sys
import time
from collections import Counter
from http.client import HTTPConnection
from pathlib import Path

from agents_site import APP, VIRTUAL, admin, healthy, ip, run, start, stop, until, urls
from cases import run_cases
from deployment_site import (
    ADDED,
    AGENTS,
    APPS,
    CLIENTS,
    PRIMARY,
    STANDBY,
    TOPICS,
    Deployment,
    amounts,
    issue_port_certificates,
    metric,
    mirror_flags,
    operations,
    query,
    start_balancer,
    start_load,
    start_mirror,
    zone_of,
)

FAULT = sys.argv[2]
RECOVERY_SECONDS_MAX = 300
# The manual's wait between the introduction of a cluster CA and its use.
AGENT_TRUST_SECONDS = 35
FOLLOW_SECONDS_MAX = 10
DISK_PAUSE_SECONDS = 20
OUTAGE_SECONDS = 60


def results(client, since=0):
    return [it["result"] for it in operations(since) if it["client"] == client and "result" in it]


def await_progress():
    """Waits until each client has had three successes in a row."""
    since = len(operations())

    def stalled():
        recent = operations(since)
        return [client for client in CLIENTS if ["result" in it for it in recent if it["client"] == client][-3:] != [True] * 3]

    with contextlib.suppress(AssertionError):
        until(lambda: not stalled(), RECOVERY_SECONDS_MAX)
    assert not stalled(), f"no progress: {stalled()}"


def await_health(nodes):
    """A healthy cluster must have each shard on a running node in every zone."""
    for node in nodes:
        until(lambda node=node: query("cluster status", [node])["healthy"], RECOVERY_SECONDS_MAX)
    for shard in query("cluster shards", nodes):
        assert len({zone_of(node) for node in shard["replicas"] if node in nodes}) == 3, f"reported as healthy: {shard}"


def await_report_of(lost, is_rebuilt=False):
    for node in set(PRIMARY) - set(lost):
        until(lambda node=node: query("cluster status", [node])["members_alive"] == len(PRIMARY) - len(lost))
        status = query("cluster status", [node])
        assert is_rebuilt or (not status["healthy"] and status["shards_failures_max"] == 0), status
        assert sorted(status["members_down"]) == lost, status


@contextlib.contextmanager
def planned():
    """No request may fail, and neither may a backup that runs meanwhile. No job may start twice, and the database session must last."""
    since = len(operations())
    backup = start("outside", "backup", "./weft --token-file admin.token backup create --to backups")
    yield
    await_progress()
    errors = [it for it in operations(since) if "error" in it]
    assert not errors, f"{len(errors)} requests failed: {errors[:8]}"
    repeated = [job for job, starts in Counter(results("job start", since)).items() if starts > 1]
    assert not repeated, f"jobs ran twice: {repeated}"
    assert len(set(results("database session", since))) == 1, "the database session was replaced"
    assert backup.wait(120) == 0, Path("outside-backup.log").read_text()


def the_deployment_passes_its_check(_):
    await_progress()
    await_health(PRIMARY)
    for node in PRIMARY:
        run(node, f"./weft --server {urls([node])} --token-file admin.token check --admin-listen 127.0.0.1:7403")


def await_mirror(standby):
    """Waits for a cut that is well after the call, and so after the start of the mirror."""
    began = time.monotonic()

    def is_current(mirror):
        # Before the first cut, the lag is the mirror's age.
        has_recent_cut = mirror["cut_ms"] and mirror["lag_ms"] < 1000 * (time.monotonic() - began - 3)
        return mirror["phase"] == "following" and mirror["running"] and has_recent_cut

    until(lambda: any(map(is_current, query("mirror status", standby)["mirrors"])))
    admin(f"--server {urls(standby)} mirror status --check")


def the_mirror_starts_on_existing_data_and_resumes_after_a_kill(shop):
    for is_killed in True, False:
        await_progress()
        acknowledged = set(results("orders"))
        shop.mirror = start_mirror(["balancer"], STANDBY)
        await_mirror(STANDBY)
        until(lambda acknowledged=acknowledged: acknowledged <= set(amounts("orders", hosts=STANDBY)))
        if is_killed:
            shop.mirror.kill()
            shop.mirror.wait()


def a_rolling_restart_fails_no_request(shop):
    with planned():
        for node in PRIMARY:
            if FAULT == "abrupt":
                shop.nodes[node].kill()
            else:
                stop(shop.nodes[node])
            await_report_of([node])
            shop.start_nodes([node])
            await_health(PRIMARY)


def undeclared_ports_work_for_a_minute_without_nodes(shop):
    """Each use of Redis opens a connection."""
    since = len(operations())
    for node in PRIMARY:
        shop.nodes[node].kill()
        shop.nodes[node].wait()
    time.sleep(OUTAGE_SECONDS)
    visits = len(results("redis", since))
    shop.start_nodes(PRIMARY)
    await_progress()
    await_health(PRIMARY)
    errors = [it for it in operations(since) if "error" in it and it["client"] in ("redis", "database session")]
    assert not errors, f"{len(errors)} requests failed: {errors[:8]}"
    assert visits >= OUTAGE_SECONDS / 4, visits
    assert len(set(results("database session", since))) == 1, "the database session was replaced"


def a_link_that_stays_broken_fails_no_request(_):
    first, second = PRIMARY[:2]
    chains = [f"chain {hook} {{ type filter hook {hook} priority 0; ip {end} {ip(second)} drop; }};" for hook, end in (("input", "saddr"), ("output", "daddr"))]
    try:
        with planned():
            run(first, "nft -f -", f"table ip broken {{ {' '.join(chains)} }}")
            time.sleep(OUTAGE_SECONDS)
        assert f"{first} cannot reach {second} directly" in json.dumps(query("cluster status"))
    finally:
        run(first, "nft flush ruleset")
    await_health(PRIMARY)


def an_application_deployment_fails_no_request(shop):
    with planned():
        for host in APPS:
            stop(shop.agents[host])
            shop.apps[host].kill()
            shop.apps[host].wait()
            shop.apps[host] = start(host, "server", f"{APP} {host}-v2")
            shop.start_agents([host])
    assert [it for it in operations() if it["client"] == "grpc"][-1]["result"].endswith("-v2")


def certificate_rotation_fails_no_request(shop):
    def reload(name, is_applied):
        for node, process in shop.nodes.items():
            process.send_signal(signal.SIGHUP)
            until(lambda node=node: is_applied(metric(node, name)))

    def rotate(step):
        before = metric(PRIMARY[0], "weft_link_authority")
        run("outside", f"./weft ca rotate {step} --dir keys/cluster --out cluster")
        reload("weft_link_authority", lambda values: values != before)

    with planned():
        issue_port_certificates(days=365)
        reload("weft_api_certificate_days_left", lambda days: min(days.values()) > 360)
        rotate("begin")
        time.sleep(AGENT_TRUST_SECONDS)
        rotate("renew")
        rotate("finish")
    shop.baseline = shop.resources()


def a_damaged_disk_is_repaired_and_replaced(shop):
    node = PRIMARY[1]
    with planned():
        segments = [path for path in Path(node).rglob("*.seg") if path.stat().st_size]
        assert segments
        for path in segments:
            path.unlink()
        until(lambda: sum(metric(node, "weft_storage_segments_repaired_total").values()) >= len(segments))
        await_health(PRIMARY)

        stop(shop.nodes[node])
        shutil.rmtree(node)
        shop.start_nodes([node])
        await_health(PRIMARY)


def a_paused_disk_fails_no_request(shop):
    """Unlike a frozen file system, strace releases the node if this program is killed."""
    node = PRIMARY[0]
    calls = "fsync,fdatasync,pread64,pwrite64,pwritev"
    with planned():
        pause = start(node, "strace", f"strace -f -qq -p {shop.nodes[node].pid} -e trace={calls} -e inject={calls}:delay_enter=600s")
        try:
            until(lambda: f"the disk of {node} is not completing writes" in json.dumps(query("cluster status")))
            await_progress()
            time.sleep(DISK_PAUSE_SECONDS)
            await_progress()
        finally:
            pause.terminate()
            pause.wait(60)
        await_health(PRIMARY)


def growing_and_shrinking_fail_no_request(shop):
    with planned():
        shop.start_nodes(ADDED)
        until(lambda: all(member["replicas"] and member["shards_owned"] for member in query("cluster members")), RECOVERY_SECONDS_MAX)
        await_health(PRIMARY + ADDED)
        admin("cluster drain n6")
        drained = next(member for member in query("cluster members") if member["name"] == "n6")
        assert drained["replicas"] == drained["instances"] == 0, drained
        for node, command in zip(ADDED, ["remove n6", "replace n7 n1", "remove n8"]):
            admin(f"cluster {command}")
            assert shop.nodes.pop(node).wait(120) == 0
        assert json.loads(admin("--json cluster rebalance --watch").splitlines()[-1])["event"] == "done"
        await_health(PRIMARY)


def clients_continue_through_a_long_zone_outage(_):
    lost = [node for node in PRIMARY if zone_of(node) == "zone2"]
    for host in *lost, "app2":
        run("switch", f"ip link set to-{host} nomaster")
    try:
        await_report_of(lost)
        until(lambda: healthy("http:web") == len(APPS) - 1)
        await_progress()
        with planned():
            until(lambda: not any(set(lost) & set(shard["replicas"]) for shard in query("cluster shards")), RECOVERY_SECONDS_MAX)
            await_report_of(lost, is_rebuilt=True)
    finally:
        for host in *lost, "app2":
            run("switch", f"ip link set to-{host} master hub")

    with planned():
        until(lambda: healthy("http:web") == len(APPS))
        await_health(PRIMARY)


def memory_and_open_files_return_to_their_level(shop):
    def grown():
        pairs = {key: (shop.baseline[key], now) for key, now in shop.resources().items() if key in shop.baseline}
        assert pairs
        # The preallocated queues are half of a node's memory, and must not widen its margin.
        limits = {key: (files * 1.25 + 16, mib + min(mib / 4, 6) + 16) for key, (files, mib) in shop.baseline.items()}
        return {key: (then, now) for key, (then, now) in pairs.items() if any(b > a for a, b in zip(limits[key], now, strict=True))}

    with contextlib.suppress(AssertionError):
        until(lambda: not grown(), 120)
    assert not grown(), f"open files and MiB, before and after: {grown()}"


def call_later(method, path):
    with contextlib.closing(HTTPConnection(VIRTUAL, 80, timeout=60)) as connection:
        connection.request(method, path, headers={"prefer": "respond-async"})
        response = connection.getresponse()
        return response.headers["location"], json.load(response)["state"]


def switch(shop, source, standby):
    """The pipeline's SDK and Kafka clients keep running. Agents are restarted, and the callers behind them."""
    assert shop.mirror.poll() is None, Path("outside-mirror.log").read_text()
    admin(f"--server {urls(standby)} mirror status --check")
    since = len(operations())
    if FAULT == "unplanned":
        # Without its process and its record, the mirror never fences the source.
        stop(shop.mirror)
        admin(f"--server {urls(standby)} mirror promote --takeover")
        admin(f"--server {urls(standby)} mirror delete")
    else:
        admin(f"mirror switch {mirror_flags(source, standby)}")
    shop.callers.kill()
    shop.balancer = start_balancer(standby, shop.balancer)
    moved = len(operations())
    until(lambda: set(TOPICS) <= {it["client"] for it in operations(moved) if "result" in it}, FOLLOW_SECONDS_MAX)
    assert shop.mirror.wait(120) == 0

    for host in AGENTS:
        stop(shop.agents[host])
    shop.start_agents(AGENTS)
    shop.callers = start_load("callers")
    await_progress()
    await_health(standby)
    errors = [it for it in operations(since) if "error" in it]
    assert not errors, f"{len(errors)} requests failed: {errors[:8]}"


def the_standby_takes_over(shop):
    # Replicas may still be moving to the zone that has returned. A mirror reports each round that meets a change of leader.
    until(lambda: not query("cluster status")["moves"], RECOVERY_SECONDS_MAX)
    await_mirror(STANDBY)
    shop.queued, _ = call_later("POST", "/")
    switch(shop, PRIMARY, STANDBY)


def the_primary_becomes_the_standby_and_takes_over_again(shop):
    topics = query("topic list", PRIMARY)
    shop.mirror = start_mirror(STANDBY, PRIMARY)
    await_mirror(PRIMARY)
    switch(shop, STANDBY, PRIMARY)
    assert [it["id"] for it in query("topic list")] == [it["id"] for it in topics], "a topic was copied again"

    start("outside", "server", f"{APP} later")
    admin(f"service register http:later --address {ip('outside')}:8080")
    assert call_later("GET", f"{shop.queued}?waitMs=50000")[1].endswith("COMPLETED")


def totals_are_exact(shop):
    shop.pipeline.send_signal(signal.SIGUSR1)
    with contextlib.suppress(AssertionError):
        until(lambda: amounts("ledger") == amounts("orders"))
    acknowledged = set(results("orders"))
    orders = amounts("orders")
    assert not acknowledged - set(orders), f"{len(acknowledged - set(orders))} acknowledged orders are lost"
    assert len(orders) == len(set(orders)), "an order is repeated"
    for topic in TOPICS[1:]:
        assert amounts(topic) == orders, f"{topic} has {len(amounts(topic))} events for {len(orders)} orders"
    until(lambda: set(results("job queue")) <= set(results("job start")))


def the_last_backup_is_a_consistent_cut(_):
    topics = " ".join(f"--topic shop/{topic}" for topic in TOPICS)
    run("outside", f"./weft --token-file admin.token backup restore --from backups {topics} --into restored")
    for inputs, outputs in itertools.pairwise(amounts(topic, "restored") for topic in TOPICS):
        assert 0 < len(outputs) == len(set(outputs) & set(inputs)), "an output is repeated, or lacks its input"


CASES = {
    "": [
        the_deployment_passes_its_check,
        the_mirror_starts_on_existing_data_and_resumes_after_a_kill,
        a_rolling_restart_fails_no_request,
        undeclared_ports_work_for_a_minute_without_nodes,
        a_link_that_stays_broken_fails_no_request,
        an_application_deployment_fails_no_request,
        certificate_rotation_fails_no_request,
        a_damaged_disk_is_repaired_and_replaced,
        a_paused_disk_fails_no_request,
        growing_and_shrinking_fail_no_request,
        clients_continue_through_a_long_zone_outage,
        memory_and_open_files_return_to_their_level,
        the_standby_takes_over,
        the_primary_becomes_the_standby_and_takes_over_again,
        totals_are_exact,
        the_last_backup_is_a_consistent_cut,
    ],
    "abrupt": [the_deployment_passes_its_check, a_rolling_restart_fails_no_request],
    "unplanned": [
        the_deployment_passes_its_check,
        the_mirror_starts_on_existing_data_and_resumes_after_a_kill,
        the_standby_takes_over,
        totals_are_exact,
    ],
}

if __name__ == "__main__":
    os.chdir(sys.argv[1])
    os.umask(0o022)
    run_cases(CASES[FAULT], Deployment())
