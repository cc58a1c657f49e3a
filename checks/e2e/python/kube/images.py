"""Builds container images from files of this machine, and imports them into containerd. No registry is involved."""

import hashlib
import importlib.util
import io
import json
import platform
import re
import shlex
import shutil
import ssl
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
from pathlib import Path, PurePosixPath
from typing import Any

from . import programs
from .commands import REPOSITORY, attempt, run

# The registry's name is reserved for tests, so it never resolves.
WEFT = "images.test/weft"
APPS = "images.test/apps:1"
PAUSE = "images.test/pause:1"
COREDNS = "images.test/coredns:1"

PYTHON_PACKAGES = ["grpc", "grpc_health", "google.protobuf", "typing_extensions", "websockets", "thriftpy2", "ply", "ijson"]
OMITTED = {"site-packages", "dist-packages", "test", "idlelib", "ensurepip", "bitcode"}


class Image:
    """An image with one layer."""

    def __init__(self, **config: Any) -> None:
        self.config = config
        self.paths = {"/"}
        self.executables: list[str] = []
        self.layer = io.BytesIO()
        self.archive = tarfile.TarFile(fileobj=self.layer, mode="w")

    def add_entry(self, target: str, content: bytes = b"", **attributes: Any) -> None:
        if target in self.paths:
            return
        self.add_directory(str(PurePosixPath(target).parent))
        self.paths.add(target)
        entry = tarfile.TarInfo(target.lstrip("/"))
        entry.size = len(content)
        for name, value in attributes.items():
            setattr(entry, name, value)
        self.archive.addfile(entry, io.BytesIO(content))

    def add_directory(self, target: str, owner: int = 0, mode: int = 0o755) -> None:
        self.add_entry(target, type=tarfile.DIRTYPE, uid=owner, gid=owner, mode=mode)

    def copy(self, source: Path, target: str = "", owner: int = 0) -> None:
        """Copies a file or a directory, by default to the same path. `load` adds the shared libraries of programs."""
        target = str(PurePosixPath(target or source))
        if source.is_dir():
            self.add_directory(target, owner)
            for child in sorted(source.iterdir()):
                if child.name not in OMITTED and child.suffix != ".a" and ".opt-" not in child.name:
                    self.copy(child, str(PurePosixPath(target, child.name)), owner)
        elif source.exists():
            content = source.read_bytes()
            self.add_entry(target, content, uid=owner, gid=owner, mode=0o755, mtime=int(source.stat().st_mtime))
            if content.startswith(b"\x7fELF"):
                self.executables.append(str(source))

    def add_busybox(self) -> None:
        self.copy(programs.busybox(), "/bin/busybox")
        for name in run(f"{programs.busybox()} --list").split():
            self.add_entry(f"/bin/{name}", type=tarfile.SYMTYPE, linkname="busybox")

    def load(self, name: str) -> None:
        for library in sorted(set(re.findall(r"(/\S+) \(0x", attempt(shlex.join(["ldd", *self.executables])).stdout))):
            source = Path(library)
            target = str(source.parent.resolve() / source.name) if ".." in library else library
            self.copy(source, target)
            # The loader in the image has no cache, so it does not search the directories of the host's ld.so.conf.
            self.add_entry(f"/usr/lib/{source.name}", type=tarfile.SYMTYPE, linkname=target)
        self.archive.close()

        layer = self.layer.getvalue()
        architecture = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
        layers = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
        config = {"architecture": architecture, "os": "linux", "config": self.config, "rootfs": layers}
        manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
        files = {"layer.tar": layer, "config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
        with tempfile.NamedTemporaryFile() as file:
            with tarfile.open(file.name, "w") as archive:
                for path, content in files.items():
                    entry = tarfile.TarInfo(path)
                    entry.size = len(content)
                    archive.addfile(entry, io.BytesIO(content))
            run(f"ctr --namespace k8s.io images import {file.name}")


def load_weft(binary: Path, tag: str) -> None:
    """Builds deploy/Dockerfile. The only difference from a release is that a dynamically linked binary brings its libraries."""
    with tempfile.TemporaryDirectory() as temporary:
        context = Path(temporary)
        for directory in "own", "root/usr/bin", "root/etc/ssl/certs":
            (context / directory).mkdir(parents=True)
        if shutil.which("strip"):
            subprocess.run(["strip", "--strip-debug", "-o", context / "root/usr/bin/weft", binary], check=True)
        else:
            shutil.copy(binary, context / "root/usr/bin/weft")
        shutil.copy(ssl.get_default_verify_paths().cafile, context / "root/etc/ssl/certs/ca-certificates.crt")
        build((REPOSITORY / "deploy/Dockerfile").read_text(), context).load(f"{WEFT}:{tag}")


def build(dockerfile: str, context: Path) -> Image:
    image = Image()
    for line in dockerfile.replace("\\\n", " ").splitlines():
        instruction, _, rest = line.partition(" ")
        match instruction, shlex.split(rest, comments=True) if instruction != "#" else []:
            case ("" | "#", _) | ("FROM", ["scratch"]):
                pass
            case "COPY", [source, target]:
                image.copy(context / source, target)
            case "COPY", [chown, source, target] if chown.startswith("--chown="):
                image.copy(context / source, target, owner=int(chown.rpartition(":")[2]))
            case "LABEL", labels:
                image.config["Labels"] = dict(label.split("=", 1) for label in labels)
            case "ENV", variables:
                image.config.setdefault("Env", []).extend(variables)
            case "USER" | "STOPSIGNAL", [value]:
                image.config[{"USER": "User", "STOPSIGNAL": "StopSignal"}[instruction]] = value
            case "VOLUME" | "EXPOSE", values:
                image.config[{"VOLUME": "Volumes", "EXPOSE": "ExposedPorts"}[instruction]] = {value: {} for value in values}
            case "ENTRYPOINT" | "CMD", _:
                image.config[instruction.title()] = json.loads(rest)
            case _:
                raise ValueError(f"deploy/Dockerfile has an instruction that this builder lacks: {line}")
    return image


def load_system() -> None:
    pause = Image(User="65535:65535", Entrypoint=["/bin/sleep", "2000000000"])
    pause.add_busybox()
    pause.load(PAUSE)
    coredns = Image(Entrypoint=["/coredns"])
    coredns.copy(programs.COREDNS, "/coredns")
    coredns.load(COREDNS)


def load_apps() -> None:
    """Builds the image of all applications: BusyBox, curl, Redis, PostgreSQL, and Python with this directory's parent in /app."""
    postgres = max(Path("/usr/lib/postgresql").glob("*/bin")).parent
    python = Path(sys.executable).resolve()
    search_path = f"PATH=/usr/local/bin:{postgres}/bin:/bin"
    image = Image(Env=[search_path, "PYTHONPATH=/packages", "PYTHONDONTWRITEBYTECODE=1", "PYTHONUNBUFFERED=1"], WorkingDir="/tmp")
    image.add_directory("/tmp", mode=0o1777)
    image.add_busybox()
    image.add_entry("/etc/passwd", b"root:x:0:0::/tmp:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n")
    image.add_entry("/etc/group", b"root:x:0:\npostgres:x:999:\n")
    for name in "curl", "redis-server", "redis-cli":
        image.copy(Path(shutil.which(name)), f"/usr/local/bin/{name}")

    for name in "bin/postgres", "bin/initdb", "bin/psql", "bin/pg_isready", "lib/plpgsql.so", "lib/dict_snowball.so":
        image.copy(postgres / name)
    image.copy(Path("/usr/share/postgresql") / postgres.name)
    for zone in "UTC", "Etc":
        image.copy(Path("/usr/share/zoneinfo") / zone)

    image.copy(python)
    image.add_entry("/usr/local/bin/python3", type=tarfile.SYMTYPE, linkname=str(python))
    image.copy(Path(sysconfig.get_path("stdlib")).resolve())
    for name in PYTHON_PACKAGES:
        if package := importlib.util.find_spec(name):
            origin = Path(package.origin)
            if package.submodule_search_locations:
                image.copy(origin.parent, f"/packages/{name.replace('.', '/')}")
            else:
                image.copy(origin, f"/packages/{origin.name}")
    image.copy(Path(__file__).resolve().parents[1], "/app")
    image.load(APPS)
