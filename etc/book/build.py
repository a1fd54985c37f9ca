#!/usr/bin/env python3
"""Builds the manual with mdBook 0.5 into target/book, and checks its local links and their anchors.

The book's chapters are the lists of docs/README.md and docs/decisions.md. Pages link to files outside docs/, which mdBook cannot reach.
The chapters and the files that they link to are therefore collected in a temporary folder that has the repository's layout.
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
INDEX = Path("docs/README.md")
DECISIONS = Path("docs/decisions.md")
BOOK = ROOT / "target/book"
# The path of a local Markdown link, without its anchor.
LINK_PATH = re.compile(r"(?<=\]\()[^\s():#]+(?=[#)])")
# The link with which an item of a list begins, and its indentation.
LIST_ITEM = re.compile(r"( *)- \[(.+?)\]\((.+?)\)")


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


def chapter_lines(index: Path, indent: str = "") -> list[str]:
    """Returns the lists of an index as lines of mdBook's SUMMARY.md. The sections of the main index become parts."""
    lines = []
    for line in index.read_text("utf-8").splitlines():
        if index == INDEX and line.startswith("## "):
            lines += ["", line.removeprefix("#"), ""]
        elif item := LIST_ITEM.match(line):
            page = resolve(index, item[3])
            lines.append(f"{indent}{item[1]}- [{item[2]}]({page})")
            if page == DECISIONS:
                lines += chapter_lines(DECISIONS, indent="  ")
    return lines


def make_summary() -> str:
    return "\n".join(["# Summary", "", "[Introduction](README.md)", f"[Manual]({INDEX})", *chapter_lines(INDEX), ""])


def check_chapters(chapters: list[Path]) -> list[str]:
    """Returns a message for each page of docs/ that is no chapter, and for each chapter without a file."""
    pages = [file for file in repository_files(INDEX.parent) if file.suffix == ".md"]
    unlisted = [f"add {page} to {INDEX} or {DECISIONS}" for page in pages if page not in chapters]
    return unlisted + [f"{page} is listed, but does not exist" for page in chapters if not page.exists()]


def build(summary: str, chapters: list[Path]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, "src")
        for page in chapters:
            collect_page(page, source)
        write(source / "SUMMARY.md", summary.encode())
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
                faults.append(f"{page.relative_to(BOOK)}: {link} does not exist, or is not in {INDEX}")
            elif url.fragment and target in pages and f' id="{unquote(url.fragment)}"' not in pages[target]:
                faults.append(f"{page.relative_to(BOOK)}: {link} names no heading")
    return faults


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    os.chdir(ROOT)
    if not shutil.which("mdbook"):
        sys.exit("mdbook is missing; install it with: cargo install --locked mdbook@0.5.2")

    summary = make_summary()
    chapters = [Path(path) for path in LINK_PATH.findall(summary)]
    faults = check_chapters(chapters)
    if not faults:
        build(summary, chapters)
        faults = check_links()
    if faults:
        sys.exit("\n".join(faults))
    print(f"the links are valid; open {BOOK / 'index.html'}")


if __name__ == "__main__":
    main()
