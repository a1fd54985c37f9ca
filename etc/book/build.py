#!/usr/bin/env python3
"""Builds the manual with mdBook 0.5 into target/book, and checks its local links and their anchors.

Pages link to files outside docs/, which mdBook cannot reach. The pages of docs/SUMMARY.md and the files
that they link to are therefore collected in a temporary folder that has the repository's layout.
"""

import argparse
import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

ROOT = Path(__file__).resolve().parents[2]
SUMMARY = Path("docs/SUMMARY.md")
BOOK = ROOT / "target/book"
# The path of a local Markdown link, without its anchor.
LINK_PATH = re.compile(r"(?<=\]\()[^\s():#]+(?=[#)])")


def resolve(page: Path, link: str) -> Path:
    return Path(os.path.normpath(page.parent / unquote(link)))


def repository_files(folder: Path) -> list[Path]:
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z", str(folder)]
    names = subprocess.check_output(command, text=True).split("\0")
    return sorted(Path(name) for name in names if Path(name).is_file())


def write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


def collect_file(file: Path, source: Path) -> None:
    if file.suffix != ".md" and file.is_file():
        write(source / file, file.read_bytes())


def collect_folder(folder: Path, source: Path) -> None:
    """Copies a folder, and adds the list of its files that GitHub would show."""
    listing = f'<!DOCTYPE html><meta charset="utf-8"><title>{html.escape(str(folder))}</title><ul>'
    for file in repository_files(folder):
        collect_file(file, source)
        name = file.relative_to(folder)
        link = name.with_suffix(".html") if name.suffix == ".md" else name
        listing += f'<li><a href="{quote(str(link))}">{html.escape(str(name))}</a></li>'
    write(source / folder / "files.html", f"{listing}</ul>".encode())


def collect_page(page: Path, source: Path) -> None:
    def collect_target(link: re.Match[str]) -> str:
        target = resolve(page, link[0])
        if not target.resolve().is_relative_to(ROOT):
            sys.exit(f"{page}: the link to {link[0]} leaves the repository")
        if target.is_dir():
            collect_folder(target, source)
            return f"{link[0].rstrip('/')}/files.html"
        collect_file(target, source)
        return link[0]

    write(source / page, LINK_PATH.sub(collect_target, page.read_text("utf-8")).encode())


def linked_paths(page: Path) -> list[Path]:
    return [resolve(page, link) for link in LINK_PATH.findall(page.read_text("utf-8"))]


def check_index(index: Path, folder: Path) -> list[str]:
    """Returns a message for each page of the folder that the index lacks, and for each entry without a file."""
    listed = [index, *linked_paths(index)]
    pages = [file for file in repository_files(folder) if file.suffix == ".md"]
    unlisted = [f"{index}: add {page}" for page in pages if page not in listed]
    return unlisted + [f"{index}: {page} does not exist" for page in listed if not page.exists()]


def build() -> None:
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, "src")
        for page in linked_paths(SUMMARY):
            collect_page(page, source)
        summary = LINK_PATH.sub(lambda link: str(resolve(SUMMARY, link[0])), SUMMARY.read_text("utf-8"))
        write(source / SUMMARY.name, summary.encode())
        shutil.copy("etc/book/book.toml", folder)
        subprocess.run(["mdbook", "build", folder, "--dest-dir", BOOK], check=True)


def check_links() -> list[str]:
    """Returns a message for each link of the built book whose file or anchor is missing."""
    pages = {page: page.read_text("utf-8") for page in sorted(BOOK.rglob("*.html"))}
    faults = []
    for page, text in pages.items():
        for link in re.findall(r'<(?:a|img)\b[^>]* (?:href|src)="([^"]*)"', text):
            url = urlsplit(html.unescape(link))
            if url.scheme:
                continue
            target = resolve(page, url.path) if url.path else page
            if not target.is_file():
                faults.append(f"{page.relative_to(BOOK)}: {link} does not exist, or is not in {SUMMARY}")
            elif url.fragment and target in pages and f' id="{unquote(url.fragment)}"' not in pages[target]:
                faults.append(f"{page.relative_to(BOOK)}: {link} names no heading")
    return faults


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    os.chdir(ROOT)
    if not shutil.which("mdbook"):
        sys.exit("mdbook is missing; install it with: cargo install --locked mdbook@0.5.2")

    faults = check_index(SUMMARY, Path("docs")) + check_index(Path("docs/decisions.md"), Path("docs/decisions"))
    if not faults:
        build()
        faults = check_links()
    if faults:
        sys.exit("\n".join(faults))
    print(f"the links are valid; open {BOOK / 'index.html'}")


if __name__ == "__main__":
    main()
