#!/usr/bin/env python3
"""Times `cast send` until its receipt, on anvil and on the devnet of docs/operate/shared-devnet.md, turn by turn."""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "tests"))
from support import Process, RpcClient, free_ports

RECIPIENT = "0x" + "42" * 20


def team_flags() -> list[str]:
    """Returns the flags of the manual's command that follow its directory and addresses."""
    manual = (ROOT / "docs/operate/shared-devnet.md").read_text().replace("\\\n", "")
    return re.findall(r"blockraft devnet --datadir .* --cluster-port \d+ (.*)", manual)[0].split()


def time_send(cast: str, node: RpcClient, private_key: str) -> float:
    """Returns the milliseconds that one `cast send` takes."""
    command = [cast, "send", RECIPIENT, "--value", "1", "--json", "--private-key", private_key, "--rpc-url", node.url]
    began = time.perf_counter()
    receipt = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
    elapsed = time.perf_counter() - began
    assert receipt["status"] == "0x1", receipt
    return elapsed * 1e3


def main() -> None:
    """Prints the median, the mean and the maximum on both nodes, and the ratio of the means."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("blockraft")
    parser.add_argument("packages", type=Path, help="the folder that `tests/clients/run.sh --packages` prints")
    parser.add_argument("--rounds", type=int, default=100)
    args = parser.parse_args()
    anvil, cast = (str(next(args.packages.glob(f"node_modules/@foundry-rs/{name}-*/bin/{name}"))) for name in ("anvil", "cast"))
    # A devnet's Raft ports are 100 higher than its RPC ports.
    port = free_ports(105)
    nodes = {"blockraft": RpcClient(port), "anvil": RpcClient(port + 4)}
    environment = os.environ | {"BLOCKRAFT_TEST_KEY": "the-key-of-the-team"}

    with tempfile.TemporaryDirectory() as datadir:
        command = [args.blockraft, "devnet", "--datadir", datadir, "--cluster-port", port, "--port", port + 1, *team_flags(), "-o", "json"]
        with Process(command, stdout=subprocess.PIPE, env=environment) as devnet, Process([anvil, "--silent", "--port", port + 4]) as peer:
            private_key = devnet.read_banner()["accounts"][0]["privateKey"]
            peer.wait_until_serving(nodes["anvil"])
            rounds = [{name: time_send(cast, node, private_key) for name, node in nodes.items()} for _ in range(args.rounds)]

    times = {name: [one[name] for one in rounds] for name in nodes}
    for name, values in times.items():
        print(f"{name:10} median {statistics.median(values):.1f} ms  mean {statistics.mean(values):.1f} ms  maximum {max(values):.1f} ms")
    print(f"{statistics.mean(times['blockraft']) / statistics.mean(times['anvil']):.2f}x")


if __name__ == "__main__":
    main()
