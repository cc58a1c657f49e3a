"""Finds the suites, selects their cases by name, and runs each suite on an emptied cluster."""

import importlib
import json
import os
import pkgutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

from cases import run_cases

from . import images, suites
from .commands import attempt, cluster_directory, get, run, until

Selection = dict[ModuleType, list[Callable[[], None]]]
SYSTEM_NAMESPACES = {"default", "kube-system", "kube-public", "kube-node-lease"}


def select(names: list[str]) -> Selection:
    """Returns the named suites and cases, or all if `names` is empty."""
    selection = {}
    known = []
    for module in pkgutil.iter_modules(suites.__path__):
        suite = importlib.import_module(f"{suites.__name__}.{module.name}")
        known += [module.name, *(case.__name__ for case in suite.CASES)]
        if cases := [case for case in suite.CASES if not names or module.name in names or case.__name__ in names]:
            selection[suite] = cases
    if unknown := [name for name in names if name not in known]:
        raise SystemExit(f"there is no suite or case {', '.join(unknown)}. These exist:\n" + "\n".join(known))
    return selection


def empty_cluster() -> None:
    """Removes all releases and namespaces, without waiting for graceful stops."""
    for release in json.loads(run("helm list --all-namespaces --output json")):
        run(f"helm uninstall {release['name']} --namespace {release['namespace']} --no-hooks")

    def remove_namespaces() -> bool:
        names = {namespace["metadata"]["name"] for namespace in get("namespaces")["items"]} - SYSTEM_NAMESPACES
        for name in names:
            attempt(f"kubectl delete namespace {name} --wait=false")
            attempt(f"kubectl delete pods --all --namespace {name} --grace-period=1 --wait=false")
            # Their controller is gone.
            for item in attempt(f"kubectl get objectsets --namespace {name} --output name").stdout.split():
                attempt(f"""kubectl patch {item} --namespace {name} --type merge --patch '{{"metadata": {{"finalizers": null}}}}'""")
        time.sleep(2 if names else 0)
        return not names

    until(remove_namespaces, 300)


def run_suites(selection: Selection, fault: str, *, again: bool) -> None:
    os.environ["WEFT_E2E_FAULT"] = fault
    if not again:
        images.load_weft(cluster_directory() / "bin/weft", "current")
        images.load_apps()
    for suite, cases in selection.items():
        # A suite's files, such as its certificates, are in its working directory.
        name = suite.__name__.rpartition(".")[2]
        directory = cluster_directory() / name
        if not again:
            directory.unlink(missing_ok=True)
            directory.symlink_to(tempfile.mkdtemp(prefix=f"{name}-", dir=cluster_directory()))
        os.chdir(directory)
        os.environ["HOME"] = str(Path.cwd())
        if not again:
            empty_cluster()
            suite.setup()
        for case in cases:
            began = time.monotonic()
            run_cases([case])
            print(f"{name}: {case.__name__} took {time.monotonic() - began:.0f} s", file=sys.stderr)
