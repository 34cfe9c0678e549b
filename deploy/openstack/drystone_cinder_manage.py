"""Finds the images and snapshots that Cinder may take over, and says why it may not take the others."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from cinder import context, exception
from cinder.objects.snapshot import Snapshot
from cinder.objects.volume import Volume, VolumeList
from cinder.volume import volume_utils

from drystone_driver import GIB, Cluster, DrystoneError, Kind

REFERENCE = "source-name"
MANAGED = "already managed"

Fields = Mapping[str, Any]


def whole_gib(found: Fields) -> int:
    return max(1, -(-int(found["disk_bytes"]) // GIB))


def _volume_id(image_name: str) -> str | None:
    """The volume of any back end that has this image. After a migration, the name has its `name_id`."""
    name_id = volume_utils.extract_id_from_volume_name(image_name)
    if not name_id:
        return None
    for field in ("_name_id", "id"):
        for volume in VolumeList.get_all(context.get_admin_context(), filters={field: name_id}):
            if volume.name == image_name:
                return str(volume.id)
    return None


def _snapshot_id(name: str) -> str | None:
    identifier = volume_utils.extract_id_from_snapshot_name(name)
    return identifier if identifier and Snapshot.exists(context.get_admin_context(), identifier) else None


def _obstacle(image: Fields) -> str | None:
    if image["state"] != "ready":
        return f"its state is {image['state']}"
    if image["users"]:
        return "in use on " + ", ".join(sorted({user["host"] for user in image["users"]}))
    return None


def _is_disk(image_name: str) -> bool:
    """The images of file systems, of stores and in the trash have a prefix with a slash."""
    return "/" not in image_name


def _entry(found: Fields, cinder_id: str | None, obstacle: str | None) -> dict[str, Any]:
    reason = MANAGED if cinder_id else obstacle
    return {
        "reference": {REFERENCE: found["name"]},
        "size": whole_gib(found),
        "safe_to_manage": not reason,
        "reason_not_safe": reason,
        "cinder_id": cinder_id,
        "extra_info": None,
    }


def _referenced(reference: Fields) -> str:
    name = reference.get(REFERENCE)
    if not isinstance(name, str) or not name or "@" in name or not _is_disk(name):
        reason = f"{REFERENCE} must be a name without a pool, '/' or '@'"
        raise exception.ManageExistingInvalidReference(existing_ref=reference, reason=reason)
    return name


class Existing:
    """What exists in one pool."""

    def __init__(self, cluster: Cluster, pool: str) -> None:
        self._cluster = cluster
        self._pool = pool

    def volumes(self, known: Collection[Volume]) -> list[dict[str, Any]]:
        identifiers = {volume.name: volume.id for volume in known}
        return [
            _entry(image, identifiers.get(image["name"]) or _volume_id(image["name"]), _obstacle(image))
            for image in self._cluster.call("image", "ls", f"--pool={self._pool}")
            if _is_disk(image["name"])
        ]

    def snapshots(self, known: Collection[Snapshot]) -> list[dict[str, Any]]:
        identifiers = {snapshot.name: snapshot.id for snapshot in known}
        images = {image["name"] for image in self._cluster.images(self._pool) if _is_disk(image["name"])}
        found = [each for each in self._cluster.call("snap", "ls") if each["image"] in images and not each["hidden"]]
        managed = {name for name in {each["image"] for each in found} if _volume_id(name)}

        entries = []
        for snapshot in found:
            obstacle = None if snapshot["image"] in managed else "its image is not managed"
            entry = _entry(snapshot, identifiers.get(snapshot["name"]), obstacle)
            entries.append({**entry, "source_reference": {REFERENCE: snapshot["image"]}})
        return entries

    def image(self, reference: Fields) -> Fields:
        """The image that a reference means, if it may be managed."""
        name = _referenced(reference)
        image: Fields = self._info(reference, name)

        reason = MANAGED if _volume_id(name) else _obstacle(image)
        if image["pool_name"] != self._pool:
            reason = f"it is in pool {image['pool_name']}, not in {self._pool}"
        if reason:
            raise exception.ManageExistingInvalidReference(existing_ref=reference, reason=reason)
        return image

    def snapshot(self, volume_name: str, reference: Fields) -> Fields:
        """The snapshot of this volume that a reference means, if it may be managed."""
        name = _referenced(reference)
        if _snapshot_id(name):
            raise exception.ManageExistingInvalidReference(existing_ref=reference, reason=MANAGED)
        found: Fields = self._info(reference, f"{volume_name}@{name}", "--no-users")["snapshot"]
        return found

    def _info(self, reference: Fields, name: str, *flags: str) -> Any:
        try:
            return self._cluster.call("image", "info", "--no-space", *flags, "--", name)
        except DrystoneError as error:
            if error.kind in (Kind.NOT_FOUND, Kind.INVALID):
                raise exception.ManageExistingInvalidReference(existing_ref=reference, reason=str(error)) from error
            raise
