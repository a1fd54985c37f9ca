"""A development node as a process of the test, with clients for HTTP and WebSocket."""

import http.client
import json
import os
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import cycle, islice
from typing import Any

Json = Any
PATIENCE_SECONDS = 30
PORTS = islice(cycle(range(10_000, 14_000)), os.getpid() % 4 * 1_000, None)


def wait_for(condition: Callable[[], bool], what: str, seconds: float = PATIENCE_SECONDS) -> None:
    """Polls until the condition holds."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.002)


def free_port() -> int:
    """Returns a port below those that the system hands out, so that no socket gets it before the node listens."""
    while True:
        port = next(PORTS)
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def outcome(response: Json) -> Json:
    """Returns a response without its envelope."""
    return {key: response[key] for key in ("result", "error") if key in response}


class Node:
    """A running `anvil` or `blockraft anvil`, and what its responses have named so far."""

    def __init__(self, command: list[str]) -> None:
        self.port: int = free_port()
        self.process = subprocess.Popen([*command, "--silent", "--port", str(self.port)])
        self.http = http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_SECONDS)
        self.named: dict[str, list[Json]] = {"transaction": [], "snapshot": [], "filter": [], "raw": []}

    def is_up(self) -> bool:
        """Returns whether the node responds."""
        if self.process.poll() is not None:
            raise RuntimeError(f"{self.process.args!r} has ended")
        try:
            self.ask("eth_chainId", [])
        except OSError:
            self.http.close()
            return False
        return True

    def ask(self, method: str, params: list[Json]) -> Json:
        """Returns `{"result": ..}` or `{"error": ..}`."""
        return outcome(self._post({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}))

    def ask_batch(self, calls: Sequence[tuple[str, list[Json]]]) -> list[Json]:
        """Returns the outcomes of calls that are sent as one batch."""
        batch = [{"jsonrpc": "2.0", "id": index, "method": call[0], "params": call[1]} for index, call in enumerate(calls)]
        return [outcome(response) for response in sorted(self._post(batch), key=lambda response: response["id"])]

    def _post(self, request: Json) -> Json:
        self.http.request("POST", "/", json.dumps(request).encode(), {"Content-Type": "application/json"})
        return json.loads(self.http.getresponse().read())

    def result(self, method: str, *params: Json) -> Json:
        """Returns the result of a call that must succeed."""
        response = self.ask(method, list(params))
        if "error" in response:
            raise RuntimeError(f"{method}: {response['error']}")
        return response["result"]

    def stop(self) -> None:
        """Ends the process."""
        self.http.close()
        self.process.terminate()
        self.process.wait(PATIENCE_SECONDS)


class Subscription:
    """One subscription on a WebSocket of its own."""

    def __init__(self, node: Node, *params: Json) -> None:
        self.socket = socket.create_connection(("127.0.0.1", node.port), PATIENCE_SECONDS)
        self.input = self.socket.makefile("rb")
        self.socket.sendall(
            b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
        )
        while self.input.readline().strip():
            pass
        request = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "eth_subscribe", "params": params}).encode()
        self.socket.sendall(struct.pack("!BB4x", 0x81, 0x80 | len(request)) + request)
        self._message()

    def _message(self) -> Json:
        kind, length = self.input.read(2)
        if length >= 126:
            length = int.from_bytes(self.input.read(2 if length == 126 else 8), "big")
        payload = self.input.read(length)
        return json.loads(payload) if kind & 0x0F == 1 else self._message()

    def take(self, count: int) -> list[Json]:
        """Waits for so many notifications, and closes the connection."""
        with self.socket, self.input:
            return [self._message()["params"]["result"] for _ in range(count)]
