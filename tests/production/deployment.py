"""The site of one scenario: its hosts, and the computers of an operator, a client and a stranger."""

import json
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import manual
from hosts import PATH, Endpoint, Host, HostBehindNat, create_bridge, run
from openssh import OpenSsh
from support import Json, rpc_request, until

APPLY = "blockraft cluster apply --dir prod"
CLUSTER_NAME = "rpc.example.org"
COMMAND_SECONDS = 600
STARTED_AT = time.monotonic()


@dataclass
class Inputs:
    """The paths that a scenario gets from outside its namespaces."""

    binary: str
    package: str
    node_modules: str
    previous_binary: str = ""
    previous_package: str = ""
    previous_commit: str = ""


def step(title: str) -> None:
    print(f"production: {time.monotonic() - STARTED_AT:3.0f} s  {title}", flush=True)


class Site:
    def __init__(self, work: Path, cgroups: Path, inputs: Inputs, *, is_verbose: bool) -> None:
        self.work, self.cgroups, self.inputs, self.is_verbose = work, cgroups, inputs, is_verbose
        self.hosts: dict[str, Host] = {}
        self.operator = Endpoint("operator", "203.0.113.50")
        self.client = Endpoint("client", "198.51.100.60")
        self.stranger = Endpoint("stranger", "192.0.2.66")
        self.publish_names()
        run("mount", "--bind", work / "hosts", "/etc/hosts")
        create_bridge()
        for endpoint in [self.operator, self.client, self.stranger]:
            endpoint.connect()

        self.desk = work / "desk"
        self.programs = work / "bin"
        self.description = self.desk / "prod/cluster.toml"
        self.transcript = ""
        self.desk.mkdir()
        self.programs.mkdir()
        self.ssh = OpenSsh(work / "ssh", self.programs)
        self.use_release(inputs.binary, inputs.package)

    def use_release(self, binary: str, package: str) -> None:
        for link, target in [(self.programs / "blockraft", binary), (self.desk / "blockraft.deb", package)]:
            link.unlink(missing_ok=True)
            link.symlink_to(target)

    def boot(self, name: str, number: int, *, is_behind_nat: bool = False, is_trusted: bool = True) -> Host:
        """Starts a new machine at 192.0.2.NUMBER. It takes the name from any earlier one."""
        place, cgroups = (Path(tempfile.mkdtemp(dir=parent)) for parent in [self.work, self.cgroups])
        host = self.hosts[name] = (HostBehindNat if is_behind_nat else Host)(name, f"192.0.2.{number}", place, cgroups)
        self.publish_names()
        host.boot()
        self.ssh.install_server(host)
        if is_trusted:
            self.ssh.trust(host)
        return host

    def publish_names(self) -> None:
        """Makes every computer resolve the hosts' names, and the cluster's name to the balancer or else to node1."""
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, host in self.hosts.items() for address in host.addresses())]
        if front := self.hosts.get("lb") or self.hosts.get("node1"):
            lines.append(f"{front.address} {CLUSTER_NAME}")
        for file in [self.work / "hosts", *(host.root / "etc/hosts" for host in self.hosts.values() if host.boot_count)]:
            file.write_text("\n".join(lines) + "\n")

    def start(self, command: str) -> subprocess.Popen[str]:
        """Starts a command on the operator's computer. Its two outputs are joined."""
        words = [*self.operator.prefix, "bash", "-c", command]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(words, cwd=self.desk, env={"PATH": f"{self.programs}:{PATH}"}, text=True, **streams)

    def run(self, command: str, status: int = 0) -> str:
        """Runs an operator's command that must end with this status, and returns its output."""
        began = time.monotonic()
        process = self.start(command)
        output, _ = process.communicate(timeout=COMMAND_SECONDS)
        self.transcript += output
        if self.is_verbose:
            print(f"$ {command}\n{output}[status {process.returncode} after {time.monotonic() - began:.1f} s]\n", flush=True)
        assert process.returncode == status, f"status {process.returncode} of {command}\n{output}"
        return output

    def follow(self, reference: str, command_count: int) -> str:
        """Runs the commands of a section of the manual, which must have this many. Returns the last one's output."""
        step(reference)
        commands = manual.commands(reference)
        assert len(commands) == command_count, commands
        return [self.run(command) for command in commands][-1]

    def refuse(self, command: str, cause: str) -> None:
        """Asserts that the operator's command fails with this cause, and changes no host."""
        before = self.states()
        output = self.run(command, 1)
        assert cause in output, f"{command}\n{output}"
        assert self.states() == before, command

    def describe(self, table: str) -> None:
        """Adds the keys of one table to cluster.toml."""
        text = self.description.read_text()
        header = "\n" + table.splitlines()[0] + "\n"
        self.description.write_text(text.replace(header, f"\n{table}") if header in text else f"{text}\n{table}")

    @contextmanager
    def describing(self, table: str) -> Iterator[None]:
        before = self.description.read_text()
        self.describe(table)
        yield
        self.description.write_text(before)

    def running_hosts(self) -> list[Host]:
        return [host for host in self.hosts.values() if host.process]

    def states(self) -> dict[str, str]:
        """Describes each running host's installed files, firewall and processes."""
        files = "find /etc/blockraft /etc/haproxy /etc/systemd/system ! -type d -printf '%p %i %T@\\n' 2>/dev/null | sort"
        script = f"{files}; nft list ruleset; systemctl show -p MainPID blockraft blockraft-forward haproxy"
        return {host.name: host.run(script) for host in self.running_hosts()}

    def pids(self, service: str) -> dict[str, int]:
        """Returns the service's process on each host on which it runs."""
        pids = {host.name: int(host.run(f"systemctl show -p MainPID --value {service}")) for host in self.running_hosts()}
        return {name: pid for name, pid in pids.items() if pid}

    def status(self) -> Json:
        """Returns the report of `cluster status` on a cluster that matches its description."""
        return json.loads(self.run("blockraft cluster status --dir prod -o json"))

    def voters(self) -> list[str]:
        return sorted(row["host"] for row in self.status()["machines"] if row["role"] in ("leader", "voter"))

    def move_leader(self, node_id: int) -> None:
        self.run(f"blockraft cluster run --dir prod member move-leader {node_id}")

    def get(self, source: Endpoint, url: str, *options: object) -> str:
        return run(*source.prefix, "curl", "--silent", "--show-error", "--noproxy", "*", "--max-time", 20, *options, url)

    def call(self, url: str, method: str, *params: Json, options: tuple[object, ...] = ()) -> Json:
        """Returns the response that the client gets."""
        request = ["--header", "content-type: application/json", "--data", json.dumps(rpc_request(method, *params))]
        return json.loads(self.get(self.client, url, *request, *options))

    def print_journals(self) -> None:
        for host in self.running_hosts():
            print(f"--- {host.name}\n{host.attempt('journalctl --no-pager --lines 30 -u blockraft -u haproxy').stdout}", file=sys.stderr)


