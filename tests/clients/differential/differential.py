"""Drives anvil and `blockraft anvil` with the same random sequences, compares the responses, and shrinks a failure.

Usage: differential.py ANVIL BLOCKRAFT [FIRST-SEED [SEED-COUNT]]

Every second seed also runs a scenario with batches: a large state, a chain that begins above block 0, or a fork.

A difference is allowed only through `kept`, which must name a row of docs/use/test-methods.md.
"""

import json
import math
import re
import sys
from contextlib import ExitStack
from pathlib import Path
from random import Random

import steps
from nodes import Json, Node, Subscription, until
from steps import ACCOUNTS, CONTRACTS, SIGNERS, TIME_STEP, Call, Step

SEED_COUNT = 30
STEP_COUNT = 100
TABLE = Path(__file__).parent / "../../../docs/use/test-methods.md"
ROWS = set(re.findall(r"^\| ([^|]+?) \|", TABLE.read_text(), re.MULTILINE))


def kept(row: str) -> bool:
    """Marks the code that allows a difference of the table."""
    if row not in ROWS:
        raise LookupError(f"{TABLE.name} has no row {row!r}")
    return True


# Fields that are not compared, with their row.
IGNORED = {
    **dict.fromkeys(["blockHash", "parentHash", "currentBlockHash", "stateRoot", "mixHash"], "block hashes"),
    **dict.fromkeys(["extraData", "size"], "block hashes"),
    **dict.fromkeys(["transactionsRoot", "transactionHash", "hash", "r", "s", "v", "yParity"], "unsigned transactions"),
    "hardFork": "`anvil_nodeInfo`",
}
TIMES = {"timestamp", "blockTimestamp", "currentBlockTimestamp", "evm_increaseTime", "evm_setTime"}
# The kinds of values that responses name, by method.
NAMES = {
    **dict.fromkeys(["eth_sendTransaction", "eth_sendRawTransaction", "eth_sendUnsignedTransaction"], "transaction"),
    **dict.fromkeys(["evm_snapshot", "anvil_snapshot"], "snapshot"),
    **dict.fromkeys(["eth_newFilter", "eth_newBlockFilter"], "filter"),
    "eth_signTransaction": "raw",
}
# The methods that return the suggested tip, or fill it in.
USE_SUGGESTED_TIP = {
    *("eth_gasPrice", "eth_maxPriorityFeePerGas"),
    *("eth_sendTransaction", "eth_sendUnsignedTransaction", "eth_signTransaction"),
}


class DifferenceError(Exception):
    """The two nodes have responded in different ways."""


class PartedError(Exception):
    """A listed difference has given the two nodes different chains, so nothing further can be compared."""


class NothingNamedError(Exception):
    """A call needs a value that no response has named."""


def quantity(value: Json) -> int:
    """Reads a number or a hexadecimal quantity."""
    return int(value, 16) if isinstance(value, str) else int(value)


def has_several_faults(theirs: Json, ours: Json) -> bool:
    """Returns whether a transaction has a used nonce, which anvil names first, beside a fault of its own."""
    own_faults = ("intrinsic gas", "max priority fee", "max fee per gas")
    is_both = theirs["error"]["message"] == "nonce too low" and ours["error"]["message"].startswith(own_faults)
    return is_both and kept("several faults")


