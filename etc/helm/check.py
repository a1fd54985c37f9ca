"""See check.sh, which runs this."""

import pathlib

import helm_python as helm
import kubernetes_validate
import yaml

HERE = pathlib.Path(__file__).parent
VERSIONS = ("1.28", "1.37")


def render(values, name="test"):
    """All resources by kind and name."""
    with helm.Chart.load(str(HERE / "blockraft")) as chart:
        files = chart.render(values, name=name, namespace="chain")
    texts = (text for file, text in files.items() if file.endswith(".yaml"))
    resources = [resource for text in texts for resource in yaml.safe_load_all(text) if resource]
    for resource in resources:
        for version in VERSIONS:
            kubernetes_validate.validate(resource, version, strict=True)
    return {(resource["kind"], resource["metadata"]["name"]): resource for resource in resources}


def environment(resources, name="test"):
    container = resources["StatefulSet", name]["spec"]["template"]["spec"]["containers"][0]
    values = {entry["name"]: entry.get("value", entry.get("valueFrom")) for entry in container["env"]}
    assert len(values) == len(container["env"]), "a variable is named twice"
    return values


def secrets(resources):
    volumes = resources["StatefulSet", "test"]["spec"]["template"]["spec"]["volumes"]
    return [volume["secret"]["secretName"] for volume in volumes if "secret" in volume]


findings = helm.lint(str(HERE / "blockraft"))
assert not findings["errors"], findings

plain = render({})
assert set(plain) == {
    ("StatefulSet", "test"), ("Service", "test"), ("Service", "test-members"), ("PodDisruptionBudget", "test"),
    ("Secret", "test-authority"), ("Secret", "test-certificates"), ("Job", "test-all-ready"),
}, set(plain)
members = environment(plain)["BLOCKRAFT_MEMBERS"].split(",")
assert members == [f"{i}=test-{i}.test-members:8645/test-{i}.test-members:8545" for i in (1, 2, 3)], members
stateful = plain["StatefulSet", "test"]["spec"]
assert (stateful["ordinals"]["start"], stateful["serviceName"]) == (1, "test-members")
for kind, at in (("Service", ("selector",)), ("PodDisruptionBudget", ("selector", "matchLabels"))):
    selector = plain[kind, "test"]["spec"]
    for key in at:
        selector = selector[key]
    assert selector.items() <= stateful["template"]["metadata"]["labels"].items(), kind
assert plain["Service", "test"]["spec"]["sessionAffinity"] == "ClientIP"
assert render({"service": {"sessionAffinity": "None"}})["Service", "test"]["spec"]["sessionAffinity"] == "None"
for given, affinity in [({}, "None"), ({"sessionAffinity": "ClientIP"}, "ClientIP")]:
    assert render({"service": {"type": "LoadBalancer", **given}})["Service", "test"]["spec"]["sessionAffinity"] == affinity

hook = plain["Job", "test-all-ready"]
assert hook["metadata"]["annotations"]["helm.sh/hook"] == "pre-upgrade"
asked = [container["args"] for container in hook["spec"]["template"]["spec"]["containers"]]
assert asked == [["check-upgrade", *(f"{i}=http://test-{i}.test-members:8545" for i in (1, 2, 3))]], asked
assert ("Job", "test-all-ready") not in render({"upgradeCheck": False})
assert environment(plain)["BLOCKRAFT_RPC_ADDR"] == "[::]:8545"
assert "BLOCKRAFT_DEVELOPMENT" not in environment(plain), "no test methods by default"
assert "*.test-members.chain.svc.cluster.local" in environment(plain)["BLOCKRAFT_HTTP_VHOSTS"].split(",")
secure = render({"env": {"BLOCKRAFT_HTTP_TLS_CERT": "/certificates/rpc.pem"}})["StatefulSet", "test"]
assert secure["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]["httpGet"]["scheme"] == "HTTPS"

assert "BLOCKRAFT_PEERS" not in environment(plain), "several founders ask each other"
assert environment(render({"founders": 1}))["BLOCKRAFT_PEERS"].split(",") == members, "a sole founder asks every pod"

genesis = (HERE / "../../genesis/devnet-3.json").read_text()
more = render({"replicas": 5, "genesis": genesis, "hosts": ["rpc.example.org"], "env": {"BLOCKRAFT_HISTORY": "full"}, "certificates": "pems"})
assert environment(more)["BLOCKRAFT_MEMBERS"] == environment(plain)["BLOCKRAFT_MEMBERS"], "only founders are listed"
assert environment(more)["BLOCKRAFT_GENESIS"] == "/etc/blockraft/genesis.json"
assert environment(more)["BLOCKRAFT_HTTP_VHOSTS"].endswith(",rpc.example.org")
assert environment(more)["BLOCKRAFT_HISTORY"] == "full"
assert environment(more)["BLOCKRAFT_RAFT_TLS_KEY"] == "/certificates/node-$(BLOCKRAFT_NODE_ID).key"
assert (secrets(plain), secrets(more)) == (["test-certificates"], ["pems"])
assert not any(kind == "Secret" for kind, _ in more)
files = {"ca.pem"} | {f"node-{i}.{end}" for i in (1, 2, 3) for end in ("pem", "key")}
assert set(plain["Secret", "test-certificates"]["data"]) == files
assert more["ConfigMap", "test-genesis"]["data"]["genesis.json"] == genesis

secret = {"secretKeyRef": {"name": "upstream", "key": "url"}}
for given, expected in (
    (1000000, "1000000"), (0.25, "0.25"), (False, "false"), ("", ""), (["eth", "net"], "eth,net"), ('a "b": #c\n', 'a "b": #c\n'),
    ("pa$$word", "pa$$$$word"), (secret, secret), ({"valueFrom": secret}, secret),
):
    got = environment(render({"env": {"BLOCKRAFT_MEMBERS": given}}))["BLOCKRAFT_MEMBERS"]
    assert got == expected, (given, got)
private = render({
    "image": {"tag": 20261227}, "imagePullSecrets": ["registry"], "envFrom": [{"secretRef": {"name": "options"}}],
    "podAnnotations": {"port": 8545}, "maintenance": {"member": 2, "command": "db check"},
})
pods = [private[kind]["spec"]["template"]["spec"] for kind in (("StatefulSet", "test"), ("Job", "test-all-ready"))]
pods.append(private["Pod", "test-maintenance"]["spec"])
for pod in pods:
    assert (pod["imagePullSecrets"], pod["containers"][0]["image"]) == ([{"name": "registry"}], "blockraft:20261227"), pod
assert pods[0]["containers"][0]["envFrom"] == [{"secretRef": {"name": "options"}}]
assert (pods[2]["containers"][0]["args"], pods[2]["volumes"][0]["persistentVolumeClaim"]["claimName"]) == (["db", "check"], "data-test-2")

try:
    render({"replicas": 1})
except helm.HelmError as error:
    assert "founders is at most replicas" in str(error), error
else:
    raise AssertionError("fewer replicas than founders")
print("helm: the chart renders, and all resources are valid")
