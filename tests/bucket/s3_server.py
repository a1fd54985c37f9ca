"""SeaweedFS on the loopback interface, and a proxy that counts and disturbs its traffic."""

import json
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from signal import SIGKILL

from support import TIMEOUT_SECONDS, Process, free_ports, until

ACCESS_KEY = "backups"
SECRET = "marked4711secret"


@dataclass
class Response:
    status: int
    headers: list[tuple[str, str]]
    body: bytes


# Gets a request's method, its path, and a function that forwards it. `None` closes the connection without a response.
Interceptor = Callable[[str, str, Callable[[], Response]], Response | None]


def exchange(port: int, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> Response:
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return Response(response.status, response.getheaders(), response.read())


@contextmanager
def serving(server: ThreadingHTTPServer) -> Iterator[None]:
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with server:
        try:
            yield
        finally:
            server.shutdown()


class S3Server:
    """The server. Clients use `endpoint`, which is the proxy."""

    def __init__(self) -> None:
        first = free_ports(9)
        self.ports = {name: first + 2 * index for index, name in enumerate(["master", "volume", "filer", "s3"])}
        self.proxy_port = first + 8
        self.endpoint = f"http://127.0.0.1:{self.proxy_port}"
        self.transferred_bytes = 0
        self.interceptor: Interceptor | None = None

    @contextmanager
    def running(self, work: Path) -> Iterator[None]:
        identity = {"name": "test", "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET}], "actions": ["Read", "Write", "List"]}
        (work / "s3.json").write_text(json.dumps({"identities": [identity]}))
        command = ["weed", "server", "-s3", f"-dir={work}", f"-s3.config={work}/s3.json", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
        command += ["-master.telemetry=false", "-s3.port.iceberg=0", "-s3.domainName=s3.localhost", "-volume.max=100", "-master.volumeSizeLimitMB=1000"]
        command += [f"-{name}.localSocket={work}/{name}.sock" for name in ["filer", "s3"]]
        for name, port in self.ports.items():
            command += [f"-{name}.port={port}", f"-{name}.port.grpc={port + 1}"]

        with (work / "weed.log").open("w") as log, Process(command, cwd=work, stdout=log, stderr=log) as weed:
            try:
                until("SeaweedFS serves", lambda: exchange(self.ports["s3"], "GET", "/status").status == 200, seconds=120)
                with serving(ThreadingHTTPServer(("127.0.0.1", self.proxy_port), self.handler())):
                    yield
            finally:
                weed.stop(SIGKILL)

    def shell(self, *commands: str) -> None:
        master, filer = (f"127.0.0.1:{self.ports[name]}.{self.ports[name] + 1}" for name in ["master", "filer"])
        shell = ["weed", "shell", f"-master={master}", f"-filer={filer}"]
        subprocess.run(shell, input="\n".join(commands) + "\n", text=True, check=True, capture_output=True, timeout=TIMEOUT_SECONDS)

    def file_request(self, method: str, path: str, body: bytes | None = None) -> bytes:
        """Accesses `BUCKET/KEY` through the filer, which needs no signature."""
        response = exchange(self.ports["filer"], method, f"/buckets/{path}", body, {"accept": "application/json"})
        assert response.status < 300, (method, path, response)
        return response.body

    def names(self, folder: str) -> list[str]:
        entries = json.loads(self.file_request("GET", f"{folder}/?limit=100000"))["Entries"] or []
        return sorted(entry["FullPath"].rsplit("/", 1)[1] for entry in entries)

    @contextmanager
    def intercepting(self, interceptor: Interceptor) -> Iterator[None]:
        self.interceptor = interceptor
        try:
            yield
        finally:
            self.interceptor = None

    def handler(self) -> type[BaseHTTPRequestHandler]:
        server = self

        class Handler(BaseHTTPRequestHandler):
            def relay(self) -> None:
                body = self.rfile.read(int(self.headers.get("content-length", 0)))

                def forward() -> Response:
                    return exchange(server.ports["s3"], self.command, self.path, body, dict(self.headers))

                interceptor = server.interceptor
                response = interceptor(self.command, self.path, forward) if interceptor else forward()
                if response is None:
                    return
                server.transferred_bytes += len(body) + len(response.body)
                self.send_response_only(response.status)
                self.send_header("content-length", str(len(response.body)))
                # A test may have killed the client.
                with suppress(ConnectionError):
                    self.end_headers()
                    self.wfile.write(response.body)

            do_GET = do_PUT = do_DELETE = relay

        return Handler
