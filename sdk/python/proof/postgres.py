"""A temporary PostgreSQL server."""

import os
import shutil
import subprocess
from pathlib import Path

TIMEOUT_S = 120
# PostgreSQL refuses to run as root.
USER = "nobody" if os.geteuid() == 0 else None


def find_programs() -> Path:
    """Returns the directory of `initdb`, which Debian does not add to the PATH."""
    candidates = [shutil.which("initdb"), *sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), reverse=True)]
    for candidate in filter(None, candidates):
        return Path(candidate).resolve().parent
    raise RuntimeError("cannot find initdb: install PostgreSQL, or add its programs to the PATH")


class Postgres:
    """A server whose data and Unix socket are in `directory`. It opens no TCP port."""

    def __init__(self, directory: Path) -> None:
        self.environment = {"PGHOST": str(directory), "PGPORT": "5432", "PGUSER": "postgres", "PGDATABASE": "postgres"}
        self._directory = directory
        self._programs = find_programs()
        if USER:
            shutil.chown(directory, USER)
        self._run("initdb", "--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")

    def start(self) -> None:
        options = f"-c listen_addresses= -c unix_socket_directories={self._directory} -c port=5432 -c fsync=off"
        self._run("pg_ctl", "start", "--log=log", "--options", options)

    def stop(self) -> None:
        """Ends all connections and stops the server, if it is running."""
        if (self._directory / "data/postmaster.pid").exists():
            self._run("pg_ctl", "stop", "--mode=fast")

    def _run(self, program: str, *arguments: str) -> None:
        command = [str(self._programs / program), "--pgdata=data", *arguments]
        subprocess.run(command, cwd=self._directory, user=USER, check=True, timeout=TIMEOUT_S)
