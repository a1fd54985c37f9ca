"""Upgrades and changes a cluster of the previous release while viem pays, and then restores it from a bucket onto new machines."""

import json
import re
import sys
from pathlib import Path

import manual
from deployment import APPLY, CLUSTER_NAME, Site, Traffic, open_ports, step
from hosts import NETWORKS, run
from support import Json, until

sys.path.insert(0, str(manual.ROOT / "tests/bucket"))
from s3_server import ACCESS_KEY, SECRET, S3Server

BUCKET_ADDRESS = "203.0.113.9"
# An option that the operator has set under the previous release.
EARLIER_OPTION = 'http-corsdomain = "https://app.example.org"'


def found_with_previous_release(site: Site) -> None:
    step("the previous release, by its own manual")
    site.use_release(site.inputs.previous_binary, site.inputs.previous_package)
    site.boot("node1", 1)
    site.boot("node2", 2)
    site.ssh.require_sudo(site.boot("node3", 3, is_behind_nat=True))
    site.boot("lb", 9)

    genesis, init, *installation = manual.commands("deploy.md#three-machines", site.inputs.previous_commit)
    site.run(genesis)
    site.run(init)
    site.describe(f"[options]\n{EARLIER_OPTION}\n")
    for command in installation + manual.commands("forwarder.md#one-name-for-all-forwarders", site.inputs.previous_commit):
        site.run(command)

    site.use_release(site.inputs.binary, site.inputs.package)


def restarted_members(output: str) -> list[str]:
    """Returns the machines whose members a command has restarted, in that order."""
    return re.findall(r"^(\S+): .*restart the member", output, re.MULTILINE)


def upgrade(site: Site, traffic: Traffic) -> None:
    def releases() -> list[str]:
        return [site.hosts[name].run("/proc/$(systemctl show -p MainPID --value blockraft)/exe --version") for name in ["node1", "node2", "node3"]]

    old, new = (run(binary, "--version") for binary in [site.inputs.previous_binary, site.inputs.binary])
    assert releases() == [old, old, old]
    site.follow("upgrade.md#the-way-back", 1)
    assert releases() == [new, old, old]
    traffic.wait_for_progress()

    site.follow("upgrade.md#upgrade-the-members", 1)
    assert releases() == [new, new, new]
    assert EARLIER_OPTION in site.description.read_text()
    site.run("for backup in prod/backups/*; do blockraft snapshot verify $backup || exit; done")
    traffic.wait_for_progress()


def change_option(site: Site, traffic: Traffic) -> None:
    step("deploy.md#change-the-cluster")
    site.move_leader(1)
    option = manual.description("deploy.md#change-the-cluster")
    site.describe(option)
    apply, list_members = manual.commands("deploy.md#change-the-cluster")
    assert restarted_members(site.run(apply)) == ["node2", "node3", "node1"]
    assert machines_with(site, option.splitlines()[1]) == ["node1", "node2", "node3"]
    assert site.run(list_members).count("ready") == 3
    traffic.wait_for_progress()


def machines_with(site: Site, option: str) -> list[str]:
    return [host.name for host in site.running_hosts() if f"\n{option}" in host.attempt("cat /etc/blockraft/node.toml").stdout]


def write_credentials(site: Site, secret: str) -> None:
    credentials = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": secret, "AWS_ENDPOINT_URL": f"http://{BUCKET_ADDRESS}"}
    (site.desk / "prod/bucket.env").write_text("".join(f"{name}={value}\n" for name, value in credentials.items()))


def schedule_backups_with_interruption(site: Site, traffic: Traffic) -> None:
    step("backup.md#back-up-to-a-bucket, with a wrong secret, and with an `apply` that is killed halfway")
    # No backup expires during the scenario, so only a wrong deletion could remove one.
    site.describe(manual.description("backup.md#back-up-to-a-bucket").replace('"1h"', '"10s"').replace("keep = 24", "keep = 1000"))
    write_credentials(site, f"wrong-{SECRET}")
    site.refuse(APPLY, "cannot use the bucket")
    write_credentials(site, SECRET)

    before = site.pids("blockraft")
    with site.start(f"exec {APPLY}") as process:
        restarts = (line for line in process.stdout if line.endswith(": restarting blockraft\n"))
        first, second = (next(restarts).split(":")[0] for _ in range(2))
        process.kill()
    assert machines_with(site, "backup-url") == sorted([first, second])
    finished = site.pids("blockraft")[first]

    site.run(APPLY)
    after = site.pids("blockraft")
    assert after[first] == finished
    assert all(after[name] != pid for name, pid in before.items())
    traffic.wait_for_progress()


