#!/usr/bin/env python3
"""Measures anvil and `blockraft anvil` with large states and at rest. Needs Linux, for CPU time and peak memory."""

import argparse
import json
import os
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nodes import Node
from steps import CONTRACTS, SIGNERS, large_state, numbered, word

PATIENCE_SECONDS = 3600
BATCH_SIZE = 1000
IDLE_SECONDS = 20
MIB = 1024


@contextmanager
def started(command: list[str]) -> Iterator[Node]:
    """Runs a node until the block ends."""
    node = Node(command)
    try:
        node.wait_until_serving(PATIENCE_SECONDS)
        yield node
    finally:
        node.process.kill()
        node.process.wait()


def interrupt(node: Node) -> float:
    """Stops a node as Ctrl-C does, and returns its peak memory in MiB."""
    status, peak_kib = Path(f"/proc/{node.process.pid}/status"), 0
    node.close()
    node.process.send_signal(signal.SIGINT)
    # The entry stays until the process is reaped, and loses its memory lines when the process ends.
    while peaks := [line for line in status.read_text().splitlines() if line.startswith("VmHWM")]:
        peak_kib = int(peaks[0].split()[1])
        time.sleep(0.01)
    if node.process.wait() != 0:
        raise RuntimeError("the node has failed at its stop")
    return peak_kib / MIB


def edits(command: list[str], folder: Path, count: int) -> dict[str, float]:
    """Loads `count` accounts, then sets a tenth as many slots, one call each."""
    file = folder / "accounts.json"
    file.write_text(json.dumps(large_state(count)))
    began = time.perf_counter()
    with started([*command, "--load-state", str(file)]) as node:
        loaded = time.perf_counter()
        for slot in range(count // 10):
            node.call("anvil_setStorageAt", CONTRACTS[0], hex(slot), "0x" + word(1))
        return {"loadSeconds": loaded - began, "editSeconds": time.perf_counter() - loaded}


def state(command: list[str], folder: Path, count: int) -> dict[str, float]:
    """Sends `count` transfers to new accounts, 1,000 a block, and restarts with `--state`."""
    file = folder / "state.json"
    command = [*command, "--state", str(file), "--no-mining", "--base-fee", "0"]
    with started(command) as node:
        for first in range(0, count, BATCH_SIZE):
            nonces = range(first, min(first + BATCH_SIZE, count))
            fixed = {"from": SIGNERS[0], "value": "0x1", "gas": "0x5208", "gasPrice": hex(10**10)}
            node.batch_outcomes([("eth_sendTransaction", [fixed | {"to": numbered(n), "nonce": hex(n)}]) for n in nonces])
            node.call("evm_mine")
        while node.call("txpool_status")["pending"] != "0x0":
            node.call("evm_mine")
        began = time.perf_counter()
        figures = {"savePeakMiB": interrupt(node)}
    saved = time.perf_counter()
    figures |= {"saveSeconds": saved - began, "fileMiB": file.stat().st_size / MIB**2}
    with started(command) as node:
        figures["loadSeconds"] = time.perf_counter() - saved
        if int(node.call("eth_getTransactionCount", SIGNERS[0], "latest"), 16) != count:
            raise RuntimeError("transfers are missing after the restart")
        return figures | {"loadPeakMiB": interrupt(node)}


def idle(command: list[str], _folder: Path, _count: int) -> dict[str, float]:
    """Returns the CPU time of the first 20 seconds."""
    began = time.monotonic()
    with started(command) as node:
        time.sleep(began + IDLE_SECONDS - time.monotonic())
        fields = Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()
        return {"cpuSeconds": (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")}


def main() -> None:
    """Prints one measurement of each program as JSON."""
    measurements = {"edits": (edits, 100_000), "state": (state, 500_000), "idle": (idle, 0)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measurement", choices=measurements)
    parser.add_argument("blockraft")
    parser.add_argument("--anvil", help="measure this program too")
    parser.add_argument("--count", type=int, help="accounts for `edits` (100,000), transfers for `state` (500,000)")
    args = parser.parse_args()
    measure, count = measurements[args.measurement]
    commands = {"blockraft": [args.blockraft, "anvil"]} | ({"anvil": [args.anvil]} if args.anvil else {})
    figures: dict[str, dict[str, float]] = {}
    for name, command in commands.items():
        with tempfile.TemporaryDirectory() as folder:
            figures[name] = {key: round(value, 2) for key, value in measure(command, Path(folder), args.count or count).items()}
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
