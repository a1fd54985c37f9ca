#!/usr/bin/env python3
"""Measures blocks of the workloads `heavy` and `hot` through the Engine API, alternately.

One node builds the blocks. Each repetition sends them by `reth_newPayload` to a new node, which has not seen their transactions.
The environment variable PORT sets the first of two ports.
"""

import argparse
import base64
import hmac
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
from support import Json, Process, RpcClient

WORKLOADS = ("heavy", "hot")
CALL_COUNT = 8000
GAS_LIMIT = 150_000_000
PORT = int(os.environ.get("PORT", "21845"))
ENGINE_PORT = PORT + 1
NODE = RpcClient(PORT)
SECRET = os.urandom(32)


def token() -> str:
    """Returns a token for the Engine API."""
    parts = [json.dumps(part).encode() for part in ({"alg": "HS256"}, {"iat": int(time.time())})]
    signed = b".".join(base64.urlsafe_b64encode(part).rstrip(b"=") for part in parts)
    signature = base64.urlsafe_b64encode(hmac.digest(SECRET, signed, "sha256")).rstrip(b"=")
    return (signed + b"." + signature).decode()


def call_engine(method: str, *params: Json) -> Json:
    """Returns the result of an Engine API call."""
    return RpcClient(ENGINE_PORT).call(method, *params, headers={"Authorization": f"Bearer {token()}"})


@contextmanager
def node(programs: Path, *flags: str) -> Iterator[None]:
    """Runs a node on a new chain."""
    with tempfile.TemporaryDirectory() as folder:
        chain = ["--datadir", folder, "--gas-limit", str(GAS_LIMIT), "--port", str(PORT)]
        command = [str(programs / "blockraft"), "dev", "--silent", *chain, *flags]
        with Process(command, stdout=subprocess.DEVNULL, env=os.environ | {"RUST_LOG": "error,openraft=off"}) as process:
            process.wait_until_serving(NODE)
            yield


def make_blocks(programs: Path, workload: str, file: Path) -> list[tuple[str, int]]:
    """Returns the RLP of each block, with its gas. That counts as 0 up to the last block that prepares the calls."""
    bench = str(programs / "blockraft-bench")
    calls = ["--workload", workload, "--count", str(CALL_COUNT)]
    subprocess.run([bench, "gen", *calls, "--out", str(file)], check=True, stdout=subprocess.DEVNULL)
    # The Engine API refuses two blocks of the same second.
    with node(programs, "--block-time", "1.5"):
        target = ["--rpc-url", f"http://127.0.0.1:{PORT}", "--batch", "100"]
        subprocess.run([bench, "send", "--file", str(file), *target], check=True, stdout=subprocess.DEVNULL)
        blocks, calls_left = [], CALL_COUNT
        for number in range(int(NODE.call("eth_blockNumber"), 16), 0, -1):
            block = NODE.call("eth_getBlockByNumber", hex(number), False)
            calls_left -= len(block["transactions"])
            gas = int(block["gasUsed"], 16) if calls_left >= 0 else 0
            blocks.append((NODE.call("debug_getRawBlock", hex(number)), gas))
    return blocks[::-1]


def measure(programs: Path, blocks: list[tuple[str, int]], secret: Path) -> float:
    """Returns Mgas a second of `reth_newPayload`, by this client's clock."""
    seconds = 0.0
    with node(programs, "--authrpc.port", str(ENGINE_PORT), "--authrpc.jwtsecret", str(secret)):
        for rlp, gas in blocks:
            began = time.perf_counter()
            status = call_engine("reth_newPayload", rlp)
            seconds += time.perf_counter() - began if gas else 0
            if status["status"] != "VALID":
                raise RuntimeError(f"the node did not accept a block: {status}")
            heads = dict.fromkeys(["headBlockHash", "safeBlockHash", "finalizedBlockHash"], status["latestValidHash"])
            call_engine("reth_forkchoiceUpdated", heads)
    return sum(gas for _, gas in blocks) / seconds / 1e6


def main() -> None:
    """Prints the median of each workload, and their ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="folder that contains blockraft and blockraft-bench")
    parser.add_argument("repeats", type=int, nargs="?", default=3, help="number of repetitions")
    parser.add_argument("-o", "--output", choices=("text", "json"), default="text", help="output format")
    args = parser.parse_args()
    programs, repeats = args.folder, args.repeats
    rates: dict[str, list[float]] = {workload: [] for workload in WORKLOADS}
    with tempfile.TemporaryDirectory() as folder:
        secret = Path(folder, "secret")
        secret.write_text(SECRET.hex())
        blocks = {workload: make_blocks(programs, workload, Path(folder, workload)) for workload in WORKLOADS}
        for repetition in range(1, repeats + 1):
            for workload in WORKLOADS:
                rates[workload].append(measure(programs, blocks[workload], secret))
                print(f"repetition {repetition}, {workload}: {rates[workload][-1]:.0f} Mgas/s", file=sys.stderr)
    heavy, hot = (statistics.median(rates[workload]) for workload in WORKLOADS)
    if args.output == "json":
        print(json.dumps({"heavyMgasPerSecond": heavy, "hotMgasPerSecond": hot, "ratio": hot / heavy}))
    else:
        print(f"heavy {heavy:.0f} Mgas/s  hot {hot:.0f} Mgas/s  {hot / heavy:.2f}x")


if __name__ == "__main__":
    main()
