"""Tests of `--follow` and `take-over` with real upstreams, and the measurements of following.

Usage: follow.py BLOCKRAFT FOUNDRY_PACKAGES [NAME..]. Without names, all tests run and no measurement does.
"""

import itertools
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
import traceback
from contextlib import ExitStack, suppress
from pathlib import Path

import migration
import rlp
import safety
from eth_utils import keccak
from harness import (
    COUNTER,
    ENVIRONMENT,
    KEY,
    SIGNERS,
    Background,
    Node,
    Proxy,
    RpcError,
    Subscription,
    Test,
    free_ports,
    leader_of,
    sign,
    until,
    without_debug,
)
from support import is_left_to_full_run

ALICE, BOB = SIGNERS[:2]
NO_UPSTREAM = (
    "the followed chain's node did not respond: the transaction may or may not have been accepted; send the same signed transaction again"
)


def assert_same_chain(node, upstream, first=1):
    """Compares every block and receipt up to the upstream's present head."""
    for number in map(hex, range(first, node.reach(upstream) + 1)):
        assert node.block(number) == upstream.block(number), number
        assert node.call("eth_getBlockReceipts", number) == upstream.call("eth_getBlockReceipts", number), number


def halt_of(node):
    """Waits until the chain stops before an invalid block, and returns the reason."""
    until("the halt", lambda: "is invalid here" in node.follow_status().get("fault", ""))
    return node.follow_status()["fault"]


def steady_sends(test, node):
    nonces = itertools.count()
    return Background(test, lambda: node.send(sign(ALICE, next(nonces))))


def test_devnet_follows_a_dev_node(test):
    upstream = test.dev("--block-time", 0.25)
    load = steady_sends(test, upstream)
    nodes = test.devnet(upstream.ws)
    for node in nodes * 2:
        wanted = upstream.head() + 1
        assert int(node.call("eth_blockNumber", headers={"x-blockraft-min-block": str(wanted)}), 16) >= wanted
    load.stop()
    logs = {"fromBlock": "0x0", "toBlock": hex(upstream.head())}
    for node in nodes:
        assert_same_chain(node, upstream)
        assert node.call("eth_getLogs", logs) == upstream.call("eth_getLogs", logs) != []
        assert node.error("evm_mine")["code"] == -32601
        until("finality", lambda node=node: int((node.block("finalized") or {"number": "0"})["number"], 16) > 3)
        assert node.metric("blockraft_follow_upstream_up") == 1
    assert f"follows {upstream.ws}, " in test.run("status", "--rpc", nodes[1].url)


def test_anvil_without_raw_blocks(test):
    anvil, datadir = test.anvil()
    proxy = Proxy(test, anvil)
    proxy.hook = without_debug
    node = test.follower(proxy.url, datadir=datadir)
    authorization = BOB.sign_authorization({"chainId": 1337, "address": COUNTER, "nonce": 0})
    # anvil computes the transactions root of a blob transaction over its blobs. `chain_file` covers that type.
    kinds = [
        {"gasPrice": 10**11},
        {"gasPrice": 10**11, "accessList": [{"address": COUNTER, "storageKeys": ["0x" + "00" * 32]}]},
        {},
        {"authorizationList": [authorization]},
    ]
    receipts = [node.receipt(node.send(sign(ALICE, nonce, **fields))) for nonce, fields in enumerate(kinds)]
    assert [(receipt["type"], receipt["status"]) for receipt in receipts] == [(hex(kind), "0x1") for kind in (0, 1, 2, 4)]
    node.reach(anvil)
    anvil.call("anvil_setBalance", BOB.address, "0x1")
    anvil.call("evm_mine")
    assert "test methods" in halt_of(node)