def replace_leader(site: Site, traffic: Traffic) -> None:
    step("the leader's host loses power")
    site.move_leader(2)
    site.hosts["node2"].cut_power()
    traffic.wait_for_progress()

    site.ssh.require_sudo(site.boot("node4", 4))
    site.follow("members.md#replace-a-machine", 2)
    assert machines_with(site, EARLIER_OPTION) == ["node1", "node3", "node4"]

    step("the replaced host returns, and reaches no port")
    others = site.running_hosts()
    site.hosts["node2"].boot()
    assert not open_ports(site.hosts["node2"], others, [8544, 8545, 8645])
    site.run(APPLY)
    assert "node2" not in site.pids("blockraft")
    assert site.voters() == ["node1", "node3", "node4"]


def restore_onto_new_machines(site: Site) -> None:
    def backups() -> list[Json]:
        return json.loads(site.run("blockraft cluster run --dir prod -o json snapshot list s3://backups/chain 2>/dev/null"))["backups"]

    step("a scheduled backup has the last payment")
    head = site.call(f"{CLUSTER_NAME}:8544", "eth_getBlockByNumber", "latest", False)["result"]
    until("a scheduled backup", lambda: any(backup["block"] >= int(head["number"], 16) for backup in backups()), interval=1)
    assert site.status()["backupAgeSeconds"] is not None
    site.follow("backup.md#back-up-to-a-bucket", 3)
    for host in site.running_hosts():
        assert SECRET not in host.run("journalctl --no-pager"), host.name

    step("all machines are destroyed, and new ones get their names")
    earlier = {backup["url"] for backup in backups()}
    for host in site.running_hosts():
        host.cut_power()
    site.boot("node1", 11)
    site.boot("lb", 19)
    # The description has this machine's address, and only the names of the others.
    site.ssh.require_sudo(site.boot("node3", 3, is_behind_nat=True))
    site.ssh.require_sudo(site.boot("node4", 14))
    assert "a second one is never founded" in site.run(f"{APPLY} --package blockraft.deb", 1)

    step("restore.md#restore-or-recover-a-cluster")
    _, restore = manual.commands("restore.md#restore-or-recover-a-cluster")
    site.refuse(restore, "give --yes")
    site.run(f"{restore} --yes")
    assert site.voters() == ["node1", "node3", "node4"]
    assert site.call(f"{CLUSTER_NAME}:8544", "eth_getBlockByNumber", head["number"], False)["result"] == head
    Traffic(site, ["node1"]).finish()
    until("a backup of the new cluster", lambda: len({backup["cluster"] for backup in backups()}) == 2, interval=1)
    assert earlier <= {backup["url"] for backup in backups()}
    assert SECRET not in site.transcript


def publish_bucket(s3: S3Server) -> None:
    """Gives the server, which listens on loopback, an address on the hosts' bridge."""
    s3.shell("s3.bucket.create -name backups")
    run("ip", "address", "add", BUCKET_ADDRESS, "dev", "bridge0")
    run("ip", "route", "add", NETWORKS[0], "dev", "bridge0")
    run("sysctl", "--write", "net.ipv4.conf.bridge0.route_localnet=1")
    rule = f"type nat hook prerouting priority dstnat; ip daddr {BUCKET_ADDRESS} tcp dport 80 dnat to 127.0.0.1:{s3.ports['s3']};"
    run("nft", f"table ip bucket {{ chain inward {{ {rule} }}; }}")


def run_scenario(site: Site) -> None:
    # Otherwise the bridge's hardware address changes with its ports.
    run("ip", "link", "set", "bridge0", "address", "02:00:00:00:00:01")
    run("ip", "link", "set", "lo", "up")
    found_with_previous_release(site)
    traffic = Traffic(site, ["node1", "node3"])
    upgrade(site, traffic)
    change_option(site, traffic)

    s3 = S3Server()
    folder = Path(site.work, "s3")
    folder.mkdir()
    with s3.running(folder):
        publish_bucket(s3)
        schedule_backups_with_interruption(site, traffic)
        replace_leader(site, traffic)
        traffic.finish()
        restore_onto_new_machines(site)
