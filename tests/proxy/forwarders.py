#!/usr/bin/env python3
"""Restarts two forwarders in turn behind etc/balancers/haproxy.cfg, while clients read and pay. No request may fail.

Usage: forwarders.py BLOCKRAFT [ROUNDS]. Needs HAProxy.
"""

import socket
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from support import Process, RpcClient, free_ports, until

CONFIG = Path(__file__).resolve().parents[2] / "etc/balancers/haproxy.cfg"
QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}


def configure(work, front, ports):
    """Changes the file as docs/operate/forwarder.md says, and adds a socket for the servers' states."""
    text = "".join(line for line in CONFIG.read_text().splitlines(keepends=True) if "node3" not in line)
    for old, new in [(9545, front), (8545, ports[0]), (8546, ports[1])]:
        text = text.replace(f":{old}", f":{new}")
    (work / "haproxy.cfg").write_text(text.replace("\nglobal\n", f"\nglobal\n  stats socket {work}/stats\n"))
    return work / "haproxy.cfg"


def are_all_up(work):
    with socket.socket(socket.AF_UNIX) as stats:
        stats.connect(str(work / "stats"))
        stats.sendall(b"show stat\n")
        states = {line.split(",")[17] for line in stats.makefile() if ",node" in line}
    return states == {"UP"}


def repeat(stop, client, method, *params):
    """Repeats a call until `stop` is set, and returns the number of calls. A failure raises."""
    count = 0
    while not stop.wait(0.01):
        assert client.call(method, *params)
        count += 1
    return count


def main(binary, rounds="1"):
    first = free_ports(4)
    node, front, *ports = range(first, first + 4)
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory()))

        def serve(port, *arguments):
            process = stack.enter_context(Process([binary, *arguments, "--port", port], **QUIET))
            process.wait_until_serving(RpcClient(port))
            return process

        # A payment can then outlast the drain, and the two failed probes after which HAProxy cuts requests.
        serve(node, "dev", "--block-time", 3, "--datadir", work / "data")
        forwarders = {port: serve(port, "forward", f"127.0.0.1:{node}") for port in ports}
        stack.enter_context(Process(["haproxy", "-db", "-q", "-n", 200, "-f", configure(work, front, ports)], **QUIET))
        until("HAProxy has probed both", lambda: are_all_up(work))

        pool = stack.enter_context(ThreadPoolExecutor(4))
        stop = threading.Event()
        stack.callback(stop.set)
        clients = []
        for keep_alive, account in zip([False, True], RpcClient(front).call("eth_accounts"), strict=False):
            for call in [["eth_blockNumber"], ["eth_sendTransactionSync", {"from": account, "to": account}]]:
                clients.append(pool.submit(repeat, stop, RpcClient(front, keep_alive=keep_alive), *call))

        for port in ports * int(rounds):
            forwarders[port].stop()
            assert forwarders[port].returncode == 0
            forwarders[port] = serve(port, "forward", f"127.0.0.1:{node}")
            until("HAProxy uses both", lambda: are_all_up(work))

        stop.set()
        counts = [client.result() for client in clients]
        assert all(counts), counts
    print(f"ok: none of {sum(counts)} requests failed while the forwarders restarted")


if __name__ == "__main__":
    main(*sys.argv[1:])
