"""Runs HAProxy with the files that the Helm chart renders, and Prometheus with etc/monitoring/kubernetes.yml on the chart's pods.

Usage: etc/helm/check.sh BLOCKRAFT, which provides its packages. Needs HAProxy, OpenSSL and Prometheus.
"""

import json
import os
import re
import select
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

import helm_python as helm
import yaml

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests"))
from balancers import (
    UPGRADE,
    Member,
    assignments,
    check_failover,
    check_lost_packet,
    make_certificate,
    open_request,
)
from support import Json, Process, RpcClient, free_ports, until

QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
# More than the 100 addresses for each pod that kube-proxy remembers.
CLIENTS = [f"127.0.{subnet}.{host}" for subnet in (1, 2) for host in range(1, 201)]
# The end of net.ipv4.ip_local_port_range in a new pod.
EPHEMERAL_PORT_MAX = 60999


def render(**forwarders: Json) -> list[Json]:
    with helm.Chart.load(str(ROOT / "etc/helm/blockraft")) as chart:
        files = chart.render({"forwarders": {"enabled": True, **forwarders}}, name="test", namespace="chain")
    return [resource for name, text in files.items() if name.endswith(".yaml") for resource in yaml.safe_load_all(text) if resource]


@contextmanager
def run_balancer(work: Path, resources: list[Json], first_forwarder: int, port: int, pod_ips: str = "127.0.0.1") -> Iterator[None]:
    """Runs a balancer's command, with its volumes in `work`. It serves clients at `port`, and its metrics at the next one."""
    files = next(resource["data"] for resource in resources if resource["kind"] == "ConfigMap")
    for name, rendered in files.items():
        text = re.sub(r"test-forwarder-(\d):8544", lambda match: f"127.0.0.1:{first_forwarder + int(match[1]) - 1}", rendered)
        for old, new in [
            (":::8544 v4v6", f"127.0.0.1:{port}"), (":::8405 v4v6", f"127.0.0.1:{port + 1}"), ("/tls/", f"{work}/"), ("/balancer/", f"{work}/"),
            ("sleep 10", "sleep 1"), ("test-forwarder-1", "127.0.0.1"),
        ]:
            text = text.replace(old, new)
        (work / name).write_text(text)

    with Process(["sh", work / "run.sh"], env=os.environ | {"POD_IPS": pod_ips}, start_new_session=True, **QUIET) as balancer:
        try:
            until("the balancer is ready", lambda: RpcClient(port + 1).request("/readyz")[0] == 200)
            yield
        finally:
            # A container ends with its first process, which this does for the script's loop.
            with suppress(ProcessLookupError):
                os.killpg(balancer.pid, signal.SIGTERM)


def check_placement(work: Path) -> None:
    """Checks that a client's forwarder depends only on which ones are ready, so that balancers agree."""
    port = free_ports(5)
    forwarders = [Member(port + offset) for offset in range(3)]
    with run_balancer(work, render(replicas=3), port, port + 3):
        assert set(assignments(port, CLIENTS).values()) == {port}
        forwarders[0].enter("draining")
        assert set(assignments(port, CLIENTS[:20]).values()) == {port + 1}
        forwarders[1].state = "unready"
        forwarders[2].enter("unready")
        assert RpcClient(port + 4).request("/readyz")[0] == 503
        assert set(assignments(port, CLIENTS[:20]).values()) == {port}, "reads go on"
        forwarders[0].enter("hung")
        assert set(assignments(port, CLIENTS[:20]).values()) == {port + 1}, "reads leave a hung forwarder"

    for forwarder in forwarders:
        forwarder.state = "ready"
    spreading = render(replicas=3, spreadClients=True)
    with run_balancer(work, spreading, port, port + 3):
        before = assignments(port, CLIENTS)
    with run_balancer(work, spreading, port, port + 3):
        assert assignments(port, CLIENTS[::-1]) == before, "another balancer disagrees"
        forwarders[0].enter("draining")
        check_failover(before, assignments(port, CLIENTS), port)


