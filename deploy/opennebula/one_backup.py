"""Backups, as the chains of qcow2 files that OpenNebula's backup datastores keep.

An increment is the difference between two snapshots, so it does not depend on what QEMU remembers.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from pathlib import PurePosixPath
from xml.etree import ElementTree as ET

import one_staging
import one_tenants
from drystone_driver import MIB, DrystoneError, Kind, Remote, plain, run, tolerating, unless_done
from one_model import CLUSTER, REMOTES, Disk, Place, child, encoded, is_yes, need, quiesced, received, show

PREFIX = "one-backup-"
#: qemu-io holds each read in memory.
READ_BYTES_MAX = 32 * MIB
ALL_DISKS = "-1"


def _name(disk: Disk, number: int) -> str:
    """The snapshot of a backup. Each machine that shares an image has a chain of its own."""
    return f"{PREFIX}{number}" + (f"-of-{int(need(disk.vm, 'ID'))}" if disk.shareable else "")


def forget(disk: Disk, keep: str | None = None) -> None:
    """Removes the snapshots of this machine's earlier backups."""
    own = re.compile(rf"{PREFIX}\d+(-of-{int(need(disk.vm, 'ID'))})?")
    with tolerating(Kind.NOT_FOUND):
        for name in CLUSTER.snapshots(disk.image):
            if own.fullmatch(name) and name != keep:
                CLUSTER.remove(f"{disk.image}@{name}")


def _directory(place: Place) -> PurePosixPath:
    script = '[ ! -e "$0" ] || . "$0"; echo "$BACKUP_BASE_PATH"'
    base = run("bash", "-c", script, REMOTES / "etc/datastore/datastore.conf").strip()
    return (PurePosixPath(base, place.directory.name) if base else place.directory) / "backup"


def _disks(vm: ET.Element, ids: str) -> list[Disk]:
    return [Disk(vm, disk_id) for disk_id in ids.split(":") if disk_id]


def _is_chain(vm: ET.Element) -> bool:
    return vm.findtext("BACKUPS/BACKUP_CONFIG/MODE") == "INCREMENT"


def _reads(extents: Iterable[dict[str, int]]) -> Iterator[str]:
    for extent in extents:
        end = extent["offset"] + extent["length"]
        for offset in range(extent["offset"], end, READ_BYTES_MAX):
            yield f"read -q {offset} {min(READ_BYTES_MAX, end - offset)}\n"


def _write(host: Remote, disk: Disk, number: int, file: PurePosixPath) -> None:
    snapshot = f"{disk.image}@{_name(disk, number)}"
    last = _name(disk, number - 1)
    uri = CLUSTER.call("attach", "show", snapshot, "--for=nbd")
    if number == 0:
        run(*host.command("qemu-img", "convert", "-f", "raw", "-O", "qcow2", uri, file), limit_s=None)
        return
    if last in CLUSTER.snapshots(disk.image):
        extents = CLUSTER.call("snap", "diff", f"{disk.image}@{last}", snapshot, limit_s=None)
    else:
        extents = [{"offset": 0, "length": CLUSTER.image(disk.image)["disk_bytes"]}]
    # Copy-on-read fills an overlay with just these extents, zeroes included.
    host.run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", uri, file)
    run(*host.command("qemu-io", "-C", "-f", "qcow2", file), stdin="".join(_reads(extents)), limit_s=None)
    host.run("qemu-img", "rebase", "-u", "-f", "qcow2", "-b", "", file)


def _take_snapshots(disks: list[Disk], number: int) -> None:
    with unless_done(lambda: all(_name(disk, number) in CLUSTER.snapshots(disk.image) for disk in disks)):
        CLUSTER.call("snap", "create", *(f"{disk.image}@{_name(disk, number)}" for disk in disks))


def _prepare(location: str, ids: str, *, live: bool) -> None:
    place, vm = Place(location), received()
    config, disks, directory = child(vm, "BACKUPS/BACKUP_CONFIG"), _disks(vm, ids), _directory(place)
    if is_yes(config, "INTERACTIVE") or vm.findtext("TEMPLATE/TPM/MODEL"):
        raise DrystoneError(Kind.INVALID, "this driver makes no interactive backups, and none of machines with a TPM")
    number = int(need(config, "LAST_INCREMENT_ID")) + 1 if _is_chain(vm) else 0
    for disk in disks:
        forget(disk, keep=_name(disk, number - 1))
    with quiesced(place.host, vm, config.findtext("FS_FREEZE", "") if live else "NONE", required=True):
        _take_snapshots(disks, number)
    host = _worker(place, vm)
    host.run("rm", "-rf", directory)
    host.run("mkdir", "-p", directory)
    run(*host.command("dd", f"of={directory}/vm.xml"), stdin=encoded(vm))
    for disk in disks:
        _write(host, disk, number, directory / f"disk.{disk.id}.{number}")


def _worker(place: Place, vm: ET.Element) -> Remote:
    """The host from which the backup datastore fetches the files."""
    return Remote(bridge) if (bridge := vm.findtext("BACKUPS/BACKUP_CONFIG/LAST_BRIDGE")) else place.host


def prebackup(location: str, ids: str, *_: str) -> None:
    _prepare(location, ids, live=False)


def prebackup_live(location: str, ids: str, *_: str) -> None:
    _prepare(location, ids, live=True)


def postbackup(location: str, ids: str, *_: str) -> None:
    place, vm = Place(location), received()
    _worker(place, vm).run("rm", "-rf", _directory(place))
    # A chain keeps both snapshots: only the next backup shows whether OpenNebula has recorded this one.
    if not _is_chain(vm):
        for disk in _disks(vm, ids):
            forget(disk)


def _contents(vm: ET.Element, backup_id: str, increment: str) -> dict[str, str]:
    """URLs by disk, from the backup datastore's driver."""
    request, backup = ET.Element("DS_DRIVER_ACTION_DATA"), show("image", backup_id)
    datastore = ET.fromstring(run("onedatastore", "show", "-x", int(need(backup, "DATASTORE_ID")), "--decrypt"))
    request.extend([datastore, vm, backup])
    lister = REMOTES / "datastore" / plain(need(datastore, "DS_MAD")) / "ls"
    return dict(json.loads(run(lister, "-i", int(increment), stdin=ET.tostring(request, encoding="unicode"))))


def restore(location: str, vm_id: str, backup_id: str, increment: str, wanted: str, *_: str) -> None:
    """Replaces disks only when all of them have arrived."""
    place, vm = Place(location), show("vm", vm_id)
    urls = {
        Disk(vm, key): url for key, url in _contents(vm, backup_id, increment).items() if wanted in (key, ALL_DISKS)
    }
    if not urls:
        raise DrystoneError(Kind.NOT_FOUND, f"backup {backup_id} has no disk {wanted}")
    with ExitStack() as cleanup:
        for disk, url in urls.items():
            place.host.device("detach", disk.image, f"--owner={disk.owner}")
            CLUSTER.remove(restored := f"{disk.image}.restored")
            cleanup.callback(CLUSTER.remove, restored)
            with one_staging.staged(disk.datastore()) as file:
                one_staging.download(url, file, "--nodecomp")
                one_staging.store(file, restored, disk.pool)
        for disk in urls:
            CLUSTER.check_removable(disk.image)
        for disk in urls:
            CLUSTER.remove(disk.image)
            CLUSTER.rename(f"{disk.image}.restored", disk.image)
            one_tenants.enrol(disk)


ACTIONS = (prebackup, prebackup_live, postbackup, restore)
