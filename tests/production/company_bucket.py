"""Backs up to a bucket behind a proxy and a private authority, breaks that bucket, and restores from it onto a new machine."""

import json
import select
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import manual
from deployment import APPLY, Site, step
from hosts import NETWORKS, run
from support import until

sys.path.insert(0, str(manual.ROOT / "tests/bucket"))
from s3_server import ACCESS_KEY, SECRET, Response, S3Server, serving

PROXY = ("203.0.113.9", 3128)
# No machine can look this name up, so only the proxy leads there.
SERVER_NAME = "s3.company.example"
PREFIX = "s3://backups/chain"
PAUSING_APPLY = f"{APPLY} --allow-pause"
STATUS = "blockraft cluster status --dir prod"
RUN = "blockraft cluster run --dir prod"


def tunnel_to(port: int) -> type[BaseHTTPRequestHandler]:
    class Tunnel(BaseHTTPRequestHandler):
        def do_CONNECT(self) -> None:
            with socket.create_connection(("127.0.0.1", port)) as server, suppress(ConnectionError):
                self.send_response_only(200)
                self.end_headers()
                peers = {self.connection: server, server: self.connection}
                while True:
                    source = select.select(list(peers), [], [])[0][0]
                    if not (data := source.recv(1 << 16)):
                        return
                    peers[source].sendall(data)

    return Tunnel


def refuse_writes(method: str, _path: str, forward: Callable[[], Response]) -> Response:
    return forward() if method == "GET" else Response(403, [], b"<Error><Code>AccessDenied</Code></Error>")


def describe_bucket(site: Site) -> None:
    variables = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_ENDPOINT_URL": f"https://{SERVER_NAME}"}
    variables["https_proxy"] = f"http://user:{SECRET}@{PROXY[0]}:{PROXY[1]}"
    (site.desk / "prod/bucket.env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    site.describe(f'[backup]\nurl = "{PREFIX}"\ncredentials = "bucket.env"\ninterval = "5s"\nkeep = 1000\n')


def schedule_backups(site: Site, s3: S3Server) -> None:
    step("a bucket that is not trusted, or takes no writes, is refused")
    describe_bucket(site)
    site.refuse(PAUSING_APPLY, "certificate")
    site.run("cp company.pem prod")
    site.describe('[backup]\nauthority = "company.pem"\n')
    with s3.intercepting(refuse_writes):
        site.run(f"{PAUSING_APPLY} --dry-run")
        site.refuse(PAUSING_APPLY, "cannot use the bucket")

    step("the commands of a bucket work before the machines have its credentials")
    site.run(f"{RUN} snapshot check {PREFIX}")

    step("`apply` succeeds only with the first backup")
    site.run(PAUSING_APPLY)
    assert site.status()["backupAgeSeconds"] is not None
    variables = site.hosts["node1"].run("tr '\\0' '\\n' </proc/$(systemctl show -p MainPID --value blockraft)/environ")
    assert not any(line.lower().startswith("https_proxy=") for line in variables.splitlines())

    def save() -> str | None:
        """Returns None if a scheduled save, which begins every five seconds, has finished first."""
        output = site.run(f"{RUN} -o json snapshot save {PREFIX} 2>errors || grep -q 'another save' errors || cat errors")
        return str(json.loads(output)["file"]) if output.strip() else None

    saved = until("a backup by hand", save)
    until("a later one", save)
    site.run(f"{RUN} snapshot delete {saved}")
    site.run(f"{RUN} snapshot take-over {PREFIX}")


def break_bucket(site: Site, s3: S3Server) -> None:
    step("a broken bucket is reported, and holds up no other change")
    with s3.intercepting(refuse_writes):
        until("a failed backup", lambda: json.loads(site.run(f"{STATUS} -o json || true"))["backupError"], interval=1)
        site.run(STATUS, 5)
        site.describe("[options]\ntrie-memory = 100\n")
        site.run("blockraft cluster renew --dir prod")
        assert "the changes are made, but" in site.run(PAUSING_APPLY, 1)
    site.hosts["node1"].run("grep trie-memory /etc/blockraft/node.toml")
    until("the next backup", lambda: json.loads(site.run(f"{STATUS} -o json || true"))["matches"], interval=1)


def restore_onto_new_machine(site: Site) -> None:
    step("a new machine reaches the bucket for a restore")
    site.hosts["node1"].cut_power()
    site.boot("node1", 11)
    site.run(f"blockraft cluster restore --dir prod --package blockraft.deb --yes {PREFIX}")
    site.run(APPLY)
    assert SECRET not in site.transcript


def run_scenario(site: Site) -> None:
    # Otherwise the bridge's hardware address changes with its ports.
    run("ip", "link", "set", "bridge0", "address", "02:00:00:00:00:01")
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", PROXY[0], "dev", "bridge0")
    run("ip", "route", "add", NETWORKS[0], "dev", "bridge0")
    site.boot("node1", 1)
    for command in manual.commands("deploy.md#three-machines"):
        site.run(command.replace(" node2 node3", ""))

    site.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout company.key -out company.pem"
        f" -subj /CN={SERVER_NAME} -addext subjectAltName=DNS:{SERVER_NAME}"
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(site.desk / "company.pem", site.desk / "company.key")
    s3 = S3Server()
    server = ThreadingHTTPServer(("127.0.0.1", 0), s3.handler())
    server.socket = context.wrap_socket(server.socket, server_side=True)

    folder = site.work / "s3"
    folder.mkdir()
    with s3.running(folder), serving(server), serving(ThreadingHTTPServer(PROXY, tunnel_to(server.server_port))):
        s3.shell("s3.bucket.create -name backups")
        schedule_backups(site, s3)
        break_bucket(site, s3)
        restore_onto_new_machine(site)
