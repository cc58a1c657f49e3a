"""Runs an example with real programs: python3 examples/run.py hello

Starts a local cluster, runs the example's `story.py`, and prints each command as you would type it in the example's
directory. Stops everything that it started. Exits with 1 if a check fails.
"""

import argparse
import contextlib
import importlib.util
import os
import pathlib
import shlex
import signal
import subprocess
import sys
import tempfile
import textwrap
import threading
import time

import nodes
import tools

EXAMPLES = pathlib.Path(__file__).resolve().parent
# How long a command may take, and a whole story.
TIMEOUT_S, STORY_S = 120, 600


class Program:
    """A program that runs beside the story; its output is read as it is wanted."""

    def __init__(self, command, **more):
        print(f"$ {command} &", flush=True)
        self.process = subprocess.Popen(shlex.split(command), stdout=subprocess.PIPE, text=True, **more)

    def line(self):
        """The next line that it prints; empty when it has ended."""
        line = self.process.stdout.readline().rstrip()
        if line:
            print(f"  {line}", flush=True)
        return line

    def lines(self):
        """All that it still prints."""
        return list(iter(self.line, ""))

    def until(self, words):
        """Its next line with these words; empty if it ends first, or says no such thing in time."""
        patience = threading.Timer(TIMEOUT_S, self.process.kill)
        patience.start()
        line = next((line for line in iter(self.line, "") if words in line), "")
        patience.cancel()
        return line

    def signal(self, name):
        """Sends it a signal: KILL, STOP, CONT."""
        print(f"$ kill -{name} {self.process.pid}    # {shlex.join(self.process.args)}", flush=True)
        self.process.send_signal(signal.Signals[f"SIG{name}"])

    def stop(self):
        """Ends it, if it still runs."""
        self.process.terminate()
        self.process.send_signal(signal.SIGCONT)
        try:
            self.process.wait(10)
        except subprocess.TimeoutExpired:
            self.process.kill()


class Story:
    """A cluster of three nodes, and the programs that `story.py` starts."""

    def __init__(self, folder, port, environment, started, without):
        self.folder, self.port, self.environment, self.started = folder, port, environment, started
        self.without = without
        # The Thrift ports of the nodes, and those for HTTP: any of them will do.
        self.nodes, self.http = [port + 2, port + 12, port + 22], [port, port + 10, port + 20]
        # For files that are gone when the story ends.
        self.room = started.enter_context(tempfile.TemporaryDirectory(prefix="weft-story-"))

    def found(self, apart):
        """Starts the cluster. apart: each node is a process of its own in `cluster`, so that one can die."""
        self.cluster = nodes.found(self) if apart else [self.start(f"weft dev --port {self.port}")]
        if apart:
            # Stopped one after the other, each would look for nodes that take over what it has.
            self.started.callback(lambda: [node.process.kill() for node in self.cluster])
        while not apart and "Ctrl-C" not in (line := self.cluster[0].process.stdout.readline()):
            if not line:
                sys.exit("weft dev exited before the cluster was ready")

    def say(self, text):
        """What happens next, for the reader."""
        print(f"\n{text}", flush=True)

    def start(self, command):
        """Starts a program that runs until the story ends."""
        if self.without and self.without in command:
            command = f"echo skipped: {command}"
        program = Program(command, cwd=self.folder, env=self.environment)
        self.started.callback(program.stop)
        return program

    def serve(self, command):
        """The same for a server; returns when it has said that it serves."""
        server = self.start(command)
        if not server.line():
            sys.exit("the server exited before it was ready")
        return server

    def run(self, command, until=""):
        """Runs a command to its end and returns what it says, errors too: what is right is for the story to judge.

        until: run it again and again until it says these words, or the time for a command is over.
        """
        print(f"$ {command}{until and f'    # until the output contains: {until}'}", flush=True)
        if self.without and self.without in command:
            print("  skipped", flush=True)
            return ""
        deadline = time.monotonic() + TIMEOUT_S
        while until not in (said := self.output(command)) and time.monotonic() < deadline:
            time.sleep(0.2)
        print(textwrap.indent(said, "  "), flush=True)
        return said

    def output(self, command):
        said = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": TIMEOUT_S}
        return subprocess.run(shlex.split(command), cwd=self.folder, env=self.environment, **said).stdout.rstrip()

    def promise(self, text, holds):
        """Ends the story if a promise of Weft does not hold."""
        print(f"{'✓' if holds else '✗'} {text}", flush=True)
        if not holds:
            sys.exit(1)


def build():
    """Builds `weft` and the client in Rust; returns their folder."""
    root = EXAMPLES.parent
    for package in ["weft-cli", "hello"]:
        subprocess.run(["cargo", "build", "--release", "--package", package], cwd=root, check=True)
    return root / os.environ.get("CARGO_TARGET_DIR", "target") / "release"


def environment(binaries, port, packages):
    """The variables of all programs: each is found by its name, and `weft` asks the first node."""
    found = tools.environment(binaries.parent, *packages)
    path = f"{binaries}{os.pathsep}{found['PATH']}"
    first = {"WEFT_SERVER": f"127.0.0.1:{port}", "WEFT_THRIFT_ADDRESS": f"127.0.0.1:{port + 2}"}
    return {**os.environ, **found, **first, "PATH": path}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("story", choices=sorted(path.parent.name for path in EXAMPLES.glob("*/story.py")))
    parser.add_argument("--port", type=int, default=7400, help="the first of the 100 ports that the example uses")
    parser.add_argument("--bin", type=pathlib.Path, help="the directory that contains `weft` and `hello` (default: build them)")
    parser.add_argument("--without", help="skip the commands that contain this text, to see which checks depend on them")
    args = parser.parse_args()
    folder = EXAMPLES / args.story
    spec = importlib.util.spec_from_file_location("story", folder / "story.py")
    script = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(script)
    variables = environment((args.bin or build()).resolve(), args.port, getattr(script, "PACKAGES", []))
    # Whatever ends the story ends its programs.
    for name in [signal.SIGTERM, signal.SIGINT, signal.SIGALRM]:
        signal.signal(name, lambda number, _: sys.exit(f"stopped by {signal.Signals(number).name}"))
    signal.alarm(STORY_S)
    print(script.__doc__)
    with contextlib.ExitStack() as started:
        story = Story(folder, args.port, variables, started, args.without)
        story.found(apart=getattr(script, "NODES_APART", False))
        script.tell(story)


main()
