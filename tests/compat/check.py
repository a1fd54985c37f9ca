#!/usr/bin/env python3
"""Checks a build against the data and the interface of every release. See README.md."""

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from cluster_folder import regenerate
from s3_mock import serving_buckets
from support import Process, RpcClient, free_ports, release_port, until

HERE = Path(__file__).resolve().parent
METHOD_NOT_FOUND = {"error": -32601}
# A devnet's Raft ports begin 100 above its RPC ports.
PORT_COUNT = 104


def call(client, method, params):
    """Returns the result of a JSON-RPC call, or the code of its error."""
    reply = client.outcome(method, params)
    return reply["result"] if "result" in reply else {"error": reply["error"]["code"]}


@contextlib.contextmanager
def serving(program, directory, command, before=(), env=None):
    """Runs the commands in `before`, then serves `command` and yields its client."""
    port, log_path = free_ports(PORT_COUNT), Path(directory, "output.log")
    client = RpcClient(port)

    def line(words):
        return [program, *(word.format(dir=directory, port=port, other_port=port + 4) for word in words)]

    with log_path.open("ab") as log:
        options = {"stdout": log, "stderr": log, "env": env}
        for words in before:
            subprocess.run(line(words), check=False, stdin=subprocess.DEVNULL, **options)
        with Process(line(command), **options) as node:
            try:
                node.wait_until_serving(client)
            except (RuntimeError, TimeoutError):
                sys.exit(f"{command[0]} did not start:\n{log_path.read_text(errors='replace')[-2000:]}")
            yield client

    for reserved in range(port, port + PORT_COUNT):
        release_port(reserved)


def extends(old, new):
    """Returns whether `new` equals `old`, apart from added keys."""
    if isinstance(old, dict):
        return isinstance(new, dict) and all(key in new and extends(value, new[key]) for key, value in old.items())
    if isinstance(old, list):
        return isinstance(new, list) and len(old) == len(new) and all(map(extends, old, new))
    return old == new


def json_output(program, words, env):
    """Returns what a command prints with `-o json`, or its error."""
    result = subprocess.run([program, *words, "-o", "json"], capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL, env=env)
    return json.loads(result.stdout) if result.returncode == 0 else result.stderr


def replay(program, directory, record):
    """Yields the subject of each recorded result, the release's result and the program's."""
    buckets = Path(directory, "buckets")
    with serving_buckets(buckets) if buckets.exists() else contextlib.nullcontext({}) as variables:
        env = os.environ | variables
        for words, expected in record.get("outputs", ()):
            yield " ".join(words), expected, json_output(program, words, env)

        with serving(program, directory, record["command"], record.get("before", ()), env) as client:
            client.path = "/" + record.get("key", "")
            for method, params, expected in record["answers"]:
                # A write needs a leader, and a cluster that was killed shows its last block only once it has one.
                if method == "eth_sendRawTransaction" or record["command"][0] == "devnet":
                    until("a ready member", lambda: client.request("/readyz")[0] == 200)
                yield f"{method} {params}", expected, call(client, method, params)


def check_data(program, archive):
    """Yields a description and a verdict for each result that the release recorded."""
    record = json.loads(archive.with_name(archive.name.replace(".tar.zst", ".json")).read_text())
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["tar", "--zstd", "--no-same-owner", "-xf", archive, "-C", directory], check=True)
        results = regenerate(program, Path(directory, record["folder"])) if "folder" in record else replay(program, directory, record)
        for subject, expected, got in results:
            yield f"{archive.relative_to(HERE)}: {subject} was {expected}, is {got}", extends(expected, got)


def offered_options(program, command):
    """Returns the flags, variables and values in the help of a command; `None` if the command does not exist."""
    result = subprocess.run([program, *command.split(), "--help"], capture_output=True, text=True, check=False)
    text = result.stdout
    names = {*re.findall(r"(?m)^\s+(?:-\w, )?(--[\w.-]+)", text), *re.findall(r"\[env: (\w+)=", text)}
    return names | {f"value {value}" for value in re.findall(r"(?m)^\s+- ([\w-]+):", text)} if result.returncode == 0 else None


def check_commands(program: Path, file: Path) -> Iterator[tuple[str, bool]]:
    """Yields a description and a verdict for each option of the commands that a release's file lists."""
    for command, names in json.loads(file.read_text())["commands"].items():
        present = offered_options(program, command) or set()
        yield from ((f"{file.parent.name}: `{program.name} {command}` lacks {name}", name in present) for name in names)


def check_interface(program, files):
    """Yields a description and a verdict for each command, option, method and metric of the releases."""
    with tempfile.TemporaryDirectory() as directory, serving(program, directory, ["dev", "--port", "{port}", "--datadir", "{dir}/data"]) as client:
        metrics = set(re.findall(r"(?m)^# TYPE (\S+)", client.request("/metrics")[1]))
        documented = {method["name"] for method in call(client, "rpc.discover", [])["methods"]}
        for file in files:
            release, surface = file.parent.name, json.loads(file.read_text())
            yield from check_commands(program, file)
            yield from ((f"{release}: metric {name} is gone", name in metrics) for name in surface["metrics"])
            for name in surface["methods"]:
                # The parameters are invalid, so the method has no effect.
                yield f"{release}: method {name} is gone", name in documented or call(client, name, [[]] * 9) != METHOD_NOT_FOUND


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the blockraft binary")
    program = parser.parse_args().program.resolve()
    results = list(check_interface(program, sorted(HERE.glob("*/surface.json"))))
    for archive in sorted(HERE.glob("*/*.tar.zst")):
        print(f"compat: {archive.relative_to(HERE)}", flush=True)
        results += check_data(program, archive)
    failures = [description for description, passed in results if not passed]
    for description in failures[:20]:
        print(f"FAILED {description[:600]}")
    print(f"{len(results) - len(failures)} passed, {len(failures)} failed")
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
