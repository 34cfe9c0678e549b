"""Guests on three nodes, and Proxmox' tasks with their calls of the storage in its order, including those it omits.

The order was read in qemu-server 9.2, pve-container 6.1 and pve-guest-common 6.0. A running guest is a QEMU that writes
and verifies all the time. It also plays the two other users of devices, swtpm and a container's mount.
"""

from __future__ import annotations

import copy
import itertools
import json
import random
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pve import Pve

from rig import HAS_NBD, MIB, Host, Qemu, Rig, end, until

KIB = 1024
BLOCK_BYTES = 4 * KIB
#: How many places of a disk a guest writes to. They include the first block and the last.
PLACES = 5
#: Longer under emulation, where the guests would leave the tasks no CPU time.
WRITE_PAUSE_S = 2 if HAS_NBD else 0.1
DISK, EFI, TPM, CLOUD_INIT, ROOT_FS = "scsi0", "efidisk0", "tpmstate0", "cloudinit", "rootfs"
#: What is opened through `map_volume`, on every kind of storage.
MAPPED = (TPM, ROOT_FS)


@dataclass
class Volume:
    id: str
    size: int
    #: The byte that fills the block at each offset that was written.
    blocks: dict[int, int] = field(default_factory=dict)

    @property
    def storage(self) -> str:
        return self.id.split(":")[0]

    def next_write(self, dice: random.Random) -> str:
        """Notes a write, and returns it as a command of qemu-io."""
        offset = (self.size // BLOCK_BYTES - 1) * dice.randrange(PLACES) // (PLACES - 1) * BLOCK_BYTES
        self.blocks[offset] = dice.randrange(1, 256)
        return f"write -P {self.blocks[offset]} {offset} {BLOCK_BYTES}"

    def reads(self) -> list[str]:
        """The commands that verify it. A volume that was never written reads as zeroes."""
        return [f"read -P {byte} {offset} {BLOCK_BYTES}" for offset, byte in (self.blocks or {0: 0}).items()]


@dataclass
class Snapshot:
    volumes: dict[str, Volume]
    memory: Volume | None


@dataclass
class Guest:
    vmid: int
    host: Host
    volumes: dict[str, Volume] = field(default_factory=dict)
    snapshots: dict[str, Snapshot] = field(default_factory=dict)
    is_template: bool = False
    machine: Machine | None = None

    @property
    def is_container(self) -> bool:
        return ROOT_FS in self.volumes

    @property
    def disk(self) -> str:
        return ROOT_FS if self.is_container else DISK

    def disks(self) -> dict[str, Volume]:
        """What snapshots and backups include."""
        return {slot: volume for slot, volume in self.volumes.items() if slot != CLOUD_INIT}

    def all_ids(self) -> list[str]:
        memories = [snapshot.memory for snapshot in self.snapshots.values() if snapshot.memory]
        return [volume.id for volume in (*self.volumes.values(), *memories)]


def block_node(pve: Pve, slot: str, volume: Volume, name: str) -> dict[str, Any]:
    path = pve("map_volume" if slot in MAPPED else "path", volume.id)
    file: Any = {"driver": "host_device", "filename": path}
    if slot not in MAPPED and pve.has_blockdev:
        file = pve("qemu_blockdev_options", volume.id, "10.0", {})
    elif path.startswith("nbd+unix:///"):
        export, socket = path.removeprefix("nbd+unix:///").split("?socket=")
        file = {"driver": "nbd", "export": export, "server": {"type": "unix", "path": socket}}
    return {"driver": "raw", "node-name": name, "cache": {"direct": True}, "file": file}


class Machine:
    def __init__(self, pve: Pve, guest: Guest, *flags: str) -> None:
        self.guest = guest
        self.nodes = {slot: slot for slot in guest.volumes}
        #: Held for each request of the guest and each command. A task holds it to freeze the guest.
        self.lock = threading.RLock()
        self._stopping = threading.Event()
        self._writer = threading.Thread(target=self._write_all_the_time, daemon=True)
        self._failure: Exception | None = None

        for slot, volume in guest.volumes.items():
            node = {**block_node(pve, slot, volume, slot), "read-only": slot == CLOUD_INIT}
            flags += ("-blockdev", json.dumps(node), "-device", f"virtio-blk,drive={slot},share-rw=on")
        self._stack = ExitStack()
        self.qemu: Qemu = self._stack.enter_context(pve.host.qemu(*flags))

    def call(self, command: str, **arguments: object) -> Any:
        with self.lock:
            return self.qemu.call(command, **arguments)

    def verify(self) -> None:
        with self.lock:
            if self._failure:
                raise self._failure
            for slot, volume in self.guest.volumes.items():
                for command in volume.reads():
                    self.qemu.io(command, self.nodes[slot])

    def run(self) -> None:
        self.verify()
        self._writer.start()

    def _write_all_the_time(self) -> None:
        dice = random.Random(self.guest.vmid + len(self.guest.snapshots))
        # The firmware's variables are written so rarely that a guest may migrate several times in between.
        slots = [slot for slot in self.guest.disks() if slot != EFI]
        try:
            while not self._stopping.wait(WRITE_PAUSE_S):
                with self.lock:
                    volume = self.guest.volumes[slot := dice.choice(slots)]
                    self.qemu.io(dice.choice(volume.reads()), self.nodes[slot])
                    self.qemu.io(volume.next_write(random.Random()), self.nodes[slot])
        except Exception as failure:
            failure.add_note(f"in guest {self.guest.vmid}")
            self._failure = failure

    def halt(self) -> None:
        """Ends the guest's requests, with its disks still open."""
        self._stopping.set()
        self._writer.join()
        self.verify()

    def kill(self) -> None:
        self._stopping.set()
        self._stack.close()


def use(host: Host, path: str, *commands: str) -> None:
    """A program such as qemu-img opens a volume, and closes it."""
    read_only = ["-rU"] if all(command.startswith("read") for command in commands) else []
    host.run("qemu-io", "-fraw", "-tnone", *read_only, *(f"-c{command}" for command in commands), path)


class Proxmox:
    """Each public method is a task. Tasks of different guests may run at once, and so may clones of a template."""

    def __init__(self, rig: Rig, source: Path, sockets: Path) -> None:
        self.rig = rig
        self.guests: dict[int, Guest] = {}
        self._source = source
        self._sockets = sockets
        self._numbers = itertools.count()
        self._daemons: dict[Host, list[Pve]] = {host: [] for host in rig.hosts}

    def close(self) -> None:
        for guest in self.guests.values():
            if guest.machine:
                guest.machine.kill()
        for daemon in itertools.chain(*self._daemons.values()):
            end(daemon.process)

    @contextmanager
    def _worker(self, host: Host, migrated_from: Host | None = None) -> Iterator[Pve]:
        try:
            daemon = self._daemons[host].pop()
        except IndexError:
            daemon = Pve(host, self._source)
        try:
            with daemon.task(migrated_from):
                yield daemon
        finally:
            self._daemons[host].append(daemon)

    def _allocate(self, pve: Pve, storage: str, vmid: int, slot: str, size: int) -> Volume:
        name = f"vm-{vmid}-cloudinit" if slot == CLOUD_INIT else None
        return Volume(pve.alloc(storage, size / KIB, name, vmid), size)

    def _fill(self, pve: Pve, volume: Volume, path: str) -> None:
        use(pve.host, path, volume.next_write(random.Random()))

    def create(self, vmid: int, host: Host, storage: str) -> None:
        guest = Guest(vmid, host)
        with self._worker(host) as pve:
            for slot, size in ((EFI, 528 * KIB), (CLOUD_INIT, 4 * MIB), (DISK, 4 * MIB), (TPM, 4 * MIB)):
                volume = guest.volumes[slot] = self._allocate(pve, storage, vmid, slot, size)
                if slot == EFI:
                    self._fill(pve, volume, pve.open(volume.id))
                    assert pve("volume_size_info", volume.id, 3) == size
        self.guests[vmid] = guest

    def create_container(self, vmid: int, host: Host, storage: str) -> None:
        with self._worker(host) as pve:
            volume = self._allocate(pve, storage, vmid, ROOT_FS, 4 * MIB)
            # Once to make the file system, and once to unpack the template.
            for _ in range(2):
                pve("activate_volumes", [volume.id])
                self._fill(pve, volume, pve("map_volume", volume.id))
            pve("deactivate_volumes", [volume.id])
        self.guests[vmid] = Guest(vmid, host, {ROOT_FS: volume})

    def _start(self, pve: Pve, guest: Guest, memory: Volume | None = None) -> None:
        if cloud_init := guest.volumes.get(CLOUD_INIT):
            path = pve.open(cloud_init.id)
            assert pve("volume_size_info", cloud_init.id) == cloud_init.size
            self._fill(pve, cloud_init, path)

        pve("activate_volumes", [volume.id for volume in (*guest.volumes.values(), memory) if volume])
        if memory:
            use(guest.host, pve("path", memory.id), *memory.reads())
        guest.machine = Machine(pve, guest)
        guest.machine.run()

    def start(self, guest: Guest) -> None:
        with self._worker(guest.host) as pve:
            if not guest.is_container:
                self._start(pve, guest)
                return

            pve("activate_volumes", guest.all_ids())
            with self._worker(guest.host) as hook:
                self._start(hook, guest)

    def _stop(self, pve: Pve, guest: Guest) -> None:
        assert guest.machine
        guest.machine.halt()
        # swtpm may end after the clean-up.
        if tpm := guest.volumes.get(TPM):
            pve("deactivate_volumes", [tpm.id])

        guest.machine.kill()
        guest.machine = None
        pve("deactivate_volumes", [each for each in guest.all_ids() if not tpm or each != tpm.id])

    def stop(self, guest: Guest) -> None:
        with self._worker(guest.host) as pve:
            self._stop(pve, guest)

    def migrate(self, guest: Guest, target: Host) -> None:
        if guest.machine and not guest.is_container:
            self._migrate_live(guest, target)
            return

        was_running = guest.machine is not None
        if was_running:
            self.stop(guest)
        if guest.is_container:
            with self._worker(guest.host) as pve:
                pve("deactivate_volumes", guest.all_ids())
        guest.host = target
        if was_running:
            self.start(guest)

    def _migrate_live(self, guest: Guest, target: Host) -> None:
        source = guest.machine
        assert source
        address = f"unix:{self._sockets}/{next(self._numbers)}"
        with self._worker(target, migrated_from=guest.host) as pve:
            pve("activate_volumes", [volume.id for volume in guest.volumes.values()])
            arrived = Machine(pve, guest, "-incoming", address)

        guest.machine = arrived
        try:
            source.halt()
            source.qemu.io(guest.volumes[DISK].next_write(random.Random()), source.nodes[DISK])
            source.call("migrate", uri=address)
            until(arrived.qemu.is_running)
            arrived.run()
        finally:
            source.kill()

        with self._worker(guest.host) as pve:
            pve("deactivate_volumes", guest.all_ids())
        guest.host = target

    def cut_power(self, host: Host) -> list[Guest]:
        """Returns the guests that ran there. The HA manager moves each one's configuration, and starts it."""
        lost = [guest for guest in self.guests.values() if guest.host is host and guest.machine]
        machines = [guest.machine for guest in lost if guest.machine]
        for machine in machines:
            machine.halt()

        host.cut_power()
        for machine in machines:
            machine.kill()
            machine.guest.machine = None
        return lost

    @contextmanager
    def _frozen(self, guest: Guest) -> Iterator[None]:
        with guest.machine.lock if guest.machine else ExitStack():
            yield

    def snapshot(self, guest: Guest, *, with_memory: bool = False) -> None:
        name = f"s{next(self._numbers)}"
        memory = None
        with self._worker(guest.host) as pve:
            if with_memory:
                storage = guest.volumes[DISK].storage
                memory = Volume(pve.alloc(storage, KIB, f"vm-{guest.vmid}-state-{name}", guest.vmid), MIB)
                self._fill(pve, memory, pve.open(memory.id))

            with self._frozen(guest):
                for volume in guest.disks().values():
                    pve("volume_snapshot", volume.id, name)
                guest.snapshots[name] = Snapshot(copy.deepcopy(guest.disks()), memory)
            if memory:
                pve("deactivate_volumes", [memory.id])

    def roll_back(self, guest: Guest, name: str) -> None:
        snapshot = guest.snapshots[name]
        with self._worker(guest.host) as pve:
            for volume in snapshot.volumes.values():
                assert pve("volume_rollback_is_possible", volume.id, name)
            if guest.machine:
                self._stop(pve, guest)

            for volume in snapshot.volumes.values():
                pve("volume_snapshot_rollback", volume.id, name)
            guest.volumes.update(copy.deepcopy(snapshot.volumes))
            if snapshot.memory:
                self._start(pve, guest, snapshot.memory)

    def delete_snapshot(self, guest: Guest, name: str) -> None:
        snapshot = guest.snapshots.pop(name)
        with self._worker(guest.host) as pve:
            if snapshot.memory:
                pve("vdisk_free", snapshot.memory.id)
            for volume in snapshot.volumes.values():
                pve("volume_snapshot_delete", volume.id, name, bool(guest.machine))

    def make_template(self, guest: Guest) -> None:
        with self._worker(guest.host) as pve:
            for volume in guest.disks().values():
                if guest.is_container:
                    pve("activate_volumes", [volume.id])
                volume.id = pve("vdisk_create_base", volume.id)
        guest.is_template = True

    def _copy(self, pve: Pve, slot: str, volume: Volume, snapshot: str | None, vmid: int, storage: str) -> Volume:
        new = self._allocate(pve, storage, vmid, slot, volume.size)
        target = pve.open(new.id)
        if slot == CLOUD_INIT:
            return new

        source = pve.open(volume.id, snapshot)
        if slot == ROOT_FS:
            source, target = pve("map_volume", volume.id, snapshot), pve("map_volume", new.id)
        pve.host.run("qemu-img", "convert", "-n", "-tnone", "-Tnone", "-fraw", "-Oraw", source, target)
        new.blocks = dict(volume.blocks)
        return new

    def clone(self, guest: Guest, vmid: int, target: Host, storage: str | None, snapshot: str | None = None) -> None:
        """Without a storage it is a linked clone."""
        disks = guest.snapshots[snapshot].volumes if snapshot else guest.disks()
        sources = [volume.id for volume in disks.values()]
        clone = Guest(vmid, target)
        with self._worker(guest.host) as pve:
            pve("activate_volumes", sources, snapshot)
            for slot, volume in {**guest.volumes, **disks}.items():
                if storage or slot == CLOUD_INIT:
                    new = self._copy(pve, slot, volume, snapshot, vmid, storage or volume.storage)
                else:
                    new = Volume(pve("vdisk_clone", volume.id, vmid, snapshot), volume.size, dict(volume.blocks))
                assert pve("volume_size_info", new.id, 10) == new.size
                clone.volumes[slot] = new

            if target is not guest.host:
                if not guest.machine:
                    pve("deactivate_volumes", sources, snapshot)
                pve("deactivate_volumes", clone.all_ids())
        self.guests[vmid] = clone

    def resize(self, guest: Guest) -> None:
        volume = guest.volumes[guest.disk]
        size = volume.size + MIB
        with self._worker(guest.host) as pve:
            pve("activate_volumes", [volume.id])
            assert pve("volume_size_info", volume.id, 5) == volume.size
            pve("volume_resize", volume.id, size, int(bool(guest.machine) and not guest.is_container))
            path = pve("map_volume", volume.id) if guest.is_container else None

            if guest.machine:
                guest.machine.call("block_resize", node_name=guest.machine.nodes[guest.disk], size=size)
            with self._frozen(guest):
                volume.size = size
            if path and not guest.machine:
                self._fill(pve, volume, path)
                pve("unmap_volume", volume.id)

    def _mirror(self, pve: Pve, guest: Guest, storage: str) -> None:
        machine, old = guest.machine, guest.volumes[DISK]
        assert machine
        new = self._allocate(pve, storage, guest.vmid, DISK, old.size)
        pve("activate_volumes", [new.id])

        old_node, new_node = machine.nodes[DISK], f"mirror{next(self._numbers)}"
        machine.call("blockdev-add", **block_node(pve, DISK, new, new_node))
        with machine.lock:
            # Requests to the old node by its name would bypass the job.
            machine.call("blockdev-mirror", job_id="move", device=old_node, target=new_node, sync="full")
            until(lambda: machine.call("query-block-jobs")[0]["ready"])
            machine.call("block-job-complete", device="move")
            until(lambda: not machine.call("query-block-jobs"))

            machine.call("blockdev-del", node_name=old_node)
            machine.nodes[DISK] = new_node
            guest.volumes[DISK] = Volume(new.id, old.size, old.blocks)

    def move_disk(self, guest: Guest, storage: str) -> None:
        old = guest.volumes[guest.disk]
        with self._worker(guest.host) as pve:
            pve("activate_volumes", [old.id])
            if guest.machine:
                self._mirror(pve, guest, storage)
            else:
                guest.volumes[guest.disk] = self._copy(pve, guest.disk, old, None, guest.vmid, storage)
                pve("deactivate_volumes", [guest.volumes[guest.disk].id])

            pve("deactivate_volumes", [old.id])
            pve("vdisk_free", old.id)

    def reassign(self, guest: Guest, vmid: int) -> None:
        """Gives all disks to a new guest, and destroys the old one."""
        heir = Guest(vmid, guest.host, guest.disks())
        for slot, volume in heir.volumes.items():
            with self._worker(guest.host) as pve:
                volume.id = pve("rename_volume", volume.id, vmid)
            del guest.volumes[slot]
        self.guests[vmid] = heir
        self.destroy(guest)

    def back_up(self, guest: Guest) -> None:
        with self._worker(guest.host) as pve:
            if guest.is_container and guest.machine:
                self._back_up_snapshot(pve, guest)
                return

            pve("activate_volumes", [volume.id for volume in guest.disks().values()])
            for volume in guest.disks().values():
                assert pve("volume_size_info", volume.id, 5) == volume.size
            if guest.machine:
                guest.machine.verify()
            else:
                self._start(pve, guest)
                self._stop(pve, guest)

    def _back_up_snapshot(self, pve: Pve, guest: Guest) -> None:
        with self._frozen(guest):
            saved = copy.deepcopy(guest.volumes[ROOT_FS])
            pve("volume_snapshot", saved.id, "vzdump")

        pve("activate_volumes", [saved.id], "vzdump")
        use(guest.host, pve("map_volume", saved.id, "vzdump"), *saved.reads())
        pve("volume_snapshot_delete", saved.id, "vzdump")

    def restore(self, guest: Guest, storage: str) -> None:
        """Restores a backup over the guest, so new volumes get the names of those that were just removed."""
        with self._worker(guest.host) as pve:
            for old in guest.all_ids():
                pve("vdisk_free", old)
            guest.snapshots.clear()

            for slot, saved in guest.volumes.items():
                volume = guest.volumes[slot] = self._allocate(pve, storage, guest.vmid, slot, saved.size)
                self._fill(pve, volume, pve.open(volume.id))
            pve("deactivate_volumes", guest.all_ids())

    def destroy(self, guest: Guest) -> None:
        with self._worker(guest.host) as pve:
            for volume in guest.all_ids():
                pve("vdisk_free", volume)
            assert not any(pve("vdisk_list", None, guest.vmid, None, "images").values())
        del self.guests[guest.vmid]
