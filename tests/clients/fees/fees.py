"""Tests which fees a chain suggests, admits and returns to. Usage: fees.py BLOCKRAFT"""

import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import combinations, product

from chains import (
    ADDRESSES,
    BINARY,
    BURNER,
    GWEI,
    PAYEE,
    UNLOCKED,
    Chain,
    genesis,
    run,
    running,
    sign,
)
from support import Json, Process, until

INSTANT = ("--block-time", 0)
BELOW_BASE_FEE = "max fee per gas less than block base fee"
FEE_SETTINGS = {
    "default": genesis(),
    "quiet": genesis(base_fee=7),
    "zero base fee": genesis(base_fee=0),
    "minimum tip": genesis(base_fee=7, minPriorityFee=GWEI),
    "free gas": genesis(base_fee=0, gasless=True),
    "before London": genesis(london=10**6),
    "minimum price before London": genesis(london=10**6, minPriorityFee=GWEI),
    "London in the next block": genesis(london=1),
}


def refusal(chain: Chain, method: str, *params: Json) -> str:
    return chain.outcome(method, params).get("error", {}).get("message", "accepted")


def check_every_way_to_get_fees(chain: Chain, tip_min: int) -> None:
    chain.mine(sign(2, chain.nonce(2), chain.number("eth_gasPrice")))

    has_base_fee = chain.call("eth_baseFee") is not None
    base_fee = chain.number("eth_baseFee") if has_base_fee else 0
    if has_base_fee:
        tip = chain.number("eth_maxPriorityFeePerGas")
        chain.mine(sign(2, chain.nonce(2), 2 * base_fee + tip, tip))
        # viem and ethers combine a script's own cap with the suggested tip.
        chain.mine(sign(2, chain.nonce(2), base_fee + tip_min + 1000, tip))

    # The lowest values leave the defaults the least room.
    cap = max(base_fee, tip_min, 1)
    fields = {"gasPrice": hex(cap), "maxFeePerGas": hex(cap), "maxPriorityFeePerGas": hex(tip_min)}
    for size in range(len(fields) + 1):
        for given in combinations(fields.items(), size):
            check_defaults(chain, dict(given), has_base_fee)


def check_defaults(chain: Chain, given: dict[str, str], has_base_fee: bool) -> None:
    request = {"from": ADDRESSES[2], "to": PAYEE, **given}
    if set(given) - {"gasPrice"} and ("gasPrice" in given or not has_base_fee):
        expected = "both gasPrice and" if "gasPrice" in given else "not valid before London"
        assert expected in refusal(chain, "eth_fillTransaction", request), given
        return

    tx = chain.call("eth_fillTransaction", request)["tx"]
    assert tx | given == tx, (given, tx)
    fees = [int(tx[field], 16) for field in ("gasPrice", "maxFeePerGas", "maxPriorityFeePerGas") if tx.get(field)]
    chain.mine(sign(2, int(tx["nonce"], 16), *fees, gas=int(tx["gas"], 16)))

    if chain.command != "node":
        tx = chain.call("eth_getTransactionByHash", chain.call("eth_sendTransaction", request | {"from": UNLOCKED}))
        assert tx | given == tx and tx["blockNumber"], (given, tx)


def suggested_and_filled_fees_are_mined(command: str, setting: str) -> None:
    document = FEE_SETTINGS[setting]
    tip_min = document["config"]["blockraft"].get("minPriorityFee", 0)
    with running(command, document, *INSTANT) as chain:
        check_every_way_to_get_fees(chain, tip_min)
        chain.fill_blocks(20)
        check_every_way_to_get_fees(chain, tip_min)


