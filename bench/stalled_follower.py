#!/usr/bin/env python3
"""Measures the memory of a follower whose state disk hangs while the cluster commits 1 GB of entries.

Usage: stalled_follower.py BLOCKRAFT
The environment variable MEGABYTES sets the total size of the entries. Needs Linux and a C compiler.
Fails if the follower grows by more than 128 MiB after it has stopped applying entries, or does not catch up afterwards.
"""

import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
from support import Process, RpcClient, free_ports, until

MEGABYTES = int(os.environ.get("MEGABYTES", "1000"))
GROWTH_MIB_MAX = 128
# An entry has two hexadecimal digits for each byte of code.
ENTRY_BYTES = 400_000
# Raft stops taking appends about 2,000 entries after applying has paused. The leader then repeats them for this long.
RESEND_SECONDS = 20
ACCOUNT = "0x" + "3c" * 20


def memory_mib(pid: int) -> int:
    """Returns the anonymous resident memory of a process."""
    return int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


def height(client: RpcClient) -> int:
    """Returns the number of a member's head."""
    return int(client.call("eth_blockNumber"), 16)


def measure(leader: RpcClient, follower: RpcClient, pid: int, switch: Path) -> int:
    """Stalls the follower until the entries are committed, and returns its largest growth in MiB."""
    switch.touch()
    # Applying pauses when 256 blocks are not on disk.
    for balance in range(1, 7):
        leader.call("anvil_setBalance", ACCOUNT, hex(balance))
        leader.call("anvil_mine", hex(60))
    time.sleep(2)
    if height(follower) == height(leader):
        sys.exit("cannot measure: the follower kept applying entries, although its state disk should hang")

    before = peak = memory_mib(pid)
    for number in range(MEGABYTES * 10**6 // ENTRY_BYTES):
        leader.call("anvil_setCode", ACCOUNT, "0x" + f"{number % 2:02x}" * (ENTRY_BYTES // 2))
        peak = max(peak, memory_mib(pid))
        if number % 250 == 0:
            print(f"{number * ENTRY_BYTES // 10**6} MB of entries: {peak - before} MiB", flush=True)
    for _ in range(10 * RESEND_SECONDS):
        time.sleep(0.1)
        peak = max(peak, memory_mib(pid))

    switch.unlink()
    leader.call("anvil_mine", "0x1")
    until("the follower has caught up", lambda: height(follower) == height(leader), seconds=300)
    return peak - before


def main(program: Path) -> None:
    """Runs the measurement on a devnet of three members."""
    with tempfile.TemporaryDirectory() as folder:
        library = Path(folder, "hanging-state-disk.so")
        source = Path(__file__).resolve().parent / "assets/hanging-state-disk.c"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
        port = free_ports(6)
        flags = ["--block-time", "0", "--port", port, "--raft-port", port + 3, "--datadir", Path(folder, "net")]
        environment = os.environ | {"LD_PRELOAD": str(library), "BLOCKRAFT_RAFT_ELECTION_MS": "3000"}
        with Process([program, "devnet", "-o", "json", *flags], stdout=subprocess.PIPE, env=environment) as devnet:
            banner = devnet.read_banner()
            leader, _, follower = sorted(banner["nodes"], key=lambda node: node["id"] != banner["leader"])
            clients = [RpcClient(int(node["rpc"].rsplit(":", 1)[1])) for node in (leader, follower)]
            switch = next(Path(follower["datadir"]).rglob("state-00")).with_name("hang")
            try:
                growth = measure(clients[0], clients[1], follower["pid"], switch)
            finally:
                switch.unlink(missing_ok=True)
    print(f"behind {MEGABYTES} MB of entries, the follower grew by {growth} MiB")
    if growth > GROWTH_MIB_MAX:
        sys.exit(f"failed: the follower's memory grew by more than the limit of {GROWTH_MIB_MAX} MiB")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
