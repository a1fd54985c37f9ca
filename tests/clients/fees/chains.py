"""The kinds of chain that the fee tests run on, and a signer that is fast enough to overload them."""

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import rlp
from eth_account import Account
from eth_keys.constants import SECPK1_N, SECPK1_Gx
from eth_utils import keccak
from support import Json, Process, RpcClient, free_ports, until

BINARY = sys.argv[1]
GWEI = 10**9
CHAIN_ID = 1337
UNAVAILABLE_CODE = -32002
PAYEE = "0x" + "11" * 20
# A contract that uses all the gas that it gets.
BURNER = "0x" + "22" * 20
# The first development account, for which `dev` and `devnet` sign.
UNLOCKED = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"
KEYS = range(1, 13)
ADDRESSES = {key: Account.from_key(key.to_bytes(32, "big")).address for key in KEYS}


def sign(key: int, nonce: int, cap: int, tip: int | None = None, *, gas: int = 21_000, to: str = PAYEE, data: bytes = b"") -> str:
    """Returns a raw transaction, which is a legacy one without `tip`.

    The ECDSA nonce is 1. That saves all curve arithmetic and reveals the key, which is no secret here.
    """
    call = [gas, bytes.fromhex(to[2:]), 0, data]
    if tip is None:
        prefix, fields, replay_protection, v = b"", [nonce, cap, *call], [CHAIN_ID, 0, 0], 35 + 2 * CHAIN_ID
    else:
        prefix, fields, replay_protection, v = b"\x02", [CHAIN_ID, nonce, tip, cap, *call, []], [], 0

    digest = int.from_bytes(keccak(prefix + rlp.encode(fields + replay_protection)), "big")
    s = (digest + SECPK1_Gx * key) % SECPK1_N
    signature = [v + (2 * s > SECPK1_N), SECPK1_Gx, min(s, SECPK1_N - s)]
    return "0x" + (prefix + rlp.encode(fields + signature)).hex()


def genesis(gas_limit: int = 210_000, base_fee: int = GWEI, london: int = 0, **options: Json) -> Json:
    """Returns a genesis that funds `KEYS`. `options` are those of `config.blockraft`."""
    forks = ["homestead", "eip150", "eip155", "eip158", "byzantium", "constantinople", "petersburg", "istanbul", "berlin"]
    config = {"chainId": CHAIN_ID, "londonBlock": london, "blockraft": options} | {f"{fork}Block": 0 for fork in forks}
    alloc = {address: {"balance": hex(10**24)} for address in [UNLOCKED, *ADDRESSES.values()]}
    alloc[BURNER] = {"balance": "0x0", "code": "0xfe"}

    document = {"config": config, "alloc": alloc, "gasLimit": hex(gas_limit), "difficulty": "0x1"}
    if london == 0:
        config |= {"terminalTotalDifficulty": 0, "shanghaiTime": 0}
        document |= {"baseFeePerGas": hex(base_fee), "difficulty": "0x0"}
    return document


def run(*command: object) -> str:
    """Returns the output of a command that must succeed."""
    result = subprocess.run([str(word) for word in command], capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, result
    return result.stdout


class Chain(RpcClient):
    """A `dev`, a `devnet` or a cluster of `node`s, and a client of it."""

    def __init__(self, folder: Path, command: str, member_count: int) -> None:
        super().__init__(free_ports(7))
        self.first_member = RpcClient(self.port + 1 if command == "devnet" else self.port)
        self.folder = folder
        self.command = command
        self.member_count = member_count
        self.genesis_file = folder / "genesis.json"
        self.datadir = folder / "data" / "node-1"
        self._processes = ExitStack()

    def _member_flags(self) -> list[list[object]]:
        if self.command == "dev":
            return [["--datadir", self.datadir, "--port", self.port, "--silent"]]
        if self.command == "devnet":
            return [["--datadir", self.datadir.parent, "--cluster-port", self.port, "--port", self.port + 1, "--raft-port", self.port + 4]]

        members = [(n + 1, f"127.0.0.1:{self.port + 4 + n}", f"127.0.0.1:{self.port + n}") for n in range(self.member_count)]
        shared = ["--drain", 0, "--members", ",".join(f"{n}={raft}/{rpc}" for n, raft, rpc in members)]
        return [
            ["--datadir", self.datadir.with_name(f"node-{n}"), "--node-id", n, "--raft-addr", raft, "--rpc-addr", rpc, *shared]
            for n, raft, rpc in members
        ]

    def start(self, *flags: object) -> None:
        """Starts the processes, and waits until the chain is ready."""
        with (self.folder / "log").open("a") as log:
            for own in self._member_flags():
                command = [BINARY, self.command, "--genesis", self.genesis_file, *own, *flags]
                self._processes.enter_context(Process(command, stdout=subprocess.DEVNULL, stderr=log))
        until("readiness", lambda: self.request("/readyz")[0] == 200)

    def stop(self) -> None:
        """Stops the processes, and keeps the data."""
        self._processes.close()

    def number(self, method: str, *params: Json) -> int:
        """Returns the quantity that a method responds with."""
        return int(self.call(method, *params), 16)

    def nonce(self, key: int, tag: str = "pending") -> int:
        """Returns the nonce of one of `KEYS`."""
        return self.number("eth_getTransactionCount", ADDRESSES[key], tag)

    def send_all(self, transactions: Sequence[str]) -> list[Json]:
        """Sends a batch of raw transactions, again if the cluster was unavailable, and returns their outcomes."""

        def attempt() -> list[Json] | None:
            outcomes = self.batch_outcomes([("eth_sendRawTransaction", [raw]) for raw in transactions])
            return None if any(it.get("error", {}).get("code") == UNAVAILABLE_CODE for it in outcomes) else outcomes

        return until("the verdicts on a batch", attempt)

    def mine(self, raw: str) -> Json:
        """Sends a raw transaction, and returns its receipt."""
        return self.call("eth_sendRawTransactionSync", raw)

    def fill_blocks(self, count: int) -> None:
        """Fills `count` blocks of the default gas limit at once."""
        first = self.nonce(1)
        transactions = [sign(1, first + n, 4_000 * GWEI, gas=210_000, to=BURNER) for n in range(count)]
        self.send_all(transactions)
        self.mine(transactions[-1])

    def metric(self, name: str) -> float:
        """Returns the value of a metric without labels on member 1."""
        lines = self.first_member.request("/metrics")[1].splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(name + " "))


@contextmanager
def running(command: str, document: Json, *flags: object, member_count: int = 1) -> Iterator[Chain]:
    """Runs a new chain, and prints the end of its log if the block fails."""
    with tempfile.TemporaryDirectory(prefix="blockraft-fees-") as folder:
        chain = Chain(Path(folder), command, member_count)
        chain.genesis_file.write_text(json.dumps(document))
        try:
            chain.start(*flags)
            yield chain
        except Exception:
            print(command, *flags, document["config"], (chain.folder / "log").read_text()[-2000:], file=sys.stderr)
            raise
        finally:
            chain.stop()
