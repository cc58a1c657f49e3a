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
        except Exception as error:  # noqa: BLE001 - any exception fails only this case
            # A stage with an injected fault looks for the expected failure in the first line.
            frame = traceback.format_tb(error.__traceback__, limit=-1)[0]
            why = f"{type(error).__name__}: {str(error)[:4_000]}\n{frame}"
        print(json.dumps({"case": case.__name__, "passed": not why, "why": why}), flush=True)
