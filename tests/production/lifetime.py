"""Grows a cluster to five machines and shrinks it, renews its certificates, and brings it through the loss of machines."""

import time

import manual
from deployment import APPLY, CLUSTER_NAME, Site, Traffic, open_ports, step
from support import until

IDLE_SECONDS_MAX = 5


def grow(site: Site) -> None:
    site.boot("node4", 4)
    site.ssh.require_sudo(site.boot("node5", 5))
    site.run("blockraft cluster add --dir prod node4")

    step("a machine that the firewalls do not admit yet says so")
    output = site.run("scp -r blockraft.deb prod/node4 node4: && ssh node4 'dpkg -i blockraft.deb && node4/install'", 1)
    assert "no response from node1 node2 node3" in output, output
    site.follow("members.md#add-a-machine", 2)
    assert site.voters() == ["node1", "node2", "node3", "node4", "node5"]


def check_idle_apply(site: Site) -> None:
    def measure() -> float:
        began = time.monotonic()
        assert "nothing to do" in site.run(APPLY)
        return time.monotonic() - began

    before = site.states()
    # All hosts share this machine's processors with its other work, so the fastest run counts.
    seconds = sorted(measure() for _ in range(3))
    step(f"an idle `apply` on five machines took {seconds[0]:.1f} to {seconds[-1]:.1f} s")
    assert seconds[0] <= IDLE_SECONDS_MAX
    assert site.states() == before


def check_renewal(site: Site) -> None:
    site.run("cp -a prod outdated")
    pids = [site.pids(service) for service in ["blockraft", "blockraft-forward"]]
    keys = {host: host.run("sha256sum /etc/blockraft/node.key") for host in site.running_hosts()}
    site.follow("certificates.md#renew-the-certificates", 2)
    for host, key in keys.items():
        until("the renewal", lambda host=host: "a renewed certificate is used" in host.run("journalctl --unit blockraft"), interval=0.5)
        assert host.run("sha256sum /etc/blockraft/node.key") != key
    assert [site.pids(service) for service in ["blockraft", "blockraft-forward"]] == pids

    site.refuse("blockraft cluster apply --dir outdated", "from another copy of the folder")
    site.refuse("scp -r outdated/node1 node1: && ssh node1 node1/install", "older than the installed files")


def shrink(site: Site) -> None:
    site.run("blockraft cluster remove --dir prod node4")
    site.follow("members.md#remove-a-machine", 2)
    assert site.voters() == ["node1", "node2", "node3"]
    assert sorted(site.pids("blockraft")) == ["node1", "node2", "node3"]
    assert not open_ports(site.hosts["node5"], [site.hosts["node1"]], [8544, 8545, 8645])
    for name in ["node4", "node5"]:
        site.hosts[name].run("test -d /var/lib/blockraft/log")
        site.hosts[name].cut_power()


def check_dead_machine(site: Site) -> None:
    step("with a dead machine, safe changes go on, and no needed voter stops")
    site.move_leader(1)
    site.hosts["node3"].cut_power()
    assert "node3" in site.run("blockraft cluster status --dir prod", 5)
    before = site.pids("blockraft")
    site.description.write_text(site.description.read_text().replace("clients = [", f'clients = ["{site.stranger.address}/32", '))
    with site.describing(manual.description("deploy.md#change-the-cluster")):
        output = site.run(APPLY, 1)
    assert "the majority needs it while these are not ready: node3" in output, output
    assert site.pids("blockraft") == before
    assert open_ports(site.stranger, [site.hosts["node1"]], [8544, 8545]) == {("192.0.2.1", 8544)}

    step("a new machine with its name and another address takes its place and its id")
    site.boot("node3", 13)
    site.run(manual.commands("members.md#replace-a-machine")[1])
    assert [row["nodeId"] for row in site.status()["machines"]] == [1, 2, 3]


def recover_from_survivor(site: Site) -> None:
    step("restore.md#restore-or-recover-a-cluster, from the last member")
    head = site.call(f"{CLUSTER_NAME}:8544", "eth_getBlockByNumber", "latest", False)["result"]
    for name in ["node2", "node3"]:
        site.hosts[name].cut_power()
    recover, _ = manual.commands("restore.md#restore-or-recover-a-cluster")
    site.run(f"{recover} --yes")
    assert site.voters() == ["node1"]

    step("the old majority returns, and joins as new members")
    for name in ["node2", "node3"]:
        site.hosts[name].boot()
        site.run(f"blockraft cluster add --dir prod {name}")
    site.run(APPLY)
    assert site.voters() == ["node1", "node2", "node3"]
    for name in ["node2", "node3"]:
        site.hosts[name].run("test -d /var/lib/blockraft/set-aside-*/log")
    assert site.call(f"{CLUSTER_NAME}:8544", "eth_getBlockByNumber", head["number"], False)["result"] == head


def run_scenario(site: Site) -> None:
    site.boot("node1", 1)
    site.boot("node2", 2, is_behind_nat=True)
    site.boot("node3", 3)
    site.follow("deploy.md#three-machines", 3)
    grow(site)
    check_idle_apply(site)

    traffic = Traffic(site, ["node1"])
    check_renewal(site)
    shrink(site)
    check_dead_machine(site)
    traffic.finish()
    recover_from_survivor(site)
