#!/usr/bin/env python3
"""Checks a program of another platform, alone and against the program of this machine. See README.md."""

import argparse
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from signal import SIGKILL, SIGTERM

TESTS = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(TESTS), str(TESTS / "compat"), str(TESTS / "suites")]
from check import check_data
from fetch import default_folder
from support import Json, Process, RpcClient, RpcError, free_ports, until

LAST_RELEASE = "b5742d60"
GENESIS = TESTS.parent / "genesis/devnet-3.json"
SENDER = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"
RECIPIENT = "0x000000000000000000000000000000000000dEaD"
WAIT_SECONDS = 180
# The code of the errors of a cluster that has no leader, or of a member that did not respond.
UNAVAILABLE_CODE = -32002
# An emulated member would miss the default timers.
RAFT_TIMERS = {"BLOCKRAFT_RAFT_HEARTBEAT_MS": "200", "BLOCKRAFT_RAFT_ELECTION_MS": "2000"}
# The command, the pack and its folder. Each folder below it is about one EIP or subject, such as a precompile.
SUITES = [("statetest", "eest-state", "state_tests"), ("blocktest", "eest-blockchain", "blockchain_tests")]
SAMPLE_FILE_BYTES_MAX = 100_000
# The KZG precompile is C and assembly code, so this file of its tests is eligible despite its size.
KZG_FILE = "eip4844_blobs/test_call_opcode_types.json"


@dataclass(frozen=True)
class Setup:
    """The two programs, and an empty directory for one check."""

    foreign: Path
    native: Path
    directory: Path


def require(condition: object, failure: str) -> None:
    """Fails the check unless the condition holds."""
    if not condition:
        raise AssertionError(failure)


