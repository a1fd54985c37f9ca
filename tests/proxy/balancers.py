#!/usr/bin/env python3
"""Tests etc/balancers/haproxy.cfg and nginx.conf before members whose probes the test controls.

Usage: balancers.py. Needs HAProxy and nginx; NGINX_PROGRAM names the latter if it is not where Debian puts it.
"""

import json
import os
import select
import socket
import subprocess
import sys
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from support import Process, RpcClient, free_ports, until

BALANCERS = Path(__file__).resolve().parents[2] / "etc/balancers"
REASONS = {"ready": [], "draining": ["this node is stopping"], "unready": ["no leader"]}
# The headers of both sides of the handshake in RFC 6455.
UPGRADE = "Connection: Upgrade\r\nUpgrade: websocket\r\n"
UPGRADE += "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"


class Handler(BaseHTTPRequestHandler):
    """Answers probes by the member's state. Any other response names the member and the path, and stays open."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        member = self.server
        self.close_connection = True
        if member.state == "hung":
            member.probe_count += 1
            self.rfile.read(1)
        elif self.path in ("/livez", "/readyz"):
            reasons = REASONS[member.state] if self.path == "/readyz" else []
            body = json.dumps({"ready": not reasons, "reasons": reasons}, separators=(",", ":"))
            self.wfile.write(f"HTTP/1.1 {503 if reasons else 200} -\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
            member.probe_count += 1
        else:
            head = f"101 -\r\n{UPGRADE}" if self.headers["Upgrade"] else "200 -\r\nContent-Length: 1\r\n"
            self.wfile.write(f"HTTP/1.1 {head}X-Served: {member.server_port} {self.path} \r\n\r\n".encode())
            self.rfile.read(1)


class Member(ThreadingHTTPServer):
    """A stand-in for a member, in one of the states of REASONS or hung."""

    def __init__(self, port):
        super().__init__(("127.0.0.1", port), Handler)
        self.state, self.probe_count = "ready", 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request, client_address):
        """HAProxy resets the connections of its probes."""

    def enter(self, state):
        """Changes the state, and waits until every backend has probed it more than twice."""
        self.state, self.probe_count = state, 0
        until(f"probes of a member that is {state}", lambda: self.probe_count >= 16)


def configure(name, port):
    text = (BALANCERS / name).read_text()
    for offset, old in enumerate([8545, 8546, 8547, 9545]):
        text = text.replace(f":{old}", f":{port + offset}")
    return text


def open_request(port, headers, path="/held"):
    """Returns the connection of a running request, and the port and path at which it is served."""
    client = socket.create_connection(("127.0.0.1", port + 3), timeout=10)
    client.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode())
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        byte = client.recv(1)
        assert byte, head
        head += byte
    assert b"x-served" in head.lower(), head
    member, served_path = head.decode().lower().split("x-served: ")[1].split()[:2]
    return client, int(member), served_path


def check_haproxy(members, port):
    for state, expected_cuts in [("draining", [False, False]), ("unready", [False, True]), ("hung", [True, True])]:
        members[0].enter("ready")
        requests = [open_request(port, headers) for headers in ["", UPGRADE] for _ in members]
        held = [client for client, member, _ in requests if member == port]
        members[0].enter(state)
        assert [bool(select.select([client], [], [], 0)[0]) for client in held] == expected_cuts, state
        assert all(open_request(port, headers)[1] != port for headers in ["", UPGRADE] for _ in members), state

    # Without a majority, the live members still serve.
    members[1].state = "unready"
    members[2].enter("unready")
    assert {open_request(port, "")[1] for _ in range(4)} == {port + 1, port + 2}


def main():
    port = free_ports(4)
    members = [Member(port + offset) for offset in range(3)]
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        temporary = "".join(f"{kind}_temp_path {work};" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
        (work / "nginx.conf").write_text(configure("nginx.conf", port).replace("\nhttp {", "\nhttp { access_log off;" + temporary))
        options = f"daemon off; pid {work}/nginx.pid; error_log stderr crit;"
        with Process([os.environ.get("NGINX_PROGRAM", "/usr/sbin/nginx"), "-e", "stderr", "-c", work / "nginx.conf", "-g", options]):
            until("nginx serves", lambda: RpcClient(port + 3).request("/livez"))
            for path in ["/", "/a-key", "/a%20key?query=1"]:
                assert open_request(port, UPGRADE, path)[2] == path

        (work / "haproxy.cfg").write_text(configure("haproxy.cfg", port).replace("inter 500ms", "inter 100ms"))
        with Process(["haproxy", "-db", "-q", "-n", "200", "-f", work / "haproxy.cfg"], stdout=subprocess.DEVNULL):
            check_haproxy(members, port)
    print("ok: the balancers keep paths, and cut only what a member cannot finish")


if __name__ == "__main__":
    main()
