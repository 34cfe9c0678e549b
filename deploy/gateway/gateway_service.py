"""The life of one export on one gateway: standby until the image is free, and active while this host holds it.

The cluster fences a former gateway, whatever this program does. But a fenced device fails its requests, and initiators
pass such errors on. So the times below make a gateway withdraw before another one takes over:

    cut off from the cluster:  SILENCE_LIMIT_S         < the rest of the hold's lease + TAKEOVER_DELAY_S
    attach service is gone:    LAPSE_LIMIT_S + POLL_S  < TAKEOVER_DELAY_S
"""

from __future__ import annotations

import itertools
import math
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
from gateway_hold import Hold, disk_identity, read_hold
from gateway_target import Disk, Target

#: The pause between two looks at the hold.
POLL_S = 1
#: How long the active gateway goes on without an answer from the cluster. It outlasts an election.
SILENCE_LIMIT_S = 8
#: How long it goes on while its attach service shows no sign of life. It outlasts a restart of that service.
LAPSE_LIMIT_S = 3
#: How long a standby leaves the image to a holder that shows no sign of life.
TAKEOVER_DELAY_S = 6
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
        #: Since when the hold with this number has shown no sign of life.
        self._lapsed_since: dict[int, float] = {}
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
            if not self._is_vacant(hold):
                self._report(f"standby: {hold.host or 'the destination of a migration'} holds the image")
                return None

            self._check_contents(hold)
            if self._cluster.call("map", "ls", "--no-users", "--", self._config.image):
                self._report("waiting: somebody else has mapped the image on this host")
                return None
        except DrystoneError as error:
            self._lapsed_since = {}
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

    def _is_vacant(self, hold: Hold) -> bool:
        if hold.is_alive or hold.host is None:
            self._lapsed_since = {}
            return not hold.is_alive

        since = self._lapsed_since.get(hold.number, time.monotonic())
        self._lapsed_since = {hold.number: since}
        return time.monotonic() - since >= TAKEOVER_DELAY_S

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
        size = _size(disk)
        target.create(disk, authenticates=self._config.authenticates)
        target.allow(self._config.initiators)
        if address:
            gateway_address.add(address, interface)
        target.open(self._config.portals)
        self._report(f"active: {target.name} at {', '.join(map(str, self._config.portals))}")

        watch = HoldWatch(self._cluster, image_id, hold)
        for poll in itertools.count():
            if address and (poll < FIRST_ANNOUNCEMENTS or poll % POLLS_PER_ANNOUNCEMENT == 0):
                # An interface without a carrier refuses, and may get one again.
                with suppress(OSError):
                    gateway_address.announce(address, interface)

            time.sleep(POLL_S)
            if reason := self._reason_to_withdraw(target, watch):
                self._report(f"withdrawing: {reason}")
                break

            if (new_size := _size(disk)) != size:
                size = new_size
                target.announce_size()
        return True

    def _reason_to_withdraw(self, target: Target, watch: HoldWatch) -> str | None:
        if self.is_stopping:
            return "the export is stopped"
        if not target.exists():
            return "somebody else has removed the target"
        if self.wants_reload and not self._reload(target):
            return "the section [export] has changed"
        return watch.find_doubt()

    def _reload(self, active_target: Target | None) -> bool:
        """Returns whether the export can go on as it is. A file that cannot be applied never ends it."""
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


class HoldWatch:
    """Tells the active gateway when another one may have the image, or may soon take it."""

    def __init__(self, cluster: Cluster, image_id: int, first: Hold) -> None:
        self._cluster = cluster
        self._image_id = image_id
        self._first = first
        self._silence_deadline = time.monotonic() + SILENCE_LIMIT_S
        self._lapse_deadline = math.inf

    def find_doubt(self) -> str | None:
        limit_s = max(min(self._silence_deadline, self._lapse_deadline) - time.monotonic(), POLL_S)
        try:
            hold = read_hold(self._cluster, self._image_id, limit_s)
        except DrystoneError as error:
            is_late = time.monotonic() >= min(self._silence_deadline, self._lapse_deadline)
            return f"the cluster does not confirm the hold: {error}" if is_late else None

        if not hold.is_ours_since(self._first):
            return "this host has lost the image"

        now = time.monotonic()
        self._silence_deadline = now + SILENCE_LIMIT_S
        self._lapse_deadline = math.inf if hold.is_alive else min(self._lapse_deadline, now + LAPSE_LIMIT_S)
        return "the service that holds the image on this host is gone" if now >= self._lapse_deadline else None


def _size(disk: Disk) -> str:
    return Path("/sys/class/block", disk.device.name, "size").read_text()


def _log(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


def _notify_systemd(message: str) -> None:
    if address := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.sendto(message.encode(), "\0" + address[1:] if address.startswith("@") else address)
