"""The transfer driver: machines' disks and directories.

A disk is a link to its device. OpenNebula calls no driver when it powers a machine off or on, or after a host's reboot:
there the libvirt hook maps and unmaps, as the same owner.
"""

from __future__ import annotations

import shlex
import uuid

import one_backup
import one_staging
import one_tenants
from drystone_driver import MIB, DrystoneError, Kind, run, tolerating
from one_model import CLUSTER, DRIVER, REMOTES, Disk, Place, encoded, need, quiesced, received, show, split_source

#: LCM_STATE of a machine that is recovered from a dead host: UNKNOWN, PROLOG_MIGRATE_UNKNOWN and its failure.
HOST_LOST = ("16", "60", "61")
RUNNING_SAVE_AS = "26"


def _disk(location: str, vm_id: str) -> tuple[Place, Disk]:
    place = Place(location)
    return place, Disk(show("vm", vm_id), place.disk_id)


def _attach(place: Place, disk: Disk) -> None:
    one_tenants.enrol(disk)
    place.host.device("attach", disk.image, f"--owner={disk.owner}", *(["--shared"] if disk.shareable else []))
    disk.link(place)


def _if_mapped(place: Place, disk: Disk, action: str, *flags: str) -> None:
    # The place may be the front end, which maps nothing. A dead host's devices die with it.
    with tolerating(Kind.HOST_AWAY):
        if place.host.run("sh", "-c", 'readlink "$0" || true', disk.device):
            place.host.device(action, disk.image, *flags)


def _detach(place: Place, disk: Disk) -> None:
    _if_mapped(place, disk, "detach", f"--owner={disk.owner}")


def clone(_source: str, location: str, vm_id: str, *_: str) -> None:
    place, disk = _disk(location, vm_id)
    if not disk.persistent:
        CLUSTER.clone(disk.source, disk.image, disk.pool)
        if (size := int(need(disk.xml, "SIZE")) * MIB) > CLUSTER.image(disk.image)["disk_bytes"]:
            CLUSTER.grow(disk.image, size)
    _attach(place, disk)


def mkimage(size: str, kind: str, location: str, vm_id: str, *_: str) -> None:
    place, disk = _disk(location, vm_id)
    file_system = kind if kind == "swap" else disk.xml.findtext("FS")
    one_staging.create(disk.datastore(), disk.image, disk.pool, int(size) * MIB, file_system)
    _attach(place, disk)


def mkswap(size: str, location: str, vm_id: str, *_: str) -> None:
    mkimage(size, "swap", location, vm_id)


def delete(location: str, vm_id: str, *_: str) -> None:
    place = Place(location)
    path = place.directory
    if place.disk_id:
        path, vm = path / f"disk.{place.disk_id}", show("vm", vm_id)
        if place.disk_id != vm.findtext("TEMPLATE/CONTEXT/DISK_ID"):
            disk = Disk(vm, place.disk_id)
            _detach(place, disk)
            if disk.persistent:
                one_backup.forget(disk)
            else:
                CLUSTER.remove(disk.image)
                CLUSTER.remove(f"{disk.source}@for-{disk.image}")
            one_tenants.dismiss(disk)
    with tolerating(Kind.HOST_AWAY):
        place.host.run("rm", "-rf", path)


def mvds(location: str, _source: str, vm_id: str, *_: str) -> None:
    place, disk = _disk(location, vm_id)
    _detach(place, disk)
    one_backup.forget(disk)
    one_tenants.dismiss(disk)


def cpds(location: str, target: str, snap_id: str, vm_id: str, *_: str) -> None:
    (place, disk), (pool, image) = _disk(location, vm_id), split_source(target)
    if int(snap_id) >= 0:
        CLUSTER.clone(f"{disk.image}@{snap_id}", image, pool)
        return
    mode = "AGENT" if disk.vm.findtext("LCM_STATE") == RUNNING_SAVE_AS else "NONE"
    with quiesced(place.host, disk.vm, mode, required=False):
        CLUSTER.clone(disk.image, image, pool)


def resize(location: str, size: str, vm_id: str, *_: str) -> None:
    place, disk = _disk(location, vm_id)
    _if_mapped(place, disk, "check-resize")
    CLUSTER.grow(disk.image, int(size) * MIB)
    _if_mapped(place, disk, "await-size")


def _take_snapshot(disk: Disk, snap_id: str) -> None:
    snapshot = f"{disk.image}@{int(snap_id)}"
    # Each machine numbers the snapshots of its own disk, so one of that number may be another machine's.
    if disk.shareable and str(int(snap_id)) in CLUSTER.snapshots(disk.image):
        raise DrystoneError(Kind.EXISTS, f"another machine has made the snapshot {snapshot} of this shareable image")

    # Otherwise it is what a failed call has left.
    CLUSTER.remove(snapshot)
    CLUSTER.snapshot(snapshot)


