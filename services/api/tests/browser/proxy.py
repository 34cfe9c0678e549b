"""Proxies in front of the services: one that ends TLS, and the least helpful balancer."""

from __future__ import annotations

import ssl
import subprocess
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle
from pathlib import Path
from threading import Thread

from rig import PATIENCE_S

USER, PASSWORD = "staff", "sesame"
FRAMING_HEADERS = ("connection", "content-length", "transfer-encoding")


class Proxy(ThreadingHTTPServer):
    """`choose` gives the service for a request's `Host`."""

    request_queue_size = 64

    def __init__(self, choose: Callable[[str], str], password: str | None = None) -> None:
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.choose = choose
        self.password = password


class Forwarder(BaseHTTPRequestHandler):
    server: Proxy

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        credentials = b64encode(f"{USER}:{self.server.password}".encode()).decode()
        if self.server.password and self.headers.get("Authorization") != f"Basic {credentials}":
            self.answer(401, [("WWW-Authenticate", 'Basic realm="staff"')], b"Unauthorized")
            return

        with closing(HTTPConnection(self.server.choose(self.headers["Host"]), timeout=PATIENCE_S)) as service:
            service.request(self.command, self.path, body, dict(self.headers))
            response = service.getresponse()
            self.answer(response.status, response.getheaders(), response.read())

    def do_POST(self) -> None:
        self.do_GET()

    def answer(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in FRAMING_HEADERS:
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))

        # The page abandons requests that it no longer needs.
        with suppress(ConnectionError, ssl.SSLEOFError):
            self.end_headers()
            self.wfile.write(body)


@contextmanager
def running(proxy: Proxy) -> Iterator[Proxy]:
    with proxy:
        Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()


@contextmanager
def balancer(services: list[str]) -> Iterator[Proxy]:
    """It asks for a password, and sends each request to the next service."""
    turns = cycle(services)
    with running(Proxy(lambda _: next(turns), PASSWORD)) as proxy:
        yield proxy


@contextmanager
def tls_proxy(folder: Path, console: str, stores: str) -> Iterator[Proxy]:
    """It has the console at localhost, and the stores at all other names. Its certificate is self-signed."""
    certificate, key = folder / "proxy.crt", folder / "proxy.key"
    request = ["req", "-x509", "-newkey", "rsa:2048", "-noenc", "-subj", "/CN=localhost"]
    subprocess.run(["openssl", *request, "-out", certificate, "-keyout", key], check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)

    proxy = Proxy(lambda host: console if host.startswith("localhost:") else stores)
    proxy.socket = tls.wrap_socket(proxy.socket, server_side=True, do_handshake_on_connect=False)
    with running(proxy):
        yield proxy
