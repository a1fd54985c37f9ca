"""Tests that a gas limit from the node suffices a block and a second later, and that failures stay. Usage: estimates.py BLOCKRAFT"""

import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product

from chains import ADDRESSES, BINARY, GWEI, PAYEE, UNLOCKED, genesis, running, sign
from support import Json, Process, RpcClient, free_ports, until

TIMESTAMP, NUMBER = "42", "43"
ACCRUING_CONTRACTS = {TIMESTAMP: "0x" + "a1" * 20, NUMBER: "0x" + "a2" * 20}
AMPLE_GAS = 100_000
# Bytecode that ends a call.
ENDINGS = {"cheap": "00", "costly": "60015f5500", "reverts": "5f5ffd", "reverts with data": "60015ffd", "halts": "0c", "out of gas": "5f1951"}


def accruing_genesis() -> Json:
    # A fork continues from this time, and storing a time of zero would earn a refund.
    document = genesis(gas_limit=10**7) | {"timestamp": hex(10**9)}
    storage = {f"0x{slot:064x}": f"0x{2**64:064x}" for slot in range(2)}
    for clock, address in ACCRUING_CONTRACTS.items():
        # if (slot 0 != clock) { slot 0 = clock; slot 1 += 1 }
        code = f"0x5f54{clock}14601357{clock}5f556001546001016001555b00"
        document["alloc"][address] = {"balance": "0x0", "code": code, "storage": storage}
    return document


def send(client: RpcClient, to: str, gas: int) -> str:
    nonce = int(client.call("eth_getTransactionCount", ADDRESSES[1], "pending"), 16)
    return client.call("eth_sendRawTransaction", sign(1, nonce, 10 * GWEI, gas=gas, to=to))


def gas_limits(client: RpcClient, to: str, *, has_keys: bool) -> Iterator[tuple[str, str]]:
    """Yields each way to get a gas limit for a call, with its result."""
    request = {"from": UNLOCKED, "to": to}
    for rest in [["pending"], ["latest"], [], ["latest", {}, {}]]:
        yield f"eth_estimateGas {rest}", client.call("eth_estimateGas", request, *rest)
    yield "eth_fillTransaction", client.call("eth_fillTransaction", request)["tx"]["gas"]
    if not has_keys:
        return

    yield "eth_signTransaction", client.call("eth_signTransaction", request)["tx"]["gas"]
    hashes = {method: client.call(method, request) for method in ["eth_sendTransaction", "eth_sendUnsignedTransaction"]}
    outcome = client.outcome("eth_sendTransactionSync", [request, 1])
    hashes["eth_sendTransactionSync"] = outcome["error"]["data"] if "error" in outcome else outcome["result"]["transactionHash"]
    for method, tx_hash in hashes.items():
        yield method, client.call("eth_getTransactionByHash", tx_hash)["gas"]


def check_limits(client: RpcClient, mining: str, *, has_keys: bool = True) -> None:
    """Asks for limits right after a call that has accrued, both while that is pooled and once it is mined."""

    def gas_used(tx_hash: str) -> int:
        if mining == "manual":
            client.call("evm_mine")
        receipt = until("a receipt", lambda: client.call("eth_getTransactionReceipt", tx_hash))
        assert receipt["status"] == "0x1", receipt
        return int(receipt["gasUsed"], 16)

    if mining == "manual":
        client.call("evm_setAutomine", False)

    for contract in ACCRUING_CONTRACTS.values():
        needed = gas_used(send(client, contract, AMPLE_GAS))
        for previous_call in ["mined", "pooled"]:
            if previous_call == "pooled":
                send(client, contract, AMPLE_GAS)
            limits = {way: int(limit, 16) for way, limit in gas_limits(client, contract, has_keys=has_keys)}
            wrong = {way: limit for way, limit in limits.items() if not needed <= limit < needed * 1.02}
            assert not wrong, (mining, contract, previous_call, needed, wrong)
        gas_used(send(client, contract, min(limits.values())))


def limits_cover_accrual(command: str, mining: str) -> None:
    flags = ["--block-time", "0" if mining == "manual" else mining]
    if command != "fork":
        with running(command, accruing_genesis(), *flags) as chain:
            check_limits(chain, mining, has_keys=command != "node")
        return

    with running("dev", accruing_genesis()) as upstream:
        fork = RpcClient(free_ports())
        flags += ["--fork-url", upstream.url, "--port", fork.port, "--datadir", upstream.folder / "fork", "--silent"]
        environment = os.environ | {"XDG_CACHE_HOME": str(upstream.folder)}
        with Process([BINARY, "dev", *flags], stdout=subprocess.DEVNULL, env=environment):
            until("readiness", lambda: fork.request("/readyz")[0] == 200)
            check_limits(fork, mining)


def estimate(client: RpcClient, code: str, block: str, overrides: Json = None) -> Json:
    return client.outcome("eth_estimateGas", [{"to": PAYEE}, block, {PAYEE: {"code": "0x" + code}}, overrides])


def only_the_next_block_decides_whether_an_estimate_fails() -> None:
    with running("dev", genesis(), "--block-time", 0) as chain:
        # The next block has the head's timestamp, however long the test takes.
        chain.call("anvil_setBlockTimestampInterval", 0)
        chain.call("evm_setAutomine", False)
        send(chain, PAYEE, AMPLE_GAS)
        time = int(chain.call("eth_getBlockByNumber", "latest", False)["timestamp"], 16)
        head = chain.number("eth_blockNumber")

        clocks = [("latest", TIMESTAMP, "time", time), ("pending", TIMESTAMP, "time", time), ("pending", NUMBER, "number", head + 1)]
        for (tag, clock, field, value), first, second in product(clocks, ENDINGS, ENDINGS):
            # if (clock > value) { second } else { first }
            code = f"67{value:016x}{clock}1160{14 + len(ENDINGS[first]) // 2:02x}57{ENDINGS[first]}5b{ENDINGS[second]}"
            now = estimate(chain, code, tag, {field: hex(value)})
            later = estimate(chain, code, tag, {field: hex(value + 1)})
            row = (tag, field, first, second)
            assert ("result" in now) == (first in ("cheap", "costly")), row

            expected = now
            if "result" in now and "result" in later:
                expected = max(now, later, key=lambda outcome: int(outcome["result"], 16))
            assert estimate(chain, code, tag) == expected, row
            assert estimate(chain, code, hex(head)) == now, row

        # The pending block's hash is zero now, and costs more to store in the block after it.
        stores_hash = f"67{head + 1:016x}405f55"
        assert int(estimate(chain, stores_hash, "latest")["result"], 16) < 30_000
        assert int(estimate(chain, stores_hash, "pending")["result"], 16) > 43_000


if __name__ == "__main__":
    # The second item is a block time. A devnet's members have the rules of `dev`, and take longer to start.
    kinds = [("devnet", "0.25"), *product(["node"], ["1", "0.25", "0"]), *product(["dev", "fork"], ["0.25", "0", "manual"])]

    with ThreadPoolExecutor(4) as threads:
        results = [threads.submit(limits_cover_accrual, *kind) for kind in kinds]
        results.append(threads.submit(only_the_next_block_decides_whether_an_estimate_fails))
    for result in results:
        result.result()