def chain_file(test):
    """Follows the chain in the folder CHAIN_FOLDER, as raw blocks and as JSON. A Rust test unpacks the chain and starts this."""
    folder, imported, port = Path(os.environ["CHAIN_FOLDER"]), test.folder / "imported", free_ports(1)
    test.genesis = folder / "genesis.json"
    test.run("import", "--genesis", test.genesis, "--chain", folder / "chain.rlp", "--datadir", imported)
    server = Node(test, port, [test.binary, "node", "--datadir", imported, "--rpc-addr", f"127.0.0.1:{port}"]).serving()
    proxy = Proxy(test, server)
    proxy.hook = without_debug
    for url in (server.url, proxy.url):
        assert_same_chain(test.follower(url), server)


def test_the_leader_is_killed_ten_times(test):
    upstream = test.dev()
    upstream.call("anvil_mine", hex(600))
    proxy, visible = Proxy(test, upstream), [0]
    proxy.hook = lambda call: {"result": upstream.block(visible[0])} if call["params"][:1] == ["latest"] else None
    nodes = test.cluster(proxy.url)
    # A read replica is never the leader, so one subscription spans all elections.
    port, replica_dir = free_ports(2), test.folder / "replica"
    own = ["--node-id", 4, "--datadir", replica_dir, "--rpc-addr", f"127.0.0.1:{port}", "--raft-addr", f"127.0.0.1:{port + 1}"]
    replica = Node(test, port, [test.binary, "node", "--genesis", test.genesis, *own]).serving()
    test.run("member", "add", f"4=127.0.0.1:{port + 1}/127.0.0.1:{port}", "--datadir", leader_of(nodes).datadir)
    until("the replica", replica.is_ready)
    heads = Subscription(test, replica, "newHeads")
    reads = Background(test, lambda: replica.call("eth_getBalance", ALICE.address, "latest"))
    for kill in range(10):
        leader = leader_of(nodes)
        if kill == 5:
            replica.reach(upstream)
            proxy.hook = lambda _call: None
            upstream.call("evm_setIntervalMining", 1)
            steady_sends(test, upstream)
        before, visible[0] = replica.head(), min(600, 120 * (kill + 1))
        if kill >= 5:
            upstream.call("evm_mine")
        until("progress", lambda before=before: replica.head() > before or before >= visible[0] > 0)
        leader.kill()
        leader_of(nodes)
        leader.start()
        leader.serving()
    heads.assert_consecutive(1, replica.reach(upstream))
    reads.stop()
    assert all(node.reach(upstream) for node in nodes)


SCRIPT = """pragma solidity ^0.8.0;
interface Vm { function startBroadcast() external; }
contract Fifty {
    function run() external {
        Vm(address(uint160(uint256(keccak256("hevm cheat code"))))).startBroadcast();
        for (uint256 i = 0; i < 50; i++) {
            (bool ok,) = address(%s).call("");
            require(ok);
        }
    }
}
"""


def test_foundry_sends_through_a_follower(test):
    upstream = test.dev("--block-time", 0.25)
    node = test.follower(upstream.ws)
    flags = ["--rpc-url", node.url, "--private-key", ALICE.key.hex()]
    project = test.folder / "project"
    project.mkdir()
    (project / "foundry.toml").write_text("[profile.default]\n")
    (project / "Fifty.s.sol").write_text(SCRIPT % COUNTER)
    solc = Path(__file__).resolve().parents[1] / "solc"
    script = ["script", "Fifty.s.sol:Fifty", "--broadcast", "--offline", "--use", solc]
    for command in ([test.tool("cast"), "send", COUNTER, "--poll-interval", "1"], [test.tool("forge"), *script]):
        environment = {**ENVIRONMENT, "HOME": str(project), "NODE_PATH": str(Path(test.tools).parent)}
        done = subprocess.run([*command, *flags], cwd=project, env=environment, capture_output=True, timeout=120, check=False)
        assert done.returncode == 0, done
    assert int(node.call("eth_getStorageAt", COUNTER, "0x0", "latest"), 16) == 51
    refused = sign(ALICE, 0, value=1)
    assert node.error("eth_sendRawTransaction", refused) == upstream.error("eth_sendRawTransaction", refused)
    receipt = node.call("eth_sendRawTransactionSync", sign(ALICE, 51))
    assert node.block(receipt["blockNumber"])["hash"] == receipt["blockHash"]
    upstream.call("evm_setIntervalMining", 0)
    upstream.call("evm_setAutomine", False)
    pending = node.send(sign(ALICE, 52))
    assert node.call("eth_getTransactionCount", ALICE.address, "pending") == hex(53)
    assert node.call("eth_getTransactionByHash", pending)["blockHash"] is None
    assert node.call("txpool_status") == {"pending": "0x0", "queued": "0x0"}
    assert node.metric("blockraft_follow_forwarded_total") >= 54


