#!/usr/bin/env python3
"""Saves backups to a real S3 server that is full, absent, slow or disturbed, and restores them.

Needs SeaweedFS (`weed`), openssl, and the program of release 0.9.0 in BLOCKRAFT_PREVIOUS.
"""

import argparse
import json
import os
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from signal import SIGKILL

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
import ownership
import providers
from s3_server import SECRET, Response, S3Server, exchange, serving
from support import Json, RpcClient, free_ports, until
from workplace import (
    STORE_ADDRESS,
    TRANSACTION_BYTES,
    Forward,
    Gate,
    Workplace,
    assert_no_secret,
    member_address,
)

MEMORY_BYTES_MAX = 200_000_000


def check_restores(place: Workplace) -> None:
    """Every kept backup verifies, and `restore` and `devnet` take each kind of URL."""
    with place.chain("a chain+1") as chain:
        place.refused("there is no backup", "snapshot", "verify", chain.url)
        blocks = []
        for _ in range(4):
            blocks.append(chain.grow())
            chain.save("--keep", 2)
        assert place.verified_blocks(chain.url) == blocks[2:]
        assert len([name for name in place.s3.names(chain.data_folder()) if "position" in name]) == 2
        head = chain.client.call("eth_getBlockByNumber", "latest", False)
        place.run("snapshot", "save", "chain.snap", "--datadir", chain.name)

    place.s3.file_request("PUT", "backups/chain.snap", (place.work / "chain.snap").read_bytes())
    with web_server(place.work) as origin:
        place.refused("404", "snapshot", "verify", f"{origin}/missing?key={SECRET}")
        place.refused("certificate", "snapshot", "verify", f"{origin}/chain.snap", SSL_CERT_FILE=os.devnull)
        for index, url in enumerate([chain.url, "s3://backups/chain.snap", f"{origin}/chain.snap?key={SECRET}"]):
            port = free_ports(2)
            restored = place.run("snapshot", "restore", url, "--datadir", f"restored-{index}", "--member", member_address(port))
            assert restored["block"] == blocks[-1]
            with place.serve(port, "devnet", "--restore", url, "--nodes", 1, "--port", port, "--cluster-port", port + 1, "--datadir", f"net-{index}"):
                assert RpcClient(port).call("eth_getBlockByNumber", head["number"], False) == head


def check_lookup(place: Workplace) -> None:
    """A prefix names its newest backup, also for a key that is limited to it."""

    def limit_key(method: str, path: str, forward: Forward) -> Response:
        is_refused = method == "GET" and path.split("?")[0] in ("/backups/original", "/backups/private.snap")
        return Response(403, [], b"<Error><Code>AccessDenied</Code></Error>") if is_refused else forward()

    with place.chain("original") as chain:
        chain.grow()
        first = chain.save()["file"]
        with place.s3.intercepting(limit_key):
            assert place.run("snapshot", "verify", chain.url)["file"] == first
            place.refused("403 AccessDenied", "snapshot", "verify", "s3://backups/private.snap")
        assert place.run("snapshot", "verify", first.rsplit("/", 1)[0])["file"] == first


class QuietFileHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_arguments: object) -> None:
        pass


@contextmanager
def web_server(folder: Path) -> Iterator[str]:
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=test"
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    subprocess.run(["openssl", *request.split(), *extensions], cwd=folder, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "cert.pem", folder / "key.pem")

    port = free_ports()
    server = ThreadingHTTPServer(("127.0.0.1", port), partial(QuietFileHandler, directory=str(folder)))
    server.socket = context.wrap_socket(server.socket, server_side=True)
    with serving(server):
        yield f"https://127.0.0.1:{port}"


