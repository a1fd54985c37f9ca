"""Nodes, a proxy and signers for the tests of `--follow`."""

import gzip
import json
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from eth_account import Account
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect
from websockets.sync.server import serve

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from support import Process, RpcClient, RpcError, free_ports, until

# The part of a proxy's URL that stands for a provider's key.
KEY = "s3cr3t-0f-the-provider"
# Increments slot 0 and emits a log.
COUNTER = "0x" + "10" * 20
COUNTER_CODE = "0x5f546001015f555f5fa0"
BEACON_ROOTS = "0x000f3df6d732807ef1319fb7b8bb8522d0beac02"
SIGNERS = [Account.from_key((index + 1).to_bytes(32, "big")) for index in range(4)]
ENVIRONMENT = {"PATH": os.environ.get("PATH", "")}


def sign(signer, nonce, **fields):
    """Returns a signed call of the counter."""
    fees = {} if "gasPrice" in fields else {"maxFeePerGas": 10**11, "maxPriorityFeePerGas": 10**9}
    tx = {"chainId": 1337, "nonce": nonce, "gas": 200_000, "to": COUNTER, "value": 0, **fees, **fields}
    return "0x" + signer.sign_transaction({k: v for k, v in tx.items() if v is not None}).raw_transaction.hex()


class Client(RpcClient):
    """A client with the queries of these tests."""

    def error(self, method, *params):
        """Returns the error of a call that must fail."""
        try:
            result = self.call(method, *params)
        except RpcError as error:
            return error.args[0]
        raise AssertionError(f"{method} succeeded: {result}")

    def is_ready(self):
        return self.request("/readyz")[0] == 200

    def metric(self, name):
        lines = [line.split() for line in self.request("/metrics")[1].splitlines()]
        return next((float(line[1]) for line in lines if line[:1] == [name]), None)

    def head(self):
        return int(self.call("eth_blockNumber"), 16)

    def block(self, tag="latest"):
        return self.call("eth_getBlockByNumber", hex(tag) if isinstance(tag, int) else tag, False)

    def follow_status(self):
        return self.call("blockraft_status").get("follow", {})

    def send(self, raw):
        return self.call("eth_sendRawTransaction", raw)

    def receipt(self, tx_hash):
        return until(f"the receipt of {tx_hash}", lambda: self.call("eth_getTransactionReceipt", tx_hash))

    def reach(self, upstream):
        """Waits until this node has the upstream's present head, and returns its number."""
        head = upstream.block()
        until(f"block {head['number']} at {self.url}", lambda: (self.block(head["number"]) or {}).get("hash") == head["hash"])
        return int(head["number"], 16)


class Node(Client):
    """A node that the test has started."""

    def __init__(self, test, port, command):
        super().__init__(port)
        self.command = [str(word) for word in command]
        self.log = test.folder / f"{port}.log"
        self.datadir = None
        self.process = None
        test.stack.callback(self.kill)
        self.start()

    def start(self, without=None):
        """Starts the node, optionally without a flag and its values."""
        words = self.command
        words = [word for before, word in zip(["", *words], words, strict=False) if without not in (before, word)]
        with self.log.open("a") as log:
            self.process = Process(words, stdout=log, stderr=log, env=ENVIRONMENT)

    def kill(self, number=signal.SIGKILL):
        self.process.stop(number)

    def serving(self):
        until(f"{self.url} to serve", lambda: self.call("eth_chainId"))
        return self