def revert(anvil, snapshot, number):
    """Reverts anvil to a snapshot at a block, and restores the next base fee, which anvil keeps."""
    base_fee = anvil.block(number + 1)["baseFeePerGas"]
    anvil.call("evm_revert", snapshot)
    anvil.call("anvil_setNextBlockBaseFeePerGas", base_fee)


def test_reorganisations(test):
    anvil, datadir = test.anvil()
    node = test.follower(anvil.ws, datadir=datadir)
    logs = Subscription(test, node, "logs", {"address": COUNTER})
    snapshot = anvil.call("evm_snapshot")
    removed = [anvil.receipt(anvil.send(sign(ALICE, nonce)))["transactionHash"] for nonce in range(5)]
    node.reach(anvil)
    revert(anvil, snapshot, 1)
    for nonce in range(6):
        anvil.receipt(anvil.send(sign(BOB, nonce)))
    node.reach(anvil)
    until("the logs", lambda: len(logs.items) == 16)
    assert sorted(log["transactionHash"] for log in logs.items if log["removed"]) == sorted(removed)
    for call in [("eth_getBalance", ALICE.address), ("eth_getBalance", BOB.address), ("eth_getStorageAt", COUNTER, "0x0")]:
        assert node.call(*call, "latest") == anvil.call(*call, "latest")
    assert node.call("txpool_status")["pending"] == "0x0"
    assert node.metric("blockraft_follow_reorgs_total") == 1

    snapshot = anvil.call("evm_snapshot")
    anvil.call("anvil_mine", hex(300))
    head = node.block(node.reach(anvil))
    revert(anvil, snapshot, 7)
    anvil.receipt(anvil.send(sign(ALICE, 0)))
    anvil.call("anvil_mine", hex(301))
    fault = halt_of(node)
    assert "forks off" in fault, fault
    assert node.block() == head and not node.is_ready()


def test_an_invalid_block_is_never_visible(test):
    upstream = test.dev()
    for nonce in range(6):
        upstream.receipt(upstream.send(sign(ALICE, nonce)))
    forged = rlp.decode(bytes.fromhex(upstream.call("debug_getRawBlock", "0x4")[2:]))
    forged[0][3] = bytes(32)
    forged_hash = "0x" + keccak(rlp.encode(forged[0])).hex()
    liar = Proxy(test, upstream)
    is_forged = lambda call: (call["method"], call["params"]) == ("debug_getRawBlock", ["0x4"])
    liar.hook = lambda call: {"result": "0x" + rlp.encode(forged).hex()} if is_forged(call) else None
    nodes = test.cluster(liar.url)
    for node in nodes:
        fault = halt_of(node)
        assert fault.startswith(f"block 4 ({forged_hash}) of {liar.host} is invalid here: state root"), fault
        assert [bad["hash"] for bad in until("the bad block", lambda node=node: node.call("debug_getBadBlocks"))] == [forged_hash]
        assert node.head() == 3 and node.call("eth_getBlockByHash", forged_hash, False) is None and not node.is_ready()
        assert node.call("eth_syncing")["highestBlock"] == "0x6"
    with_honest = test.follower(liar.url, upstream.url)
    assert_same_chain(with_honest, upstream)
    until("readiness", with_honest.is_ready)
    liar.hook = lambda _call: None
    until("the cluster to continue", lambda: all(node.head() == 6 and node.is_ready() for node in nodes))