def only_a_cap_that_never_sufficed_is_refused() -> None:
    def check_lowest_cap(cap: int) -> None:
        chain.fill_blocks(3)
        assert BELOW_BASE_FEE in refusal(chain, "eth_sendRawTransaction", sign(2, chain.nonce(2), cap - 1))
        sent = chain.call("eth_sendTransaction", {"from": UNLOCKED, "to": PAYEE, "gasPrice": hex(cap)})
        assert chain.call("eth_getTransactionReceipt", sent)

    with running("dev", genesis(), *INSTANT) as chain:
        initial = chain.number("eth_baseFee")
        check_lowest_cap(initial)

        chain.call("anvil_setNextBlockBaseFeePerGas", hex(100 * GWEI))
        chain.fill_blocks(1)
        snapshot = chain.call("evm_snapshot")
        for fee in (1000, 500 * GWEI):
            chain.call("anvil_setNextBlockBaseFeePerGas", hex(fee))
            check_lowest_cap(fee)
        chain.call("evm_revert", snapshot)
        check_lowest_cap(100 * GWEI)

        chain.call("anvil_reset")
        check_lowest_cap(initial)


def lowest_cap_survives_a_restart(command: str, set_fee: int | None, empty_count: int, full_count: int) -> None:
    with running(command, genesis(), *INSTANT) as chain:
        if set_fee:
            chain.call("anvil_setNextBlockBaseFeePerGas", hex(set_fee))
        chain.call("anvil_mine", empty_count)
        cap = chain.number("eth_baseFee")
        if full_count:
            chain.fill_blocks(full_count)
        before = refusal(chain, "eth_sendRawTransaction", sign(2, 0, cap - 1))
        assert BELOW_BASE_FEE in before

        chain.stop()
        chain.start(*INSTANT)
        assert chain.send_all([sign(2, 0, cap - 1)])[0].get("error", {}).get("message") == before
        chain.mine(sign(2, 0, cap))


def assert_no_block_after(chain: Chain, height: int) -> None:
    # Blocks that lower the fee come every 25 ms.
    time.sleep(0.15)
    assert chain.number("eth_blockNumber") == height


def wait_for_normal_fee(chain: Chain, fee: int = GWEI) -> None:
    until("a normal base fee", lambda: chain.number("eth_baseFee") <= fee, 30)


def idle_chain_lowers_only_a_fee_that_load_has_raised_far() -> None:
    for block_time in (0, 0.01):
        with running("node", genesis(), "--block-time", block_time, "--empty-block-time", 600) as chain:
            # Empty blocks before the load lower the fee from which it starts.
            chain.fill_blocks(40)
            wait_for_normal_fee(chain)

    with running("dev", genesis(), *INSTANT) as chain:
        chain.call("anvil_setNextBlockBaseFeePerGas", hex(100 * GWEI))
        chain.fill_blocks(20)
        assert_no_block_after(chain, 20)
        chain.stop()
        chain.start(*INSTANT)
        assert_no_block_after(chain, 20)

        chain.call("evm_setAutomine", False)
        chain.send_all([sign(2, nonce, 4_000 * GWEI, gas=210_000, to=BURNER) for nonce in range(5)])
        chain.call("anvil_mine", 5)
        assert_no_block_after(chain, 25)
        chain.stop()
        chain.start(*INSTANT)
        chain.call("evm_setAutomine", True)
        wait_for_normal_fee(chain, 100 * GWEI)


def known_transactions_get_their_hash_whatever_rule_has_changed() -> None:
    mined, replaced, pooled = (sign(2, nonce, gwei * GWEI, gas=100_000) for nonce, gwei in [(0, 2), (5, 2), (5, 3)])

    def check(reason: str) -> None:
        assert chain.send_all([mined, pooled]) == hashes, reason
        assert chain.mine(mined)["transactionHash"] == hashes[0]["result"]
        assert reason in refusal(chain, "eth_sendRawTransaction", replaced), reason

    with running("dev", genesis(), *INSTANT) as chain:
        snapshot = chain.call("evm_snapshot")
        hashes = chain.send_all([replaced, mined, pooled])[1:]
        chain.call("anvil_setNextBlockBaseFeePerGas", hex(100 * GWEI))
        check(BELOW_BASE_FEE)
        chain.call("evm_setBlockGasLimit", hex(50_000))
        check("exceeds block gas limit")
        chain.call("evm_revert", snapshot)
        assert all("error" in outcome for outcome in chain.send_all([mined, pooled]))

    with running("node", genesis(), *INSTANT) as chain:
        chain.send_all([replaced, mined, pooled])
        chain.mine(mined)
        run(BINARY, "settings", "set", "--datadir", chain.datadir, "--min-priority-fee", 10 * GWEI)
        check("below minimum")
        chain.stop()
        chain.start(*INSTANT, "--rpc.txfeecap", "0.00001")
        check("exceeds the configured cap")


