"""Shared code of the Python tests and benchmarks: reserved ports, polling, a process guard and an RPC client.

`crates/test-support` is its counterpart for Rust tests. It needs only the standard library.
"""

import fcntl
import json
import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from functools import cache
from http.client import HTTPConnection
from signal import SIGTERM
from typing import Any, TypeVar

Json = Any
Headers = Mapping[str, str] | None
T = TypeVar("T")

TIMEOUT_SECONDS = 60
# The range and the lock file are those of crates/test-support/src/ports.rs.
PORTS = range(10_000, 18_000)
_reserved: set[int] = set()
_reserved_lock = threading.Lock()


@cache
def _lock_file() -> int:
    return os.open(f"/tmp/blockraft-test-ports-{os.getuid()}.lock", os.O_CREAT | os.O_WRONLY, 0o600)


def free_ports(count: int = 1) -> int:
    """Reserves consecutive ports until this process exits or releases them, and returns the first."""
    with _reserved_lock:
        for first in range(PORTS.start, PORTS.stop - count + 1):
            ports = range(first, first + count)
            if not _reserved.isdisjoint(ports):
                continue
            with suppress(BlockingIOError, PermissionError):
                fcntl.lockf(_lock_file(), fcntl.LOCK_EX | fcntl.LOCK_NB, count, first)
                if all(map(_is_free, ports)):
                    _reserved.update(ports)
                    return first
    raise RuntimeError(f"no {count} consecutive ports are free in {PORTS}")


def release_port(port: int) -> None:
    """Ends a reservation, for scripts that start more nodes than there are ports."""
    with _reserved_lock:
        fcntl.lockf(_lock_file(), fcntl.LOCK_UN, 1, port)
        _reserved.remove(port)


def _is_free(port: int) -> bool:
    with socket.socket() as probe, suppress(OSError):
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("127.0.0.1", port))
        return True
    return False


def until(what: str, probe: Callable[[], T | None], seconds: float = TIMEOUT_SECONDS, interval: float = 0.02) -> T:
    """Returns the first true result of `probe`. An `OSError`, such as a refused connection, counts as a false one."""
    deadline, failure = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if result := probe():
                return result
        except OSError as error:
            failure = error
        time.sleep(interval)
    raise TimeoutError(f"timed out waiting for {what}") from failure


def is_left_to_full_run(part: str) -> bool:
    """Returns whether a test must leave out `part`, and reports that. With BLOCKRAFT_TESTS=full, nothing is left out."""
    if os.environ.get("BLOCKRAFT_TESTS") == "full":
        return False
    line = f"LEFT TO BLOCKRAFT_TESTS=full: {part}"
    print(line, flush=True)
    with open(os.environ.get("BLOCKRAFT_SKIP_LOG", os.devnull), "a") as log:
        print(line, file=log)
    return True


def rpc_request(method: str, *params: Json) -> Json:
    """Returns a JSON-RPC request object."""
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


def _outcome(response: Json) -> Json:
    return {key: response[key] for key in ("result", "error") if key in response}


class RpcError(RuntimeError):
    """A JSON-RPC error. The arguments are the error object and the method."""


class RpcClient:
    """A client of a port on the loopback interface. With `keep_alive` it reuses one connection, and is not thread-safe."""

    def __init__(self, port: int, *, keep_alive: bool = False) -> None:
        self.port = port
        self.url = f"http://127.0.0.1:{port}"
        self.ws = f"ws://127.0.0.1:{port}"
        # The path of JSON-RPC requests, which may hold a key.
        self.path = "/"
        self._connection = self._connect() if keep_alive else None

    def _connect(self) -> HTTPConnection:
        return HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_SECONDS)

    def close(self) -> None:
        """Closes the reused connection. The next request opens another."""
        if self._connection:
            self._connection.close()

    def request(self, path: str, body: bytes | None = None, headers: Headers = None) -> tuple[int, str]:
        """Sends a POST request, or a GET request if there is no body. Returns the status and the body of the response."""

        def exchange(connection: HTTPConnection) -> tuple[int, str]:
            connection.request("GET" if body is None else "POST", path, body, {"content-type": "application/json", **(headers or {})})
            response = connection.getresponse()
            return response.status, response.read().decode()

        if not self._connection:
            with closing(self._connect()) as connection:
                return exchange(connection)
        try:
            return exchange(self._connection)
        except OSError:
            self.close()
            raise

    def post(self, body: Json, headers: Headers = None) -> Json:
        """Posts a request or a batch, and returns the response. Raises `OSError` unless the HTTP status is 200."""
        status, text = self.request(self.path, json.dumps(body).encode(), headers)
        if status != 200:
            raise OSError(f"HTTP status {status} from {self.url}: {text}")
        return json.loads(text)

    def outcome(self, method: str, params: Json) -> Json:
        """Returns `{"result": ..}` or `{"error": ..}`."""
        return _outcome(self.post(rpc_request(method) | {"params": params}))

    def batch_outcomes(self, calls: Sequence[tuple[str, list[Json]]]) -> list[Json]:
        """Sends calls as one batch, and returns their outcomes in order."""
        batch = [rpc_request(method, *params) | {"id": index} for index, (method, params) in enumerate(calls)]
        return [_outcome(response) for response in sorted(self.post(batch), key=lambda response: response["id"])]

    def call(self, method: str, *params: Json, headers: Headers = None) -> Json:
        """Returns the result of a call, or raises `RpcError`."""
        response = self.post(rpc_request(method, *params), headers)
        if "error" in response:
            raise RpcError(response["error"], method)
        return response["result"]


class Process(subprocess.Popen[str]):
    """A child process that is stopped at the end of its `with` block. The options are those of `Popen`."""

    def __init__(self, command: Iterable[object], **options: Any) -> None:
        super().__init__([str(word) for word in command], stdin=subprocess.DEVNULL, text=True, **options)

    def __exit__(self, *_exception: object) -> None:
        self.stop()

    def stop(self, signal: int = SIGTERM) -> None:
        """Sends a signal and waits for the exit. If that takes too long, kills the process and raises `TimeoutExpired`."""
        self.send_signal(signal)
        try:
            self.communicate(timeout=TIMEOUT_SECONDS)
        finally:
            self.kill()
            self.wait()

    def read_banner(self) -> Json:
        """Reads the document that `-o json` prints to the piped standard output once the node is ready."""
        text = ""
        for line in self.stdout or []:
            text += line
            if line == "}\n":
                return json.loads(text)
        raise RuntimeError(f"{self.args!r} exited without a banner")

    def wait_until_serving(self, client: RpcClient, seconds: float = TIMEOUT_SECONDS) -> None:
        """Waits for the first JSON-RPC response, and fails at once if the process exits."""

        def probe() -> Json:
            if self.poll() is not None:
                raise RuntimeError(f"{self.args!r} exited with status {self.returncode}")
            return client.outcome("eth_chainId", [])

        # Benchmarks measure start times with this, so the interval is short.
        until(f"a response from {client.url}", probe, seconds, interval=0.002)