class Pair:
    """The two nodes."""

    def __init__(self, commands: list[list[str]], flags: list[str], stack: ExitStack) -> None:
        self.nodes = [Node([*command, *flags]) for command in commands]
        for node in self.nodes:
            stack.callback(node.stop)
        for node in self.nodes:
            node.wait_until_serving()
        self.anvil, self.ours = self.nodes
        self.first = quantity(self.anvil.call("eth_blockNumber"))
        self.is_fork = "--fork-url" in flags
        self.ignored_in_block_0 = ["blobGasUsed", "excessBlobGas"]
        self.reorganised: dict[str, str] = {}
        # Numbers of instant blocks with several transactions.
        self.released: set[int] = set()

    def head(self) -> Json:
        """Returns anvil's last block."""
        return self.anvil.call("eth_getBlockByNumber", "latest", False)

    def resolve(self, node: Node, value: Json) -> Json:
        """Replaces what `steps.late` stands for. Numbers come from anvil; names are the node's own."""
        match value:
            case {"$": "nonce", "value": [address, step]}:
                return hex(max(0, quantity(self.anvil.call("eth_getTransactionCount", address, "pending")) + step))
            case {"$": "block", "value": step}:
                return hex(max(self.first, quantity(self.head()["number"]) + step))
            case {"$": "time", "value": step}:
                return quantity(self.head()["timestamp"]) + step
            case {"$": "state", "value": count}:
                return "0x" + json.dumps(steps.large_state(count)).encode().hex()
            case {"$": "base fee"}:
                return self.head()["baseFeePerGas"]
            case {"$": kind, "value": age}:
                if age >= len(node.named[kind]):
                    raise NothingNamedError
                return node.named[kind].pop() if kind == "snapshot" else node.named[kind][-1 - age]
            case dict():
                return {key: self.resolve(node, item) for key, item in value.items()}
            case list():
                return [self.resolve(node, item) for item in value]
        return value

    def call(self, call: Call) -> None:
        """Makes a call on both nodes, and compares the responses."""
        method, params = call
        if call == steps.ALIGN:
            return self.align()
        if method == "batch":
            return self.batch(params)
        resolved = [self.resolve(node, params) for node in self.nodes]
        if method in USE_SUGGESTED_TIP and kept("the suggested tip"):
            until("anvil's fee history of its last block", self.is_fee_history_current, interval=0.002)
        responses = [node.outcome(method, own) for node, own in zip(self.nodes, resolved, strict=True)]
        kind = NAMES.get(method)
        if kind and all("result" in response for response in responses):
            for node, response in zip(self.nodes, responses, strict=True):
                node.named[kind].append(response["result"])
            if kind in ("filter", "snapshot"):
                return None
        if method == "anvil_reorg" and params[1] and all("result" in response for response in responses):
            # The response does not name the transactions, which are unsigned if their sender is impersonated.
            blocks = [node.call("eth_getBlockByNumber", "latest", False) for node in self.nodes]
            self.reorganised.update(zip(*(block["transactions"] for block in blocks), strict=False))
        if method.endswith("_reset") and kept("snapshots"):
            for node in self.nodes:
                node.named["snapshot"].clear()
            self.ignored_in_block_0 += ["baseFeePerGas", "gasLimit", "miner"]
        is_left = method.endswith("_dropTransaction") and self.anvil.call("txpool_status")["queued"] != "0x0"
        if is_left and kept("`anvil_dropTransaction`"):
            return None
        is_before_first = self.is_fork or (self.first > 0 and responses[0] == {"result": None})
        if is_before_first and params[:1] in (["safe"], ["finalized"]) and kept("`safe` and `finalized`"):
            return None
        if kind == "transaction":
            self.wait_for_anvil()
            if all("error" in response for response in responses) and has_several_faults(*responses):
                return None
        self.compare(f"{method}{json.dumps(resolved[0])[:600]}", method.replace("anvil_", "evm_"), *responses)
        if kind == "transaction" and self.would_anvil_lose_one() and kept("a sender's later transactions"):
            self.call(steps.DROP_ALL)
        return None

    def batch(self, calls: list[Call]) -> None:
        """Compares a batch with the same calls made one by one on anvil, which does not order all calls of a batch."""
        assert kept("calls in one batch")
        self.compare(json.dumps(calls), "", [self.anvil.outcome(*call) for call in calls], self.ours.batch_outcomes(calls))

    def is_fee_history_current(self) -> bool:
        """Returns whether anvil has cached its last block's fees. A background task does so, and the suggested tip comes from there."""
        head = self.head()
        if quantity(head["number"]) == self.first:
            return True
        history = self.anvil.call("eth_feeHistory", "0x1", head["number"], [])
        # After an unwind, the cache still has the entry of the former block with this number.
        ratio = quantity(head["gasUsed"]) / quantity(head["gasLimit"])
        is_same_ratio = any(math.isclose(cached, ratio) for cached in history["gasUsedRatio"])
        return is_same_ratio and history["baseFeePerGas"][0] == head.get("baseFeePerGas", "0x0")

    def would_anvil_lose_one(self) -> bool:
        """Returns whether a transaction in the pool fills a block, or offers more than its sender's one before."""
        for senders in self.anvil.call("txpool_content").values():
            for by_nonce in senders.values():
                txs = [by_nonce[nonce] for nonce in sorted(by_nonce, key=int)]
                caps = [quantity(tx.get("maxFeePerGas") or tx["gasPrice"]) for tx in txs]
                if caps != sorted(caps, reverse=True) or any(quantity(tx["gas"]) > 10**6 for tx in txs):
                    return True
        return False

    def has_anvil_left_one(self) -> bool:
        """Returns whether a pending transaction needs more gas than anvil's last block had left."""
        head, pending = self.head(), self.anvil.call("txpool_content")["pending"]
        room = quantity(head["gasLimit"]) - quantity(head["gasUsed"])
        return any(quantity(tx["gas"]) > room for by_nonce in pending.values() for tx in by_nonce.values())

    def wait_for_anvil(self) -> None:
        """anvil makes its instant blocks after the response."""
        if kept("instant blocks") and self.anvil.call("anvil_getAutomine"):
            try:
                until("a block from anvil", lambda: self.anvil.call("txpool_status")["pending"] == "0x0", seconds=30, interval=0.002)
            except TimeoutError:
                if self.has_anvil_left_one() and kept("a transaction that does not fit into an instant block"):
                    raise PartedError from None
                raise
            head = self.ours.call("eth_getBlockByNumber", "latest", False)
            if len(head["transactions"]) > 1:
                self.released.add(quantity(head["number"]))

    def has_anvil_added_one(self) -> bool:
        """Returns whether anvil is one block ahead, with an empty block behind an instant one of several transactions."""
        if not self.released or quantity(self.head()["number"]) != quantity(self.ours.call("eth_blockNumber")) + 1:
            return False
        counts = [self.anvil.call("eth_getBlockTransactionCountByNumber", hex(number + 1)) for number in self.released]
        return "0x0" in counts

    def align(self) -> None:
        """Gives both nodes the same clock and base fee after an unwind, and forgets the filters."""
        assert kept("what a revert restores") and kept("removed logs")
        time, base_fee = quantity(self.head()["timestamp"]), self.head()["baseFeePerGas"]
        for node in self.nodes:
            node.call("evm_setTime", time)
            node.call("anvil_setNextBlockBaseFeePerGas", base_fee)
            node.call("anvil_setCoinbase", "0x" + "00" * 20)
            node.call("evm_setBlockGasLimit", self.head()["gasLimit"])
            node.named["filter"].clear()
        for node in self.nodes:
            node.call("evm_mine")

    def compare(self, place: str, key: str, theirs: Json, ours: Json) -> None:
        """Raises `DifferenceError` unless two values are the same."""
        if isinstance(theirs, dict) and isinstance(ours, dict):
            if theirs.keys() == ours.keys() or "result" not in theirs | ours:
                is_block_0 = theirs.get("number") == hex(self.first) and kept("block 0")
                for field in sorted((theirs | ours).keys() - (self.ignored_in_block_0 if is_block_0 else [])):
                    if not (field in theirs and field in ours and field in IGNORED and kept(IGNORED[field])):
                        inner = key if field == "result" else field
                        self.compare(f"{place}.{field}", inner, theirs.get(field, "absent"), ours.get(field, "absent"))
                return
        elif isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
            for index, items in enumerate(zip(theirs, ours, strict=True)):
                self.compare(f"{place}[{index}]", key, *items)
            return
        elif self.is_same(key, theirs, ours):
            return
        raise DifferenceError(f"{place}\n    anvil: {json.dumps(theirs)[:600]}\n    ours:  {json.dumps(ours)[:600]}")

    def is_same(self, key: str, theirs: Json, ours: Json) -> bool:
        """Compares two plain values."""
        if theirs == ours:
            return True
        if type(theirs) is not type(ours) or isinstance(theirs, list) or "absent" in (theirs, ours):
            return False
        if key == "currentBlockTimestamp" and theirs == 1:
            return kept("`anvil_nodeInfo`")
        if self.is_fork and key in ("difficulty", "evm_getGenesisTime"):
            return kept("a fork's own blocks")
        if key in TIMES:
            return abs(quantity(theirs) - quantity(ours)) < TIME_STEP // 2
        if key == "eth_getFilterChanges":
            return kept("block hashes")
        sent = zip(self.anvil.named["transaction"], self.ours.named["transaction"], strict=True)
        return (theirs, ours) in [*sent, *self.reorganised.items()] and kept("unsigned transactions")

    def compare_accounts(self) -> None:
        """Compares the state and the logs."""
        for address in ACCOUNTS:
            for method in ("eth_getBalance", "eth_getTransactionCount", "eth_getCode"):
                self.call((method, [address, "latest"]))
        self.call(("eth_getStorageAt", [CONTRACTS[0], "0x0", "latest"]))
        self.call(("eth_getLogs", [{"fromBlock": "0x0"}]))

    def compare_chains(self) -> None:
        """Compares every block, and the notifications of one more."""
        for number in range(self.first + 1, quantity(self.head()["number"]) + 1):
            self.call(("eth_getBlockByNumber", [hex(number), True]))
            self.call(("eth_getBlockReceipts", [hex(number)]))
        self.compare_accounts()
        self.call(steps.DROP_ALL)
        kinds = (["newPendingTransactions"], ["logs", {}], ["newHeads"])
        subscriptions = [[Subscription(node, *kind) for node in self.nodes] for kind in kinds]
        self.call(("eth_sendTransaction", [{"from": SIGNERS[0], "to": CONTRACTS[0]}]))
        self.call(steps.MINE)
        for kind, (theirs, ours) in zip(kinds, subscriptions, strict=True):
            self.compare(str(kind), "", theirs.take(1), ours.take(1))


