#!/usr/bin/env python3
"""Tests etc/balancers/api-keys.conf before a devnet.

Usage: api_keys.py BLOCKRAFT. Needs nginx with njs; NGINX_PROGRAM and NGINX_MODULES name them if they are not where Debian puts them.
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from support import Process, RpcClient, free_ports, rpc_request, until

BALANCERS = Path(__file__).resolve().parents[2] / "etc/balancers"
WALLET, INDEXER = "replace-with-the-wallet-key", "replace-with-the-indexer-key"


def start_devnet(program, work, port):
    flags = ["--port", str(port), "--raft-port", str(port + 4), "--datadir", str(work / "chain")]
    return Process([program, "devnet", "-o", "json", *flags], stdout=subprocess.PIPE)


def start_nginx(work, port):
    """Runs the configuration as it is, but for its ports and paths."""
    text = (BALANCERS / "api-keys.conf").read_text()
    temporary = "".join(f"{kind}_temp_path {work};" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    modules = "/usr/lib/nginx/modules"
    changes = {modules: os.environ.get("NGINX_MODULES", modules), "/var/log/nginx": str(work), "\nhttp {": "\nhttp {" + temporary}
    changes |= {f":{old}": f":{port + offset}" for offset, old in enumerate([8545, 8546, 8547, 9545])}
    for old, new in changes.items():
        assert old in text, old
        text = text.replace(old, new)
    (work / "nginx.conf").write_text(text)
    shutil.copy(BALANCERS / "api-keys.mjs", work)
    options = f"daemon off; pid {work}/nginx.pid; error_log stderr crit;"
    return Process([os.environ.get("NGINX_PROGRAM", "/usr/sbin/nginx"), "-e", "stderr", "-c", work / "nginx.conf", "-g", options])


def refuses_connections(url):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(url.rsplit(":", 1)[1]))) != 0


def check(proxy, nodes, log):
    def post(path, body, token=None):
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        status, text = proxy.request(path, data, token and {"Authorization": f"Bearer {token}"})
        return status, json.loads(text)

    chain_id, trace = rpc_request("eth_chainId"), rpc_request("debug_traceCall", {"to": "0x" + "11" * 20}, "latest")
    wallet, indexer = f"/{WALLET}", f"/{INDEXER}"
    for path in ["/", "/wrong-key", "/metrics", f"/{WALLET}/metrics"]:
        assert post(path, chain_id)[0] == 401, path
    assert post(wallet, chain_id)[1]["result"] == "0x539"
    assert post("/", chain_id, WALLET)[1]["result"] == "0x539"

    assert "result" in post(indexer, trace)[1]
    assert post(wallet, rpc_request("eth_sendRawTransaction", "0x"))[1]["error"]["code"] == -32000
    assert post(wallet, rpc_request("eth_call", {"to": "0x" + "11" * 20, "data": "0x" + "00" * 200_000}))[1]["result"] == "0x"
    for client, body in [(wallet, trace), (wallet, [chain_id, rpc_request("evm_mine")]), (indexer, rpc_request("eth_sendRawTransaction", "0x"))]:
        assert post(client, body)[0] == 403, body
    # The proxy and the member must not read two different methods from one call.
    for first, last in [('"method":"evm_snapshot"', '"method":"eth_chainId"'), ('"method":"eth_chainId"', '"Method":"evm_snapshot"')]:
        _, response = post(wallet, f'{{"jsonrpc":"2.0","id":1,{first},{last}}}'.encode())
        assert response.get("result", "0x539") == "0x539", response
    assert post(wallet, b"{")[0] == 400
    assert [post(wallet, [chain_id] * 11)[0], len(post(indexer, [chain_id] * 11)[1])] == [413, 11]

    assert any(post(wallet, b"{")[0] == 429 for _ in range(2000)), "the wallet is not limited"
    assert all(post(indexer, chain_id)[0] == 200 for _ in range(100)), "the indexer shares the wallet's limit"

    served = {line.split()[-1] for line in log.read_text().splitlines() if " indexer 200 " in line}
    assert len(served) == 1, f"one client is served by {served}"
    member = next(node for node in nodes if node["rpc"].removeprefix("http://") in served)
    os.kill(member["pid"], signal.SIGKILL)
    # nginx does not resend a request that has reached the dying member.
    until("the member to exit", lambda: refuses_connections(member["rpc"]))
    assert all(post(indexer, chain_id)[0] == 200 for _ in range(6)), "a lost member is noticed by clients"


def main():
    port = free_ports(7)
    with tempfile.TemporaryDirectory() as folder:
        work, proxy = Path(folder), RpcClient(port + 3)
        with start_devnet(sys.argv[1], work, port) as devnet, start_nginx(work, port):
            nodes = devnet.read_banner()["nodes"]
            until("nginx to start", lambda: proxy.request("/"))
            check(proxy, nodes, work / "rpc.log")
            assert WALLET not in (work / "rpc.log").read_text()
    print("proxy: keys, methods, rates and failover work")


main()
