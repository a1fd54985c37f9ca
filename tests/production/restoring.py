"""Goes back to the block before a harmful transaction while viem pays, abandons a restore, and restores without the folder."""

import json
import re

import manual
from deployment import APPLY, CLUSTER_NAME, COMMAND_SECONDS, Site, Traffic, step
from hosts import run
from support import Json, until

MEMBERS = ["node1", "node2", "node3"]
URL = f"{CLUSTER_NAME}:8544"
OPERATE = "blockraft cluster run --dir prod"
SCRIPT_KEY = "0x" + "0815" * 16
RECIPIENT = "0x000000000000000000000000000000000000dEaD"
THIEF = "0x" + "ba" * 20
SIGN = """
import { privateKeyToAccount } from "viem/accounts";
const account = privateKeyToAccount(process.argv[1]);
const fees = { gas: 500000n, maxFeePerGas: 10n ** 11n, maxPriorityFeePerGas: 10n ** 9n };
console.log(account.address, await account.signTransaction({ chainId: 4711, nonce: 0, to: process.argv[2], value: 10n ** 20n, ...fees }));
"""


def result(site: Site, method: str, *params: Json) -> Json:
    return site.call(URL, method, *params)["result"]


def block(site: Site, number: str) -> Json:
    return result(site, "eth_getBlockByNumber", number, False)


def found(site: Site, script: str) -> None:
    for number, name in enumerate(MEMBERS, 1):
        site.boot(name, number)
    genesis, init, apply = manual.commands("deploy.md#three-machines")
    for command in [f"{genesis} --fund {script}=1000", init, apply]:
        site.run(command)


def assert_script_is_shut_out(site: Site, key: str, harmful: str) -> None:
    assert "error" in site.call(f"{URL}/{key}", "eth_chainId")
    assert "error" in site.call(URL, "eth_sendRawTransaction", harmful)
    assert result(site, "eth_getBalance", THIEF, "latest") == "0x0"


def go_back_while_clients_pay(site: Site, harmful: str) -> str:
    """Returns the revoked key."""
    step("a script sends a harmful transaction, and is shut out")
    key = json.loads(site.run(f"{OPERATE} -o json key add script --allow read,send 2>/dev/null"))["secret"]
    site.run(f"{OPERATE} key public --allow read,send")
    traffic = Traffic(site, ["node1"])
    sent = site.call(f"{URL}/{key}", "eth_sendRawTransaction", harmful)["result"]
    until("its receipt", lambda: result(site, "eth_getTransactionReceipt", sent), interval=0.2)
    number = int(result(site, "eth_getTransactionReceipt", sent)["blockNumber"], 16) - 1
    site.run(f"{OPERATE} key revoke script")
    site.run(f"{OPERATE} settings set --senders {manual.ACCOUNT} --gas-limit 45000000")
    traffic.wait_for_progress()
    blocks = [block(site, hex(earlier)) for earlier in range(1, number + 1)]
    payments = [payment for earlier in blocks for payment in earlier["transactions"]]
    assert payments

    step("restore.md#go-back-to-a-block-or-a-time")
    restore = manual.commands("restore.md#go-back-to-a-block-or-a-time")[0].replace("BLOCK", str(number))
    state = (site.desk / "prod/state.toml").read_text()
    question = site.run(restore, 1)
    for part in [f"goes back to block {number} of 20", "The restore loses", "gasLimit: from 45000000", "nothing was changed"]:
        assert part in question, question
    assert (site.desk / "prod/state.toml").read_text() == state
    traffic.wait_for_progress()

    members = site.pids("blockraft")
    process = site.start(f"{restore} --yes")
    until("the members' stop", lambda: site.pids("blockraft") != members)
    traffic.abort()
    output, _ = process.communicate(timeout=COMMAND_SECONDS)
    assert process.returncode == 0, output

    assert site.voters() == MEMBERS
    assert block(site, hex(number)) == blocks[-1]
    assert result(site, "eth_getTransactionReceipt", sent) is None
    assert all(result(site, "eth_getTransactionReceipt", payment)["status"] == "0x1" for payment in payments)
    assert result(site, "eth_getBalance", RECIPIENT, "latest") == hex(len(payments))
    assert_script_is_shut_out(site, key, harmful)
    [(host, count, file)] = re.findall(r"(\w+): saved (\d+) transactions from after block \d+ in (\S+)", output)
    saved = site.hosts[host].run(f"cat {file}").split()
    assert harmful in saved
    assert len(saved) == int(count) >= traffic.last_progress()[0] - len(payments) + 1
    Traffic(site, ["node1"]).finish()
    return key


def fail_after_the_stop(site: Site, restore: str) -> None:
    """Makes a restore fail when all members have stopped, and checks that `apply` does not continue it."""
    staged = "/var/lib/blockraft/set-aside-restored"
    for host in site.running_hosts():
        host.run(f"mkdir {staged} && mount -t tmpfs tmpfs {staged}")
    assert "--abandon" in site.run(f"{restore} --yes", 1)
    for host in site.running_hosts():
        host.run(f"umount {staged}")

    assert not site.pids("blockraft")
    assert restore in site.run("blockraft cluster status --dir prod", 5)
    site.refuse(APPLY, "a restore is unfinished")


def interrupt(site: Site, key: str, harmful: str) -> None:
    step("restore.md#an-interrupted-restore")
    before = block(site, "latest")
    restore = "blockraft cluster restore --dir prod --to-block 2"
    fail_after_the_stop(site, restore)
    site.follow("restore.md#an-interrupted-restore", 1)
    assert "nothing to do" in site.run(APPLY)
    assert block(site, before["number"]) == before

    step("a repeated restore reads the chain and the keys from the stopped members' disks")
    second, third = block(site, "0x2"), block(site, "0x3")
    fail_after_the_stop(site, restore)
    site.refuse(restore, "The restore loses")
    site.run(f"{restore} --yes")
    assert block(site, "0x2") == second
    assert block(site, "0x3") != third
    assert_script_is_shut_out(site, key, harmful)


def restore_without_the_folder(site: Site) -> None:
    step("restore.md#after-the-loss-of-all-machines, with a file")
    before = block(site, "latest")
    site.run("ssh node1 blockraft snapshot save - >chain.snap && rm -r prod genesis.json")
    for number, name in enumerate(MEMBERS, 11):
        site.hosts[name].cut_power()
        site.boot(name, number)

    init, restore = (command.replace("s3://backups/chain", "chain.snap") for command in manual.commands("restore.md#after-the-loss-of-all-machines"))
    assert restore in site.run(init)
    assert "senders: 1 account" in site.run(f"{restore} --yes")
    assert site.voters() == MEMBERS
    assert block(site, before["number"]) == before


def run_scenario(site: Site) -> None:
    (site.work / "node_modules").symlink_to(site.inputs.node_modules)
    script, harmful = run("env", "-C", site.work, "node", "--input-type=module", "--eval", SIGN, SCRIPT_KEY, THIEF).split()
    found(site, script)
    key = go_back_while_clients_pay(site, harmful)
    interrupt(site, key, harmful)
    restore_without_the_folder(site)