def check_refusals(place: Workplace) -> None:
    """A save to an absent, forbidden or full bucket fails with its cause, and keeps the previous backup."""
    with place.chain("refusals") as chain:
        url = "s3://small/chain"
        save = chain.save_command("--keep", 1, url=url)
        block = chain.grow(20)
        place.run(*save)
        later = chain.grow()

        place.refused("403", *save, AWS_SECRET_ACCESS_KEY=f"wrong-{SECRET}")
        place.refused("AWS_*", *save, AWS_SESSION_TOKEN=SECRET)
        place.refused("set AWS_ACCESS_KEY_ID", *save, AWS_ACCESS_KEY_ID="", AWS_SECRET_ACCESS_KEY="")
        place.refused("cannot reach", *save, AWS_ENDPOINT_URL=f"http://user:{SECRET}@127.0.0.1:{free_ports()}")
        place.refused("NoSuchBucket", *chain.save_command(url="s3://absent/chain"))
        place.refused("AWS_SECRET_ACCESS_KEY", *chain.save_command(url=f"s3://key:{SECRET}@small/chain"))

        enforce = ["lock", "s3.bucket.quota.enforce -apply", "unlock"]

        def is_refused_as_full() -> bool:
            # The server learns a bucket's size from the next heartbeat of its volumes.
            place.s3.shell("s3.bucket.quota -name=small -op=set -sizeMB=1", *enforce)
            rules = exchange(place.s3.ports["filer"], "GET", "/etc/seaweedfs/filer.conf").body
            return any(rule["readOnly"] for rule in json.loads(rules or b"{}").get("locations", []))

        until("the bucket is full", is_refused_as_full)
        place.refused("refused an upload", *save)
        assert place.verified_blocks(url) == [block]

        place.s3.shell("s3.bucket.quota -name=small -op=set -sizeMB=100", *enforce)
        place.run(*save)
        assert place.verified_blocks(url) == [later]


def check_slow_server(place: Workplace) -> None:
    """A save outlasts delays, a request that hangs, errors and lost responses."""
    hanging = Gate("PUT", "blocks")
    counts: dict[tuple[str, str], int] = {}

    def disturb(method: str, path: str, forward: Forward) -> Response | None:
        time.sleep(0.05)
        key = (method, path.split("?")[0])
        counts[key] = counts.get(key, 0) + 1
        if counts[key] == 1:
            return Response(503, [], b"<Error><Code>SlowDown</Code></Error>")
        response = hanging(method, path, forward)
        return None if counts[key] == 2 else response

    with place.chain("slow") as chain:
        block = chain.grow()
        with place.s3.intercepting(disturb):
            chain.save()
        hanging.wait()
        hanging.drop()
        assert place.verified_blocks(chain.url) == [block]


def check_damage(place: Workplace) -> None:
    """A save notices a damaged upload, and replaces a backup that has lost a file, also in a listing of several pages."""

    def flip_bit(method: str, path: str, forward: Forward) -> Response:
        response = forward()
        if method == "GET" and "-blocks-" in path:
            response.body = response.body[:-9] + bytes([response.body[-9] ^ 1]) + response.body[-8:]
        return response

    with place.chain("damage") as chain:
        first = chain.grow()
        chain.save()
        folder = chain.data_folder()
        chain.grow()
        with place.s3.intercepting(flip_bit):
            place.refused("checksum", *chain.save_command("--keep", 1))
        assert chain.attempt_count() == 1
        assert place.verified_blocks(chain.url) == [first]

        for index in range(1001):
            place.s3.file_request("PUT", f"{folder}/0-foreign-{index}", b"")
        chain.save()

        state = next(name for name in place.s3.names(folder) if "-state-" in name)
        place.s3.file_request("DELETE", f"{folder}/{state}")
        place.refused("lacks the object", "snapshot", "verify", chain.url)
        last = chain.grow()
        assert "is missing" in place.run(*chain.save_command("--keep", 1))["warnings"][0]
        assert place.verified_blocks(chain.url) == [last]
        assert len([name for name in place.s3.names(folder) if "foreign" in name]) == 1001