def check_source_ports(work: Path) -> None:
    """Checks that no probe has the source port of an earlier one, or a port that Linux could give to a request, in a dual-stack pod."""
    port = free_ports(5)
    forwarder = Member(port)
    for pod_ips, state in [("127.0.0.1,::1", "ready"), ("::1,127.0.0.1", "unready")]:
        forwarder.state = "ready"
        with run_balancer(work, render(replicas=1), port, port + 3, pod_ips):
            forwarder.sources = []
            forwarder.enter(state)
            assert open_request(port, "", "/")[1] == port
        probes = [source for path, source in forwarder.sources if path != "/"]
        assert len(set(probes)) == len(probes), probes
        assert min(probes) > EPHEMERAL_PORT_MAX, probes

    # A backend opens up to four connections a second, and a stale entry lasts for 120 s.
    sizes = [int(last) - int(first) for first, last in re.findall(r'source ".*:(\d+)-(\d+)"', (work / "haproxy.cfg").read_text())]
    assert min(sizes) > 4 * 120, sizes


def check_source_address() -> None:
    """Checks that the balancer's command chooses the pod's address in the IP family of the Services, or stops."""
    script = next(resource["data"]["run.sh"] for resource in render() if resource["kind"] == "ConfigMap")
    script = script.replace("exec haproxy", 'echo "$POD_IP" #')
    for service, pod_ips, expected in [
        ("10.96.0.1", "10.0.0.2", "10.0.0.2"),
        ("10.96.0.1", "fd00::2,10.0.0.2", "10.0.0.2"),
        ("10.96.0.1", "fd00::2", ""),
        ("fd96::1", "fd00::2", "fd00::2"),
        ("fd96::1", "fd00::2,10.0.0.2", "fd00::2"),
        ("fd96::1", "10.0.0.2,fd00::2", "fd00::2"),
        ("fd96::1", "10.0.0.2", ""),
    ]:
        command = ["sh", "-c", script.replace("getent ahosts", f"echo {service} STREAM")]
        done = subprocess.run(command, env={"POD_IPS": pod_ips}, capture_output=True, text=True, timeout=10, check=False)
        assert done.stdout.strip() == expected, (service, pod_ips, done)
        assert expected or "no address in the IP family" in done.stderr, done


def check_failures(work: Path) -> None:
    """Checks that a lost packet moves no client, that only a hung forwarder loses its requests, and that new ones leave a crashed one."""
    port = free_ports(5)
    first, _ = forwarders = [Member(port + offset) for offset in range(2)]
    with run_balancer(work, render(), port, port + 3):
        timeouts = [re.findall(r"timeout connect (\w+)", (folder / "haproxy.cfg").read_text()) for folder in (work, ROOT / "etc/balancers")]
        assert timeouts[0] == timeouts[1], f"the chart's balancer has another timeout than the sample: {timeouts}"
        first.enter("ready")
        check_lost_packet(forwarders, port)

        for state, is_cut in [("draining", False), ("hung", True)]:
            held = [open_request(port, headers)[0] for headers in ["", UPGRADE]]
            first.enter(state)
            assert [bool(select.select([client], [], [], 0)[0]) for client in held] == [is_cut] * 2, state
            assert open_request(port, "", "/")[1] == port + 1
            first.enter("ready")

        first.shutdown()
        first.server_close()
        assert open_request(port, "", "/")[1] == port + 1


def check_renewal(work: Path) -> None:
    port = free_ports(3)
    Member(port)
    make_certificate(work / "tls.crt", work / "tls.crt.key")
    with run_balancer(work, render(replicas=1, tlsSecret="rpc"), port, port + 1):
        assert ssl.get_server_certificate(("127.0.0.1", port + 1)) == (work / "tls.crt").read_text()
        make_certificate(work / "new.crt", work / "tls.crt.key")
        (work / "new.crt").rename(work / "tls.crt")
        until("the new certificate", lambda: ssl.get_server_certificate(("127.0.0.1", port + 1)) == (work / "tls.crt").read_text(), interval=0.2)


def discover(resources: list[Json], ports: dict[tuple[str, str], int]) -> list[Json]:
    """Returns the targets that Prometheus' role `pod` finds: one for each port of each pod. `ports` says where each runs here."""
    targets = []
    for workload in (resource for resource in resources if resource["kind"] in ("StatefulSet", "Deployment")):
        template = workload["spec"]["template"]
        labels = {f"label_{re.sub(r'[^a-z]', '_', name)}": value for name, value in template["metadata"]["labels"].items()}
        for number in range(1, workload["spec"]["replicas"] + 1):
            pod = f"{workload['metadata']['name']}-{number}"
            for port in template["spec"]["containers"][0]["ports"]:
                meta = labels | {"name": pod, "phase": "Running", "container_port_name": port["name"]}
                meta = {f"__meta_kubernetes_pod_{name}": value for name, value in meta.items()} | {"__meta_kubernetes_namespace": "chain"}
                targets.append({"targets": [f"127.0.0.1:{ports[pod, port['name']]}"], "labels": meta})
    return targets


