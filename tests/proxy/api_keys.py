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
import time
import urllib.error
import urllib.request
from pathlib import Path

BALANCERS = Path(__file__).resolve().parents[2] / "etc/balancers"
WALLET, INDEXER = "replace-with-the-wallet-key", "replace-with-the-indexer-key"
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def free_ports(count):
    """Returns the first of `count` consecutive free ports."""
    for first in range(19000 + os.getpid() % 50 * 10, 20000, count):
        try:
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        return first
    raise AssertionError("no free ports")


def call(method, *params):
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


def post(url, body, token=None):
    """Returns the status and the JSON of the response."""
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    try:
        with OPENER.open(urllib.request.Request(url, data, headers), timeout=40) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


def start_devnet(program, work, port):
    flags = ["--port", str(port), "--raft-port", str(port + 4), "--datadir", str(work / "chain")]
    devnet = subprocess.Popen([program, "devnet", "-o", "json", *flags], stdout=subprocess.PIPE, text=True)
    banner = ""
    for line in devnet.stdout:
        banner += line
        if line == "}\n":
            break
    return devnet, banner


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
    return subprocess.Popen([os.environ.get("NGINX_PROGRAM", "/usr/sbin/nginx"), "-e", "stderr", "-c", work / "nginx.conf", "-g", options])


def wait_for(nginx, port):
    deadline = time.monotonic() + 20
    while True:
        try:
            return socket.create_connection(("127.0.0.1", port)).close()
        except OSError:
            assert nginx.poll() is None and time.monotonic() < deadline, "nginx does not start"
            time.sleep(0.05)


def check(url, nodes):
    chain_id, trace = call("eth_chainId"), call("debug_traceCall", {"to": "0x" + "11" * 20}, "latest")
    wallet, indexer = f"{url}/{WALLET}", f"{url}/{INDEXER}"
    for path in ["", "/wrong-key", "/metrics", f"/{WALLET}/metrics"]:
        assert post(url + path, chain_id)[0] == 401, path
    assert post(wallet, chain_id)[1]["result"] == "0x539"
    assert post(url, chain_id, WALLET)[1]["result"] == "0x539"

    assert "result" in post(indexer, trace)[1]
    assert post(wallet, call("eth_sendRawTransaction", "0x"))[1]["error"]["code"] == -32000
    assert post(wallet, call("eth_call", {"to": "0x" + "11" * 20, "data": "0x" + "00" * 200_000}))[1]["result"] == "0x"
    for client, body in [(wallet, trace), (wallet, [chain_id, call("evm_mine")]), (indexer, call("eth_sendRawTransaction", "0x"))]:
        assert post(client, body)[0] == 403, body
    # The proxy and the member must not read two different methods from one call.
    for first, last in [('"method":"evm_snapshot"', '"method":"eth_chainId"'), ('"method":"eth_chainId"', '"Method":"evm_snapshot"')]:
        _, response = post(wallet, f'{{"jsonrpc":"2.0","id":1,{first},{last}}}'.encode())
        assert response.get("result", "0x539") == "0x539", response
    assert post(wallet, b"{")[0] == 400
    assert [post(wallet, [chain_id] * 11)[0], len(post(indexer, [chain_id] * 11)[1])] == [413, 11]

    assert any(post(wallet, b"{")[0] == 429 for _ in range(2000)), "the wallet is not limited"
    assert all(post(indexer, chain_id)[0] == 200 for _ in range(100)), "the indexer shares the wallet's limit"

    os.kill(nodes[0]["pid"], signal.SIGKILL)
    assert all(post(indexer, chain_id)[0] == 200 for _ in range(6)), "a lost member is noticed by clients"


def main():
    port, started = free_ports(7), []
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        try:
            devnet, banner = start_devnet(sys.argv[1], work, port)
            started.append(devnet)
            started.append(start_nginx(work, port))
            wait_for(started[-1], port + 3)
            check(f"http://127.0.0.1:{port + 3}", json.loads(banner)["nodes"])
            assert WALLET not in (work / "rpc.log").read_text()
        finally:
            for process in started:
                process.terminate()
                process.wait()
    print("proxy: keys, methods, rates and failover work")


main()
