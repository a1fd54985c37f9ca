"""Forks one upstream with anvil and with `blockraft anvil`, each through a proxy, and compares results and upstream usage.

Usage: providers.py ANVIL BLOCKRAFT [FIRST-SEED [SEED-COUNT]], with ../differential in PYTHONPATH.

A seed decides the proxy's faults and the calls. Whatever succeeds on anvil must succeed on BlockRaFT, with the same result.
"""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random

from mainnet import PACK, Mainnet
from nodes import Json, Node
from proxy import Faults, Proxy, Usage
from uniswap import ETHER, SUMMER_SLOT_COUNT, Markets, send

SEED_COUNT = 6
STEP_COUNT = 6
MAINNET_BLOCK = 19_923_400
# A block of Muir Glacier and one of Cancun. Both have a transaction that reads `BLOCKHASH`.
FORKED_AT_TRANSACTION = [11_114_732, MAINNET_BLOCK]
FLAGS = ["--no-storage-caching", "--no-rate-limit", "--fork-retry-backoff", "50", "--hardfork", "cancun"]
ANVIL, BLOCKRAFT = [sys.argv[1]], [sys.argv[2], "anvil"]

Backend = Callable[[Json], Json]
Step = Callable[[Node], Json]


class AnvilFailedError(Exception):
    """anvil has failed on a faulty provider, so there is nothing to compare."""


def require(condition: bool, failure: str) -> None:
    """Ends the test unless the condition holds."""
    if not condition:
        raise AssertionError(failure)


class Forks:
    """The two forks of one backend."""

    def __init__(self, stack: ExitStack, backend: Backend, faults: Faults, seed: int) -> None:
        self.sides: list[tuple[Node, Proxy]] = []
        for command in (BLOCKRAFT, ANVIL):
            proxy = Proxy(backend, faults, seed)
            stack.callback(proxy.stop)
            node = Node([*command, "--fork-url", proxy.url, *FLAGS])
            stack.callback(node.stop)
            with self.tolerating(command is ANVIL):
                node.wait_until_serving()
            # The gas of a swap depends on whether time has passed since the last one.
            node.call("anvil_setBlockTimestampInterval", 12)
            proxy.take_usage()
            self.sides.append((node, proxy))

    @staticmethod
    @contextmanager
    def tolerating(is_anvil: bool) -> Iterator[None]:
        """Marks a failure as anvil's."""
        try:
            yield
        except (RuntimeError, OSError) as failure:
            if is_anvil:
                raise AnvilFailedError from failure
            raise

    def compare(self, name: str, step: Step) -> tuple[Usage, Usage]:
        """Runs a step on both forks, and returns the usage of BlockRaFT and of anvil."""
        (ours, our_proxy), (theirs, their_proxy) = self.sides
        with self.tolerating(True):
            expected = step(theirs)
        got = step(ours)
        require(got == expected, f"{name}: {got}, but anvil has {expected}")
        own, anvils = our_proxy.take_usage(), their_proxy.take_usage()
        require(
            own.served_calls <= 3 * anvils.served_calls + 32,
            f"{name}: {own.served_calls} upstream calls, but anvil makes {anvils.served_calls}",
        )
        return own, anvils


def call(request: Json) -> Step:
    """Returns a step that makes a call."""
    return lambda node: node.call("eth_call", request, "latest")


def estimate(request: Json) -> Step:
    """Returns a step whose result is that of a call with the estimated gas. The estimates themselves may differ."""
    return lambda node: call({**request, "gas": node.call("eth_estimateGas", request, "latest")})(node)


def transact(request: Json) -> Step:
    """Returns a step that sends a transaction."""

    def step(node: Node) -> Json:
        receipt = send(node, request)
        return receipt["status"], receipt["gasUsed"], [(log["topics"], log["data"]) for log in receipt["logs"]]

    return step


def check_cold_requests(backend: Backend, markets: Markets) -> None:
    """Checks the upstream usage of single requests on a healthy provider."""
    quote = markets.swap_v3(markets.pools[0], True, ETHER)
    steps = {"quote": call(quote), "estimate": estimate(quote), "swap": transact(quote)}
    for name, step in {**steps, "200 slots": call(markets.sum_slots(SUMMER_SLOT_COUNT))}.items():
        with ExitStack() as stack:
            own, anvils = Forks(stack, backend, Faults(), 0).compare(name, step)
        print(f"{name}: {own.served_calls} calls in {own.requests} requests; anvil {anvils.served_calls} calls")
        require(name in steps or own.requests <= 6, f"{name}: {own.requests} round trips")


