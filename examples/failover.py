"""Kills the leader of a cluster and measures what a client of the cluster address notices.

    python failover.py PATH-TO-BLOCKRAFT [FIRST-PORT]

Starts three members on this machine, sends a transaction in the moment in which the leader dies, and starts that member again.
"""

import json
import os
import signal
import subprocess
import sys
import time
import urllib.request

PROGRAM = sys.argv[1]
PORT = sys.argv[2] if len(sys.argv) > 2 else "8545"
# 12,345 wei from the first development account, nonce 0, chain 1337.
SIGNED = (
    "0xf8688085174876e8008252089400000000000000000000000000000000000c0ffe82303980820a96a0edeee3be512ed4b65804753a760eea5599f83d5"
    "88c468573cdcfbaf16a8ddec9a02349a97bdf90de1817ea167fa411f4d1962cd895579d18a5dd1b70de2762fe1b"
)


def call(node, method, *params):
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()
    request = urllib.request.Request(node["rpc"], body, {"content-type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=15) as answer:
        answer = json.load(answer)
    if "error" in answer:
        raise RuntimeError(answer["error"])
    return answer["result"]


def wait_for(what, condition, seconds=30):
    until = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > until:
            sys.exit(f"{what}: not within {seconds} s")
        time.sleep(0.01)


devnet = subprocess.Popen([PROGRAM, "devnet", "--port", PORT, "-o", "json"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
again = None
try:
    text = b""
    for line in devnet.stdout:
        text += line
        if line == b"}\n":
            break
    cluster = json.loads(text)
    leader = next(node for node in cluster["nodes"] if node["id"] == cluster["leader"])

    os.kill(leader["pid"], signal.SIGKILL)
    killed = time.monotonic()
    print(f"node {leader['id']} led and is killed; the transaction goes to {cluster['rpc']}")
    transaction = call(cluster, "eth_sendRawTransaction", SIGNED)
    print(f"accepted after {1000 * (time.monotonic() - killed):.0f} ms")
    wait_for("a receipt", lambda: call(cluster, "eth_getTransactionReceipt", transaction))
    print(f"in a block after {1000 * (time.monotonic() - killed):.0f} ms")

    again = subprocess.Popen([PROGRAM, "node", "--config", f"{leader['datadir']}/node.toml"], stderr=subprocess.DEVNULL)
    started = time.monotonic()
    ready = [PROGRAM, "status", "--ready", "--rpc", leader["rpc"]]
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    wait_for("the killed member", lambda: subprocess.run(ready, **quiet).returncode == 0)
    assert call(leader, "eth_getTransactionReceipt", transaction)["status"] == "0x1"
    print(f"node {leader['id']} is back and has everything {1000 * (time.monotonic() - started):.0f} ms after its start")
finally:
    for process in (again, devnet):
        if process:
            process.send_signal(signal.SIGINT)
            process.wait()
