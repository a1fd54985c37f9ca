#!/usr/bin/env python3
"""Tests etc/balancers/haproxy.cfg and nginx.conf before members whose probes the test controls.

Usage: balancers.py. Needs HAProxy, OpenSSL and nginx; NGINX_PROGRAM names the latter if it is not where Debian puts it.
"""

import ctypes
import json
import os
import select
import signal
import socket
import ssl
import struct
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from support import Process, RpcClient, free_ports, until

BALANCERS = Path(__file__).resolve().parents[2] / "etc/balancers"
# Linux's socket options, which Python does not name.
SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
REASONS = {"ready": [], "draining": ["this node is stopping"], "unready": ["no leader"]}
CLIENTS = [f"127.0.0.{number}" for number in range(2, 42)]
# The headers of both sides of the handshake in RFC 6455.
UPGRADE = "Connection: Upgrade\r\nUpgrade: websocket\r\n"
UPGRADE += "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"


class Handler(BaseHTTPRequestHandler):
    """Answers probes by the member's state. Any other response names the member and the path; that of /held stays open."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        member = self.server
        member.sources.append((self.path, self.client_address[1]))
        self.close_connection = True
        if member.state == "hung":
            member.probe_count += 1
            self.rfile.read(1)
        elif self.path in ("/livez", "/readyz"):
            reasons = REASONS[member.state] if self.path == "/readyz" else []
            body = json.dumps({"ready": not reasons, "reasons": reasons}, separators=(",", ":"))
            head = f"{503 if reasons else 200} -\r\nContent-Length: {len(body)}\r\nConnection: close\r\n"
            self.wfile.write(f"HTTP/1.1 {head}\r\n{body}".encode())
            member.probe_count += 1
        else:
            head = f"101 -\r\n{UPGRADE}" if self.headers["Upgrade"] else "200 -\r\nContent-Length: 1\r\nConnection: close\r\n"
            member.forwarded_for = self.headers["X-Forwarded-For"]
            self.wfile.write(f"HTTP/1.1 {head}X-Served: {member.server_port} {self.path} \r\n\r\n".encode())
            if self.path == "/held":
                self.rfile.read(1)
            else:
                self.wfile.write(b"-")


class Member(ThreadingHTTPServer):
    """A stand-in for a member, in one of the states of REASONS or hung."""

    # With the default of 5, a burst of connections would time out, and be retried at another member.
    request_queue_size = 128

    def __init__(self, port, tls: ssl.SSLContext | None = None):
        super().__init__(("127.0.0.1", port), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.state, self.probe_count = "ready", 0
        self.forwarded_for: str | None = None
        # The path and the source port of each request and probe.
        self.sources: list[tuple[str, int]] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request, client_address):
        """HAProxy resets the connections of its probes."""

    def enter(self, state):
        """Changes the state, and waits until every backend has probed it more than twice."""
        self.state, self.probe_count = state, 0
        until(f"probes of a member that is {state}", lambda: self.probe_count >= 20)


def configure(name, port):
    text = (BALANCERS / name).read_text()
    for offset, old in enumerate([8545, 8546, 8547, 9545, 8405, 8406]):
        text = text.replace(f":{old}", f":{port + offset}")
    return text


def open_request(port, headers, path="/held", source="127.0.0.1"):
    """Returns the connection of a running request, and the port and path at which it is served."""
    client = socket.create_connection(("127.0.0.1", port + 3), timeout=10, source_address=(source, 0))
    return send_request(client, headers, path)


def send_request(client: socket.socket, headers: str, path: str) -> tuple[socket.socket, int, str]:
    client.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode())
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        byte = client.recv(1)
        assert byte, head
        head += byte
    assert b"x-served" in head.lower(), head
    member, served_path = head.decode().lower().split("x-served: ")[1].split()[:2]
    return client, int(member), served_path


def assignments(port: int, clients: list[str] = CLIENTS) -> dict[str, int]:
    """Returns the port of each client's member, which must serve all of its requests and WebSockets."""
    found = {}
    for source in clients:
        served = {open_request(port, headers, "/", source)[1] for headers in ["", UPGRADE]}
        assert len(served) == 1, f"{source} is served by {served}"
        found[source] = served.pop()
    return found


def check_failover(before: dict[str, int], after: dict[str, int], failed: int) -> None:
    """Checks that all members had clients, and that exactly those of the failed one have moved."""
    assert len(set(before.values())) == 3, before
    assert all((after[source] != member) == (member == failed) for source, member in before.items()), (before, after)


def check_lost_packet(members: list[Member], port: int) -> None:
    """Checks that a client stays at its member if the first packet of the balancer's connection is lost."""
    served = open_request(port, "", "/")[1]
    listener = members[served - port].socket
    # One instruction of BPF, `ret #0`, drops every packet.
    program = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    listener.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))
    # The outage is too short for two failed probes.
    started_at = time.monotonic()
    threading.Timer(0.3, listener.setsockopt, (socket.SOL_SOCKET, SO_DETACH_FILTER, 0)).start()
    assert open_request(port, "", "/")[1] == served, "a lost packet has moved a client"
    assert time.monotonic() - started_at >= 0.3, "no packet was lost"


