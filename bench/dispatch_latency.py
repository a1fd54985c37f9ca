#!/usr/bin/env python3
"""Measures how much dispatching by partition adds to the time from sending a transfer to its receipt.

Usage: dispatch_latency.py BLOCKRAFT [--count N] [--port PORT]

Starts a default devnet and then one with `--distribution auto`, and sends single transfers from all accounts to all members.
The exit code is 1 if the default's median is more than 10 ms higher.
"""

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
from support import Process, RpcClient

BLOCK_TIME_SECONDS = 0.25
# Multiples of the golden ratio cover the block interval evenly, so few samples give a stable median.
SEND_INTERVAL_SECONDS = BLOCK_TIME_SECONDS * (1 + 5**0.5) / 2
ADDED_MS_MAX = 10


def median_ms(port: int, count: int) -> float:
    """Returns the median time to a receipt on the devnet at `port`."""
    members = [RpcClient(port + offset, keep_alive=True) for offset in range(3)]
    accounts = members[0].call("eth_accounts")
    fields = {"to": accounts[0], "value": "0x1", "gas": hex(21_000), "maxFeePerGas": hex(10**11), "maxPriorityFeePerGas": "0x1"}
    times = []
    start = time.monotonic()
    for index in range(count):
        nonce, sender = divmod(index, len(accounts))
        member = members[index % len(members)]
        signed = member.call("eth_signTransaction", {**fields, "from": accounts[sender], "nonce": hex(nonce)})
        time.sleep(max(0, start + (index + 1) * SEND_INTERVAL_SECONDS - time.monotonic()))
        sent = time.monotonic()
        member.call("eth_sendRawTransactionSync", signed["raw"])
        times.append((time.monotonic() - sent) * 1000)
    return statistics.median(times)


def measure(program: str, flags: list[str], port: int, count: int) -> float:
    """Starts a devnet with `flags` and returns its median."""
    with tempfile.TemporaryDirectory() as datadir:
        command = [program, "devnet", "-o", "json", "--port", str(port), "--datadir", datadir, *flags]
        with Process(command, stdout=subprocess.PIPE) as devnet:
            devnet.read_banner()
            return median_ms(port, count)


def main() -> int:
    """Prints both medians and their difference."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="path of the blockraft program")
    parser.add_argument("--count", type=int, default=144, help="number of transfers to send to each devnet")
    parser.add_argument("--port", type=int, default=18545, help="RPC port of the first node")
    args = parser.parse_args()
    default = measure(args.program, [], args.port, args.count)
    auto = measure(args.program, ["--distribution", "auto"], args.port, args.count)
    print(f"median from send to receipt: default {default:.1f} ms, auto {auto:.1f} ms, difference {default - auto:+.1f} ms")
    return int(default - auto > ADDED_MS_MAX)


if __name__ == "__main__":
    sys.exit(main())
