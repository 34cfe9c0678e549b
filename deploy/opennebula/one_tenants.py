"""Whose disks are whose, and limits per group: a group's budget in a datastore is split evenly among its disks."""

from __future__ import annotations

import fcntl
import re
from collections import defaultdict
from xml.etree import ElementTree as ET

from drystone_driver import MIB, Cluster, DrystoneError, Image, Kind, tolerating
from one_model import CLUSTER, Disk, need, new_source, show, split_source

PLATFORM = "one"
USER, GROUP, DATASTORE = "one.user", "one.group", "one.datastore"
#: For each of an image's limits: the datastore's attribute, its unit, and the flag of `image set`.
LIMITS = {
    "iops": ("DRYSTONE_GROUP_IOPS", 1, "--iops"),
    "bytes_per_second": ("DRYSTONE_GROUP_MIBPS", MIB, "--bandwidth"),
}
LOCK = "/var/lib/one/drystone.lock"
UNLIMITED = 0


def _budget(datastore: ET.Element, group: str) -> dict[str, int]:
    """The limits that a datastore names for a group."""
    found = {}
    for limit, (attribute, unit, _) in LIMITS.items():
        entries = datastore.findtext(f"TEMPLATE/{attribute}", "").replace(",", " ").split()
        if not all(re.fullmatch(r"(\d+|\*)=\d{1,12}", entry) for entry in entries):
            raise DrystoneError(Kind.INVALID, f'{attribute} is a list of group IDs and numbers, like "100=2000 *=500"')
        totals = dict(entry.split("=") for entry in entries)
        if total := totals.get(group, totals.get("*")):
            found[limit] = int(total) * unit
    return found


def _set(cluster: Cluster, image: str, limit: str, value: int) -> None:
    with tolerating(Kind.NOT_FOUND):
        cluster.call("image", "set", image, f"{LIMITS[limit][2]}={value}")


def _rebalance(cluster: Cluster, datastore: ET.Element, only: str | None) -> None:
    pool, prefix = split_source(new_source(datastore, ""))
    labels = {DATASTORE: need(datastore, "ID"), **({GROUP: only} if only else {})}
    groups: dict[str, list[Image]] = defaultdict(list)
    for image in cluster.images(pool, labels):
        if re.match(rf"{re.escape(prefix)}(sys-)?\d", image["name"]):
            groups[image["labels"].get(GROUP, "")].append(image)

    changes = []
    for group, images in groups.items():
        for limit, total in _budget(datastore, group).items():
            share = total and max(total // len(images), 1)
            for image in images:
                if (now := image.get("limits", {}).get(limit, UNLIMITED)) != share:
                    changes.append((UNLIMITED < now < share, image["name"], limit, share))
    # Shares shrink before others grow, so their sum stays within the budget.
    for _grows, name, limit, share in sorted(changes):
        _set(cluster, name, limit, share)


def rebalance(cluster: Cluster, datastore: ET.Element, group: str | None = None) -> None:
    """Splits the budget of one group, or those of all. Where there is no budget, no image is listed."""
    has_budgets = any(datastore.findtext(f"TEMPLATE/{attribute}") for attribute, _, _ in LIMITS.values())
    if not has_budgets or (group and not _budget(datastore, group)):
        return

    # oned runs many actions at once, all on its leader.
    with open(LOCK, "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _rebalance(cluster, datastore, group)


def enrol(disk: Disk) -> None:
    """Gives a disk its owners, its backup group and its share, before its machine can use it."""
    owners = {USER: need(disk.vm, "UID"), GROUP: need(disk.vm, "GID"), DATASTORE: need(disk.xml, "DATASTORE_ID")}
    CLUSTER.label(disk.image, owners)
    CLUSTER.set_backup_group(CLUSTER.image(disk.image), PLATFORM, need(disk.vm, "ID"))
    rebalance(CLUSTER, disk.datastore(), owners[GROUP])


def _has_other_machines(disk: Disk) -> bool:
    machines = show("image", need(disk.xml, "IMAGE_ID")).iterfind("VMS/ID")
    return any(machine.text != need(disk.vm, "ID") for machine in machines)


def dismiss(disk: Disk) -> None:
    """Hands the share of a disk that has left its machine to the others. A mistyped budget does not hold that up."""
    if disk.shareable and _has_other_machines(disk):
        return

    datastore = disk.datastore()
    group = need(disk.vm, "GID")
    with tolerating(Kind.NOT_FOUND, Kind.INVALID):
        if disk.persistent:
            CLUSTER.label(disk.image, dict.fromkeys((USER, GROUP, DATASTORE)))
            CLUSTER.set_backup_group(CLUSTER.image(disk.image), PLATFORM, None)
            for limit in _budget(datastore, group):
                _set(CLUSTER, disk.image, limit, UNLIMITED)
        rebalance(CLUSTER, datastore, group)
