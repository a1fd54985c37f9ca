"""An S3 server whose buckets are the subfolders of a folder. It checks no signature, and lists a prefix in one page."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

from support import free_ports


def listing(bucket: Path, prefix: str) -> str:
    """Returns the objects and the folders directly below a prefix, which is empty or ends with a slash."""
    entries = ""
    for path in sorted((bucket / prefix).glob("*")):
        key = escape(prefix + path.name)
        if path.is_file():
            modified = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(path.stat().st_mtime))
            entries += f'<Contents><Key>{key}</Key><LastModified>{modified}</LastModified><ETag>"0"</ETag><Size>{path.stat().st_size}</Size></Contents>'
        elif any(file.is_file() for file in path.rglob("*")):
            entries += f"<CommonPrefixes><Prefix>{key}/</Prefix></CommonPrefixes>"
    return f'<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{entries}</ListBucketResult>'


def handler_for(root: Path) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        @property
        def file(self) -> Path:
            return root / unquote(urlsplit(self.path).path).lstrip("/")

        def do_GET(self) -> None:
            query = parse_qs(urlsplit(self.path).query)
            if "list-type" in query:
                self.respond(200, listing(self.file, query.get("prefix", [""])[0]).encode())
            elif self.file.is_file():
                self.respond(200, self.file.read_bytes())
            else:
                self.respond(404, b"<Error><Code>NoSuchKey</Code></Error>")

        def do_PUT(self) -> None:
            content = self.rfile.read(int(self.headers["content-length"]))
            self.file.parent.mkdir(parents=True, exist_ok=True)
            try:
                with self.file.open("xb" if "if-none-match" in self.headers else "wb") as file:
                    file.write(content)
            except FileExistsError:
                self.respond(412, b"<Error><Code>PreconditionFailed</Code></Error>")
            else:
                self.respond(200)

        def do_DELETE(self) -> None:
            self.file.unlink(missing_ok=True)
            self.respond(204)

        def respond(self, status: int, body: bytes = b"") -> None:
            self.send_response_only(status)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    return Handler


@contextmanager
def serving_buckets(root: Path) -> Iterator[dict[str, str]]:
    """Serves the buckets on the loopback interface, and yields the variables that a client needs."""
    port = free_ports()
    with ThreadingHTTPServer(("127.0.0.1", port), handler_for(root)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}", "AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}
        finally:
            server.shutdown()