class Proxy(Client):
    """An HTTP proxy. `hook(call)` may return a result or an error in place of the node, and `refusal()` an HTTP status."""

    def __init__(self, test, target):
        self.target, self.hook, self.refusal = target, lambda _call: None, lambda: None
        proxy = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = json.loads(self.rfile.read(int(self.headers["content-length"])))
                with suppress(OSError):
                    status = proxy.refusal() or 200
                    response = f"no access for {KEY}"
                    if status == 200:
                        response = list(map(proxy.respond, body)) if isinstance(body, list) else proxy.respond(body)
                    self.send_response(status)
                    self.end_headers()
                    self.wfile.write(json.dumps(response).encode())

            def log_message(self, *_args):
                pass

        class Server(ThreadingHTTPServer):
            request_queue_size = 128

        server = Server(("127.0.0.1", 0), Handler)
        super().__init__(server.server_port)
        self.host, self.url = self.url, f"{self.url}/{KEY}"
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        test.stack.callback(server.shutdown)

    def respond(self, call):
        own = self.hook(call)
        return self.target.post(call) if own is None else {"jsonrpc": "2.0", "id": call["id"], **own}

    def silent_websocket(self, test):
        """Returns the URL of a WebSocket in front of this proxy, which accepts subscriptions and never notifies."""

        def handle(connection):
            with suppress(ConnectionClosed, OSError):
                for call in map(json.loads, connection):
                    subscribed = {"jsonrpc": "2.0", "id": call["id"], "result": "0x1"}
                    connection.send(json.dumps(subscribed if "subscribe" in call["method"] else self.respond(call)))

        server = serve(handle, "127.0.0.1", 0)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        test.stack.callback(server.shutdown)
        return f"ws://127.0.0.1:{server.socket.getsockname()[1]}/{KEY}"


def without_debug(call):
    """A proxy's hook that refuses the `debug` namespace."""
    return {"error": {"code": -32601, "message": "no such method"}} if call["method"].startswith("debug_") else None


class Subscription:
    """Collects notifications, each with the time of its arrival."""

    def __init__(self, test, node, *params):
        connection = test.stack.enter_context(connect(node.ws, proxy=None))
        connection.send(json.dumps({"jsonrpc": "2.0", "id": 1, "method": "eth_subscribe", "params": params}))
        assert "result" in json.loads(connection.recv())
        self.items, self.times = [], []

        def collect():
            with suppress(ConnectionClosed):
                for message in connection:
                    self.times.append(time.monotonic())
                    self.items.append(json.loads(message)["params"]["result"])

        threading.Thread(target=collect, daemon=True).start()

    def assert_consecutive(self, first, last):
        until(f"the notification of block {last}", lambda: self.items and int(self.items[-1]["number"], 16) >= last)
        numbers = [int(head["number"], 16) for head in self.items]
        assert numbers == list(range(first, first + len(numbers))), numbers


class Background:
    """Repeats a step on a thread until `stop`, which raises the step's failure."""

    def __init__(self, test, step, pause=0.02):
        self.stopped, self.failure = threading.Event(), None

        def run():
            try:
                while not self.stopped.wait(pause):
                    step()
            except Exception as error:  # noqa: BLE001 - `stop` raises it again
                self.failure = error

        self.thread = threading.Thread(target=run, daemon=True)
        self.thread.start()
        test.stack.callback(self.stopped.set)

    def stop(self):
        self.stopped.set()
        self.thread.join()
        if self.failure:
            raise self.failure


