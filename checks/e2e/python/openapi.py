"""What the OpenAPI document promises, by schemathesis: requests that it allows, and some that it does not, each with an answer that
it has. schemathesis.toml says which. And whether the document is one, by the JSON Schema of OpenAPI 3.1.

Prints a JSON line {"case", "passed", "why"} for each.
"""

import argparse
import json
import pathlib
import re
import subprocess
import sys
import tempfile
import urllib.request

import jsonschema_rs
import schemathesis

import schema

WHY_CHARS_MAX = 4_000


def make(server, path, body):
    headers = {"content-type": "application/json"}
    request = urllib.request.Request(f"http://{server}{path}", json.dumps(body).encode(), headers)
    urllib.request.urlopen(request, timeout=120).close()


def fault_of(document):
    try:
        schemathesis.openapi.from_dict(document).validate()
    except jsonschema_rs.ValidationError as error:
        return str(error)[:WHY_CHARS_MAX]
    return ""


def validate(server):
    """Returns what is wrong with the document itself."""
    with urllib.request.urlopen(f"http://{server}/v1/openapi.json", timeout=120) as answer:
        document = json.load(answer)
    spoiled = {**document, "paths": {"/v1/topics": {"get": {"responses": {"200": {}}}}}}
    return fault_of(document) if fault_of(spoiled) else "an answer without a description passes, too"


def run(server):
    """Returns what is wrong; nothing if all is well."""
    make(server, "/v1/topics", {"name": "fuzzed", "partitions": 2})
    make(server, "/v1/topics/fuzzed/groups", {"group": "workers"})
    make(server, "/v1/topics/fuzzed/events", {"total": 42})
    settings = pathlib.Path(__file__).with_name("schemathesis.toml").read_text()
    settings = settings.replace("[parameters]\n", f'[parameters]\n"path.service" = "{schema.SERVICE}"\n')
    with tempfile.TemporaryDirectory() as folder:
        config = pathlib.Path(folder, "schemathesis.toml")
        config.write_text(settings)
        command = [sys.executable, "-m", "schemathesis.cli", "--no-color", "--config-file", config, "run"]
        # What it leaves beside itself goes with the folder.
        done = subprocess.run([*command, f"http://{server}/v1/openapi.json"], cwd=folder, capture_output=True, text=True)
    said = done.stdout + done.stderr
    cases = re.search(r"(\d+) generated", said)
    if done.returncode == 0 and cases and int(cases[1]) > 100:
        return ""
    _, _, failures = said.partition("= FAILURES =")
    return (failures or said)[:WHY_CHARS_MAX] or f"it ended with {done.returncode}"


arguments = argparse.ArgumentParser()
arguments.add_argument("--server", required=True)
for name, case in [("openapi_is_valid", validate), ("openapi_document", run)]:
    why = case(arguments.parse_args().server)
    print(why, file=sys.stderr)
    print(json.dumps({"case": name, "passed": not why, "why": why}))
