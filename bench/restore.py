#!/usr/bin/env python3
"""Compares restores to a block with a plain restore of the same backup, in alternating rounds.

Usage: restore.py BLOCKRAFT
The chain has transfers, and transactions with random data that give it its size. The environment variables MEGABYTES, TPS and
ROUNDS change the defaults. Fails if a restore to a block takes more than 1.5 times as long as a plain one.
"""

import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
from support import Json, Process, RpcClient, free_ports, until

MEGABYTES = int(os.environ.get("MEGABYTES", "1000"))
TPS = os.environ.get("TPS", "5000")
ROUNDS = int(os.environ.get("ROUNDS", "3"))
DATA_BYTES = 100_000
DATA_GAS = 7_000_000
RATIO_MAX = 1.5


def run(program: Path, *arguments: object) -> Json:
    """Runs a command, and returns its JSON output."""
    return json.loads(subprocess.check_output([program, *map(str, arguments), "-o", "json"]))


def send_data(client: RpcClient) -> None:
    """Sends MEGABYTES of random data, and waits until it is in blocks."""
    senders = client.call("eth_accounts")[:10]
    for _ in range(MEGABYTES * 1_000_000 // (DATA_BYTES * len(senders))):
        for sender in senders:
            transaction = {"from": sender, "to": sender, "gas": hex(DATA_GAS), "data": f"0x{os.urandom(DATA_BYTES).hex()}"}
            last = client.call("eth_sendTransaction", transaction)
        wait_for_receipt(client, last)


def wait_for_receipt(client: RpcClient, transaction: str) -> None:
    """Waits until a transaction is in a block."""
    until("a receipt", lambda: client.call("eth_getTransactionReceipt", transaction))


def save_chain(program: Path, folder: Path, backup: Path) -> int:
    """Builds and saves the chain, and returns the number of its last block."""
    port = free_ports()
    client = RpcClient(port, keep_alive=True)
    flags = ["--datadir", folder / "chain", "--port", port, "--block-time", "0.05", "--gas-limit", "2000000000", "--silent"]
    with Process([program, "dev", *flags], stdout=subprocess.DEVNULL) as node:
        node.wait_until_serving(client)
        with Process([program, "load", "--tps", TPS, "--rpc-url", client.url], stdout=subprocess.DEVNULL):
            send_data(client)
        saved = run(program, "snapshot", "save", backup, "--datadir", folder / "chain")
    shutil.rmtree(folder / "chain")
    print(f"the backup has {saved['block']} blocks and {saved['bytes'] / 1e6:.0f} MB", flush=True)
    return int(saved["block"])


def time_restore(program: Path, backup: Path, block: int | None) -> float:
    """Returns the seconds that a restore takes."""
    datadir = backup.with_name("restored")
    target = [] if block is None else ["--to-block", block]
    start = time.monotonic()
    run(program, "snapshot", "restore", backup, "--datadir", datadir, "--member", "1=127.0.0.1:1/127.0.0.1:2", *target)
    seconds = time.monotonic() - start
    shutil.rmtree(datadir)
    return seconds


def main(program: Path) -> None:
    """Runs the rounds and prints their figures."""
    with tempfile.TemporaryDirectory() as folder:
        backup = Path(folder, "chain.snap")
        last = save_chain(program, Path(folder), backup)
        ratios: dict[int, list[float]] = {block: [] for block in (last - 1, last // 2, 1)}
        for _ in range(ROUNDS):
            plain = time_restore(program, backup, None)
            print(f"plain: {plain:.1f} s", flush=True)
            for block, measured in ratios.items():
                measured.append(time_restore(program, backup, block) / plain)

    for block, measured in ratios.items():
        print(f"to block {block} / plain: {statistics.median(measured):.2f} ({min(measured):.2f} to {max(measured):.2f})")
    if max(map(statistics.median, ratios.values())) > RATIO_MAX:
        sys.exit(f"failed: a restore to a block takes more than {RATIO_MAX} times as long as a plain one")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
