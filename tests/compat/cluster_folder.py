"""Checks that a build reads all of a cluster's folder that a release has written."""

import re
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path

from support import Json

# These keys follow the generated files, which a later version may change.
CHANGING_KEYS = {"content-hash", "revision", "generated-options", "MACHINE_REVISION", "MACHINE_HISTORY"}
# These files depend only on the version.
PROGRAM_FILES = {".generated.json", "install", "alerts.yml"}


def meaning(file: Path) -> Json:
    """Returns the part of a file that a later version must keep: its settings, the addresses in it, or its whole text."""
    text = file.read_text()
    if file.suffix in {".nft", ".cfg", ".yml"}:
        return dict.fromkeys(re.findall(r"\d+\.\d+\.\d+\.\d+|2001:db8:[:\w]+", text), True)
    if file.suffix == ".toml":
        settings = tomllib.loads(text)
    elif file.suffix == ".env":
        settings = dict(re.findall(r"(?m)^(\w+)=(.*)$", text))
    else:
        return text
    return {key: value for key, value in settings.items() if key not in CHANGING_KEYS}


def regenerate(program: Path, folder: Path) -> Iterator[tuple[str, Json, Json]]:
    """Generates the machines' files over the recorded ones, and then without them. Yields each file's name, and its meaning before and after."""
    recorded = {file: meaning(file) for file in sorted(folder.rglob("*")) if file.is_file() and file.name not in PROGRAM_FILES}
    for deleted in [[], (folder / "hosts").read_text().split()]:
        for machine in deleted:
            shutil.rmtree(folder / machine)
        subprocess.run([program, "cluster", "generate", "--dir", folder], check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        for file, before in recorded.items():
            yield str(file.relative_to(folder)), before, meaning(file) if file.exists() else None