def check_mainnet(pack: Path) -> None:
    """Runs the contract calls of a mainnet block on its parent's state."""
    mainnet, usages = Mainnet(pack, MAINNET_BLOCK), []
    with ExitStack() as stack:
        forks = Forks(stack, mainnet.respond, Faults(), 0)
        for index, request in enumerate(mainnet.calls):
            # Some revert without the transactions before them.
            usages.append(
                forks.compare(f"mainnet call {index}", lambda node, tx=request: node.outcome("eth_call", [tx]).get("result"))
            )
    own, anvils = (sum(usage.requests for usage in side) for side in zip(*usages, strict=True))
    keys = sum(len(usage.keys) for _, usage in usages)
    print(f"{len(usages)} mainnet transactions: {own} requests; anvil {anvils} requests for {keys} keys")
    require(0 < 2 * own <= anvils, "more than half of anvil's round trips")


def check_fork_at_transaction(pack: Path, number: int) -> None:
    """Forks at the last transaction of a mainnet block, whose header then gives the expected results."""
    mainnet = Mainnet(pack, number)
    with ExitStack() as stack:
        proxy = Proxy(mainnet.respond, Faults(), 0)
        stack.callback(proxy.stop)
        last = mainnet.block["transactions"][-1]["hash"]
        node = Node([*BLOCKRAFT, "--fork-url", proxy.url, "--no-storage-caching", "--no-rate-limit", "--fork-transaction-hash", last])
        stack.callback(node.stop)
        node.wait_until_serving()
        block = node.call("eth_getBlockByNumber", hex(number), False)
    for key in ("gasUsed", "receiptsRoot", "logsBloom"):
        require(block[key] == mainnet.block[key], f"block {number}: {key} is {block[key]}, not {mainnet.block[key]}")
    print(f"a fork at the last transaction of block {number} has the block's receipts")


def run_seed(backend: Backend, markets: Markets, seed: int) -> int:
    """Returns the number of steps that were compared before anvil failed."""
    random, compared = Random(seed), 0
    faults = Faults.draw(random)
    try:
        with ExitStack() as stack:
            forks = Forks(stack, backend, faults, seed)
            for _ in range(STEP_COUNT):
                kind, request = random.choice([call, estimate, transact]), markets.draw(random)
                forks.compare(f"{kind.__name__} {request}", kind(request))
                compared += 1
    except AnvilFailedError:
        pass
    except Exception:
        print(f'failed with {faults}; repeat it with PROVIDER_SEEDS="{seed} 1"', file=sys.stderr)
        raise
    return compared


def main() -> None:
    """Runs the fixed checks, and then the seeds."""
    first, count = [*map(int, sys.argv[3:]), *[0, SEED_COUNT][len(sys.argv) - 3 :]]
    with ExitStack() as stack:
        upstream = Node([*ANVIL, "--hardfork", "cancun"])
        stack.callback(upstream.stop)
        upstream.wait_until_serving()
        markets = Markets(upstream)
        lock = threading.Lock()

        def backend(request: Json) -> Json:
            with lock:
                return upstream.outcome(request["method"], request.get("params") or [])

        check_cold_requests(backend, markets)
        if pack := os.environ.get("BLOCKRAFT_FIXTURES"):
            check_mainnet(Path(pack) / PACK)
            for number in FORKED_AT_TRANSACTION:
                check_fork_at_transaction(Path(pack) / PACK, number)
        else:
            print("**** BLOCKRAFT_FIXTURES is not set: mainnet transactions are not tested ****", file=sys.stderr)
        compared = sum(run_seed(backend, markets, seed) for seed in range(first, first + count))
    print(f"{count} seeds: {compared} of {count * STEP_COUNT} steps succeeded on anvil, and alike on BlockRaFT")
    require(compared > 0 or count < SEED_COUNT, "anvil has failed on every seed")


main()