def test_unreliable_urls_take_turns(test):
    upstream = test.dev()
    upstream.call("anvil_mine", hex(20))
    proxies, lags, requests = [Proxy(test, upstream) for _ in range(2)], [0, 20], itertools.count()

    def hook(call, index):
        head, tag = upstream.head() - lags[index], [*call["params"], ""][0]
        if tag in ("latest", "safe", "finalized"):
            return {"result": upstream.block(head)}
        is_missing = call["method"] == "debug_getRawBlock" and (int(tag, 16) > head or next(requests) % 11 == 0)
        return {"result": None} if is_missing else None

    for index, proxy in enumerate(proxies):
        proxy.hook = lambda call, index=index: hook(call, index)
    proxies[0].refusal = lambda: 429 if next(requests) % 5 == 0 else None
    node = test.follower(proxies[0].url, proxies[1].silent_websocket(test))
    first = node.reach(upstream) + 1
    heads = Subscription(test, node, "newHeads")
    for _ in range(6):
        lags.reverse()
        upstream.call("anvil_mine", hex(5))
        last = node.reach(upstream)
    heads.assert_consecutive(first, last)
    assert node.metric("blockraft_follow_reorgs_total") == 0


def test_the_upstream_is_away_or_another_chain(test):
    upstream = test.dev("--block-time", 0.25)
    proxy = Proxy(test, upstream)
    node = test.follower(proxy.url, flags=["--follow-lag", 1])
    node.reach(upstream)
    proxy.refusal = lambda: 503
    until("the outage", lambda: node.metric("blockraft_follow_upstream_up") == 0)
    assert node.error("eth_sendRawTransaction", sign(ALICE, 0)) == {"code": -32000, "message": NO_UPSTREAM}
    # The outage lasts for several times --follow-lag, and includes a restart.
    node.kill()
    node.start()
    until("readiness", node.is_ready)
    while upstream.head() < node.head() + 12:
        assert node.is_ready() and node.call("eth_getTransactionCount", ALICE.address, "pending") == "0x0"
        time.sleep(0.1)
    proxy.hook = lambda call: {"result": None} if call["method"] == "debug_getRawBlock" else None
    proxy.refusal = lambda: None
    until("the lag to fail /readyz", lambda: "--follow-lag" in node.request("/readyz")[1])
    until("the advice", lambda: "init --state-dump" in node.follow_status().get("error", ""))
    proxy.hook = lambda _call: None
    node.receipt(node.send(sign(ALICE, 0)))
    until("readiness", node.is_ready)
    outputs = [node.log.read_text(), node.request("/metrics")[1], test.run("status", "--rpc", node.url)]

    genesis = json.loads(test.genesis.read_text())
    for name, other, values in [
        ("id", {**genesis, "config": {**genesis["config"], "chainId": 7}}, ["1337", "not 7"]),
        ("hash", {**genesis, "extraData": "0x01"}, [upstream.block(0)["hash"], ", expected 0x"]),
    ]:
        test.genesis.write_text(json.dumps(other))
        flags = ["--genesis", test.genesis, "--datadir", test.folder / name, "--rpc-addr", f"127.0.0.1:{free_ports(1)}"]
        outputs.append(test.run("node", *flags, "--follow", proxy.url, succeeds=False))
        assert all(value in outputs[-1] for value in values), outputs[-1]
    assert not any(KEY in output for output in outputs)


