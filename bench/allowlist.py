#!/usr/bin/env python3
"""Compares transfers on `blockraft dev` with an allowlist of 100,000 senders and without one, in alternating rounds.

Usage: allowlist.py FOLDER
FOLDER contains blockraft and blockraft-bench. The environment variables ROUNDS, COUNT and PORT change the defaults.
Prints the medians of the rounds' ratios, and fails if the list costs more than 3 % of CPU time.
"""

import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
from support import Process

ROUNDS = int(os.environ.get("ROUNDS", "11"))
COUNT = os.environ.get("COUNT", "50000")
PORT = os.environ.get("PORT", "21845")
LISTED_COUNT = 100_000
SENDER_COUNT = "10000"
RATIO_MAX = 1.03


def write_genesis(workload: Path, listed: Path, plain: Path) -> None:
    """Writes a genesis whose list has the workload's senders among random accounts."""
    senders = {json.loads(line)["from"] for line in workload.read_text().splitlines()}
    generator = random.Random(1)
    while len(senders) < LISTED_COUNT:
        senders.add(f"0x{generator.getrandbits(160):040x}")
    genesis = json.loads(plain.read_text())
    genesis["config"]["blockraft"]["senders"] = sorted(senders)
    listed.write_text(json.dumps(genesis))


def measure(programs: Path, genesis: Path, workload: Path) -> tuple[float, float]:
    """Returns the node's CPU time per transaction in microseconds, and the transactions admitted per second."""
    with tempfile.TemporaryDirectory() as datadir:
        flags = ["--genesis", str(genesis), "--datadir", datadir, "--port", PORT]
        command = [str(programs / "blockraft"), "dev", "-o", "json", *flags]
        with Process(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as node:
            node.read_banner()
            send = ["send", "--file", str(workload), "--batch", "100", "--sample", "100", "--pid", str(node.pid)]
            send += ["--rpc-url", f"http://127.0.0.1:{PORT}", "-o", "json"]
            report = json.loads(subprocess.check_output([programs / "blockraft-bench", *send]).splitlines()[-1])
    if report["acked"] != report["count"]:
        sys.exit(f"the node refused transactions: {report['refusals']}")
    return 1000 * report["cpu"][0]["ms"] / report["count"], report["submittedPerS"]


def main(programs: Path) -> None:
    """Runs the rounds and prints their figures."""
    plain = Path(__file__).resolve().parents[1] / "genesis/stress-10k.json"
    cpu_ratios, rate_ratios = [], []
    with tempfile.TemporaryDirectory() as folder:
        workload, listed = Path(folder, "transfers.ndjson"), Path(folder, "listed.json")
        generate = ["gen", "--count", COUNT, "--accounts", SENDER_COUNT, "--out", str(workload)]
        subprocess.run([programs / "blockraft-bench", *generate], check=True)
        write_genesis(workload, listed, plain)
        for number in range(ROUNDS):
            order = [plain, listed] if number % 2 else [listed, plain]
            results = {genesis: measure(programs, genesis, workload) for genesis in order}
            (cpu, rate), (listed_cpu, listed_rate) = results[plain], results[listed]
            print(f"no list {cpu:.1f} µs, {rate:.0f}/s; listed {listed_cpu:.1f} µs, {listed_rate:.0f}/s", flush=True)
            cpu_ratios.append(listed_cpu / cpu)
            rate_ratios.append(listed_rate / rate)
    for name, ratios in [("CPU per transaction", cpu_ratios), ("admitted per second", rate_ratios)]:
        print(f"{name}, listed / no list: {statistics.median(ratios):.3f} ({min(ratios):.3f} to {max(ratios):.3f})")
    if statistics.median(cpu_ratios) > RATIO_MAX:
        sys.exit(f"failed: the allowlist adds more than {RATIO_MAX - 1:.0%} of CPU time")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