class Traffic:
    """viem on the client's computer, which pays and listens at the cluster's name, and reads at some forwarders."""

    def __init__(self, site: Site, forwarders: list[str]) -> None:
        if not (site.work / "node_modules").exists():
            (site.work / "node_modules").symlink_to(site.inputs.node_modules)
        script = shutil.copy(Path(__file__).with_name("traffic.mjs"), site.work)
        self.log = site.work / "traffic.log"
        addresses = [f"{name}:8544" for name in [CLUSTER_NAME, *(site.hosts[name].address for name in forwarders)]]
        with self.log.open("w") as output:
            self.process = subprocess.Popen([*site.client.prefix, "node", script, manual.PRIVATE_KEY, *addresses], stdin=subprocess.PIPE, stdout=output)
        self.wait_for_progress()

    def progress(self) -> list[int]:
        assert self.process.poll() is None, "viem has failed"
        return self.last_progress()

    def last_progress(self) -> list[int]:
        """Returns the numbers of acknowledged payments and of announced blocks."""
        counts = re.findall(r"paid (\d+) heard (\d+)\n", self.log.read_text())
        return [int(count) for count in counts[-1]] if counts else [0, 0]

    def wait_for_progress(self) -> None:
        before = self.progress()
        until("payments and new blocks", lambda: all(now > then + 1 for now, then in zip(self.progress(), before, strict=True)), interval=0.2)

    def abort(self) -> None:
        """Ends the payments without a check, because the chain goes back."""
        self.process.kill()
        self.process.communicate()

    def finish(self) -> None:
        """Ends the payments, and has viem check that the chain has all that were acknowledged."""
        self.wait_for_progress()
        self.process.communicate(timeout=120)
        assert self.process.returncode == 0, "viem has failed"
        step(self.log.read_text().splitlines()[-1])


def open_ports(source: Endpoint, hosts: list[Host], ports: list[int]) -> set[tuple[str, int]]:
    """Returns the addresses and ports of the hosts that accept a connection from `source`."""

    def is_open(target: tuple[str, int]) -> bool:
        command = [*source.prefix, "timeout", "2", "bash", "-c", f": <>/dev/tcp/{target[0]}/{target[1]}"]
        return subprocess.run(command, stderr=subprocess.DEVNULL, check=False).returncode == 0

    targets = [(address, port) for host in hosts for address in host.addresses() for port in ports]
    with ThreadPoolExecutor(len(targets)) as pool:
        return {target for target, is_accepted in zip(targets, pool.map(is_open, targets), strict=True) if is_accepted}