def test_settings_of_a_blockraft_upstream_are_adopted(test):
    upstream = test.dev("--block-time", 0.25)
    early = test.follower(upstream.url)
    early.reach(upstream)
    test.run("settings", "set", "--code-size-limit", 40_000, "--datadir", upstream.datadir)
    # The init code returns 30,000 bytes, which is more than EIP-170 allows.
    deployed = early.receipt(early.send(sign(ALICE, 0, to=None, data="0x6175305ff3", gas=16_000_000)))
    assert deployed["status"] == "0x1"
    # The fork lies an hour ahead, and the upstream's clock is moved past it.
    fork = f"amsterdam={int(time.time()) + 3600}"
    test.run("settings", "set", "--fork", fork, "--install-contracts", "--datadir", upstream.datadir)
    upstream.call("evm_increaseTime", 7200)
    until("Amsterdam", lambda: early.block().get("blockAccessListHash"))
    early.receipt(early.send(sign(ALICE, 1, gas=1_000_000)))
    for node in (early, test.follower(upstream.url)):
        assert_same_chain(node, upstream)


def test_take_over_under_steady_sends(test):
    upstream = test.dev("--block-time", 0.25)
    nodes = test.cluster(upstream.url, flags=["--history", 32, "--blocks", 400])
    acknowledged = []

    def send():
        # A client repeats a transaction until it has a hash, at any member.
        with suppress(RpcError, OSError):
            acknowledged.append(nodes[len(acknowledged) % 3].send(sign(ALICE, len(acknowledged))))

    def wait_for_sends():
        count = len(acknowledged) + 10
        until("more sends", lambda: len(acknowledged) >= count)

    load = Background(test, send)
    assert "stop the old chain" in test.run("take-over", "--datadir", nodes[0].datadir, succeeds=False)
    upstream.call("evm_setIntervalMining", 0)
    upstream.call("evm_setAutomine", False)
    queued = nodes[0].send(sign(BOB, 1))

    plain = leader_of(nodes)
    plain.kill()
    plain.start(without="--follow")
    until("the member without --follow", plain.is_ready)
    until("a leader with --follow", lambda: leader_of(nodes) is not plain)
    wait_for_sends()
    last = upstream.block()
    assert all(node.reach(upstream) == node.head() for node in nodes)
    assert "not 0x00" in test.run("take-over", "--datadir", plain.datadir, "--at", "0x" + "00" * 32, succeeds=False)

    report = json.loads(test.run("take-over", "--datadir", plain.datadir, "-o", "json"))
    assert (report["hash"], report["warnings"]) == (last["hash"], []) and report["copiedTransactions"] > 10, report
    wait_for_sends()
    restarted = leader_of(nodes)
    restarted.kill()
    restarted.log.write_text("")
    restarted.start()
    wait_for_sends()
    load.stop()
    acknowledged += [plain.serving().send(sign(BOB, 0)), queued]
    for tx_hash in acknowledged:
        plain.receipt(tx_hash)
    blocks = [plain.block(number) for number in range(1, plain.head() + 1)]
    included = [tx_hash for block in blocks for tx_hash in block["transactions"]]
    assert all(included.count(tx_hash) == 1 for tx_hash in acknowledged)
    assert blocks[report["number"]]["parentHash"] == last["hash"]
    until("the warning", lambda: "--follow has no effect" in restarted.log.read_text())


def test_a_lone_member_without_its_flag_waits_for_a_take_over(test):
    upstream = test.dev("--block-time", 0.25)
    node = test.follower(upstream.url)
    until("blocks", lambda: node.head() > 2)
    upstream.kill()
    served = node.head()
    node.kill()
    node.start(without="--follow")
    until("the status", lambda: node.is_ready() and node.follow_status().get("host", "not published yet") is None)
    assert int(re.findall(r"node started .* head=(\d+)", node.log.read_text())[-1]) >= served
    head = node.block()
    assert node.error("eth_sendRawTransaction", sign(ALICE, 0))["message"] == NO_UPSTREAM
    assert f"--at {head['hash']}" in test.run("take-over", "--datadir", node.datadir, succeeds=False)
    test.run("snapshot", "save", test.folder / "backup", "--datadir", node.datadir)
    assert node.block() == head
    output = test.run("take-over", "--datadir", node.datadir, "--at", head["hash"])
    assert "Warning: none of the followed nodes responds" in output and "no way back" in output
    node.receipt(node.send(sign(ALICE, 0)))


