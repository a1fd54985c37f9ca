#!/usr/bin/env python3
"""Tests the Helm chart on the cluster that KUBECONFIG names. Usage: run.py IMAGE:TAG [members|forwarders]"""

import json
import re
import secrets
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import datetime
from http.client import HTTPConnection, HTTPException
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests"))
from support import Json, Process, RpcClient, free_ports, rpc_request, until

CHART = ROOT / "etc/helm/blockraft"
NAMESPACE = f"blockraft-test-{secrets.token_hex(4)}"
WAIT_SECONDS = 300
TRANSFER_COUNT_MAX = 5000
CONNECTING_SECONDS = 20
TEST_COUNTS = {"members": 3, "forwarders": 1}


def run(program, *args, stdin=b""):
    """Returns the output of kubectl or helm. A failure is an OSError, so that `until` repeats the command."""
    done = subprocess.run([program, "--namespace", NAMESPACE, *map(str, args)], input=stdin, capture_output=True, check=False)
    if done.returncode:
        raise OSError(f"{program} {' '.join(map(str, args))}: {done.stderr.decode()}")
    return done.stdout


def get(*names):
    return json.loads(run("kubectl", "get", *names, "--output", "json"))


def wait_for(what, probe):
    return until(what, probe, WAIT_SECONDS, interval=0.5)


class Release:
    """A release of the chart, and the transactions that it has given receipts for."""

    def __init__(self, name, values, proxy):
        self.name = name
        self.values = values
        self.proxy = proxy
        self.receipts = []

    def install(self, settings):
        run("helm", "install", self.name, CHART, "--values", self.values, "--set", settings)

    def upgrade(self, settings):
        run("helm", "upgrade", self.name, CHART, "--reset-then-reuse-values", "--set", settings)
        self.wait_for_rollout()

    def wait_for_rollout(self):
        run("kubectl", "rollout", "status", f"statefulset/{self.name}", f"--timeout={WAIT_SECONDS}s")

    def expect_refusal(self, settings, reason):
        before = get("statefulset", self.name)["spec"]
        try:
            self.upgrade(settings)
        except OSError as error:
            assert reason in str(error), error
        else:
            raise AssertionError(f"{settings} was accepted")
        assert get("statefulset", self.name)["spec"] == before, settings

    def call(self, pod, method, *params):
        """Calls a pod, or the Service if `pod` is None, through the API server."""
        target = f"services/{self.name}:rpc" if pod is None else f"pods/{self.name}-{pod}:8545"
        path = f"/api/v1/namespaces/{NAMESPACE}/{target}/proxy/"
        status, text = self.proxy.request(path, json.dumps(rpc_request(method, *params)).encode())
        if status != 200 or "result" not in json.loads(text):
            raise OSError(f"{method} at {target}: {status} {text}")
        return json.loads(text)["result"]

    def execute(self, pod, *args):
        return run("kubectl", "exec", f"{self.name}-{pod}", "--", "/blockraft", *args)

    def address(self, pod):
        host = f"{self.name}-{pod}.{self.name}-members"
        return f"{pod}={host}:8645/{host}:8545"

    def ready_condition(self, pod):
        conditions = get("pod", f"{self.name}-{pod}")["status"].get("conditions", [])
        return next((it for it in conditions if (it["type"], it["status"]) == ("Ready", "True")), None)

    def wait_until_ready(self, *pods):
        wait_for(f"pods {pods} of {self.name}", lambda: all(map(self.ready_condition, pods)))

    def add_voters(self, *pods):
        self.wait_until_ready(1)
        for pod in pods:
            wait_for(f"the addition of {pod}", lambda pod=pod: self.execute(1, "member", "add", self.address(pod)))
        self.wait_until_ready(*pods)
        wait_for(f"the promotion of {pods}", lambda: self.execute(1, "member", "promote", *pods))

    def lose_volume(self, pod):
        run("kubectl", "delete", "pvc", f"data-{self.name}-{pod}", "--wait=false")
        run("kubectl", "delete", "pod", f"{self.name}-{pod}")

    def pay(self):
        sender = self.call(None, "eth_accounts")[0]
        receipt = self.call(None, "eth_sendTransactionSync", {"from": sender, "to": "0x" + "c0" * 20, "value": "0x1"})
        self.receipts.append(receipt["transactionHash"])
        return True

    @contextmanager
    def under_load(self, step, voter_count=3):
        """Sends transfers during a step, and then checks the voters and their receipts."""
        print(f"kubernetes: {step}", flush=True)
        stop = threading.Event()

        def send():
            for _ in range(TRANSFER_COUNT_MAX):
                # A request fails when its pod stops.
                with suppress(OSError, HTTPException):
                    self.pay()
                if stop.wait(0.2):
                    return

        sender = threading.Thread(target=send)
        sender.start()
        try:
            yield
            pods = list(range(1, voter_count + 1))
            self.wait_until_ready(*pods)
        finally:
            stop.set()
            sender.join()
        wait_for("a transfer", self.pay)
        wait_for(f"the voters {pods}", lambda: [it["id"] for it in self.call(1, "blockraft_status")["members"] if it["voter"]] == pods)
        self.check_receipts(pods)

    def check_receipts(self, pods: list[int]) -> None:
        for pod in pods:
            wait_for("the last receipt", lambda pod=pod: self.call(pod, "eth_getTransactionReceipt", self.receipts[-1]))
            lost = [tx for tx in self.receipts if not self.call(pod, "eth_getTransactionReceipt", tx)]
            assert not lost, f"pod {pod} lacks {lost}"
        print(f"kubernetes: all {len(pods)} pods have all {len(self.receipts)} receipts", flush=True)

    def uninstall(self):
        run("helm", "uninstall", self.name)


