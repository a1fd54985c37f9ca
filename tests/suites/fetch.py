#!/usr/bin/env python3
"""Downloads the public test suites of manifest.toml, and packs them where the tests look for them."""

import argparse
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import urllib.request
from pathlib import Path, PurePosixPath

MANIFEST = tomllib.loads(Path(__file__).with_name("manifest.toml").read_text())
# Larger files, and the pointers that Git LFS leaves in their place, are not part of the tested suites.
FILE_BYTES_MAX = 4 << 20
LFS_POINTER = b"version https://git-lfs"


def default_folder():
    cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(os.environ.get("BLOCKRAFT_FIXTURES") or Path(cache, "blockraft", "suites"))


def download(url, path):
    print(f"suites: downloading {url}", flush=True)
    with urllib.request.urlopen(url, timeout=60) as response, path.open("wb") as file:
        shutil.copyfileobj(response, file)


def copy_files(archive, suite, pack):
    """Copies the suite's files from a repository's archive into a pack, and returns their number."""
    count = 0
    for entry in archive:
        path = PurePosixPath(*PurePosixPath(entry.name).parts[1:])
        is_wanted = ".." not in path.parts and any(path.is_relative_to(folder) for folder in suite["folders"])
        if not (is_wanted and entry.isfile() and entry.size < FILE_BYTES_MAX):
            continue
        file = archive.extractfile(entry)
        if file.read(len(LFS_POINTER)) == LFS_POINTER:
            continue
        file.seek(0)
        copy = tarfile.TarInfo(str(PurePosixPath(suite["root"], path)))
        copy.size = entry.size
        pack.addfile(copy, file)
        count += 1
    return count


def write_pack(source, suite, target):
    """Writes a pack under a temporary name, so that the tests never see a partial one."""
    plain, draft = source.with_suffix(".pack"), target.with_suffix(".tmp")
    with tarfile.open(source) as archive, tarfile.open(plain, "w") as pack:
        count = copy_files(archive, suite, pack)
    if count == 0:
        raise tarfile.TarError(f"the archive has none of {suite['folders']}")
    subprocess.run(["zstd", "--quiet", "--force", "--rm", plain, "-o", draft], check=True)
    draft.replace(target)
    print(f"suites: {target} has {count} files ({suite['version']}, {suite['license']})")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(MANIFEST)}; all by default")
    parser.add_argument("--out", type=Path, default=default_folder(), help="default: %(default)s")
    parser.add_argument("--server", default="https://github.com", help="a mirror that serves OWNER/NAME/archive/COMMIT.tar.gz")
    args = parser.parse_args()
    if unknown := set(args.names) - set(MANIFEST):
        parser.error(f"unknown suites: {', '.join(sorted(unknown))}")
    args.out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=args.out) as work:
        for name in args.names or MANIFEST:
            suite, target = MANIFEST[name], args.out / f"{name}.tar.zst"
            if target.exists():
                continue
            url = f"{args.server}/{suite['repository']}/archive/{suite['commit']}.tar.gz"
            source = Path(work, f"{suite['commit']}.tar.gz")
            try:
                if not source.exists():
                    download(url, source)
                write_pack(source, suite, target)
            except (OSError, EOFError, tarfile.TarError, subprocess.CalledProcessError) as error:
                sys.exit(f"suites: {name} from {url}: {error}")


if __name__ == "__main__":
    main()