def check_killed_saves(place: Workplace) -> None:
    """A save that is killed at any stage leaves whole backups, and later ones remove its remains."""
    with place.chain("killed") as chain:
        saved = chain.grow()
        chain.save()
        for method, part in [("PUT", "-position-"), ("PUT", ".json"), ("DELETE", ".json"), ("DELETE", ".parts")]:
            block = chain.grow()
            gate = Gate(method, part)
            with place.s3.intercepting(gate), place.start(*chain.save_command("--keep", 1)) as save:
                gate.wait()
                save.stop(SIGKILL)
                gate.drop()
            assert place.verified_blocks(chain.url)[-1] == (saved if method == "PUT" else block)

        chain.save("--keep", 1)
        assert place.verified_blocks(chain.url) == [block]
        # The first save and the two that were complete have added blocks, and the last one its position.
        assert chain.attempt_count() == 4


def check_concurrent_saves(place: Workplace) -> None:
    """Of two saves at once, the later to finish fails, and the other's backup is whole."""
    with place.chain("concurrent") as chain:
        # The first round has no earlier backup.
        for method, part in [("PUT", ".json"), ("PUT", ".json"), ("PUT", "-position-"), ("GET", "-blocks-")]:
            chain.grow()
            gate = Gate(method, part)
            with place.s3.intercepting(gate), place.start(*chain.save_command("--keep", 1)) as slow:
                gate.wait()
                block = chain.grow()
                chain.save("--keep", 1)
                gate.opened.set()
                assert "another save" in place.finish(slow, 1)
            assert place.verified_blocks(chain.url) == [block]
        assert chain.attempt_count() == 4

        # Two later saves free the number of the held one.
        gate = Gate("PUT", ".json")
        with place.s3.intercepting(gate), place.start(*chain.save_command("--keep", 1)) as slow:
            gate.wait()
            for _ in range(2):
                block = chain.grow()
                chain.save("--keep", 1)
            gate.opened.set()
            assert "another save" in place.finish(slow, 1)
        assert place.verified_blocks(chain.url) == [block]


def metric(port: int, name: str) -> float | None:
    lines = RpcClient(port).request("/metrics")[1].splitlines()
    return next((float(line.split()[1]) for line in lines if line.startswith(f"blockraft_backup_{name} ")), None)


def check_schedule(place: Workplace) -> None:
    """The leader saves, its successor continues, and a restored cluster takes over and deletes none of their backups."""
    url = "s3://backups/scheduled"
    ports = {number: free_ports(2) for number in [1, 2, 3]}
    members = ",".join(member_address(port, number) for number, port in ports.items())
    place.run("genesis", "--chain-id", 4711, "--fund", f"{STORE_ADDRESS}=1", "--out", "genesis.json")

    def node(port: int, keep: int) -> list[object]:
        addresses = ["--rpc-addr", f"127.0.0.1:{port}", "--raft-addr", f"127.0.0.1:{port + 1}", "--raft-election-ms", 2000]
        return ["node", *addresses, "--backup-url", url, "--backup-interval", "3s", "--backup-keep", keep]

    def saves(port: int) -> int:
        return (place.work / f"{port}.log").read_text().count("saved a backup")

    def status(number: int) -> Json:
        return json.loads((place.work / f"node-{number}/backup-status.json").read_text())

    with ExitStack() as stack:
        processes = {}
        with place.s3.intercepting(lambda *_: Response(403, [], SECRET.encode())):
            for number, port in ports.items():
                founding = ["--datadir", f"node-{number}", "--node-id", number, "--genesis", "genesis.json", "--members", members]
                processes[number] = stack.enter_context(place.serve(port, *node(port, 2), *founding))
            until("a failure is counted", lambda: metric(ports[1], "failures_total"))
            assert "403" in until("the failure is recorded", lambda: status(1)["error"])
            assert_no_secret(json.dumps(status(1)))
            assert metric(ports[1], "age_seconds") == float("inf")

        leader = until("three saves", lambda: next((number for number, port in ports.items() if saves(port) >= 3), None))
        followers = [number for number in ports if number != leader]
        assert [saves(ports[number]) for number in followers] == [0, 0]
        processes[leader].stop(SIGKILL)
        killed_at = time.time()

        until("another member saves", lambda: sum(saves(ports[number]) for number in followers) >= 2)
        until("both see the new backups", lambda: all((status(number)["newestSavedAt"] or 0) > killed_at for number in followers))
        until("both report their age", lambda: all(metric(ports[number], "age_seconds") != float("inf") for number in followers))

        # No save may outlast the members, and change the bucket after the listing below.
        stack.enter_context(place.s3.intercepting(lambda method, _, forward: forward() if method == "GET" else Response(403, [], b"")))
        until("the saves are refused", lambda: any("403" in (status(number)["error"] or "") for number in followers))

    before = [backup["url"] for backup in place.backups(url)]
    assert len({backup.rsplit("/", 1)[0] for backup in before}) == 1
    # The last save may have been refused its deletions.
    assert len(before) in (2, 3)

    port = free_ports(2)
    place.run("snapshot", "restore", url, "--datadir", "successor", "--member", member_address(port))
    with place.serve(port, *node(port, 1), "--datadir", "successor"):
        marker = place.work / "successor/backup-status.json"
        until("the restored cluster is refused", lambda: marker.exists() and "take-over" in (json.loads(marker.read_text())["error"] or ""))
        assert [backup["url"] for backup in place.backups(url)] == before
        assert place.run("snapshot", "take-over", url, "--datadir", "successor")["continues"] == before[-1]
        until("the restored cluster saves twice", lambda: saves(port) >= 2)
    assert [backup["url"] for backup in place.backups(url)][: len(before)] == before
    for backup in before:
        place.run("snapshot", "verify", backup)


