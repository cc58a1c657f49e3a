"""Uploads a file to a node that is killed on the way, goes on at another, and reads the file back at a third. Prints a line {"case",
"passed", "why"}."""

import argparse
import hashlib
import http.client
import json
import os
import signal
import time

TIMEOUT_S = 180
PART_BYTES = 256 << 10


def send(address, method, path, body=None, headers=None):
    host, port = address.rsplit(":", 1)
    connection = http.client.HTTPConnection(host, int(port), timeout=TIMEOUT_S)
    connection.request(method, path, body, headers or {})
    return connection.getresponse()


def ask(*request, **named):
    answer = send(*request, **named)
    return answer.status, answer.headers, answer.read()


def parts(file, pid):
    """The file; with half of it sent, its node is killed."""
    for at in range(0, len(file), PART_BYTES):
        if at == len(file) // 2:
            os.kill(pid, signal.SIGKILL)
        yield file[at : at + PART_BYTES]


def resume(address, upload):
    """How far the upload is. Owners move when a node has died."""
    until = time.monotonic() + TIMEOUT_S
    while True:
        status, headers, _ = ask(address, "HEAD", upload)
        if status == 200:
            return int(headers["upload-offset"])
        assert time.monotonic() < until, f"HEAD is answered with {status}"
        time.sleep(0.1)


def check(arguments):
    first, second, third = arguments.nodes
    file = memoryview(os.urandom(arguments.mib << 20))
    announced = {"upload-length": str(len(file)), "tus-resumable": "1.0.0"}
    status, headers, answer = ask(first, "POST", "/v1/topics/files/files?name=random.bin", headers=announced)
    assert status == 201, answer
    upload = headers["location"]
    try:
        sent = {"upload-offset": "0", "content-length": str(len(file))}
        ask(first, "PATCH", upload, parts(file, arguments.pid), sent)
        raise AssertionError("its node was killed, and answered")
    except (OSError, http.client.HTTPException):
        pass
    offset = resume(second, upload)
    assert 0 < offset < len(file), f"the upload is at {offset}"
    until, status = time.monotonic() + TIMEOUT_S, 409
    while status in (409, 503) and time.monotonic() < until:
        rest = file[offset + 1 :] if arguments.spoil == "data" else file[offset:]
        named = {"upload-offset": str(offset), "upload-complete": "?1"}
        try:
            status, _, answer = ask(second, "PATCH", upload, rest, named)
        except OSError as error:
            # It was refused before all of it had come.
            status, answer = 409, error
        if status != 200:
            # What its node had sent on may have come to the log since, and owners may move once more.
            offset = resume(second, upload)
    assert status == 200, answer
    stored = json.loads(answer)
    assert stored["sha256"] == hashlib.sha256(file).hexdigest(), stored
    answer, read = send(third, "GET", f"/v1/files/{stored['id']}"), hashlib.sha256()
    while part := answer.read(PART_BYTES):
        read.update(part)
    assert answer.status == 200 and read.hexdigest() == stored["sha256"], f"{answer.status}: other bytes came back"


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--pid", type=int, required=True)
    parser.add_argument("--mib", type=int, required=True)
    parser.add_argument("--spoil", default="")
    parser.add_argument("nodes", nargs=3)
    why = ""
    try:
        check(parser.parse_args())
    except Exception as error:  # A case that ends in any way but well has failed.
        why = f"{type(error).__name__}: {error}"
    print(json.dumps({"case": "an upload goes on at another node", "passed": not why, "why": why}), flush=True)


main()
