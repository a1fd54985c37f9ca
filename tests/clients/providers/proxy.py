"""A JSON-RPC proxy that misbehaves as hosted providers do, and counts what it serves."""

import json
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from typing import Any

Json = Any
ACCOUNT_METHODS = ("eth_getAccountInfo", "eth_getBalance", "eth_getCode", "eth_getTransactionCount")
STATE_METHODS = (*ACCOUNT_METHODS, "eth_getStorageAt")
TRANSIENT_ERRORS = [
    (429, "too many compute units per second"),
    (-32005, "limit exceeded"),
    (-32012, "credits limited to 6000/sec"),
    (-32007, "100/second request limit reached"),
    (-32055, "cannot fulfill request"),
]
# Random faults stop after this many in a row, so that no seed exhausts a client's retries by chance.
FAULT_RUN_MAX = 3


def error(call: Json, code: int, message: str) -> Json:
    """Returns the error response to a call."""
    return {"jsonrpc": "2.0", "id": call.get("id"), "error": {"code": code, "message": message}}


@dataclass
class Faults:
    """The ways in which a provider misbehaves. The default is a healthy one."""

    batch_len_max: int = 1_000
    batch_refusal: str = "whole"
    refusal_status: int = 200
    calls_per_second: int = 0
    limits_each_call: bool = False
    error_rate: float = 0
    lag_rate: float = 0
    drop_rate: float = 0
    missing_methods: tuple[str, ...] = ()
    missing_status: int = 200
    reorders: bool = False

    @staticmethod
    def draw(random: Random) -> "Faults":
        """Returns a random provider."""
        return Faults(
            batch_len_max=random.choice([0, 1, 3, 10, 25, 50, 1_000]),
            batch_refusal=random.choice(["whole", "each", "excess", "truncated", "text"]),
            refusal_status=random.choice([200, 200, 400, 403, 413, 429, 500]),
            calls_per_second=random.choice([0, 0, 100, 400]),
            limits_each_call=random.random() < 0.5,
            error_rate=random.choice([0, 0.02, 0.15]),
            lag_rate=random.choice([0, 0, 0.1]),
            drop_rate=random.choice([0, 0, 0, 0.02]),
            missing_methods=tuple(name for name in ("eth_getAccountInfo", "eth_config") if random.random() < 0.5),
            missing_status=random.choice([200, 400, 403, 500]),
            reorders=random.random() < 0.5,
        )


@dataclass
class Usage:
    """The load that a client has put on the provider."""

    requests: int
    served_calls: int
    # The accounts and slots that were served. anvil fetches them one after the other.
    keys: set[str]


class Server(ThreadingHTTPServer):
    """A server with room for a client's concurrent connections."""

    request_queue_size = 512

    def handle_error(self, *_: Any) -> None:
        """Ignores clients that hang up."""


class Proxy:
    """Serves the calls of `backend` with faults."""

    def __init__(self, backend: Callable[[Json], Json], faults: Faults, seed: int) -> None:
        self.backend, self.faults, self.random = backend, faults, Random(seed)
        self.lock, self.usage, self.fault_run = threading.Lock(), Usage(0, 0, set()), 0
        self.allowance, self.refilled = faults.calls_per_second / 5, time.monotonic()
        proxy = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

            def log_message(self, *_: Any) -> None:
                pass

            def do_POST(self) -> None:
                request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                with proxy.lock:
                    reply = proxy.respond(request)
                if reply is None:
                    self.close_connection = True
                    return
                body = json.dumps(reply[1]).encode()
                self.send_response(reply[0])
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

        self.server = Server(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server.server_port}"
        threading.Thread(target=self.server.serve_forever, args=(0.05,), daemon=True).start()

    def stop(self) -> None:
        """Closes the port."""
        self.server.shutdown()
        self.server.server_close()

    def take_usage(self) -> Usage:
        """Returns the usage since the last call."""
        with self.lock:
            usage, self.usage = self.usage, Usage(0, 0, set())
        return usage

    def respond(self, request: Json) -> tuple[int, Json] | None:
        """Returns the HTTP status and body, or `None` to drop the connection."""
        faults, is_batch = self.faults, isinstance(request, list)
        calls = request if is_batch else [request]
        self.usage.requests += 1
        if self.strikes(faults.drop_rate):
            return None
        if self.strikes(faults.error_rate / 2):
            return self.random.choice([429, 503]), "try again later"
        if is_batch and len(calls) > faults.batch_len_max:
            return self.refuse_batch(calls)
        if not faults.limits_each_call and not self.admits(len(calls)):
            return 429, error({}, -32007, "request limit reached")
        responses = [self.serve(call) for call in calls]
        if faults.reorders:
            self.random.shuffle(responses)
        is_missing = any(call["method"] in faults.missing_methods for call in calls)
        return faults.missing_status if is_missing else 200, responses if is_batch else responses[0]

    def refuse_batch(self, calls: list[Json]) -> tuple[int, Json]:
        """Responds to a batch that is too long."""
        kind, status, fitting = self.faults.batch_refusal, self.faults.refusal_status, self.faults.batch_len_max
        if kind in ("excess", "truncated"):
            refused = [error(call, -32600, "batch too large") for call in calls[fitting:] if kind == "excess"]
            return 200, [self.serve(call) for call in calls[:fitting]] + refused
        if kind == "each":
            return status, [error(call, 31, "this plan allows no such batch") for call in calls]
        return status, error({}, -32600, "batch too large") if kind == "whole" else "too many requests"

    def serve(self, call: Json) -> Json:
        """Responds to one call."""
        faults, method = self.faults, call["method"]
        if method in faults.missing_methods:
            return error(call, -32601, f"the method {method} does not exist")
        if (faults.limits_each_call and not self.admits(1)) or self.strikes(faults.error_rate / 2):
            return error(call, *self.random.choice(TRANSIENT_ERRORS))
        if method in STATE_METHODS and self.strikes(faults.lag_rate):
            return error(call, -32000, "header not found")
        self.fault_run = 0
        self.usage.served_calls += 1
        if method in STATE_METHODS:
            self.usage.keys.add(json.dumps(call["params"][:-1]))
        return {"jsonrpc": "2.0", "id": call["id"], **self.backend(call)}

    def strikes(self, rate: float) -> bool:
        """Returns whether a random fault occurs."""
        strikes = self.fault_run < FAULT_RUN_MAX and self.random.random() < rate
        self.fault_run += strikes
        return strikes

    def admits(self, count: int) -> bool:
        """Takes calls from the rate limit's bucket, which holds those of a fifth of a second."""
        rate, now = self.faults.calls_per_second, time.monotonic()
        self.allowance, self.refilled = min(rate / 5, self.allowance + (now - self.refilled) * rate), now
        if rate and self.allowance < count:
            return False
        self.allowance -= count
        return True