def check_alerts(work: Path, binary: str) -> None:
    """Runs a member with HTTPS, a forwarder and a balancer. The second forwarder is down, and only its alerts may be active."""
    member, secure, raft, forwarder, absent, front, metrics, monitor = range(first := free_ports(8), first + 8)
    resources = render(balancers={"replicas": 1})
    ports = {(f"test-{number}", name): port for number in (1, 2, 3) for name, port in [("rpc", secure), ("raft", raft)]}
    ports |= {("test-forwarder-1", "rpc"): forwarder, ("test-forwarder-2", "rpc"): absent}
    ports |= {("test-forwarders-1", "rpc"): front, ("test-forwarders-1", "metrics"): metrics}

    # Debian's Prometheus lacks the discovery of Kubernetes.
    config = yaml.safe_load((ROOT / "etc/monitoring/kubernetes.yml").read_text().replace("interval: 5s", "interval: 2s"))
    for job in config["scrape_configs"]:
        assert job.pop("kubernetes_sd_configs") == [{"role": "pod"}]
        job["static_configs"] = discover(resources, ports)
    make_certificate(work / "rpc.pem", work / "rpc.key")
    config["scrape_configs"][0] |= {"scheme": "https", "tls_config": {"server_name": "rpc.example.org", "ca_file": "rpc.pem"}}
    (work / "prometheus.yml").write_text(json.dumps(config))
    shutil.copy(ROOT / "etc/monitoring/alerts.yml", work)

    def query(expression: str, *labels: str) -> set[tuple[str, ...]]:
        status, text = RpcClient(monitor).request(f"/api/v1/query?query={expression}")
        series = json.loads(text)["data"]["result"] if status == 200 else []
        return {(*(each["metric"].get(label, "") for label in labels), each["value"][1]) for each in series}

    with ExitStack() as stack:
        tls = ["--http.tls-cert", work / "rpc.pem", "--http.tls-key", work / "rpc.key"]
        addresses = ["--rpc-addr", f"127.0.0.1:{secure}", "--raft-addr", f"127.0.0.1:{raft}", "--members", f"1=127.0.0.1:{raft}/127.0.0.1:{secure}"]
        node = [binary, "node", "--node-id", 1, "--genesis", ROOT / "genesis/devnet-3.json", "--datadir", work / "secure"]
        stack.enter_context(Process([*node, *addresses, *tls], **QUIET))
        for port, command in [(member, ["dev", "--datadir", work / "plain"]), (forwarder, ["forward", f"127.0.0.1:{member}"])]:
            stack.enter_context(Process([binary, *command, "--port", port], **QUIET)).wait_until_serving(RpcClient(port))
        stack.enter_context(run_balancer(work, resources, forwarder, front))
        assert RpcClient(front).call("eth_chainId") == RpcClient(member).call("eth_chainId")

        options = [f"--config.file={work}/prometheus.yml", f"--storage.tsdb.path={work}/series", f"--web.listen-address=127.0.0.1:{monitor}"]
        stack.enter_context(Process(["prometheus", *options], **QUIET))
        targets = {("blockraft", f"test-{number}", "1") for number in (1, 2, 3)} | {
            ("blockraft-forwarder", "test-forwarder-1", "1"),
            ("blockraft-forwarder", "test-forwarder-2", "0"),
            ("blockraft-balancer", "test-forwarders-1", "1"),
        }
        until("all targets", lambda: query("up", "job", "instance") == targets, interval=0.5)
        alerts = {("BlockraftForwarderDown", "chain/test", "1"), ("BlockraftBalancerLacksServer", "chain/test", "1")}
        # This machine's disk does fill while another program writes to it.
        active = quote('ALERTS{alertname!="BlockraftDiskFilling"}')
        until(f"exactly {alerts}", lambda: query(active, "alertname", "release") == alerts, interval=0.5)


def main(binary: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        check_placement(Path(folder))
        check_source_ports(Path(folder))
        check_source_address()
        check_failures(Path(folder))
        check_renewal(Path(folder))
        check_alerts(Path(folder), binary)
    print("ok: the chart's balancers keep clients and renew their certificate, and its pods have alerts")


if __name__ == "__main__":
    main(*sys.argv[1:])