class ForwarderClient:
    """A wallet at the forwarders' Service. It repeats no request, and fails at an error or at a read that goes back.

    It uses a node port, because the API server's proxy would keep its own connections.
    """

    def __init__(self, release: Release, sender: str, *, keep_alive: bool) -> None:
        addresses = get("nodes")["items"][0]["status"]["addresses"]
        node = next(address["address"] for address in addresses if address["type"] == "InternalIP")
        port = get("service", f"{release.name}-forwarders")["spec"]["ports"][0]["nodePort"]
        self.connection = HTTPConnection(node, port, timeout=WAIT_SECONDS)
        self.headers = {
            "Host": f"{release.name}-forwarders.{NAMESPACE}",
            "Content-Type": "application/json",
            "Connection": "keep-alive" if keep_alive else "close",
        }
        self.release = release
        self.sender = sender
        self.nonce = 0
        self.may_move = False
        # The highest block number and nonce that the current forwarder has shown.
        self.shown = {"block": 0, "nonce": 0}
        self.transfer_seconds: list[float] = []

    def call(self, method: str, *params: Json) -> Json:
        if self.may_move:
            # A balancer chooses the forwarder for each request.
            self.shown = {"block": 0, "nonce": 0}
        self.connection.request("POST", "/", json.dumps(rpc_request(method, *params)), self.headers)
        response = self.connection.getresponse()
        text = response.read().decode()
        assert response.status == 200, f"{method}: {response.status} {text}"
        assert "result" in json.loads(text), f"{method}: {text}"
        return json.loads(text)["result"]

    def record(self, name: str, value: int) -> None:
        assert value >= self.shown[name], f"the {name} went back from {self.shown[name]} to {value}"
        self.shown[name] = value

    def pay_and_read(self) -> None:
        transfer = {"from": self.sender, "to": "0x" + "c0" * 20, "value": "0x1", "gas": hex(21_000), "nonce": hex(self.nonce)}
        receipt = self.call("eth_sendRawTransactionSync", self.call("eth_signTransaction", transfer)["raw"])
        self.release.receipts.append(receipt["transactionHash"])
        self.nonce += 1
        self.record("block", int(receipt["blockNumber"], 16))
        self.record("nonce", self.nonce)

        self.record("nonce", int(self.call("eth_getTransactionCount", self.sender, "latest"), 16))
        self.record("block", int(self.call("eth_blockNumber"), 16))

    def read_for(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            self.record("block", int(self.call("eth_blockNumber"), 16))

    def pay_until(self, stop: threading.Event) -> None:
        """Pays until `stop` is set, and once more afterwards."""
        self.transfer_seconds = []
        with closing(self.connection):
            for _ in range(TRANSFER_COUNT_MAX):
                is_last = stop.wait(0.1)
                started_at = time.monotonic()
                self.pay_and_read()
                self.transfer_seconds.append(time.monotonic() - started_at)
                if is_last:
                    return
        raise AssertionError(f"the step outlasted {TRANSFER_COUNT_MAX} transfers")


@contextmanager
def served_without_errors(step: str, clients: list[ForwarderClient], *, may_move: bool = False) -> Iterator[None]:
    """Runs the clients during a step. With `may_move`, their reads are not compared."""
    print(f"kubernetes: {step}", flush=True)
    for client in clients:
        client.may_move = may_move
        client.pay_and_read()

    stop = threading.Event()
    with ThreadPoolExecutor(len(clients)) as pool:
        runs = [pool.submit(client.pay_until, stop) for client in clients]
        try:
            yield
        finally:
            stop.set()
    for finished in runs:
        finished.result()

    seconds = [duration for client in clients for duration in client.transfer_seconds]
    print(f"kubernetes: {len(seconds)} transfers and no error; the slowest took {max(seconds):.1f} s", flush=True)


def count_requests_by_forwarder(release: Release) -> dict[str, int]:
    """Returns the number of requests that each forwarder's pod has served."""
    selector = f"app.kubernetes.io/name=blockraft-forwarder-backend,app.kubernetes.io/instance={release.name}"
    counts = {}
    for pod in get("pods", "--selector", selector)["items"]:
        name = pod["metadata"]["name"]
        status, text = release.proxy.request(f"/api/v1/namespaces/{NAMESPACE}/pods/{name}:8544/proxy/forwarder/metrics")
        if status != 200:
            raise OSError(f"the metrics of {name}: {status} {text}")
        counts[name] = sum(map(int, re.findall(r"^blockraft_forwarder_requests_total\S* (\d+)$", text, re.MULTILINE)))
    return counts


def check_one_forwarder_has_served(release: Release) -> None:
    counts = count_requests_by_forwarder(release)
    assert sorted(count > 0 for count in counts.values()) == [False, True], f"not exactly one of two forwarders has served: {counts}"
    print(f"kubernetes: one forwarder has served all {sum(counts.values())} requests", flush=True)


def test_life_cycle(chain):
    with chain.under_load("install"):
        chain.install("founders=3")
    with chain.under_load("upgrade"):
        chain.expect_refusal("genesis=", "the genesis differs")
        chain.expect_refusal("founders=1", "the founders differ")
        chain.expect_refusal("env.BLOCKRAFT_CLUSTER_NAME=other", "BLOCKRAFT_CLUSTER_NAME differs")
        chain.upgrade("podAnnotations.revision=second")
    with chain.under_load("restart"):
        run("kubectl", "delete", "pod", f"{chain.name}-2")
        ready = wait_for("pod 2", lambda: chain.ready_condition(2))["lastTransitionTime"]
        started = get("pod", f"{chain.name}-2")["status"]["containerStatuses"][0]["state"]["running"]["startedAt"]
        print(f"kubernetes: ready {(datetime.fromisoformat(ready) - datetime.fromisoformat(started)).seconds} s after its start")
    with chain.under_load("lost volume"):
        chain.lose_volume(1)
    with chain.under_load("scaling up", voter_count=5):
        run("helm", "upgrade", chain.name, CHART, "--reset-then-reuse-values", "--set", "replicas=5")
        chain.add_voters(4, 5)
    with chain.under_load("scaling down"):
        chain.expect_refusal("replicas=3", "pre-upgrade hooks failed")
        for pod in (5, 4):
            chain.execute(1, "member", "remove", pod)
        chain.upgrade("replicas=3")


def test_restore(restored, backup):
    """Follows the steps of docs/operate/containers.md."""
    name = restored.name
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": f"data-{name}-1"}, "spec": spec}
    run("kubectl", "apply", "--filename", "-", stdin=json.dumps(claim).encode())
    command = f"maintenance.command=snapshot restore - --member {restored.address(1)}"
    pod = run("helm", "template", name, CHART, "--values", restored.values, "--show-only", "templates/maintenance.yaml", "--set-literal", command)
    run("kubectl", "apply", "--filename", "-", stdin=pod)
    run("kubectl", "wait", "--for", "condition=Ready", f"pod/{name}-maintenance", f"--timeout={WAIT_SECONDS}s")
    run("kubectl", "attach", "--stdin", f"{name}-maintenance", stdin=backup)
    run("kubectl", "delete", "pod", f"{name}-maintenance")
    with restored.under_load("restore"):
        restored.install("founders=1,env.BLOCKRAFT_BOOTSTRAP=false")
        restored.add_voters(2, 3)
    with restored.under_load("lost volume of a restored release"):
        restored.lose_volume(1)


def test_sole_founder(grown):
    with grown.under_load("sole founder", voter_count=1):
        grown.install("founders=1,replicas=1")
    with grown.under_load("growth of a sole founder"):
        run("helm", "upgrade", grown.name, CHART, "--reset-then-reuse-values", "--set", "replicas=3")
        grown.add_voters(2, 3)
        grown.wait_for_rollout()
    with grown.under_load("lost volume of a sole founder"):
        run("kubectl", "scale", "statefulset", grown.name, "--replicas=1")
        run("kubectl", "wait", "--for", "delete", f"pod/{grown.name}-2", f"pod/{grown.name}-3", f"--timeout={WAIT_SECONDS}s")
        grown.lose_volume(1)
        wait_for("pod 1 to wait for its peers", lambda: "of --peers" in grown.call(1, "blockraft_status").get("fault", ""))
        # A founder that ignores its peers founds after three seconds.
        time.sleep(6)
        assert not grown.call(1, "blockraft_status")["members"]
        run("kubectl", "scale", "statefulset", grown.name, "--replicas=3")


def test_forwarders(front: Release) -> None:
    workloads = [f"statefulset/{front.name}-forwarder", f"deployment/{front.name}-forwarders"]
    with front.under_load("install without forwarders"):
        front.install("founders=3")
    with front.under_load("adding forwarders"):
        front.upgrade("forwarders.enabled=true,forwarders.service.type=NodePort")
        for workload in workloads:
            run("kubectl", "rollout", "status", workload, f"--timeout={WAIT_SECONDS}s")

    senders = front.call(None, "eth_accounts")
    clients = [ForwarderClient(front, senders[1], keep_alive=True), ForwarderClient(front, senders[2], keep_alive=False)]
    # The balancers' first probes of the new Services leave stale entries in connection tracking, which no request may meet.
    with served_without_errors("many connections", clients), ThreadPoolExecutor() as pool:
        readers = [ForwarderClient(front, senders[0], keep_alive=False) for _ in range(3)]
        list(pool.map(lambda reader: reader.read_for(CONNECTING_SECONDS), readers))
    check_one_forwarder_has_served(front)

    with served_without_errors("failover of the leader", clients):
        before = front.call(1, "blockraft_status")
        run("kubectl", "delete", "pod", f"{front.name}-{before['leader']}", "--now")
        front.wait_until_ready(1, 2, 3)
        assert front.call(1, "blockraft_status")["term"] > before["term"]
    with served_without_errors("rolling restart of the members", clients):
        front.upgrade("podAnnotations.revision=second")
    check_one_forwarder_has_served(front)

    for workload, may_move in zip(workloads, [True, False], strict=True):
        with served_without_errors(f"rolling restart of {workload}", clients, may_move=may_move):
            run("kubectl", "rollout", "restart", workload)
            run("kubectl", "rollout", "status", workload, f"--timeout={WAIT_SECONDS}s")
            wait_for("the end of the former pods", lambda: not any("deletionTimestamp" in pod["metadata"] for pod in get("pods")["items"]))
    front.check_receipts([1, 2, 3])


def print_logs():
    for pod in run("kubectl", "get", "pods", "--output", "name").decode().split():
        with suppress(OSError):
            print(f"{pod}:\n{run('kubectl', 'logs', pod, '--tail', 10).decode()}")


def main(image: str, groups: list[str]) -> None:
    repository, tag = image.rsplit(":", 1)
    genesis = json.loads((ROOT / "genesis/devnet-3.json").read_text())
    values = {
        "image": {"repository": repository, "tag": tag},
        "genesis": json.dumps(genesis),
        "development": True,
        # The clients use unlocked accounts and read metrics, from wherever this machine is.
        "env": {"BLOCKRAFT_DEVELOPMENT": True, "BLOCKRAFT_OPEN_TEST_METHODS": True, "BLOCKRAFT_OPERATOR_NETWORKS": "0.0.0.0/0,::/0"},
        "storage": {"size": "1Gi"},
        "resources": {"requests": {"cpu": "50m", "memory": "128Mi"}},
    }
    proxy = RpcClient(free_ports())
    run("kubectl", "create", "namespace", NAMESPACE)
    try:
        with tempfile.NamedTemporaryFile("w") as file, Process(["kubectl", "proxy", "--port", proxy.port], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL):
            json.dump(values, file)
            file.flush()
            chain, restored, grown, front = (Release(name, file.name, proxy) for name in ("chain", "restored", "grown", "front"))
            if "members" in groups:
                test_life_cycle(chain)
                backup = chain.execute(1, "snapshot", "save", "-")
                chain.uninstall()
                restored.receipts = chain.receipts
                test_restore(restored, backup)
                restored.uninstall()
                test_sole_founder(grown)
                grown.uninstall()
            if "forwarders" in groups:
                test_forwarders(front)
    except Exception:
        print_logs()
        raise
    finally:
        run("kubectl", "delete", "namespace", NAMESPACE)
    print(f"{sum(TEST_COUNTS[group] for group in groups)} passed, 0 failed")


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3) or not TEST_COUNTS.keys() >= set(sys.argv[2:]):
        sys.exit(__doc__)
    main(sys.argv[1], sys.argv[2:] or list(TEST_COUNTS))