def check_haproxy(members, port):
    members[0].enter("ready")
    assert members[open_request(port, "", "/", CLIENTS[0])[1] - port].forwarded_for == CLIENTS[0]
    for subnet, state, expected_cuts in [(1, "draining", [False, False]), (2, "unready", [False, True]), (3, "hung", [True, True])]:
        clients = [source.replace("127.0.0", f"127.0.{subnet}") for source in CLIENTS]
        before = assignments(port, clients)
        source = next(source for source in clients if before[source] == port)
        held = [open_request(port, headers, source=source)[0] for headers in ["", UPGRADE]]
        members[0].enter(state)
        assert [bool(select.select([client], [], [], 0)[0]) for client in held] == expected_cuts, state
        after = assignments(port, clients)
        check_failover(before, after, port)
        members[0].enter("ready")
        assert assignments(port, clients) == after, f"clients return to a member that was {state}"

    # Without a majority, the live members still serve their clients.
    members[0].state = members[1].state = "unready"
    members[2].enter("unready")
    assert assignments(port, clients) == after
    members[1].enter("hung")
    assert set(assignments(port, clients).values()) == {port, port + 2}


def read_metrics(port: int) -> dict[str, str]:
    lines = RpcClient(port + 4).request("/metrics")[1].splitlines()
    return dict(line.rsplit(" ", 1) for line in lines if line.startswith("haproxy_"))


def check_reloads(proxy: Process, members: list[Member], port: int) -> None:
    """Checks that clients that have left a member stay away from it, also if they send requests during a reload."""
    members[0].enter("unready")
    before = assignments(port)
    members[0].enter("ready")

    def is_older_than(seconds: int) -> bool:
        return float(read_metrics(port)["haproxy_process_uptime_seconds"]) > seconds

    def stay(clients: list[str]) -> None:
        while not stop.is_set():
            assert assignments(port, clients).items() <= before.items(), "a reload has moved a client"

    # The first process waits 10 s for the table of a predecessor, and hands over none before.
    until("the end of HAProxy's start", lambda: is_older_than(11), interval=0.2)
    slow = {source: socket.create_connection(("127.0.0.1", port + 3), timeout=10, source_address=(source, 0)) for source in CLIENTS}
    stop = threading.Event()
    with ThreadPoolExecutor(10) as pool:
        runs = [pool.submit(stay, CLIENTS[offset::10]) for offset in range(10)]
        try:
            for _ in range(3):
                old = read_metrics(port)["haproxy_process_start_time_seconds"]
                proxy.send_signal(signal.SIGUSR2)
                until("a new process", lambda old=old: read_metrics(port)["haproxy_process_start_time_seconds"] != old and is_older_than(3))
        finally:
            stop.set()
    for run in runs:
        run.result()
    assert assignments(port) == before
    assert {source: send_request(client, "", "/")[1] for source, client in slow.items()} == before, "the first process has lost its table"


def make_certificate(certificate: Path, key: Path) -> None:
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=rpc.example.org"
    request += " -addext subjectAltName=DNS:rpc.example.org -addext basicConstraints=CA:false"
    subprocess.run([*request.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)


def check_https(work: Path) -> None:
    """Changes the file as its first lines say. Every backend must then probe over HTTPS, and the alerts' series must exist."""
    key, certificate = work / "key.pem", work / "cert.pem"
    make_certificate(certificate, key)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)

    port = free_ports(6)
    members = [Member(port + offset, tls) for offset in range(3)]
    options = f"  default-server ssl verify required ca-file {certificate} verifyhost rpc.example.org "
    options += "sni str(rpc.example.org) check-sni rpc.example.org "
    with start_haproxy(work, configure("haproxy.cfg", port).replace("  default-server ", options)):
        members[0].enter("unready")
        assert set(assignments(port).values()) == {port + 1, port + 2}
        metrics = read_metrics(port)
        for backend, count in [("members", "2"), ("websockets", "2"), ("last_ones", "3"), ("readiness", "2")]:
            assert metrics[f'haproxy_backend_active_servers{{proxy="{backend}"}}'] == count, backend
        assert metrics['haproxy_server_status{proxy="readiness",server="node1",state="DOWN"}'] == "1"


def start_haproxy(work: Path, config: str) -> Process:
    (work / "haproxy.cfg").write_text(config)
    return Process(["haproxy", "-W", "-db", "-q", "-n", "200", "-f", work / "haproxy.cfg"], stdout=subprocess.DEVNULL)


def main():
    port = free_ports(6)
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
            check_lost_packet(members, port)
            before = assignments(port)
            members[0].shutdown()
            members[0].server_close()
            check_failover(before, assignments(port), port)
            members[0] = Member(port)

        shipped = configure("haproxy.cfg", port)
        with start_haproxy(work, shipped):
            members[0].enter("ready")
            check_lost_packet(members, port)

        with start_haproxy(work, shipped.replace("inter 500ms", "inter 100ms")) as proxy:
            check_reloads(proxy, members, port)
            check_haproxy(members, port)
        check_https(work)
    print("ok: the balancers keep paths and clients, and cut only what a member cannot finish")


if __name__ == "__main__":
    main()
