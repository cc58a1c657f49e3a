"""The namespaces and cgroups that keep the cluster from changing the host, or from reaching any other network."""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from . import programs
from .commands import DIRECTORY_VARIABLE, run

UNSHARE = ["unshare", "--net", "--mount", "--pid", "--cgroup", "--uts", "--ipc", "--fork", "--kill-child", "--mount-proc"]
CGROUPS = Path("/sys/fs/cgroup")
MACHINE = "machine"
MACHINE_IP = "10.250.0.1"
SERVICE_RANGE = "10.96.0.0/16"
POD_RANGE = "10.244.0.0/24"
DNS_IP = "10.96.0.10"
# The kubelet does not start unless these settings have these values. It gets plain files in their place.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


def check_host() -> None:
    """Exits with the reason if no cluster can run here."""
    missing = [name for name in ("ip", "nft", "openssl", "unshare", "nsenter", "setpriv", "curl", "redis-server") if not shutil.which(name)]
    if not any(Path("/usr/lib/postgresql").glob("*/bin/initdb")):
        missing.append("postgresql")
    if missing:
        raise SystemExit(f"these programs are not installed: {', '.join(missing)}")
    if subprocess.run([*UNSHARE, "nft", "list", "tables"], capture_output=True, check=False).returncode != 0:
        raise SystemExit("it needs root, to create namespaces")
    if "memory" not in own_cgroups():
        raise SystemExit("it needs cgroup v1 or hybrid cgroups")


def own_cgroups() -> dict[str, str]:
    """Returns this process's cgroup in each hierarchy, by the hierarchy's controllers. The unified one has none."""
    return dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())


def hierarchy(controllers: str) -> Path:
    return CGROUPS / (controllers.removeprefix("name=") or "unified")


@contextlib.contextmanager
def child_cgroups(name: str) -> Iterator[list[Path]]:
    """Creates a child of each cgroup of this process, so that all outer limits apply to the cluster."""
    children = []
    try:
        for controllers, path in own_cgroups().items():
            parent = hierarchy(controllers) / path.lstrip("/")
            if not parent.exists():
                continue
            (parent / name).mkdir()
            children.append(parent / name)
            if controllers == "cpuset":
                for setting in "cpuset.cpus", "cpuset.mems":
                    (parent / name / setting).write_text((parent / setting).read_text())
            if "cpu" in controllers.split(","):
                # By default, the whole cluster would get as much of a busy machine as one other process.
                (parent / name / "cpu.shares").write_text("4096")
        yield children
    finally:
        for child in children:
            remove_cgroup(child)


def remove_cgroup(cgroup: Path) -> None:
    # A cgroup is busy until its killed processes have exited.
    for _ in range(300):
        with contextlib.suppress(OSError):
            for directory, _, _ in os.walk(cgroup, topdown=False):
                Path(directory).rmdir()
            return
        time.sleep(0.1)
    print(f"cannot remove the cgroup {cgroup}", file=sys.stderr)


def run_isolated(program: list[str], *, keep: bool) -> int:
    """Runs `program` in new namespaces, and returns its exit code. All processes in them end with it."""
    directory = Path(tempfile.mkdtemp(prefix="weft-e2e-kubernetes-"))
    variables = {
        DIRECTORY_VARIABLE: str(directory),
        "KUBECONFIG": str(directory / "kubeconfig"),
        "KUBECACHEDIR": str(directory / "kubectl"),
        "PATH": os.pathsep.join([str(directory / "bin"), *map(str, programs.PATH), os.environ["PATH"]]),
        "NO_PROXY": "*",
        "no_proxy": "*",
        **{f"HELM_{kind}_HOME": str(directory / "helm") for kind in ("CACHE", "CONFIG", "DATA")},
    }
    (directory / "bin").mkdir()
    (directory / "bin/weft").symlink_to(Path(os.environ["WEFT_BIN"]).resolve())
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    with child_cgroups(directory.name) as cgroups:
        join = "".join(f"echo $$ > {shlex.quote(str(cgroup))}/cgroup.procs && " for cgroup in cgroups)
        # A shell is the first process, because it reaps the orphans that containerd leaves.
        init = ["sh", "-c", '"$@"; exit $?', "sh"]
        command = ["setpriv", "--pdeathsig", "KILL", "sh", "-c", f'{join}exec "$@"', "sh", *UNSHARE, *init, *program]
        with subprocess.Popen(command, env=os.environ | variables) as process:
            try:
                write_enter_script(directory / "enter", process.pid, variables)
                code = process.wait()
            finally:
                process.kill()

    if keep or code != 0:
        shutil.rmtree(directory / "var-lib", ignore_errors=True)
        print(f"the logs are kept in {directory}/logs", file=sys.stderr)
    else:
        shutil.rmtree(directory)
    return code


def write_enter_script(script: Path, unshare: int, variables: dict[str, str]) -> None:
    assignments = shlex.join(f"{name}={value}" for name, value in variables.items())
    init = f"$(cat /proc/{unshare}/task/{unshare}/children)"
    script.write_text(f'#!/bin/sh\nexec nsenter --net --mount --pid --uts --ipc --wd="$PWD" --target {init} env {assignments} "$@"\n')
    script.chmod(0o755)


def mount_private_files(directory: Path) -> None:
    """Makes the kernel's settings read-only, except those of this network namespace, and replaces the system's state."""
    mounted = [controllers for controllers in own_cgroups() if hierarchy(controllers).exists()]
    run("mount -t sysfs -o ro sysfs /sys")
    run(f"mount -t tmpfs tmpfs {CGROUPS}")
    for controllers in mounted:
        target = hierarchy(controllers)
        target.mkdir()
        options = f"none,{controllers}" if controllers.startswith("name=") else controllers
        run(f"mount -t cgroup -o {options} none {target}" if controllers else f"mount -t cgroup2 none {target}")

    run("mount --bind /proc/sys/net /proc/sys/net")
    run("mount --rbind /proc/sys /proc/sys")
    run("mount -o remount,bind,ro /proc/sys")
    replaced = {f"/proc/sys/{name}": f"{value}\n" for name, value in KERNEL_SETTINGS.items()}
    replaced["/etc/resolv.conf"] = f"nameserver {DNS_IP}\nsearch cluster.local\noptions ndots:5\n"
    (directory / "replaced").mkdir()
    for target, text in replaced.items():
        if Path(target).exists():
            file = directory / "replaced" / Path(target).name
            file.write_text(text)
            run(f"mount --bind {file} {target}")
    if Path("/dev/kmsg").exists():
        run("mount --bind /dev/null /dev/kmsg")

    run("mount -t tmpfs tmpfs /run")
    for name, target in ("var-lib", "/var/lib"), ("logs", "/var/log"):
        (directory / name).mkdir()
        run(f"mount --bind {directory / name} {target}")
    # `unshare` has made all mounts private, so these peer groups do not include the host's mounts.
    run("mount --make-rshared /")


def create_network() -> None:
    """Gives the machine an address, and no default route."""
    run(f"hostname {MACHINE}")
    run("ip link set lo up")
    run("ip link add machine0 up type bridge")
    run(f"ip address add {MACHINE_IP}/24 dev machine0")
    run(f"ip route add {SERVICE_RANGE} dev machine0")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