def anonymous_memory(pid: int) -> int:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("RssAnon:"))


def check_cost(place: Workplace) -> None:
    """After a growth of 1 %, the command that the schedule runs transfers at most 10 % of the chain, in at most 200 MB."""
    with place.chain("large") as chain:
        count = place.megabytes * 1_000_000 // TRANSACTION_BYTES
        chain.grow(count)
        size = chain.save()["bytes"]
        block = chain.grow(max(1, count // 100))

        place.s3.transferred_bytes = 0
        node_before = node_peak = anonymous_memory(chain.process.pid)
        began = time.monotonic()
        with place.start(*chain.save_command("--keep", 24)) as save:
            while not (ended := os.wait4(save.pid, os.WNOHANG))[0]:
                node_peak = max(node_peak, anonymous_memory(chain.process.pid))
                time.sleep(0.02)
            save.returncode = os.waitstatus_to_exitcode(ended[1])
            assert save.returncode == 0, save.communicate()
        transferred, command_peak, node_growth = place.s3.transferred_bytes, ended[2].ru_maxrss * 1024, node_peak - node_before

        print(
            f"  a backup of {size / 1e6:.0f} MB: {transferred / 1e6:.1f} MB transferred ({transferred / size:.1%}) in {time.monotonic() - began:.1f} s, "
            f"{command_peak / 1e6:.0f} MB of memory in the command, and {node_growth / 1e6:.0f} MB more in the node"
        )
        assert transferred <= size / 10
        assert command_peak + node_growth <= MEMORY_BYTES_MAX

    restored = place.run("snapshot", "restore", chain.url, "--datadir", "large-restored", "--member", member_address(free_ports(2)))
    assert restored["block"] == block


CHECKS = {
    check.__name__.removeprefix("check_"): check
    for check in [
        check_restores,
        check_lookup,
        *ownership.CHECKS,
        *providers.CHECKS,
        check_refusals,
        check_slow_server,
        check_damage,
        check_killed_saves,
        check_concurrent_saves,
        check_schedule,
        check_cost,
    ]
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--only", nargs="+", choices=CHECKS, default=list(CHECKS))
    parser.add_argument("--megabytes", type=int, default=20, help="the size of the chain in the check `cost`")
    arguments = parser.parse_args()

    s3 = S3Server()
    with tempfile.TemporaryDirectory() as server_folder, tempfile.TemporaryDirectory() as work, s3.running(Path(server_folder)):
        s3.shell("s3.bucket.create -name backups", "s3.bucket.create -name small")
        place = Workplace(arguments.binary, Path(work), s3, arguments.megabytes)
        for name in arguments.only:
            print(f"{name}: {CHECKS[name].__doc__}", flush=True)
            CHECKS[name](place)


if __name__ == "__main__":
    main()
