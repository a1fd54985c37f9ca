#!/usr/bin/env python3
"""Checks a build against the data and the interface of every release. See README.md."""

import argparse
import contextlib
import json
import random
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

HERE = Path(__file__).resolve().parent
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
METHOD_NOT_FOUND = {"error": -32601}


def call(url, method, params):
    """Returns the result of a JSON-RPC call, or the code of its error."""
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()
    with HTTP.open(urllib.request.Request(url, body, {"content-type": "application/json"}), timeout=30) as response:
        reply = json.load(response)
    return reply["result"] if "result" in reply else {"error": reply["error"]["code"]}


def free_port():
    """Returns a port with room for the RPC and Raft ports of a devnet above it."""
    while True:
        port = random.randrange(10_000, 20_000)
        with contextlib.ExitStack() as sockets, contextlib.suppress(OSError):
            for offset in (*range(8), *range(100, 104)):
                sockets.enter_context(socket.socket()).bind(("127.0.0.1", port + offset))
            return port


@contextlib.contextmanager
def serving(program, directory, command, before=()):
    """Runs the commands in `before`, then serves `command` and yields its URL."""
    port, log_path = free_port(), Path(directory, "output.log")
    url = f"http://127.0.0.1:{port}"

    def line(words):
        return [program, *(word.format(dir=directory, port=port, other_port=port + 4) for word in words)]

    with log_path.open("ab") as log:
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        for words in before:
            subprocess.run(line(words), check=False, **streams)
        node = subprocess.Popen(line(command), **streams)
    try:
        deadline = time.monotonic() + 60
        while True:
            with contextlib.suppress(OSError):
                call(url, "eth_blockNumber", [])
                break
            if node.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"{command[0]} did not start:\n{log_path.read_text(errors='replace')[-2000:]}")
            time.sleep(0.1)
        yield url
    finally:
        node.send_signal(signal.SIGINT)
        try:
            node.wait(30)
        finally:
            node.kill()


def extends(old, new):
    """Returns whether `new` equals `old`, apart from added keys."""
    if isinstance(old, dict):
        return isinstance(new, dict) and all(key in new and extends(value, new[key]) for key, value in old.items())
    if isinstance(old, list):
        return isinstance(new, list) and len(old) == len(new) and all(map(extends, old, new))
    return old == new


def check_data(program, archive):
    """Yields a description and a verdict for each response that the release recorded."""
    record = json.loads(archive.with_name(archive.name.replace(".tar.zst", ".json")).read_text())
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["tar", "--zstd", "--no-same-owner", "-xf", archive, "-C", directory], check=True)
        with serving(program, directory, record["command"], record.get("before", ())) as url:
            for method, params, expected in record["answers"]:
                got = call(url, method, params)
                yield f"{archive.relative_to(HERE)}: {method} {params} was {expected}, is {got}", extends(expected, got)


def options(program, command):
    """Returns the flags, variables and values in the help of a command; `None` if the command does not exist."""
    result = subprocess.run([program, *command.split(), "--help"], capture_output=True, text=True, check=False)
    text = result.stdout
    names = {*re.findall(r"(?m)^\s+(?:-\w, )?(--[\w.-]+)", text), *re.findall(r"\[env: (\w+)=", text)}
    return names | {f"value {value}" for value in re.findall(r"(?m)^\s+- ([\w-]+):", text)} if result.returncode == 0 else None


def check_interface(program, files):
    """Yields a description and a verdict for each command, option, method and metric of the releases."""
    with tempfile.TemporaryDirectory() as directory, serving(program, directory, ["dev", "--port", "{port}", "--datadir", "{dir}/data"]) as url:
        with HTTP.open(f"{url}/metrics", timeout=30) as response:
            metrics = set(re.findall(r"(?m)^# TYPE (\S+)", response.read().decode()))
        documented = {method["name"] for method in call(url, "rpc.discover", [])["methods"]}
        for file in files:
            release, surface = file.parent.name, json.loads(file.read_text())
            for command, names in surface["commands"].items():
                present = options(program, command) or set()
                yield from ((f"{release}: `blockraft {command}` lacks {name}", name in present) for name in names)
            yield from ((f"{release}: metric {name} is gone", name in metrics) for name in surface["metrics"])
            for name in surface["methods"]:
                # The parameters are invalid, so the method has no effect.
                yield f"{release}: method {name} is gone", name in documented or call(url, name, [[]] * 9) != METHOD_NOT_FOUND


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
