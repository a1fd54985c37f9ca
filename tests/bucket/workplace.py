"""The program, the chains and the gates that the checks of buckets share."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import quote

from s3_server import ACCESS_KEY, SECRET, Response, S3Server
from support import TIMEOUT_SECONDS, Json, Process, RpcClient, free_ports, until

Forward = Callable[[], Response]

# Stores each of the first 200 words of its input in the slot that the word names.
STORE_CODE = "0x6119005b60209003803580558060035700"
STORE_ADDRESS = "0x" + "57" * 20
INPUT_BYTES = 100_000
# A transaction's share of a backup: its input, and its slots.
TRANSACTION_BYTES = INPUT_BYTES + 200 * 64


class Workplace:
    """The program, a folder and the server. No output of the program may hold the secret."""

    def __init__(self, binary: str, work: Path, s3: S3Server, megabytes: int) -> None:
        self.binary, self.work, self.s3, self.megabytes = binary, work, s3, megabytes
        self.env = {
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_ENDPOINT_URL": s3.endpoint,
            "SSL_CERT_FILE": str(work / "cert.pem"),
        }

    def start(self, *arguments: object, **env: str) -> Process:
        command = [self.binary, *arguments, "-o", "json"]
        return Process(command, cwd=self.work, env=self.env | env, stdout=subprocess.PIPE, stderr=subprocess.PIPE)

    def finish(self, process: Process, status: int) -> Json:
        """Returns the result of a command, or the text of its error."""
        output, errors = process.communicate()
        assert process.returncode == status, (process.args, output, errors)
        assert_no_secret(output + errors)
        return json.loads(errors.splitlines()[-1])["error"] if status else json.loads(output)

    def run(self, *arguments: object, **env: str) -> Json:
        return self.finish(self.start(*arguments, **env), 0)

    def refused(self, reason: str, *arguments: object, **env: str) -> None:
        error = self.finish(self.start(*arguments, **env), 1)
        assert reason in error, error

    def backups(self, url: str) -> list[Json]:
        return list(self.run("snapshot", "list", url)["backups"])

    def verified_blocks(self, url: str) -> list[int]:
        """Verifies every backup below a URL, and returns their last blocks."""
        return [self.run("snapshot", "verify", backup["url"])["stateRootBlock"] for backup in self.backups(url)]

    @contextmanager
    def serve(self, port: int, *arguments: object, **env: str) -> Iterator[Process]:
        path = self.work / f"{port}.log"
        with path.open("w") as log, Process([self.binary, *arguments], cwd=self.work, env=self.env | env, stdout=log, stderr=log) as process:
            try:
                process.wait_until_serving(RpcClient(port))
                yield process
            except Exception:
                print(f"{path.name}:\n{path.read_text()[-3000:]}", file=sys.stderr)
                raise
        assert_no_secret(path.read_text())

    @contextmanager
    def chain(self, name: str) -> Iterator["Chain"]:
        port = free_ports()
        with self.serve(port, "dev", "--silent", "--port", port, "--datadir", name) as process:
            yield Chain(self, name, RpcClient(port), process)


class Chain:
    """A development chain, with its own prefix in the bucket."""

    def __init__(self, place: Workplace, name: str, client: RpcClient, process: Process) -> None:
        self.place, self.name, self.client, self.process = place, name, client, process
        self.url = f"s3://backups/{name}"
        self.account = client.call("eth_accounts")[0]
        client.call("anvil_setCode", STORE_ADDRESS, STORE_CODE)

    def grow(self, transaction_count: int = 1) -> int:
        """Adds incompressible blocks and state, and returns the last block."""
        for _ in range(transaction_count):
            transaction = {"from": self.account, "to": STORE_ADDRESS, "gas": hex(10_000_000), "data": "0x" + os.urandom(INPUT_BYTES).hex()}
            sent = self.client.call("eth_sendTransaction", transaction)
            receipt = until("the receipt", partial(self.client.call, "eth_getTransactionReceipt", sent))
            assert receipt["status"] == "0x1"
        return int(receipt["blockNumber"], 16)

    def save_command(self, *options: object, url: str = "") -> list[object]:
        return ["snapshot", "save", url or self.url, "--datadir", self.name, *options]

    def save(self, *options: object) -> Json:
        result = self.place.run(*self.save_command(*options))
        assert result["warnings"] == [], result
        return result

    def data_folder(self) -> str:
        return f"backups/{quote(self.name)}/{self.place.backups(self.url)[0]['cluster']}/data"

    def attempt_count(self) -> int:
        return len({tuple(name.split("-")[:2]) for name in self.place.s3.names(self.data_folder())})


class Gate:
    """An interceptor that holds the first request with a method and a part of a path."""

    def __init__(self, method: str, part: str) -> None:
        self.method, self.part = method, part
        self.reached, self.opened = threading.Event(), threading.Event()
        self.is_dropped = False

    def __call__(self, method: str, path: str, forward: Forward) -> Response | None:
        if method == self.method and self.part in path and not self.reached.is_set():
            self.reached.set()
            self.opened.wait()
            if self.is_dropped:
                return None
        return forward()

    def wait(self) -> None:
        assert self.reached.wait(TIMEOUT_SECONDS), f"no {self.method} of {self.part}"

    def drop(self) -> None:
        self.is_dropped = True
        self.opened.set()


def assert_no_secret(text: str) -> None:
    assert SECRET not in text, text
    assert "X-Amz-" not in text, text


def member_address(port: int, number: int = 1) -> str:
    return f"{number}=127.0.0.1:{port + 1}/127.0.0.1:{port}"
