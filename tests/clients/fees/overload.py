"""Overloads each kind of chain, with room in the pool and with a full one. Usage: overload.py BLOCKRAFT CAST

With OVERLOAD=full the load lasts a minute, timed blocks are ten times as large, and every kind of chain has its pool filled.
"""

import os
import sys
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

from chains import BINARY, GWEI, KEYS, PAYEE, Chain, genesis, run, running, sign
from support import is_left_to_full_run, until

CAST = sys.argv[2]
IS_FULL = os.environ.get("OVERLOAD") == "full"
LOAD_SECONDS, IDLE_SECONDS = (60, 30) if IS_FULL else (1, 0)
SENDERS = KEYS[:4]
# The command, the block time, and further flags.
KINDS = {
    "devnet": ("devnet", 0.25, []),
    "three nodes": ("node", 0.25, []),
    "dev": ("dev", 0, []),
    "shared devnet": ("devnet", 0, ["--empty-block-time", 60, "--restart-members", "--faucet"]),
}
POOL_BYTES_MAX = 256 * 2**20


def block_tx_count(block_time: float) -> int:
    """Returns the transfers that fill a block. Instant blocks stay small, or they would outpace the signer."""
    return 100 if IS_FULL and block_time else 10


def highest_recent_base_fee(chain: Chain) -> int:
    return max(int(fee, 16) for fee in chain.call("eth_feeHistory", hex(1024), "latest", [])["baseFeePerGas"])


def send_load(chain: Chain, key: int, cap: int, block_time: float) -> int:
    """Sends one account's share of twice the capacity, and returns the number of transactions.

    The load lasts at least until the base fee has exceeded the cap.
    Instant blocks have no fixed rate, so there each account keeps two blocks of transactions waiting.
    """
    batch_len = 2 * block_tx_count(block_time) // (len(SENDERS) if block_time else 1)
    began = time.monotonic()
    count = 0
    while time.monotonic() < began + LOAD_SECONDS or highest_recent_base_fee(chain) <= cap:
        assert time.monotonic() < began + LOAD_SECONDS + 60, "the load does not raise the base fee to the cap"
        outcomes = chain.send_all([sign(key, count + n, cap, 1) for n in range(batch_len)])
        assert all("result" in outcome for outcome in outcomes), outcomes
        count += batch_len
        time.sleep(max(0, began + count / batch_len * block_time - time.monotonic()))
    return count


def pay_with_client_defaults(chain: Chain) -> None:
    viem, ethers, cast = (f"0x{key:064x}" for key in KEYS[-3:])
    run("node", Path(__file__).with_name("pay.mjs"), chain.url, PAYEE, viem, ethers)
    run(CAST, "send", "--async", "--rpc-url", chain.url, "--private-key", cast, "--value", 1, PAYEE)
    until("three payments", lambda: chain.number("eth_getBalance", PAYEE, "latest") == 3, 30)


def check_export_imports(chain: Chain) -> None:
    head = chain.call("eth_getBlockByNumber", "latest", False)
    until("the head on member 1", lambda: chain.first_member.call("eth_getBlockByHash", head["hash"], False))
    chain.stop()

    blocks = chain.folder / "chain.rlp"
    run(BINARY, "export", "--datadir", chain.datadir, "--to", int(head["number"], 16), "--out", blocks)
    imported = run(BINARY, "import", "--genesis", chain.genesis_file, "--datadir", chain.folder / "copy", "--chain", blocks, "-o", "json")
    assert head["hash"] in imported, imported


def overload_only_delays(kind: str) -> None:
    command, block_time, flags = KINDS[kind]
    with running(command, genesis(21_000 * block_tx_count(block_time)), "--block-time", block_time, *flags, member_count=3) as chain:
        cap = 100 * GWEI if IS_FULL else chain.number("eth_gasPrice") * 5 // 4
        with ThreadPoolExecutor(len(SENDERS)) as threads:
            counts = list(threads.map(lambda key: send_load(chain, key, cap, block_time), SENDERS))
        print(f"overload: {kind}: {sum(counts)} transactions acknowledged", flush=True)

        # At the cap, blocks are half full on average.
        until("all receipts", lambda: [chain.nonce(key, "latest") for key in SENDERS] == counts, 60 + 5 * LOAD_SECONDS, 0.1)

        time.sleep(IDLE_SECONDS)
        price = chain.number("eth_gasPrice")
        assert price < 2 * GWEI, price
        pay_with_client_defaults(chain)
        check_export_imports(chain)
        print(f"overload: {kind}: ok; cap {cap}, price afterwards {price} wei", flush=True)


def full_pool_refuses_and_counts_evictions(kind: str) -> None:
    command, _, flags = KINDS[kind]
    data = bytes(128_000)
    # Without blocks, transactions leave the pool only by eviction.
    document = genesis(10**6) | {"timestamp": hex(int(time.time()))}
    with running(command, document, "--block-time", 3600, *flags, member_count=3) as chain:
        sent = dict.fromkeys(KEYS, 0)

        def send_batch(key: int, cap: int) -> set[str]:
            outcomes = chain.send_all([sign(key, sent[key] + n, cap, gas=600_000, data=data) for n in range(16)])
            sent[key] += sum("result" in outcome for outcome in outcomes)
            return {outcome["error"]["message"] for outcome in outcomes if "error" in outcome}

        def evicted_count() -> float:
            return chain.metric("blockraft_txpool_evicted_transactions_total")

        def pooled_count() -> int:
            return sum(int(count, 16) for count in chain.call("txpool_status").values())

        while not (refusals := send_batch(1, 2 * GWEI)):
            assert sent[1] * len(data) <= POOL_BYTES_MAX
        assert refusals == {"txpool is full"}, refusals
        assert evicted_count() == 0

        # A higher cap displaces the others.
        for _ in range(100 if IS_FULL else 10):
            assert send_batch(2, 3 * GWEI) <= {"txpool is full"}
        until("the count of evictions", lambda: 0 < evicted_count() == sum(sent.values()) - pooled_count())
        assert 0.9 < chain.metric("blockraft_txpool_usage_ratio") <= 1
        memory = chain.metric("process_resident_memory_bytes")
        assert memory < 8 * POOL_BYTES_MAX, memory
        print(f"overload: {kind}: full pool ok; {evicted_count():.0f} evictions, {memory / 2**20:.0f} MiB resident", flush=True)


if __name__ == "__main__":
    with ProcessPoolExecutor(2) as chains:
        list(chains.map(overload_only_delays, KINDS))
    if IS_FULL or not is_left_to_full_run("overload: filling a pool of 256 MiB"):
        for name in KINDS if IS_FULL else ["dev"]:
            full_pool_refuses_and_counts_evictions(name)
