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
    return {entry["name"]: entry.get("value") for entry in container["env"]}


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

hook = plain["Job", "test-all-ready"]
assert "pre-upgrade" in hook["metadata"]["annotations"]["helm.sh/hook"]
asked = [container["args"] for container in hook["spec"]["template"]["spec"]["containers"]]
assert asked == [["status", "--ready", "--rpc", f"http://test-{i}.test-members:8545"] for i in (1, 2, 3)], asked
secure = render({"env": {"BLOCKRAFT_HTTP_TLS_CERT": "/certificates/rpc.pem"}})["StatefulSet", "test"]
assert secure["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]["httpGet"]["scheme"] == "HTTPS"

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

try:
    render({"replicas": 1})
except helm.HelmError as error:
    assert "founders is at most replicas" in str(error), error
else:
    raise AssertionError("fewer replicas than founders")
print("helm: the chart renders, and all resources are valid")
