"""Tests that no acknowledged transaction is lost: which URLs get transactions, and take-overs that are interrupted."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from harness import SIGNERS, Background, Proxy, RpcError, leader_of, sign, until

ALICE, BOB = SIGNERS[:2]
# Init code that returns 30,000 bytes, which is more than EIP-170 allows.
LARGE_CONTRACT = "0x6175305ff3"


def without(prefix):
    """Returns a proxy's hook that rejects the methods with this prefix."""
    return lambda call: {"error": {"code": -32601, "message": "no such method"}} if call["method"].startswith(prefix) else None


def stop_blocks(upstream):
    upstream.call("evm_setIntervalMining", 0)
    upstream.call("evm_setAutomine", False)


def test_transactions_go_only_to_the_chain_that_is_shown(test):
    stuck, other, current = test.dev(), test.dev(), test.dev()
    other.receipt(other.send(sign(BOB, 0)))
    current.call("anvil_mine", hex(10))
    proxies = [Proxy(test, current) for _ in range(3)]
    # ganache adds `stack` to its errors.
    refusal = {"error": {"code": -32601, "message": "no such method", "stack": "at the proxy"}}
    proxies[2].hook = lambda call: refusal if call["method"].startswith("debug_") else None
    node = test.follower(proxies[0].url, proxies[1].url, proxies[2].silent_websocket(test))
    node.reach(current)
    proxies[0].target, proxies[1].target = stuck, other
    until("the fault", lambda: "is invalid here" in node.log.read_text())
    current.call("evm_mine")
    node.reach(current)
    node.receipt(node.send(sign(ALICE, 0)))

    test.run("settings", "set", "--senders", ALICE.address, "--deployers", "none", "--datadir", node.datadir)
    assert node.error("eth_sendRawTransaction", sign(BOB, 0))["code"] == -32007
    assert node.error("eth_sendRawTransaction", sign(ALICE, 1, to=None))["message"] == "contract deployment not allowed"
    node.receipt(node.send(sign(ALICE, 1)))

    proxies[2].target = other
    until("the second fault", lambda: node.log.read_text().count("is invalid here") > 1)
    assert "was not forwarded" in node.error("eth_sendRawTransaction", sign(ALICE, 2))["message"]
    assert [it.call("eth_getTransactionCount", ALICE.address, "pending") for it in (stuck, other)] == ["0x0", "0x0"]


def test_a_take_over_needs_every_url_and_the_forwarder(test):
    upstream = test.dev("--block-time", 0.25)
    first, second, forwarder = (Proxy(test, upstream) for _ in range(3))
    node = test.follower(first.url, second.url, flags=["--rpc.forwarder", forwarder.url])
    until("a block", node.head)
    stop_blocks(upstream)
    upstream.call("evm_mine")
    later = {**upstream.block(), "number": hex(node.reach(upstream) + 1)}
    forwarder.hook = lambda call: {"result": later} if call["params"][:1] == ["latest"] else None
    assert f"the head of {forwarder.host} is block" in test.run("take-over", "--datadir", node.datadir, succeeds=False)
    forwarder.hook, second.refusal = lambda _call: None, lambda: 403
    assert f"block of {second.host} could not be fetched" in test.run("take-over", "--datadir", node.datadir, succeeds=False)
    second.refusal = first.refusal
    second.hook = forwarder.hook = without("txpool_")
    assert f"pool of {forwarder.host} could not" in test.run("take-over", "--datadir", node.datadir, succeeds=False)
    forwarder.hook = first.hook
    assert f"pool of {second.host} could not" in test.run("take-over", "--datadir", node.datadir)


def test_a_take_over_copies_the_pool_of_besu(test):
    upstream = test.dev("--block-time", 0.25)
    besu = Proxy(test, upstream)
    node = test.follower(besu.url)
    until("a block", node.head)
    stop_blocks(upstream)
    upstream.call("evm_mine")
    head = node.reach(upstream)
    sent = [node.send(sign(ALICE, nonce)) for nonce in range(2)]
    pool = {"result": [upstream.call("eth_getTransactionByHash", tx_hash) for tx_hash in reversed(sent)]}
    besu.hook = lambda call: pool if call["method"] == "txpool_besuPendingTransactions" else without("txpool_")(call)
    test.run("take-over", "--datadir", node.datadir, "--at", upstream.block()["hash"])
    assert all(int(node.receipt(tx_hash)["blockNumber"], 16) > head for tx_hash in sent)


