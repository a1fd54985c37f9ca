"""The checks of other providers and of companies' networks. A proxy in front of the server imitates each of them."""

import re
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import ThreadingHTTPServer
from urllib.parse import urlsplit

from s3_server import SECRET, Response, serving
from support import free_ports
from workplace import Forward, Workplace

NEW_CERTIFICATE = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"


def s3_error(status: int, code: str) -> Response:
    return Response(status, [], f"<Error><Code>{code}</Code></Error>".encode())


def check_conditional_writes(place: Workplace) -> None:
    """A server that refuses or ignores conditional writes is named before the chain is uploaded, and keeps nothing."""
    uploads: list[str] = []

    def refuse(method: str, path: str, forward: Forward) -> Response:
        if method != "PUT":
            return forward()
        uploads.append(path)
        return s3_error(501, "NotImplemented") if "if-none-match" in path else forward()

    def ignore(method: str, path: str, forward: Forward) -> Response:
        if method == "PUT":
            uploads.append(path)
            place.s3.file_request("DELETE", path.split("?")[0].removeprefix("/"))
        response = forward()
        response.body = response.body.replace(b"s3.amazonaws.com/doc/2006-03-01/", b"doc.s3.amazonaws.com/2006-03-01")
        return response

    def refuse_record(method: str, path: str, forward: Forward) -> Response:
        is_record = method == "PUT" and re.search(r"/backups/\d+\.json", path)
        return s3_error(403, "AccessDenied") if is_record else forward()

    with place.chain("conditions") as chain:
        chain.grow()
        for provider in [refuse, ignore]:
            with place.s3.intercepting(provider):
                place.refused("If-None-Match", *chain.save_command())
                place.refused("If-None-Match", "snapshot", "check", chain.url)
        assert uploads
        assert all("trial" in path for path in uploads), uploads

        chain.save()
        files = place.s3.names(chain.data_folder())
        assert not [name for name in files + place.s3.names("backups/conditions") if "trial" in name]
        chain.grow()
        with place.s3.intercepting(refuse_record):
            place.refused("AccessDenied", *chain.save_command())
        assert place.s3.names(chain.data_folder()) == files


def check_archiving(place: Workplace) -> None:
    """A save does not build on archived objects, and a restore names them as the cause."""
    archived: set[str] = set()
    storage_class = ""

    def archive(method: str, path: str, forward: Forward) -> Response:
        if method == "GET" and any(name in path for name in archived):
            return s3_error(403, "InvalidObjectState")
        response = forward()
        for name in archived if "list-type" in path else []:
            element = re.escape(name.encode()) + b"</Key>.*?<StorageClass>"
            response.body = re.sub(b"(" + element + b")STANDARD", rb"\1" + storage_class.encode(), response.body)
        return response

    with place.chain("archive") as chain, place.s3.intercepting(archive):
        chain.grow()
        chain.save()
        for storage_class, kind in [("GLACIER", "-blocks-"), ("INTELLIGENT_TIERING", "-state-")]:
            archived = {name for name in place.s3.names(chain.data_folder()) if kind in name}
            place.refused("archived", "snapshot", "verify", chain.url)
            block = chain.grow()
            assert "archived" in place.run(*chain.save_command())["warnings"][0], storage_class
            assert place.run("snapshot", "verify", chain.url)["stateRootBlock"] == block
            chain.save()

        archived = {"000000000005.json"}
        assert [backup["block"] for backup in place.backups(chain.url)][-1] is None
        assert "archived" in place.run(*chain.save_command())["warnings"][0]
        place.run("snapshot", "verify", chain.url)


@contextmanager
def tls_endpoint(place: Workplace, name: str, *options: str) -> Iterator[str]:
    files = ["-keyout", f"{name}.key", "-out", f"{name}.pem", "-subj", "/CN=s3"]
    subprocess.run([*NEW_CERTIFICATE.split(), *files, *options], cwd=place.work, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(place.work / f"{name}.pem", place.work / f"{name}.key")

    port = free_ports()
    server = ThreadingHTTPServer(("127.0.0.1", port), place.s3.handler())
    server.socket = context.wrap_socket(server.socket, server_side=True)
    with serving(server):
        yield f"https://127.0.0.1:{port}"


def check_private_authority(place: Workplace) -> None:
    """AWS_CA_BUNDLE names a private authority or a self-signed certificate, and errors name the certificate."""
    check = ["snapshot", "check", "s3://backups/authority"]
    address = ["-addext", "subjectAltName=IP:127.0.0.1"]
    with tls_endpoint(place, "own", *address) as endpoint:
        place.refused("AWS_CA_BUNDLE", *check, AWS_ENDPOINT_URL=endpoint)
        place.refused("no certificate", *check, AWS_ENDPOINT_URL=endpoint, AWS_CA_BUNDLE="own.key")
        place.refused("missing.pem", *check, AWS_ENDPOINT_URL=endpoint, AWS_CA_BUNDLE="missing.pem")
        place.run(*check, AWS_ENDPOINT_URL=endpoint, AWS_CA_BUNDLE="own.pem")

    (place.work / "bundle.pem").write_text((place.work / "own.pem").read_text(), encoding="utf-8-sig", newline="\r\n")
    issued = ["-CA", "own.pem", "-CAkey", "own.key", "-addext", "basicConstraints=CA:FALSE"]
    with tls_endpoint(place, "issued", *issued, *address) as endpoint:
        place.run(*check, AWS_ENDPOINT_URL=endpoint, AWS_CA_BUNDLE="bundle.pem")
    with tls_endpoint(place, "unnamed", *issued) as endpoint:
        place.refused("subjectAltName", *check, AWS_ENDPOINT_URL=endpoint, AWS_CA_BUNDLE="own.pem")


def check_proxy(place: Workplace) -> None:
    """Requests pass a proxy, errors name it, and the bucket can be in the host name."""
    check = ["snapshot", "check", "s3://backups/proxy"]
    proxy = place.s3.endpoint.replace("//", f"//user:{SECRET}@")
    hosts: set[str] = set()

    def needs_virtual_hosts(_method: str, path: str, forward: Forward) -> Response:
        hosts.add(urlsplit(path).netloc)
        return forward() if path.startswith("http://backups.") else s3_error(403, "SecondLevelDomainForbidden")

    place.run(*check, AWS_ENDPOINT_URL="http://s3.localhost", http_proxy=proxy)
    with place.s3.intercepting(needs_virtual_hosts):
        place.refused("AWS_S3_ADDRESSING_STYLE", *check, AWS_ENDPOINT_URL="http://s3.localhost", http_proxy=proxy)
        place.run(*check, AWS_ENDPOINT_URL="http://s3.localhost", http_proxy=proxy, AWS_S3_ADDRESSING_STYLE="virtual")
    assert hosts == {"s3.localhost", "backups.s3.localhost"}

    closed = f"127.0.0.1:{free_ports()}"
    place.refused(f"through the proxy {closed}", *check, http_proxy=f"http://user:{SECRET}@{closed}")
    place.run(*check, http_proxy=closed, no_proxy="127.0.0.1")


CHECKS = [check_conditional_writes, check_archiving, check_private_authority, check_proxy]