class Test:
    """The folder, the genesis file and the processes of one test."""

    def __init__(self, binary, tools, folder, stack):
        self.binary, self.tools, self.folder, self.stack = binary, tools, Path(folder), stack
        self.genesis = self.folder / "genesis.json"
        genesis = json.loads((Path(__file__).resolve().parents[3] / "genesis/dev.json").read_text())
        genesis["alloc"] |= {signer.address.lower(): {"balance": hex(10**24)} for signer in SIGNERS}
        genesis["alloc"][COUNTER] = {"balance": "0x0", "code": COUNTER_CODE}
        self.genesis.write_text(json.dumps(genesis))

    def tool(self, name):
        return next(Path(self.tools).glob(f"{name}-*/bin/{name}"))

    def run(self, *words, succeeds=True):
        """Runs a command of the program, and returns its output."""
        command = [self.binary, *map(str, words)]
        done = subprocess.run(command, capture_output=True, text=True, env=ENVIRONMENT, timeout=120, check=False)
        assert succeeds in (None, done.returncode == 0), f"{words}: {done.stdout}{done.stderr}"
        return done.stdout if done.returncode == 0 else done.stderr

    def dev(self, *flags):
        """Starts `blockraft dev` as an upstream."""
        port = free_ports(1)
        datadir = self.folder / f"dev-{port}"
        command = [self.binary, "dev", "--silent", "--genesis", self.genesis, "--port", port, "--datadir", datadir]
        node = Node(self, port, [*command, *flags])
        node.datadir = datadir
        return node.serving()

    def anvil(self):
        """Starts anvil, and returns it with a directory that begins after its block 1. Its block 0 has no state root."""
        genesis = json.loads(self.genesis.read_text())
        # anvil does not call this contract.
        del genesis["alloc"][BEACON_ROOTS], genesis["config"]["osakaTime"]
        self.genesis.write_text(json.dumps(genesis))
        port = free_ports(1)
        flags = ["--init", self.genesis, "--port", port, "--chain-id", 1337, "--hardfork", "prague", "--silent"]
        anvil = Node(self, port, [self.tool("anvil"), *flags]).serving()
        anvil.call("evm_mine")
        header, dump, datadir = self.folder / "header.json", self.folder / "dump.jsonl", self.folder / "from-anvil"
        header.write_text(json.dumps(anvil.block(1)))
        accounts = json.loads(gzip.decompress(bytes.fromhex(anvil.call("anvil_dumpState")[2:])))["accounts"]
        lines = [{"root": anvil.block(1)["stateRoot"]}, *({"address": key, **value} for key, value in accounts.items())]
        dump.write_text("\n".join(map(json.dumps, lines)))
        self.run("init", "--genesis", self.genesis, "--state-dump", dump, "--header", header, "--datadir", datadir)
        return anvil, datadir

    def follower(self, *urls, datadir=None, flags=()):
        """Starts a single following node."""
        port = free_ports(1)
        source = ["--datadir", datadir] if datadir else ["--genesis", self.genesis, "--datadir", self.folder / str(port)]
        follow = [word for url in urls for word in ("--follow", url)]
        node = Node(self, port, [self.binary, "node", *source, "--rpc-addr", f"127.0.0.1:{port}", *follow, *flags])
        node.datadir = source[-1]
        return node.serving()

    def cluster(self, url, flags=()):
        """Starts three following members, and returns them once all are ready."""
        base = free_ports(6)
        members = ",".join(f"{index + 1}=127.0.0.1:{base + 3 + index}/127.0.0.1:{base + index}" for index in range(3))
        nodes = []
        for index in range(3):
            datadir = self.folder / f"member-{base + index}"
            own = ["--node-id", index + 1, "--datadir", datadir, "--members", members, "--drain", 0, "--follow", url]
            addresses = ["--rpc-addr", f"127.0.0.1:{base + index}", "--raft-addr", f"127.0.0.1:{base + 3 + index}"]
            command = [self.binary, "node", "--genesis", self.genesis, *own, *addresses, *flags]
            nodes.append(Node(self, base + index, command))
            nodes[-1].datadir = datadir
        until("the members to follow", lambda: all(node.follow_status() for node in nodes))
        return nodes

    def devnet(self, url):
        """Starts `blockraft devnet --follow`, and returns clients of its members."""
        base = free_ports(6)
        flags = ["--genesis", self.genesis, "--datadir", self.folder / "devnet", "--port", base, "--raft-port", base + 3]
        parent = Node(self, base, [self.binary, "devnet", *flags, "--follow", url])
        self.stack.callback(parent.kill, signal.SIGTERM)
        nodes = [Client(base + index) for index in range(3)]
        until("the devnet", lambda: all(node.is_ready() for node in nodes))
        return nodes


def leader_of(nodes):
    """Waits for a running member that leads, and returns it."""

    def leads(node):
        status = node.process.poll() is None and node.call("blockraft_status")
        return status and status["leader"] == status["nodeId"]

    return until("a leader", lambda: next(filter(leads, nodes), None))
