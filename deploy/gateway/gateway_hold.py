"""Who holds an image, according to the cluster. The records are stored data, so later releases keep their format."""

from __future__ import annotations

import socket
import uuid
from dataclasses import dataclass

from drystone_driver import Cluster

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
        """Whether this host has had the image without a break. A restart of the attach service is no break."""
        is_unbroken = self.lost_number < first.number and self.generation == first.generation
        return is_unbroken and self.host == socket.gethostname()


def read_hold(cluster: Cluster, image_id: int, limit_s: float) -> Hold:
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


def disk_identity(cluster: Cluster, image_id: int, limit_s: float) -> uuid.UUID:
    """The same on every gateway, and different for every image, also for a clone or a new image of the same name."""
    [item] = cluster.call("meta", "get", "--exact", "/cluster", limit_s=limit_s)
    return uuid.uuid5(IDENTITY_NAMESPACE, f"{item['value']['id']}/{image_id}")
