"""A development node as a process of the test, with clients for HTTP and WebSocket."""

import json
import socket
import struct
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from support import (
    TIMEOUT_SECONDS,
    Json,
    Process,
    RpcClient,
    free_ports,
    release_port,
    until,
)

__all__ = ["Json", "Node", "Subscription", "until"]


class Node(RpcClient):
    """A running `anvil` or `blockraft anvil`, and the identifiers that it has returned so far."""

    def __init__(self, command: list[str]) -> None:
        super().__init__(free_ports(), keep_alive=True)
        self.process = Process([*command, "--silent", "--port", self.port])
        self.named: dict[str, list[Json]] = {"transaction": [], "snapshot": [], "filter": [], "raw": []}

    def wait_until_serving(self, seconds: float = TIMEOUT_SECONDS) -> None:
        """Waits for the first response."""
        self.process.wait_until_serving(self, seconds)

    def stop(self) -> None:
        """Ends the process."""
        self.close()
        self.process.stop()
        release_port(self.port)


class Subscription:
    """One subscription on a WebSocket of its own."""

    def __init__(self, node: Node, *params: Json) -> None:
        self.socket = socket.create_connection(("127.0.0.1", node.port), TIMEOUT_SECONDS)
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