def test_a_take_over_warns_that_the_allowlists_are_not_the_upstreams(test):
    upstream = test.dev("--block-time", 0.25)
    test.run("settings", "set", "--senders", ALICE.address, "--datadir", upstream.datadir)
    node = test.follower(upstream.url)
    until("a block", node.head)
    stop_blocks(upstream)
    upstream.call("evm_mine")
    node.reach(upstream)
    output = test.run("take-over", "--datadir", node.datadir, "--at", upstream.block()["hash"])
    assert "allowlist" in output, output


def test_the_operator_repeats_the_settings_that_an_upstream_does_not_serve(test):
    upstream = test.dev()
    proxy = Proxy(test, upstream)
    node = test.follower(proxy.url)
    upstream.call("evm_mine")
    node.reach(upstream)
    change = ["settings", "set", "--code-size-limit", 40_000, "--datadir"]
    assert "change them there" in test.run(*change, node.datadir, succeeds=False)
    proxy.hook = without("blockraft_")
    for member in (node, upstream):
        test.run(*change, member.datadir)
    assert node.receipt(node.send(sign(ALICE, 0, to=None, data=LARGE_CONTRACT, gas=16_000_000)))["status"] == "0x1"
    assert "nodes reports its settings" in test.run("take-over", "--at", node.block()["hash"], "--datadir", node.datadir)


def test_the_leader_is_killed_at_each_step_of_a_take_over(test):
    upstream = test.dev("--block-time", 0.25)
    proxy = Proxy(test, upstream)
    nodes, acknowledged = test.cluster(proxy.url), []

    def send():
        with suppress(RpcError, OSError):
            acknowledged.append(nodes[len(acknowledged) % 3].send(sign(ALICE, len(acknowledged))))

    def wait_for_sends():
        count = len(acknowledged) + 3
        until("more sends", lambda: len(acknowledged) >= count)

    def interrupt(methods, is_due=lambda _leader: True):
        """Starts a take-over, and kills the leader during the last of these requests, or after them when `is_due` holds."""
        leader = leader_of(nodes)

        def hook(call):
            if methods[:1] == [call["method"]] and methods.pop(0) and not methods:
                leader.kill()

        proxy.hook = hook
        with ThreadPoolExecutor() as pool:
            command = pool.submit(test.run, "take-over", "--datadir", leader.datadir, succeeds=None)
            until("the step", lambda: command.done() or (not methods and is_due(leader)))
            assert not methods, command.result()
            leader.kill()
        leader.start()
        until("readiness", lambda: all(node.is_ready() for node in nodes))
        wait_for_sends()

    load = Background(test, send, pause=0.1)
    wait_for_sends()
    stop_blocks(upstream)
    upstream.call("evm_mine")
    assert all(node.reach(upstream) for node in nodes)
    last = upstream.block()
    # The steps: the standstill, reading the pool, the last check of the head, copying the pool, and the entry.
    interrupt([], lambda leader: "checking that the old chain" in leader.log.read_text())
    interrupt(["txpool_content"])
    interrupt(["txpool_content", "eth_getBlockByNumber"])
    interrupt([], lambda leader: leader.call("txpool_status")["pending"] != "0x0")
    interrupt([], lambda leader: leader.call("blockraft_settings")["source"] != "following")
    load.stop()
    head = max(int(nodes[0].receipt(tx_hash)["blockNumber"], 16) for tx_hash in acknowledged)
    assert all(node.reach(nodes[0]) for node in nodes)
    blocks = [nodes[0].block(number) for number in range(1, head + 1)]
    included = [tx_hash for block in blocks for tx_hash in block["transactions"]]
    assert included[: len(acknowledged)] == acknowledged and len(set(included)) == len(included)
    assert last == upstream.block() and last in blocks[:-1]


def test_an_export_has_the_settings_only_if_its_blocks_need_them(test):
    node, file = test.dev(), test.folder / "chain.rlp"
    test.run("settings", "set", "--code-size-limit", 40_000, "--senders", ALICE.address, "--datadir", node.datadir)
    node.receipt(node.send(sign(ALICE, 0)))
    node.receipt(node.send(sign(ALICE, 1, to=None, data=LARGE_CONTRACT, gas=16_000_000)))
    head = node.head()
    node.kill(signal.SIGTERM)
    for last, not_carried in [(head - 1, ["codeSizeLimit", "senders allowlist"]), (head, ["senders allowlist"])]:
        report = json.loads(test.run("export", "--datadir", node.datadir, "--to", last, "--out", file, "-o", "json"))
        assert (report["notCarried"], b"blockraft settings" in file.read_bytes()) == (not_carried, last == head), report
        test.run("import", "--genesis", test.genesis, "--chain", file, "--datadir", test.folder / f"import-{last}")