def start_upstream(command: list[str], stack: ExitStack) -> str:
    """Starts a chain with contracts, transactions and logs for both nodes to fork, and returns its URL."""
    node = Node([*command, "--no-mining", "--hardfork", "prague", "--timestamp", str(steps.START_TIME)])
    stack.callback(node.stop)
    node.wait_until_serving()
    for method, params in steps.SETUP:
        node.call(method, *params)
    for index, sender in enumerate(SIGNERS):
        node.call("eth_sendTransaction", {"from": sender, "to": CONTRACTS[0], "data": "0x" + steps.word(index + 1)})
        node.call("evm_mine")
    return f"http://127.0.0.1:{node.port}"


def run(commands: list[list[str]], flags: list[str], sequence: list[Step]) -> str | None:
    """Runs a sequence on new nodes, then has each program load the other's state. Returns the first difference."""
    with ExitStack() as stack:
        if steps.UPSTREAM in flags:
            url = start_upstream(commands[0], stack)
            flags = [url if flag == steps.UPSTREAM else flag for flag in flags]
        pair = Pair(commands, flags, stack)
        try:
            for step in [steps.SETUP, *sequence]:
                try:
                    for call in step:
                        pair.call(call)
                except NothingNamedError:
                    continue
            pair.compare_chains()
            crossed = Pair(commands, flags, stack)
            targets = crossed.nodes if pair.is_fork and kept("a fork's saved state") else crossed.nodes[::-1]
            for source, target in zip(pair.nodes, targets, strict=True):
                target.call("anvil_loadState", source.call("anvil_dumpState"))
                target.named = source.named
            assert kept("saved states")
            crossed.call(("eth_blockNumber", []))
            crossed.compare_accounts()
        except PartedError:
            return None
        except DifferenceError as error:
            is_listed = pair.has_anvil_added_one() and kept("a transaction that closes a gap of nonces")
            return None if is_listed else str(error)
        except (RuntimeError, TimeoutError) as error:
            return str(error)
    return None