def gas_cap_bounds_calls() -> None:
    returns_gas_left = {"data": "0x5a5f5260205ff3"}
    for command, flag, cap in [("node", None, 5 * 10**7), ("node", 0, 2**40), ("dev", None, 10**8), ("dev", 10**6, 10**6), ("devnet", 10**9, 10**9)]:
        with running(command, genesis(), *([] if flag is None else ["--rpc.gascap", flag])) as chain:
            assert cap - 60_000 < chain.number("eth_call", returns_gas_left | {"gas": hex(2**50)}) < cap
            for price in ["0x0", hex(GWEI)]:
                default = chain.number("eth_call", returns_gas_left | {"from": UNLOCKED, "gasPrice": price})
                assert 0 < (5 * 10**7 if flag is None else cap) - default < 60_000


def simulation_names_the_gas_cap_that_it_has_reached() -> None:
    with running("dev", genesis(gas_limit=10**8), "--rpc.gascap", 10**5) as chain:
        for burnt, gas, is_capped in [(100_000, 21_000, True), (90_000, 21_000, True), (30_000, 20_000, False)]:
            calls = [{"to": BURNER, "gas": hex(burnt)}, {"to": PAYEE, "gas": hex(gas)}]
            message = chain.outcome("eth_simulateV1", [{"blockStateCalls": [{"calls": calls}]}])["error"]["message"]
            assert message.startswith("err: intrinsic gas too low"), message
            assert ("--rpc.gascap" in message) == is_capped, message


def load_waits_for_its_price_with_the_same_accounts() -> None:
    with running("dev", genesis(gas_limit=10**8), "--block-time", 0.05) as chain:
        command = [BINARY, "load", "--rpc", chain.url, "--tps", 20]
        with Process(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as load:
            assert "funding" in next(load.stderr)
            assert "sending" in next(load.stderr)
            chain.call("anvil_setNextBlockBaseFeePerGas", hex(10**19))
            assert "paused until" in next(load.stderr)

            chain.call("anvil_setNextBlockBaseFeePerGas", hex(GWEI))
            until("an empty pool", lambda: chain.call("txpool_status")["pending"] == "0x0")
            before = chain.metric("blockraft_block_txs_total")
            until("more load", lambda: chain.metric("blockraft_block_txs_total") > before + 4)
            load.terminate()
            assert "starting again" not in load.stderr.read()


if __name__ == "__main__":
    tests = [
        idle_chain_lowers_only_a_fee_that_load_has_raised_far,
        gas_cap_bounds_calls,
        simulation_names_the_gas_cap_that_it_has_reached,
        known_transactions_get_their_hash_whatever_rule_has_changed,
        only_a_cap_that_never_sufficed_is_refused,
        load_waits_for_its_price_with_the_same_accounts,
    ]
    # A devnet's members have the rules of `dev`, and take longer to start.
    kinds = [("devnet", "quiet"), *product(["node", "dev"], FEE_SETTINGS)]
    histories = [("devnet", None, 1, 5), ("dev", None, 150, 5), *product(["dev"], [None, 1000, 100 * GWEI], [2], [0, 5])]

    with ThreadPoolExecutor(6) as threads:
        results = [threads.submit(test) for test in tests]
        results += [threads.submit(suggested_and_filled_fees_are_mined, *kind) for kind in kinds]
        results += [threads.submit(lowest_cap_survives_a_restart, *history) for history in histories]
    for result in results:
        result.result()
