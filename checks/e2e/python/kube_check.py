"""A real Kubernetes cluster on this machine, and the cases that run on it. `cargo xtask e2e kubernetes` calls this program."""

import argparse
import json
import sys
from pathlib import Path

from kube import cluster, images, programs, runner, sandbox


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("prepare", help="install the programs, or fail with the reason why no cluster can run here")
    commands.add_parser("list", help="print the selected cases").add_argument("names", nargs="*")
    outer = commands.add_parser("with-cluster", help="run a program beside a new cluster, in its namespaces")
    outer.add_argument("--keep", action="store_true", help="keep the cluster's directory and logs")
    inner = commands.add_parser("inside", help="the part of with-cluster that runs in the namespaces")
    for command in outer, inner:
        command.add_argument("--hold", action="store_true", help="leave the cluster running after the program, for at most an hour")
        command.add_argument("program", nargs="+")
    image = commands.add_parser("image", help="build and import the image of a binary; needs a cluster")
    image.add_argument("tag")
    image.add_argument("binary", type=Path)
    cases = commands.add_parser("cases", help="run suites or cases by name, or all; needs a cluster")
    cases.add_argument("--fault", default="", help="a fault to inject")
    cases.add_argument("--again", action="store_true", help="reuse the image and the setup of the previous run")
    cases.add_argument("names", nargs="*")
    args = parser.parse_args()

    if args.command == "prepare":
        sandbox.check_host()
        programs.install()
    elif args.command == "list":
        for cases_of_suite in runner.select(args.names).values():
            print(*(json.dumps(case.__name__) for case in cases_of_suite), sep="\n")
    elif args.command == "with-cluster":
        inside = [sys.executable, "-B", str(Path(__file__).resolve()), "inside", *["--hold"] * args.hold, "--", *args.program]
        return sandbox.run_isolated(inside, keep=args.keep)
    elif args.command == "inside":
        return cluster.run_beside(args.program, hold=args.hold)
    elif args.command == "image":
        images.load_weft(args.binary, args.tag)
    else:
        runner.run_suites(runner.select(args.names), args.fault, again=args.again)
    return 0


if __name__ == "__main__":
    sys.exit(main())
