#!/usr/bin/env python3
"""Runs the procedures of docs/operate/ on hosts in namespaces, with the Debian package, systemd, nftables and OpenSSH.

Needs root, and Debian's packages systemd, nftables, haproxy, iproute2, openssh-server, sudo, openssl, procps and curl. The scenario
`upgrade` also needs SeaweedFS (`weed`), and the previous release's program in BLOCKRAFT_PREVIOUS; `company-bucket` needs the former.
Outside its namespaces it creates only a temporary folder and a control group, and removes both.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path

import company_bucket
import founding
import health
import lifetime
import restoring
import upgrade
from deployment import Inputs, Site, step
from hosts import PATH, run
from manual import ROOT
from support import until

SCENARIOS = {"founding": founding, "upgrade": upgrade, "lifetime": lifetime, "restoring": restoring}
SCENARIOS |= {"health": health, "company-bucket": company_bucket}
SCENARIO_SECONDS = 1800
TOOLS = ["/lib/systemd/systemd", "apt", "curl", "dpkg-deb", "haproxy", "ip", "nft", "node", "nsenter", "openssl", "pgrep", "scp"]
TOOLS += ["setpriv", "sshd", "sudo", "sysctl", "unshare"]


def run_inside(name: str, inputs: str, work: str, cgroups: str, verbosity: str) -> None:
    """Runs as the first process of new namespaces, whose other processes end with it."""
    assert os.getpid() == 1
    run("mount", "-t", "tmpfs", "tmpfs", work)
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    site = Site(Path(work), Path(cgroups), Inputs(**json.loads(inputs)), is_verbose=verbosity == "verbose")
    try:
        SCENARIOS[name].run_scenario(site)
    except BaseException:
        site.print_journals()
        raise
    step(f"{name}: ok")


def run_in_namespaces(name: str, inputs: Inputs, temporary: Path, is_verbose: bool) -> int:
    print(f"{name}: {SCENARIOS[name].__doc__}", flush=True)
    work = temporary / name
    work.mkdir()
    cgroups = tempfile.mkdtemp(prefix="blockraft-production-", dir=own_cgroup())
    unshare = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    arguments = [name, json.dumps(asdict(inputs)), work, cgroups, "verbose" if is_verbose else "quiet"]
    try:
        return subprocess.run([*unshare, sys.executable, "-B", __file__, "--inside", *arguments], timeout=SCENARIO_SECONDS, check=False).returncode
    finally:
        until("the end of the hosts", lambda: "populated 0" in Path(cgroups, "cgroup.events").read_text())
        for folder, _, _ in os.walk(cgroups, topdown=False):
            os.rmdir(folder)


def own_cgroup() -> Path | None:
    """Returns this process's control group in the unified hierarchy, if it may create others there."""
    mounts = [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines() if line.split()[2] == "cgroup2"]
    own = re.search(r"^0::/(.*)$", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    return Path(mounts[0], own[1]) if mounts and own and os.access(Path(mounts[0], own[1]), os.W_OK) else None


def missing_requirements() -> list[str]:
    if sys.platform != "linux" or os.getuid() != 0:
        return ["root on Linux"]
    missing = [tool for tool in TOOLS if not shutil.which(tool)]
    if not own_cgroup():
        missing.append("a writable cgroup2 hierarchy")
    if not missing and subprocess.run(["unshare", "--net", "--mount", "--cgroup", "nft", "add table inet probe"], check=False).returncode:
        missing.append("namespaces with nftables")
    return missing


def report_skip(part: str, missing: list[str]) -> int:
    line = f"SKIPPED: {part} of tests/production needs {', '.join(missing)}"
    with open(os.environ.get("BLOCKRAFT_SKIP_LOG", os.devnull), "a") as log:
        print(line, file=log)
    print(line)
    return 0


def build_package(checkout: Path, binary: str, out: Path) -> str:
    print(f"building the package of {binary}", flush=True)
    run("env", "GZIP_LEVEL=1", checkout / "etc/package.sh", "--binary", binary, "--no-image", "--out", out)
    return str(next(out.glob("*.deb")))


def add_previous_release(inputs: Inputs, binary: str, temporary: Path) -> None:
    """Packages the previous release's program with the script and the services of its own commit."""
    [commit] = re.findall(r"\((\w+)\)", run(binary, "--version"))
    checkout = temporary / commit
    checkout.mkdir()
    run("git", "-C", ROOT, "archive", "--output", checkout / "files.tar", commit)
    run("tar", "-xf", checkout / "files.tar", "-C", checkout)
    # The list of licences would need that release's dependencies.
    (checkout / "etc/third-party-licenses.py").write_text("#!/bin/sh\n")
    inputs.previous_binary, inputs.previous_commit = binary, commit
    inputs.previous_package = build_package(checkout, binary, checkout / "dist")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("package", nargs="?", type=os.path.abspath, help="by default, one is built around the program")
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--verbose", action="store_true", help="print the operator's commands with their output")
    arguments = parser.parse_args()

    os.environ["PATH"] += f":{PATH}"
    if missing := missing_requirements():
        return report_skip("every scenario", missing)
    packages = run(ROOT / "tests/clients/run.sh", "--packages").strip()
    if not packages:
        return report_skip("every scenario", ["viem"])
    previous = os.environ.get("BLOCKRAFT_PREVIOUS", "")
    missing = [name for name, path in [("SeaweedFS", "weed"), ("BLOCKRAFT_PREVIOUS", previous)] if not shutil.which(path)]
    if missing and "upgrade" in arguments.only:
        arguments.only.remove("upgrade")
        report_skip("the scenario `upgrade`", missing)
    if "SeaweedFS" in missing and "company-bucket" in arguments.only:
        arguments.only.remove("company-bucket")
        report_skip("the scenario `company-bucket`", ["SeaweedFS"])

    with tempfile.TemporaryDirectory(prefix="blockraft-production-") as folder:
        temporary = Path(folder).resolve()
        package = arguments.package or build_package(ROOT, arguments.binary, temporary)
        inputs = Inputs(arguments.binary, package, f"{packages}/node_modules")
        if "upgrade" in arguments.only:
            add_previous_release(inputs, os.path.abspath(previous), temporary)
        failed = [name for name in arguments.only if run_in_namespaces(name, inputs, temporary, arguments.verbose)]
    if failed:
        print(f"failed: {' '.join(failed)}; repeat one with --only NAME --verbose", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    if sys.argv[1:2] == ["--inside"]:
        run_inside(*sys.argv[2:])
    else:
        sys.exit(main())
