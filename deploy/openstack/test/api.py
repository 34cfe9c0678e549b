"""A client of OpenStack's HTTP APIs, whose requests return when their effect is there."""

from __future__ import annotations

import json
import re
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import settings
from rig import PATIENCE_S, CommandError, Host, until

VERSIONS = {"volumev3": "volume 3.66", "compute": "compute 2.90", "placement": "placement 1.39"}
#: The pause between requests that wait for something.
POLL_S = 1


class Api:
    def __init__(self) -> None:
        self._token = ""
        self.project = self.user = ""

    def log_in(self) -> None:
        domain = {"domain": {"id": "default"}}
        user = {"name": settings.USER, "password": settings.PASSWORD, **domain}
        identity = {"methods": ["password"], "password": {"user": user}}
        wish = {"auth": {"identity": identity, "scope": {"project": {"name": settings.PROJECT, **domain}}}}

        with self.open("identity", "POST", "auth/tokens", wish) as response:
            self._token = response.headers["X-Subject-Token"]
            token = json.load(response)["token"]
        self.project = token["project"]["id"]
        self.user = token["user"]["id"]

    def open(self, service: str, method: str, path: str, body: object = None) -> Any:
        headers = {
            "X-Auth-Token": self._token,
            "Accept": "application/json",
            "Content-Type": "application/octet-stream" if isinstance(body, bytes) else "application/json",
            **({"OpenStack-API-Version": VERSIONS[service]} if service in VERSIONS else {}),
        }
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        request = Request(f"{settings.URLS[service]}/{path}", data, headers, method=method)

        try:
            return build_opener(ProxyHandler({})).open(request, timeout=PATIENCE_S)
        except HTTPError as error:
            raise CommandError(f"{method} {path}: {error.code} {error.read().decode()}") from error

    def call(self, service: str, method: str, path: str, body: object = None) -> Any:
        with self.open(service, method, path, body) as response:
            return json.loads(response.read() or "null")

    def cinder(self, method: str, path: str, body: object = None) -> Any:
        return self.call("volumev3", method, path, body)

    def nova(self, method: str, path: str, body: object = None) -> Any:
        return self.call("compute", method, path, body)

    def show(self, kind: str, identifier: str) -> Any:
        return self.cinder("GET", f"{kind}s/{identifier}")[kind]

    def wait(self, kind: str, identifier: str, status: str = "available") -> None:
        def has_status() -> bool:
            now = self.show(kind, identifier)["status"]
            assert not now.startswith("error"), self.cinder("GET", "messages")
            return bool(now == status)

        until(has_status, POLL_S)

    def create(self, kind: str, **fields: object) -> str:
        """Creates a volume, a snapshot or a backup, and returns its ID when it is available."""
        identifier = str(self.cinder("POST", f"{kind}s", {kind: fields})[kind]["id"])
        self.wait(kind, identifier)
        return identifier

    def delete(self, kind: str, identifier: str) -> None:
        self.cinder("DELETE", f"{kind}s/{identifier}")
        self.wait_until_gone(kind, identifier)

    def wait_until_gone(self, kind: str, identifier: str) -> None:
        until(lambda: all(each["id"] != identifier for each in self.cinder("GET", f"{kind}s")[f"{kind}s"]), POLL_S)

    def act(self, volume: str, action: str, status: str = "available", **fields: object) -> None:
        self.cinder("POST", f"volumes/{volume}/action", {action: fields})
        self.wait("volume", volume, status)

    def attach(self, volume: str, host: Host) -> tuple[str, str]:
        """Attaches a volume to a host without an instance, and returns the attachment and the device."""
        wish = {"attachment": {"volume_uuid": volume, "connector": {"host": host.name}}}
        attachment = self.cinder("POST", "attachments", wish)["attachment"]
        self.cinder("POST", f"attachments/{attachment['id']}/action", {"os-complete": None})
        self.wait("volume", volume, "in-use")
        return attachment["id"], attachment["connection_info"]["device_path"]

    def detach(self, volume: str, attachment: str) -> None:
        self.cinder("DELETE", f"attachments/{attachment}")
        self.wait("volume", volume)

    def upload(self, disk: bytes) -> str:
        """Stores a raw image in Glance, and returns its ID."""
        fields = {"name": "disk", "disk_format": "raw", "container_format": "bare"}
        image = str(self.call("image", "POST", "v2/images", fields)["id"])
        self.call("image", "PUT", f"v2/images/{image}/file", disk)
        return image


class Server:
    """An instance that boots from a volume with journal.asm."""

    def __init__(self, api: Api, volume: str, host: Host) -> None:
        self._api = api
        disk = {"uuid": volume, "source_type": "volume", "destination_type": "volume", "boot_index": 0}
        fields = {"name": "journal", "flavorRef": "tiny", "networks": "none", "block_device_mapping_v2": [disk]}
        self.id = api.nova("POST", "servers", {"server": {**fields, "host": host.name}})["server"]["id"]
        self.wait(host)

    def act(self, action: str, fields: object) -> Any:
        return self._api.nova("POST", f"servers/{self.id}/action", {action: fields})

    def show(self) -> Any:
        return self._api.nova("GET", f"servers/{self.id}")["server"]

    def wait(self, host: Host) -> None:
        def is_settled() -> bool:
            server = self.show()
            assert server["status"] != "ERROR", server.get("fault")
            migrations = self._api.nova("GET", f"os-migrations?instance_uuid={self.id}")["migrations"]
            assert not any(each["status"] in ("error", "failed") for each in migrations)
            is_moving = any(each["status"] not in ("completed", "done") for each in migrations)
            return server["status"] == "ACTIVE" and not server["OS-EXT-STS:task_state"] and not is_moving

        until(is_settled, POLL_S)
        assert self.show()["OS-EXT-SRV-ATTR:host"] == host.name

    def records(self) -> list[int]:
        """The records that the instance has written and read back since it came to its host."""
        console = self.act("os-getConsoleOutput", {})["output"]
        assert "!" not in console
        return [int(digits, 16) for digits in re.findall(r"#([0-9a-f]{4})", console)]

    def await_writes(self) -> int:
        """Returns the last record, once there is a new one."""
        before = len(self.records())
        until(lambda: len(self.records()) > before, POLL_S)
        return self.records()[-1]

    def delete(self) -> None:
        self._api.nova("DELETE", f"servers/{self.id}")
        until(lambda: all(each["id"] != self.id for each in self._api.nova("GET", "servers")["servers"]), POLL_S)
