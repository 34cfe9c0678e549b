"""What an export has taken on this host, and how it is given back.

A claim is written before anything is taken. So the export can be taken down after a crash, whatever has become of its
configuration, and nothing is ever taken down that belongs to somebody else.
"""

from __future__ import annotations

import ipaddress
import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import asdict, dataclass
from pathlib import Path

import gateway_address
from drystone_driver import Cluster, Kind, tolerating
from gateway_config import Config, ConfigError, Protocol
from gateway_iscsi import IscsiTarget
from gateway_nvme import NvmeTarget
from gateway_target import RUN_DIR, Target, host_lock

#: How long a step of taking a target down waits for requests in flight. None of them has been acknowledged.
DRAIN_LIMIT_S = 2


@dataclass
class Claim:
    export: str
    image: str
    protocol: str
    target: str
    floating_address: str | None
    #: Whether the image's device, the target and the address are this export's, as far as they exist.
    is_active: bool = False

    @staticmethod
    def _path(export: str) -> Path:
        return RUN_DIR / f"{export}.json"

    @classmethod
    def find(cls, export: str) -> Claim | None:
        try:
            return cls(**json.loads(cls._path(export).read_text()))
        except FileNotFoundError:
            return None

    @classmethod
    def of(cls, config: Config) -> Claim:
        address = str(config.floating_address) if config.floating_address else None
        return cls(config.name, config.image, config.protocol.value, config.target, address)

    def check_is_unique(self) -> None:
        """Refuses what another export on this host has claimed, also as a standby."""
        for path in RUN_DIR.glob("*.json"):
            other = self.find(path.stem)
            if other is None or other.export == self.export:
                continue

            for key in ("image", "target", "floating_address"):
                value = getattr(self, key)
                if value and value == getattr(other, key):
                    raise ConfigError(f"export {other.export} has the {key} {value} too; each export needs its own")

    def register(self) -> None:
        with host_lock():
            self.check_is_unique()
            self._save()

    def set_active(self, *, is_active: bool) -> None:
        self.is_active = is_active
        self._save()

    def _save(self) -> None:
        draft = self._path(self.export).with_suffix(".new")
        draft.write_text(json.dumps(asdict(self)))
        draft.replace(self._path(self.export))

    def kernel_target(self) -> Target:
        if Protocol(self.protocol) is Protocol.ISCSI:
            return IscsiTarget(self.export, self.target)
        return NvmeTarget(self.export, self.target)

    def deactivate(self, cluster: Cluster, is_urgent: Callable[[], bool]) -> None:
        """Takes the target down and gives the image back. It needs no cluster.

        Initiators repeat a request whose connection has ended, but pass on an error. So the device, which fails its
        requests when it is unmapped, goes only after the connections, unless that `is_urgent`.
        """
        if not self.is_active:
            return

        target = self.kernel_target()
        with ThreadPoolExecutor(max_workers=1) as worker:
            closing = worker.submit(target.close)
            removing = worker.submit(target.remove)

            # While the address is here, initiators hear of the end of their connections.
            wait([closing], DRAIN_LIMIT_S)
            if self.floating_address:
                gateway_address.remove(ipaddress.ip_address(self.floating_address))

            while not (closing.done() or is_urgent()):
                time.sleep(DRAIN_LIMIT_S)

            if wait([removing], DRAIN_LIMIT_S).not_done:
                self._unmap(cluster)

        # Even if the target has resisted, another gateway can take over.
        self._unmap(cluster)
        closing.result()
        removing.result()
        self.set_active(is_active=False)

    def _unmap(self, cluster: Cluster) -> None:
        with tolerating(Kind.NOT_FOUND):
            cluster.call("unmap", "--force", "--", self.image)

    def release(self, cluster: Cluster) -> None:
        self.deactivate(cluster, is_urgent=lambda: True)
        self._path(self.export).unlink(missing_ok=True)
