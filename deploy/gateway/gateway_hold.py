"""Who holds an image, according to the cluster, and so which gateway may serve it.

The cluster fences a former gateway, whatever this program does. But a fenced device fails its requests, and initiators
pass such errors on. So the times below make a gateway withdraw before another one takes over:

    cut off from the cluster:  SILENCE_LIMIT_S         < the rest of the hold's lease + TAKEOVER_DELAY_S
    attach service is gone:    LAPSE_LIMIT_S + POLL_S  < TAKEOVER_DELAY_S
"""

from __future__ import annotations

import math
import socket
import time
import uuid
from dataclasses import dataclass

from drystone_driver import Cluster, DrystoneError

#: The pause between two looks at the hold.
POLL_S = 1
#: How long the active gateway continues without an answer from the cluster. It outlasts an election.
SILENCE_LIMIT_S = 8
#: How long it continues while its attach service shows no sign of life. It outlasts a restart of that service.
LAPSE_LIMIT_S = 3
#: How long a standby leaves the image to a holder that shows no sign of life.
TAKEOVER_DELAY_S = 6
#: Disks' identities derive from this. Initiators would take every disk for another one if it changed.
IDENTITY_NAMESPACE = uuid.UUID("6f0c5f0e-3b0a-4c5d-9a57-d1f3a1c07e42")


@dataclass(frozen=True)
class Hold:
    #: It rises with each change of the holder.
    number: int
    #: The holder's host, also if that has died. None if the image is free.
    host: str | None
    #: Whether the holder, or the destination of a migration, renews its lease.
    is_alive: bool
    #: The last number that this host had before the image passed to another host, or 0.
    lost_number: int
    #: How often the image's contents were replaced, as by a rollback.
    generation: int

    def is_ours_since(self, first: Hold) -> bool:
        """Whether this host has had the image without a break. A restart of the attach service is not a break."""
        is_unbroken = self.lost_number < first.number and self.generation == first.generation
        return is_unbroken and self.host == socket.gethostname()


def read_hold(cluster: Cluster, image_id: int, limit_s: float) -> Hold:
    """The records are stored data, so later releases keep their format."""
    prefix = f"/holds/{image_id:020}"
    items = cluster.call("meta", "get", prefix, limit_s=limit_s)
    values = {item["key"].removeprefix(prefix): item["value"] for item in items}

    record = values.get("", {"number": 0, "free": True})
    return Hold(
        number=record["number"],
        host=None if record.get("free") else record["host"],
        is_alive="/alive" in values,
        lost_number=dict(values.get("/was", [])).get(socket.gethostname(), 0),
        generation=values.get("/was-replaced", 0),
    )


class HoldWatch:
    """Tells the active gateway when another one may have the image, or may soon take it."""

    def __init__(self, cluster: Cluster, image_id: int, first: Hold) -> None:
        self._cluster = cluster
        self._image_id = image_id
        self._first = first
        self._silence_deadline = time.monotonic() + SILENCE_LIMIT_S
        self._lapse_deadline = math.inf

    def find_doubt(self) -> str | None:
        deadline = min(self._silence_deadline, self._lapse_deadline)
        limit_s = max(round(deadline - time.monotonic()), POLL_S)
        try:
            hold = read_hold(self._cluster, self._image_id, limit_s)
        except DrystoneError as error:
            # The next try would begin after the deadline.
            is_late = time.monotonic() + POLL_S >= deadline
            return f"the cluster does not confirm the hold: {error}" if is_late else None

        if not hold.is_ours_since(self._first):
            return "this host has lost the image"

        now = time.monotonic()
        self._silence_deadline = now + SILENCE_LIMIT_S
        self._lapse_deadline = math.inf if hold.is_alive else min(self._lapse_deadline, now + LAPSE_LIMIT_S)
        return "the service that holds the image on this host is gone" if now >= self._lapse_deadline else None


class Vacancy:
    """Tells a standby when it may take the image."""

    def __init__(self) -> None:
        self._lapsed_number: int | None = None
        self._lapsed_at = 0.0

    def observe(self, hold: Hold) -> bool:
        if hold.is_alive or hold.host is None:
            self._lapsed_number = None
            return not hold.is_alive

        if self._lapsed_number != hold.number:
            self._lapsed_number = hold.number
            self._lapsed_at = time.monotonic()
        return time.monotonic() - self._lapsed_at >= TAKEOVER_DELAY_S


def disk_identity(cluster: Cluster, image_id: int, limit_s: float) -> uuid.UUID:
    """The same on every gateway, and different for every image, also for a clone or a new image of the same name."""
    [item] = cluster.call("meta", "get", "--exact", "/cluster", limit_s=limit_s)
    return uuid.uuid5(IDENTITY_NAMESPACE, f"{item['value']['id']}/{image_id}")