def snap_create(location: str, snap_id: str, vm_id: str, *_: str) -> None:
    _take_snapshot(_disk(location, vm_id)[1], snap_id)


def snap_create_live(location: str, snap_id: str, vm_id: str, *_: str) -> None:
    place, disk = _disk(location, vm_id)
    with quiesced(place.host, disk.vm, "AGENT", required=False):
        _take_snapshot(disk, snap_id)


def snap_delete(location: str, snap_id: str, vm_id: str, *_: str) -> None:
    CLUSTER.remove(f"{_disk(location, vm_id)[1].image}@{int(snap_id)}")


def snap_revert(location: str, snap_id: str, vm_id: str, *_: str) -> None:
    place, disk = _disk(location, vm_id)
    _detach(place, disk)
    CLUSTER.roll_back(f"{disk.image}@{int(snap_id)}")


def _is_apart(source: Place, target: Place) -> bool:
    """Whether the source exists and is not the target under another name, as on a shared file system."""
    mark = f".drystone-{uuid.uuid4()}"
    target.host.run("install", "-D", "/dev/null", target.directory / mark)
    try:
        script = 'if [ -d "$0" ] && [ ! -e "$0/$1" ]; then echo yes; fi'
        return bool(source.host.run("sh", "-c", script, source.directory, mark))
    finally:
        target.host.run("rm", target.directory / mark)


def _copy(source: Place, target: Place) -> None:
    pack = shlex.join(source.host.command("tar", "-C", source.directory, "-cSf", "-", "."))
    unpack = shlex.join(target.host.command("tar", "-C", target.directory, "-xf", "-"))
    run("bash", "-o", "pipefail", "-c", f"{pack} | {unpack}", limit_s=None)


def mv(old: str, new: str, vm_id: str, *_: str) -> None:
    source, target, vm = Place(old), Place(new), show("vm", vm_id)
    if vm.findtext("LCM_STATE") in HOST_LOST:
        if source.disk_id:
            Disk(vm, source.disk_id).link(target)
    elif source.disk_id:
        # The link moves with the directory.
        _detach(source, Disk(vm, source.disk_id))
    elif _is_apart(source, target):
        _copy(source, target)
        source.host.run("rm", "-rf", source.directory)


class _Migration:
    """OpenNebula calls the system datastore's driver, which calls those of the disks with its name as `caller`."""

    def __init__(self, action: str, old: str, new: str, directory: str, *rest: str) -> None:
        self.source, self.target = Place(f"{old}:{directory}"), Place(f"{new}:{directory}")
        vm = received()
        drivers = {need(disk, "DISK_ID"): disk.findtext("TM_MAD") for disk in vm.iterfind("TEMPLATE/DISK")}
        self.disks = [Disk(vm, disk_id) for disk_id, driver in drivers.items() if driver == DRIVER and old != new]
        _vm_id, _datastore_id, *caller = rest
        self.is_system = not caller
        self._others = sorted({driver for driver in drivers.values() if driver} - {DRIVER})
        self._action, self._arguments, self._vm = action, (old, new, directory, *rest), vm

    def pass_on(self) -> None:
        for driver in self._others if self.is_system else ():
            run(REMOTES / "tm" / driver / self._action, *self._arguments, DRIVER, stdin=encoded(self._vm), limit_s=None)

    def leave(self, left: Place, kept: Place) -> None:
        for disk in self.disks:
            _detach(left, disk)
        self.pass_on()
        if self.is_system and _is_apart(left, kept):
            left.host.run("rm", "-rf", left.directory)


def premigrate(old: str, new: str, directory: str, *rest: str) -> None:
    migration = _Migration("premigrate", old, new, directory, *rest)
    if migration.is_system and _is_apart(migration.source, migration.target):
        _copy(migration.source, migration.target)
    # The hook admits and maps: unlike this driver, it hears of every migration that fails.
    for disk in migration.disks:
        disk.link(migration.target)
    migration.pass_on()


def postmigrate(old: str, new: str, directory: str, *rest: str) -> None:
    migration = _Migration("postmigrate", old, new, directory, *rest)
    migration.leave(migration.source, migration.target)


def failmigrate(old: str, new: str, directory: str, *rest: str) -> None:
    migration = _Migration("failmigrate", old, new, directory, *rest)
    migration.leave(migration.target, migration.source)


ACTIONS = (
    *(clone, mkimage, mkswap, delete, mv, mvds, cpds, resize),
    *(snap_create, snap_create_live, snap_delete, snap_revert),
    *(premigrate, postmigrate, failmigrate),
)
