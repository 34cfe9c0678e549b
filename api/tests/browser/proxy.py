"""The least helpful balancer: it asks for a password, and sends each request to the next service."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle
from threading import Thread

from rig import PATIENCE_S

USER, PASSWORD = "staff", "sesame"
HOP_HEADERS = ("connection", "transfer-encoding")


class Balancer(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self, services: list[str]) -> None:
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.services = cycle(services)
        self.password = PASSWORD
        self.origin = f"http://127.0.0.1:{self.server_port}"


class Forwarder(BaseHTTPRequestHandler):
    server: Balancer

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        credentials = b64encode(f"{USER}:{self.server.password}".encode()).decode()
        if self.headers.get("Authorization") != f"Basic {credentials}":
            self.answer(401, [("WWW-Authenticate", 'Basic realm="staff"')], b"Unauthorized")
            return

        with closing(HTTPConnection(next(self.server.services), timeout=PATIENCE_S)) as service:
            service.request(self.command, self.path, body, dict(self.headers))
            response = service.getresponse()
            self.answer(response.status, response.getheaders(), response.read())

    def do_POST(self) -> None:
        self.do_GET()

    def answer(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in HOP_HEADERS:
                self.send_header(name, value)

        # The page abandons requests that it no longer needs.
        with suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(body)


@contextmanager
def balancer(services: list[str]) -> Iterator[Balancer]:
    with Balancer(services) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
