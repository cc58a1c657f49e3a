"""Installs the cluster's programs from conda-forge and Debian into the user's cache. Installs nothing on the system."""

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

KUBERNETES = "1.34.3"
CONDA = [f"kubernetes-{part}={KUBERNETES}" for part in ("node", "server", "client")]
CONDA += ["kubernetes-helm=4.2.0", "etcd=3.4.16", "coredns=1.8.4"]
DEBIAN = ["containerd", "runc", "containernetworking-plugins", "busybox-static"]

HOME = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / f"weft-e2e/kubernetes-cluster-v{KUBERNETES}"
PATH = [HOME / "conda/bin", HOME / "debian/usr/bin", HOME / "debian/usr/sbin"]
CNI_PLUGINS = HOME / "debian/usr/lib/cni"
COREDNS = HOME / "conda/bin/coredns"


def busybox() -> Path:
    return next(path for path in (HOME / "debian/bin/busybox", HOME / "debian/usr/bin/busybox") if path.exists())


def install() -> None:
    HOME.parent.mkdir(parents=True, exist_ok=True)
    stamp = HOME / "installed"
    wanted = " ".join(CONDA + DEBIAN)
    with (HOME.parent / "kubernetes-cluster.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if stamp.exists() and stamp.read_text() == wanted:
            return
        for installer in "micromamba", "apt-get":
            if not shutil.which(installer):
                raise SystemExit(f"{installer} is not installed")

        shutil.rmtree(HOME, ignore_errors=True)
        downloads = HOME / "downloads"
        downloads.mkdir(parents=True)
        create = ["micromamba", "create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix", HOME / "conda"]
        subprocess.run([*create, *CONDA], check=True)
        subprocess.run(["apt-get", "-qq", "download", *DEBIAN], cwd=downloads, check=True)
        for package in downloads.iterdir():
            subprocess.run(["dpkg", "--extract", package, HOME / "debian"], check=True)
        shutil.rmtree(downloads)
        stamp.write_text(wanted)
