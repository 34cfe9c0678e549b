"""The life of one export on one gateway: standby until the image is free, and active while this host holds it."""

from __future__ import annotations

import itertools
import os
import socket
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import gateway_address
import gateway_config
from drystone_driver import Cluster, DrystoneError, Kind
from gateway_claim import Claim
from gateway_config import Config, ConfigError
from gateway_hold import POLL_S, SILENCE_LIMIT_S, Hold, HoldWatch, Vacancy, disk_identity, read_hold
from gateway_target import Disk, Target

MAP_LIMIT_S = 45
#: A floating address is announced at so many first polls, and then at every so many, since announcements can be lost.
FIRST_ANNOUNCEMENTS = 3
POLLS_PER_ANNOUNCEMENT = 10


@dataclass(frozen=True)
class Contents:
    """What initiators may have cached. It must not change under them."""

    image_id: int
    generation: int


class Gateway:
    def __init__(self, config: Config, cluster: Cluster) -> None:
        self.is_stopping = False
        self.wants_reload = False
        self._config = config
        self._cluster = cluster
        self._contents: Contents | None = None
        self._vacancy = Vacancy()
        self._status = ""

    def run(self) -> None:
        while not self.is_stopping:
            claim = Claim.of(self._config)
            claim.register()
            try:
                self._take_turn(claim)
            finally:
                claim.deactivate(self._cluster, is_urgent=lambda: self.is_stopping)

    def _take_turn(self, claim: Claim) -> None:
        """Waits for the image, and serves it until that has to end."""
        target = claim.kernel_target()
        target.load_modules()

        while not self.is_stopping:
            if self.wants_reload and not self._reload(None):
                return

            image_id = self._find_vacant_image()
            if image_id is not None and self._try_to_serve(claim, target, image_id):
                return
            claim.deactivate(self._cluster, is_urgent=lambda: self.is_stopping)
            time.sleep(POLL_S)

    def _find_vacant_image(self) -> int | None:
        """The image's ID, if it is this gateway's turn to take it."""
        try:
            image_id = self._contents.image_id if self._contents else self._look_up_image()
            hold = read_hold(self._cluster, image_id, SILENCE_LIMIT_S)
            self._contents = self._contents or Contents(image_id, hold.generation)
            if not self._vacancy.observe(hold):
                self._report(f"standby: {hold.host or 'the destination of a migration'} holds the image")
                return None

            self._check_contents(hold)
            if self._cluster.call("map", "ls", "--no-users", "--", self._config.image):
                self._report("waiting: somebody else has mapped the image on this host")
                return None
        except DrystoneError as error:
            self._vacancy = Vacancy()
            self._report(f"waiting: {error}")
            return None
        return image_id

    def _look_up_image(self) -> int:
        words = ("image", "info", "--no-users", "--no-space", "--", self._config.image)
        try:
            return int(self._cluster.call(*words, limit_s=SILENCE_LIMIT_S)["id"])
        except DrystoneError as error:
            if error.kind in (Kind.NOT_FOUND, Kind.INVALID):
                raise ConfigError(str(error)) from error
            raise

    def _check_contents(self, hold: Hold) -> None:
        if Contents(self._look_up_image(), hold.generation) != self._contents:
            raise ConfigError(
                f"image {self._config.image} was rolled back or replaced, so what its initiators have cached is wrong; "
                "disconnect them, and start the export again"
            )

    def _try_to_serve(self, claim: Claim, target: Target, image_id: int) -> bool:
        """Returns False if the image cannot be had after all, as when another standby was quicker."""
        address = self._config.floating_address
        interface = gateway_address.find_interface(address) if address else ""
        if target.exists():
            raise DrystoneError(Kind.EXISTS, f"this host has a target {target.name} that is not this export's")

        try:
            identity = disk_identity(self._cluster, image_id, SILENCE_LIMIT_S)
            claim.set_active(is_active=True)
            mapped = self._cluster.call("map", "--", self._config.image, limit_s=MAP_LIMIT_S)
            hold = read_hold(self._cluster, image_id, SILENCE_LIMIT_S)
            self._check_contents(hold)
        except DrystoneError as error:
            self._report(f"waiting: {error}")
            return False

        if not hold.is_ours_since(hold):
            self._report("waiting: this host's attach service does not hold the image; is it shared or read-only?")
            return False

        disk = Disk(Path(mapped["path"]).resolve(), identity, hold.number)
        target.create(disk, authenticates=self._config.authenticates)
        target.allow(self._config.initiators)
        if address:
            gateway_address.add(address, interface)
        target.open(self._config.portals)
        self._report(f"active: {target.name} at {', '.join(map(str, self._config.portals))}")

        self._serve(target, disk, interface, HoldWatch(self._cluster, image_id, hold))
        return True

    def _serve(self, target: Target, disk: Disk, interface: str, watch: HoldWatch) -> None:
        address = self._config.floating_address
        announced_size = None

        for poll in itertools.count():
            if address and (poll < FIRST_ANNOUNCEMENTS or poll % POLLS_PER_ANNOUNCEMENT == 0):
                # An interface without a carrier refuses, and may get one again.
                with suppress(OSError):
                    gateway_address.announce(address, interface)

            time.sleep(POLL_S)
            if reason := self._reason_to_withdraw(target, watch):
                self._report(f"withdrawing: {reason}")
                return

            size = Path("/sys/class/block", disk.device.name, "size").read_text()
            if size != announced_size:
                announced_size = size
                target.announce_size()

    def _reason_to_withdraw(self, target: Target, watch: HoldWatch) -> str | None:
        if self.is_stopping:
            return "the export is stopped"
        if not target.exists():
            return "somebody else has removed the target"
        if self.wants_reload and not self._reload(target):
            return "the section [export] has changed"
        return watch.find_doubt()

    def _reload(self, active_target: Target | None) -> bool:
        """Returns whether the export can continue as it is. A file that cannot be applied never ends it."""
        self.wants_reload = False
        former = self._config
        try:
            config = gateway_config.load(former.name)
            Claim.of(config).check_is_unique()
            is_same_export = replace(config, initiators=former.initiators) == former
            if is_same_export and active_target:
                active_target.allow(config.initiators)
        except (ConfigError, DrystoneError, OSError) as error:
            _log(f"the reload has failed: {error}")
            return True

        _log("the configuration is reloaded")
        self._config = config
        if config.image != former.image:
            self._contents = None
        return is_same_export

    def _report(self, status: str) -> None:
        """The first report ends the unit's start, so that neither a standby nor an outage delays the host's boot."""
        if status != self._status:
            self._status = status
            _log(status)
            _notify_systemd(f"READY=1\nSTATUS={' '.join(status.split())}")


def _log(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


def _notify_systemd(message: str) -> None:
    if address := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.sendto(message.encode(), "\0" + address[1:] if address.startswith("@") else address)
