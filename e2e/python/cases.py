"""Runs test cases, and prints a JSON line {"case", "passed", "why"} for each."""

import json
import traceback
from collections.abc import Callable, Iterable


def run_cases(cases: Iterable[Callable[..., None]], *arguments: object) -> None:
    """Calls each case with `arguments`. A case fails by raising an exception."""
    for case in cases:
        why = ""
        try:
            case(*arguments)
        except Exception:  # noqa: BLE001 - any exception fails only this case
            why = traceback.format_exc(limit=-1)[:4_000]
        print(json.dumps({"case": case.__name__, "passed": not why, "why": why}), flush=True)
