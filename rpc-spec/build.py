#!/usr/bin/env python3
"""Writes openrpc.json: the methods that a BlockRaFT node serves, in OpenRPC 1.2.6.

    just rpc-spec                   after a change to blockraft.yaml
    just rpc-spec EXECUTION_APIS    with a checkout of ethereum/execution-apis (CC0), to update Ethereum's part

blockraft.yaml names the methods of the specification that are served, and describes those that it lacks.
Without a checkout, the specification's methods and schemas stay as they are in openrpc.json. The result is
committed; a test in crates/rpc compares its methods with those that are registered.
"""

import json
import pathlib
import sys

import yaml

HERE = pathlib.Path(__file__).parent
NAMESPACES = ("eth", "debug", "txpool")


def load(folder):
    for path in sorted(folder.glob("*.yaml")):
        yield yaml.safe_load(path.read_text())


def references(value):
    """The names of all schemas that a value refers to."""
    if isinstance(value, dict):
        for key, inner in value.items():
            if key == "$ref":
                yield inner.rsplit("/", 1)[1]
            else:
                yield from references(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from references(inner)


def specification(checkout):
    """Ethereum's methods and schemas, by name."""
    if checkout is None:
        document = json.loads((HERE / "openrpc.json").read_text())
        methods, schemas = document["methods"], document["components"]["schemas"]
    else:
        source = checkout / "src"
        methods = [method for name in NAMESPACES for part in load(source / name) for method in part]
        schemas = {name: schema for part in load(source / "schemas") for name, schema in part.items()}
    return {method["name"]: method for method in methods}, schemas


def main(checkout):
    own = yaml.safe_load((HERE / "blockraft.yaml").read_text())
    upstream, schemas = specification(checkout)
    schemas.update(own["schemas"])
    for name, properties in own["properties"].items():
        schemas[name]["properties"].update(properties)
    for name, added in own["parameters"].items():
        names = {param["name"] for param in added}
        upstream[name]["params"] = [param for param in upstream[name]["params"] if param["name"] not in names] + added
    for name, keys in own["nullable"].items():
        for part in schemas[name].get("allOf", [schemas[name]]):
            for key, schema in part.get("properties", {}).items():
                if key in keys and "oneOf" not in schema:
                    part["properties"][key] = {"oneOf": [schema, {"type": "null"}]}
    for name, keywords in own["results"].items():
        schema = upstream[name]["result"]["schema"]
        if "$ref" in keywords:
            schema.clear()
        schema.update(keywords)

    methods = own["methods"] + [upstream[name] for name in own["served"]]
    for method in methods:
        for key in ("examples", "error-groups"):
            method.pop(key, None)
    methods.sort(key=lambda method: method["name"])

    used, waiting = {}, list(references(methods))
    while waiting:
        name = waiting.pop()
        if name not in used:
            used[name] = schemas[name]
            waiting.extend(references(schemas[name]))

    document = {
        "openrpc": "1.2.6",
        "info": own["info"],
        "methods": methods,
        "components": {"schemas": dict(sorted(used.items()))},
    }
    # One method or schema a line: small, and a change shows as the line it is.
    lines = json.dumps(document, ensure_ascii=False, separators=(",", ":"))
    for name in [f'{{"name":"{m["name"]}"' for m in methods] + [f'"{n}":' for n in sorted(used)]:
        lines = lines.replace(f",{name}", f",\n{name}").replace(f"[{name}", f"[\n{name}")
    assert json.loads(lines) == document
    (HERE / "openrpc.json").write_text(lines + "\n")


if __name__ == "__main__":
    try:
        main(pathlib.Path(sys.argv[1]) if len(sys.argv) > 1 else None)
    except KeyError as name:
        sys.exit(f"{name} is not defined: add it to blockraft.yaml, or name a checkout of execution-apis that has it")