def shrink(commands: list[list[str]], flags: list[str], sequence: list[Step]) -> list[Step]:
    """Removes steps, in ever smaller parts, as long as a difference remains."""
    size = len(sequence) // 2
    while size > 0:
        for start in reversed(range(0, len(sequence), size)):
            shorter = sequence[:start] + sequence[start + size :]
            if run(commands, flags, shorter):
                sequence = shorter
        size //= 2
    return sequence


def main() -> int:
    """Runs the seeds, and stops at the first that finds a difference."""
    anvil, blockraft, *numbers = sys.argv[1:]
    commands = [[anvil], [blockraft, "anvil"]]
    first, count = [int(text) for text in numbers] + [0, 1 if numbers else SEED_COUNT][len(numbers) :]
    for seed in range(first, first + count):
        rng = Random(seed)
        runs = [(steps.flags(rng), steps.sequence(rng, STEP_COUNT))]
        if seed % 2 == 0:
            runs.append(steps.scenario(rng, steps.SCENARIOS[seed // 2 % len(steps.SCENARIOS)], STEP_COUNT))
        for flags, sequence in runs:
            if difference := run(commands, flags, sequence):
                print(f"seed {seed}, with {' '.join(flags)}: {difference}\nshrinking ...", flush=True)
                shortest = shrink(commands, flags, sequence)
                print("\n".join(json.dumps(step) for step in shortest))
                print(run(commands, flags, shortest))
                return 1
        if (seed - first) % 100 == 99:
            print(f"seed {seed}: no difference so far", flush=True)
    print(f"{count} seeds of {STEP_COUNT} steps: no unlisted difference")
    return 0


if __name__ == "__main__":
    sys.exit(main())