@contextmanager
def open_pack(pack: Path) -> Iterator[tarfile.TarFile]:
    """Opens a pack of the public suites as a stream."""
    command = ["zstd", "--decompress", "--stdout", str(pack)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as zstd, tarfile.open(fileobj=zstd.stdout, mode="r|") as archive:
        yield archive


def unpack_sample(pack: Path, folder: str, target: Path) -> int:
    """Unpacks the largest eligible file of each subfolder, and returns their number."""
    candidates = defaultdict(list)
    with open_pack(pack) as archive:
        for entry in archive:
            path = PurePosixPath(entry.name)
            is_eligible = entry.size <= SAMPLE_FILE_BYTES_MAX or entry.name.endswith(KZG_FILE)
            if folder in path.parts and path.suffix == ".json" and is_eligible:
                candidates[path.parent].append((entry.size, entry.name))
    sample = {max(files)[1] for files in candidates.values()}

    target.mkdir()
    with open_pack(pack) as archive:
        for entry in archive:
            if entry.name in sample and (file := archive.extractfile(entry)):
                (target / entry.name.replace("/", "-")).write_bytes(file.read())
    return len(sample)


def check_suites(setup: Setup) -> None:
    """A sample of the public suites passes, with the same output from both programs."""
    for command, name, folder in SUITES:
        pack, sample = default_folder() / f"{name}.tar.zst", setup.directory / name
        require(pack.exists(), f"{pack} is missing: run tests/suites/fetch.py")
        file_count = unpack_sample(pack, folder, sample)
        require(file_count, f"{pack} has no files in {folder}")

        expected = subprocess.check_output([setup.native, command, sample], text=True).splitlines()
        result = subprocess.run([setup.foreign, command, sample, "--executors", "4"], stdout=subprocess.PIPE, text=True, check=False)
        got = result.stdout.splitlines()
        differences = sorted(set(got) - set(expected))[:10]
        require(result.returncode == 0 and got == expected, f"{name}: exit status {result.returncode}, other results: {differences}")
        print(f"{name}: {file_count} files, {got[-1]}", flush=True)


def call_when_available(client: RpcClient, method: str, *params: Json) -> Json:
    """Returns the first true result of an idempotent call. Members stall for seconds while qemu translates code that they first run."""

    def attempt() -> Json:
        try:
            return client.call(method, *params)
        except RpcError as error:
            if error.args[0]["code"] != UNAVAILABLE_CODE:
                raise
            print(f"repeating {method}: {error.args[0]['message']}", flush=True)
            return None

    return until(f"a result of {method}", attempt, WAIT_SECONDS, interval=0.2)


def transfer(client: RpcClient) -> Json:
    """Sends 1 wei, and returns the receipt of its success."""
    signed = call_when_available(client, "eth_signTransaction", {"from": SENDER, "to": RECIPIENT, "value": "0x1"})
    sent = call_when_available(client, "eth_sendRawTransaction", signed["raw"])
    receipt = call_when_available(client, "eth_getTransactionReceipt", sent)
    require(receipt["status"] == "0x1", f"the transfer failed: {receipt}")
    return receipt


def check_devnet(setup: Setup) -> None:
    """A devnet starts, takes a transfer at its cluster address, and stops cleanly."""
    # A devnet's Raft ports begin 100 above its RPC ports.
    port = free_ports(104)
    client = RpcClient(port + 3)
    flags = ["--port", port, "--cluster-port", client.port, "--datadir", setup.directory / "data", "--block-time", "1"]
    with (
        (setup.directory / "devnet.log").open("w") as log,
        Process([setup.foreign, "devnet", "-o", "json", *flags], stdout=subprocess.PIPE, stderr=log) as devnet,
    ):
        devnet.read_banner()
        transfer(client)
        require(call_when_available(client, "eth_getBalance", RECIPIENT, "latest") == "0x1", "the transfer did not arrive")
    require(devnet.returncode == 0, f"the devnet exited with status {devnet.returncode}")


def check_release_data(setup: Setup) -> None:
    """The data of the last release opens, and gives the responses that the release gave."""
    archives = sorted((TESTS / "compat" / LAST_RELEASE).glob("*.tar.zst"))
    require(archives, f"tests/compat has no data of {LAST_RELEASE}")
    for archive in archives:
        results = list(check_data(setup.foreign, archive))
        failures = [description[:600] for description, passed in results if not passed]
        require(not failures, "\n".join(failures[:10]))
        print(f"{archive.name}: {len(results)} responses", flush=True)


class Member:
    """A member of the mixed cluster. It cuts its log early, shares every block's execution, and audits every block."""

    def __init__(self, node_id: int, setup: Setup, processes: ExitStack) -> None:
        self.node_id, self.setup, self.processes = node_id, setup, processes
        self.datadir = setup.directory / f"node{node_id}"
        self.client = RpcClient(free_ports())
        self.raft_address, self.rpc_address = f"127.0.0.1:{free_ports()}", f"127.0.0.1:{self.client.port}"
        self.entry = f"{node_id}={self.raft_address}/{self.rpc_address}"

    def start(self, program: Path, *flags: str) -> None:
        """Starts a program on the member's directory, and waits until it is ready."""
        command = [program, "node", "--node-id", self.node_id, "--datadir", self.datadir, "--genesis", GENESIS, *flags]
        command += ["--raft-addr", self.raft_address, "--rpc-addr", self.rpc_address, "--development", "--drain", "0"]
        command += ["--block-time", "1", "--distribution", "always", "--audit", "all"]
        command += ["--raft-snapshot-entries", "5", "--raft-log-entries-kept", "2"]
        with self.datadir.with_suffix(".log").open("a") as log:
            self.process = self.processes.enter_context(Process(command, stdout=log, stderr=log))
        self.wait("to be ready", lambda: self.client.request("/readyz")[0] == 200)

    def wait(self, what: str, probe: Callable[[], Json]) -> Json:
        """Waits for a true result, and fails at once if the member exits."""

        def probe_while_running() -> Json:
            require(self.process.poll() is None, f"node {self.node_id} exited with status {self.process.returncode}")
            return probe()

        return until(f"node {self.node_id} {what}", probe_while_running, WAIT_SECONDS, interval=0.2)

    def operate(self, *words: object) -> None:
        """Runs `blockraft member` at this member. It is repeated, because it is refused during an election or another change."""
        command = [str(word) for word in (self.setup.native, "member", *words, "--datadir", self.datadir)]
        self.wait(f"to accept {words}", lambda: subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode == 0)

    def metric(self, name: str) -> float:
        """Returns the sum of a metric over its labels."""
        values = re.findall(rf"(?m)^blockraft_{name}(?:\{{.*\}})? (\S+)$", self.client.request("/metrics")[1])
        require(values, f"node {self.node_id} has no metric {name}")
        return sum(map(float, values))

    def join(self, program: Path, leader: "Member") -> None:
        """Joins the cluster as a voter, by a state transfer."""
        leader.operate("add", self.entry)
        self.start(program, "--bootstrap", "false")
        require(self.metric("transfer_received_bytes_total"), f"node {self.node_id} has joined without a state transfer")
        leader.operate("promote", self.node_id)

    def load(self) -> None:
        """Sends transfers, token transfers and swaps to this member."""
        subprocess.run([self.setup.native, "load", "--tps", "10", "--seconds", "3", "--rpc", self.client.url], check=True)


def require_same_chain(members: list[Member]) -> None:
    """Sends a transfer to the first member. All must have the same receipt and state, and their audits must find no difference."""
    receipt = transfer(members[0].client)
    sent, block = receipt["transactionHash"], receipt["blockNumber"]
    proof = members[0].client.call("eth_getProof", RECIPIENT, [], block)

    def compare(member: Member) -> None:
        got = member.wait("to have the receipt", lambda: member.client.call("eth_getTransactionReceipt", sent))
        require(got == receipt, f"node {member.node_id} has another receipt: {got} instead of {receipt}")
        require(member.client.call("eth_getProof", RECIPIENT, [], block) == proof, f"node {member.node_id} has another state")
        member.wait("to finish its audit", lambda: member.metric("audit_pending_blocks") == 0)
        require(member.metric("audit_differences_total") == 0, f"the audit of node {member.node_id} has found a difference")

    for member in members:
        compare(member)


def check_mixed_cluster(setup: Setup) -> None:
    """Members of both platforms exchange the state, lead in turn, and open each other's data."""
    with ExitStack() as processes:
        members = [Member(node_id, setup, processes) for node_id in (1, 2, 3)]
        founder, foreign, third = members
        founder.start(setup.native, "--members", founder.entry)
        founder.load()
        founder.wait("to cut its log", lambda: founder.metric("raft_cut_index"))

        print("state transfers in both directions", flush=True)
        foreign.join(setup.foreign, founder)
        # A new member prefers a follower as its donor.
        third.join(setup.native, founder)
        require(foreign.metric("transfer_served_bytes_total"), "the foreign member has served no state")

        for leader in (founder, foreign):
            print(f"node {leader.node_id} leads", flush=True)
            founder.operate("move-leader", leader.node_id)
            third.load()
            require_same_chain([foreign, founder, third])

        for signal, program in ((SIGKILL, setup.foreign), (SIGTERM, setup.native)):
            print(f"node 2 restarts after {signal.name}, with {program}", flush=True)
            foreign.process.stop(signal)
            require(signal == SIGKILL or foreign.process.returncode == 0, "the foreign member did not stop cleanly")
            foreign.start(program, "--bootstrap", "false")
            require_same_chain(members)


CHECKS = {"suites": check_suites, "devnet": check_devnet, "data": check_release_data, "mixed": check_mixed_cluster}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("foreign", type=Path, help="the program of the other platform")
    parser.add_argument("native", type=Path, help="the program of this machine")
    parser.add_argument("--only", action="append", choices=CHECKS, help="run only this check; may be repeated")
    args = parser.parse_args()
    os.environ.update(RAFT_TIMERS)

    for name in args.only or CHECKS:
        print(f"platforms: {name}", flush=True)
        began = time.monotonic()
        with tempfile.TemporaryDirectory() as directory:
            try:
                CHECKS[name](Setup(args.foreign.resolve(), args.native.resolve(), Path(directory)))
            except Exception:
                for log in sorted([*Path(directory).glob("*.log"), *Path(directory).rglob("node.log")]):
                    print(f"--- {log.relative_to(directory)}\n{log.read_text(errors='replace')[-3000:]}", file=sys.stderr)
                raise
        print(f"platforms: {name} passed in {time.monotonic() - began:.0f} s", flush=True)


if __name__ == "__main__":
    main()
