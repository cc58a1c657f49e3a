"""Runs the README's example with each installation: run_installed.py EXAMPLE DIRECTORY..."""

import os
import subprocess
import sys
from pathlib import Path

from weft.testing import DevCluster

example, *directories = sys.argv[1:]
with DevCluster() as cluster:
    for directory in directories:
        assert Path(directory, "weft", "py.typed").exists(), directory
        environment = {name: value for name, value in os.environ.items() if not name.startswith("WEFT_")}
        environment.update(WEFT_SERVER=cluster.servers[0], PYTHONPATH=directory, PYTHONDONTWRITEBYTECODE="1")
        # -S hides the development environment, so that only the installation can be imported.
        output = subprocess.check_output([sys.executable, "-S", example], env=environment, text=True, timeout=120)
        assert output == "billing one espresso\n", (directory, output)
        print(f"the example runs with the installation from: {directory}")