def lag(test):
    """Prints the time by which three members are behind a WebSocket upstream with blocks of 250 ms."""
    upstream = test.dev("--block-time", 0.25)
    nodes = test.devnet(upstream.ws)
    steady_sends(test, upstream)
    theirs, *ours = (Subscription(test, node, "newHeads") for node in (upstream, *nodes))
    until("100 blocks", lambda: all(len(heads.items) > 100 for heads in ours))
    built = {head["hash"]: at for head, at in zip(theirs.items, theirs.times, strict=False)}
    pairs = (pair for heads in ours for pair in zip(heads.items, heads.times, strict=False))
    lags = [1000 * (at - built[head["hash"]]) for head, at in pairs if head["hash"] in built]
    print(f"lag of {len(lags)} blocks: median {statistics.median(lags):.1f} ms, highest {max(lags):.1f} ms")


def catch_up(test):
    """Prints the time and the memory of catching up TRANSFERS transfers, and the time of importing the same blocks."""
    count, upstream = int(os.environ.get("TRANSFERS", "100000")), test.dev("--block-time", 0.25)
    sender = upstream.call("eth_accounts")[0]
    for first in range(0, count, 500):
        tx = {"from": sender, "gas": "0x5208", "value": "0x1", "maxFeePerGas": hex(10**12), "maxPriorityFeePerGas": "0x1"}
        txs = [{**tx, "nonce": hex(nonce), "to": f"0x{2**32 + nonce % 10_000:040x}"} for nonce in range(first, first + 500)]
        calls = [{"jsonrpc": "2.0", "id": 1, "method": "eth_sendTransaction", "params": [tx]} for tx in txs]
        last = upstream.post(calls)[-1]["result"]
    upstream.receipt(last)
    upstream.call("evm_setIntervalMining", 0)
    chain, numbers = test.folder / "chain.rlp", range(1, upstream.head() + 1)
    chain.write_bytes(b"".join(bytes.fromhex(upstream.call("debug_getRawBlock", hex(number))[2:]) for number in numbers))
    began = time.monotonic()
    test.run("import", "--genesis", test.genesis, "--chain", chain, "--datadir", test.folder / "imported")
    imported = time.monotonic()
    node = test.follower(upstream.url)
    until("the head", lambda: node.head() >= numbers[-1], seconds=3600)
    import_s, follow_s = imported - began, time.monotonic() - imported
    peak = next(line for line in Path(f"/proc/{node.process.pid}/status").read_text().splitlines() if "VmHWM" in line)
    print(f"{count} transfers in {len(numbers)} blocks: import {import_s:.2f} s, follow {follow_s:.2f} s")
    print(f"speed against import: {import_s / follow_s:.2f}; peak memory {int(peak.split()[1]) >> 10} MiB")


LONGEST_TESTS = {"test_the_leader_is_killed_ten_times", "test_the_leader_is_killed_at_each_step_of_a_take_over"}


def main(binary, tools, *names):
    failed, known = [], globals() | vars(safety) | vars(migration)
    for name in names or [name for name in known if name.startswith("test_")]:
        if not names and name in LONGEST_TESTS and is_left_to_full_run(f"follow: {name}"):
            continue
        began = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="blockraft-follow-") as folder, ExitStack() as stack:
            try:
                known[name](Test(binary, tools, folder, stack))
            except Exception:  # noqa: BLE001 - one failed test must not hide the others
                failed.append(name)
                traceback.print_exc()
                for log in sorted(Path(folder).rglob("*.log")):
                    print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-15:], sep="\n", file=sys.stderr)
        print(f"follow: {name} {'FAILED' if name in failed else 'ok'}, {time.monotonic() - began:.1f} s", flush=True)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
