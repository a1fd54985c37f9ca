"""Tests fetch.py against a server on loopback."""

import functools
import http.server
import io
import os
import subprocess
import sys
import tarfile
import tempfile
import threading
import unittest
from pathlib import Path

FETCH = Path(__file__).with_name("fetch.py")


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


class FetchTest(unittest.TestCase):
    def setUp(self):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.out, self.archive = root / "out", root / "ethereum/tests/archive/4c87ebbf.tar.gz"
        self.archive.parent.mkdir(parents=True)
        server = self.enterContext(http.server.HTTPServer(("127.0.0.1", 0), functools.partial(QuietHandler, directory=root)))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.shutdown)
        self.url = f"http://127.0.0.1:{server.server_port}"

    def publish(self, files):
        with tarfile.open(self.archive, "w:gz") as archive:
            for name, content in files.items():
                entry = tarfile.TarInfo(f"tests-4c87ebbf/{name}")
                entry.size = len(content)
                archive.addfile(entry, io.BytesIO(content))

    def fetch(self):
        command = [sys.executable, FETCH, "ethereum-tests", "--out", self.out, "--server", self.url]
        return subprocess.run(command, capture_output=True, text=True, check=False, env={**os.environ, "no_proxy": "127.0.0.1"})

    def test_a_pack_has_the_listed_folders_below_its_root(self):
        self.publish({
            "TrieTests/a.json": b"{}",
            "TrieTests/large.json": bytes(4 << 20),
            "TrieTests/pointer.json": b"version https://git-lfs.github.com/spec/v1",
            "TrieTests/../../outside.json": b"{}",
            "src/filler.yml": b"",
        })
        self.assertEqual(self.fetch().returncode, 0)
        pack = self.out / "ethereum-tests.tar.zst"
        self.assertEqual(subprocess.check_output(["tar", "--zstd", "-tf", pack]), b"ethereum-tests/TrieTests/a.json\n")
        self.assertEqual(subprocess.check_output(["tar", "--zstd", "-xOf", pack]), b"{}")
        self.archive.unlink()
        self.assertEqual(self.fetch().returncode, 0, "an existing pack is not downloaded again")

    def test_a_failed_download_names_its_address_and_leaves_nothing(self):
        def truncate():
            self.publish({"TrieTests/a.json": os.urandom(100_000)})
            os.truncate(self.archive, 50_000)

        for damage in (lambda: None, truncate, lambda: self.publish({"other/a.json": b"{}"})):
            damage()
            result = self.fetch()
            self.assertEqual((result.returncode, list(self.out.iterdir())), (1, []))
            self.assertIn(f"ethereum-tests from {self.url}", result.stderr)


if __name__ == "__main__":
    unittest.main()
