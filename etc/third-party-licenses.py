#!/usr/bin/env python3
"""Prints the licences and notices of the crates that `blockraft` is built from on this platform, of the C libraries in them, and of glibc."""

import json
import platform
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LICENSE_NAME = re.compile(r"(?i)(licen[cs]e|unlicense|copying|copyright|notice)(?!.*\.rs$)")
# The places of glibc's notices and licence: on Debian and Ubuntu, on Fedora and SUSE, and on Arch.
GLIBC_LICENSE_PATTERNS = ["doc/libc6/copyright", "common-licenses/LGPL-2.1", "licenses/glibc/*", "licenses/spdx/LGPL-2.1-or-later.txt"]


def cargo(*arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked", "--quiet"], cwd=ROOT, encoding="utf-8")


def glibc_license_files() -> list[Path]:
    files = [file for pattern in GLIBC_LICENSE_PATTERNS for file in sorted(Path("/usr/share").glob(pattern))]
    if not files:
        sys.exit(f"glibc's licence is missing from /usr/share: add its place to GLIBC_LICENSE_PATTERNS in {__file__}")
    return files


def main() -> None:
    tree = cargo("tree", "--package", "blockraft", "--edges", "normal,no-proc-macro", "--prefix", "none")
    linked = {" ".join(line.split()[:2]) for line in tree.splitlines()}
    packages = json.loads(cargo("metadata", "--format-version", "1", "--filter-platform", "host-tuple"))["packages"]

    lines = ["BlockRaFT includes the following software. The licence files and notices that it comes with follow the list.", ""]
    files_by_text: dict[str, list[str]] = {}
    for package in packages:
        name = f"{package['name']} v{package['version']}"
        if name not in linked or package["source"] is None:
            continue
        lines.append("; ".join(filter(None, [name, package["license"], package["repository"], *package["authors"]])))
        folder = Path(package["manifest_path"]).parent
        for file in sorted(folder.rglob("*")):
            if LICENSE_NAME.match(file.name) and file.is_file():
                text = file.read_text(encoding="utf-8", errors="replace").strip()
                files_by_text.setdefault(text, []).append(f"{name}: {file.relative_to(folder)}")

    libc, version = platform.libc_ver()
    if libc == "glibc":
        lines.append(f"glibc v{version}; LGPL-2.1-or-later; https://sourceware.org/git/glibc.git; Free Software Foundation, Inc.")
        lines += ["", "The static program includes glibc. To link it with another glibc, build it from BlockRaFT's source with etc/package.sh."]
        for file in glibc_license_files():
            text = file.read_text(encoding="utf-8", errors="replace").strip()
            files_by_text.setdefault(text, []).append(f"glibc v{version}: {file.name}")

    for text, files in files_by_text.items():
        lines += ["", "=" * 80, *files, "", text]
    sys.stdout.buffer.write("\n".join([*lines, ""]).encode())


if __name__ == "__main__":
    main()
