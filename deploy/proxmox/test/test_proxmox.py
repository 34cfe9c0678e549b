"""The plug-in under Proxmox' own storage library, in taint mode as in its daemons."""

from __future__ import annotations

import json
import os
import random
import subprocess
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any

import pytest

from rig import INSTALL, MIB, CommandError, Host, Qemu, Rig, end, lacking, sh, sources, until, uri

# Long timeouts, so that a busy machine fails no test.
STORAGES = """\
dir: local
\tpath /var/lib/vz
\tcontent images

drystone: dev
\tpool ssd
\tdrystone-timeout 50000

drystone: nbd
\tpool hdd
\tdrystone-nbd 1
\tdrystone-timeout 50000
"""
CONFIG = Path("/etc/pve/storage.cfg")
BOTH = pytest.mark.parametrize("storage", ["dev", "nbd"])


class Pve:
    def __init__(self, host: Host, source: Path) -> None:
        libraries = [f"-I{source}/{package}/src" for package in ("pve-storage", "pve-common")]
        words = [*host.enter, "perl", "-T", *libraries, str(Path(__file__).with_name("call.pl"))]
        self.host = host
        self.process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.has_blockdev = "sub qemu_blockdev_options" in (source / "pve-storage/src/PVE/Storage.pm").read_text()

    def __call__(self, *call: object, warns: str = "") -> Any:
        assert self.process.stdout
        print(json.dumps(call, default=str), file=self.process.stdin, flush=True)
        reply = json.loads(self.process.stdout.readline())
        warnings = "".join(reply["warnings"])
        if reply["error"]:
            raise CommandError(warnings + reply["error"])
        assert warns in warnings if warns else not warnings
        return reply["result"]

    def alloc(self, storage: str, kib: float = 4096, name: str | None = None, vmid: int = 100) -> str:
        return str(self("vdisk_alloc", storage, vmid, "raw", name, kib))

    def open(self, volume: str, snapshot: str | None = None) -> str:
        self("activate_volumes", [volume], snapshot)
        return str(self("path", volume, snapshot))

    def volumes(self, storage: str) -> list[str]:
        return [volume["volid"] for volume in self("vdisk_list", storage)[storage]]

    def start(self, volume: str, *flags: str) -> AbstractContextManager[Qemu]:
        disk = ["-drive", f"file={self.open(volume)},if=none,format=raw,cache=none,node-name=disk"]
        if self.has_blockdev:
            file = self("qemu_blockdev_options", volume, "10.0", {})
            node = {"driver": "raw", "node-name": "disk", "cache": {"direct": True}, "file": file}
            disk = ["-blockdev", json.dumps(node)]
        return self.host.qemu(*disk, "-device", "virtio-blk,drive=disk,share-rw=on", *flags)


@pytest.fixture(params=sources("PVE_SOURCES"))
def source(request: pytest.FixtureRequest) -> Path:
    if not request.param:
        lacking("PVE_SOURCES")
    return Path(request.param)


@pytest.fixture
def pve(source: Path, rig: Rig) -> Iterator[Pve]:
    sh(INSTALL, "proxmox")
    sh("mkdir", "-p", CONFIG.parent, "/var/lib/vz", "/run/lock")
    CONFIG.write_text(STORAGES)
    yield (node := Pve(rig.a, source))
    end(node.process)


@pytest.fixture
def other(source: Path, rig: Rig, pve: Pve) -> Iterator[Pve]:
    yield (node := Pve(rig.b, source))
    end(node.process)


def test_loads_without_warnings(pve: Pve) -> None:
    pve("add", "new", {"pool": "ssd", "drystone-timeout": 50000})
    with pytest.raises(CommandError, match="no pool named 'tape'"):
        pve("add", "new", {"pool": "tape", "drystone-timeout": 50000})
    assert pve("storage_info", None, 1)["dev"]["shared"] == 1


def test_efi_and_tpm(rig: Rig, pve: Pve) -> None:
    for kib in (128, 528, 4096, 1025.5):
        first, moved = pve.alloc("dev", kib), pve.alloc("nbd", kib)
        assert first.split(":")[1] == moved.split(":")[1]
        size = pve("volume_size_info", first)
        rig.a.write(path := pve.open(first), 7, last := f"{size - 512} 512")
        sh("qemu-img", "convert", "-n", "-fraw", "-Oraw", path, pve.open(moved))
        rig.a.verify(device := pve("map_volume", moved), 7, last)
        assert size == int(sh("blockdev", "--getsize64", device)) == kib * 1024


@pytest.mark.guest
def test_container(rig: Rig, pve: Pve, tmp_path: Path) -> None:
    volume = pve.alloc("nbd", 8192, vmid=200)
    assert [each["content"] for each in pve("volume_list", "nbd")] == ["rootdir"]
    pve.open(volume)
    sh("mkfs.ext4", device := pve("map_volume", volume))
    sh("mount", device, tmp_path)
    try:
        (tmp_path / "file").write_text("before")
        assert pve("volume_snapshot_needs_fsfreeze", volume)
        sh("fsfreeze", "--freeze", tmp_path)
        try:
            pve("volume_snapshot", volume, "vzdump")
        finally:
            sh("fsfreeze", "--unfreeze", tmp_path)
        pve.open(volume)
        (tmp_path / "file").write_text("after")
        with pytest.raises(CommandError, match=r"in use|mounted"):
            pve("vdisk_free", volume)
    finally:
        sh("umount", tmp_path)
    sh("mount", "-o", "ro,noload", pve("map_volume", volume, "vzdump"), tmp_path)
    saved = (tmp_path / "file").read_text()
    sh("umount", tmp_path)
    assert saved == "before"
    pve("vdisk_free", volume)
    rig.assert_empty()


@BOTH
def test_snapshots(rig: Rig, pve: Pve, storage: str) -> None:
    volume = pve.alloc(storage)
    with pve.start(volume) as machine:
        for byte in (1, 2):
            machine.io(f"write -P {byte} 0 64k")
            pve("volume_snapshot", volume, f"s{byte}")
        with pytest.raises(CommandError, match=r"in use|open"):
            pve("volume_snapshot_rollback", volume, "s1")
    for byte in (1, 2):
        pve("volume_snapshot_rollback", volume, f"s{byte}")
        rig.a.verify(pve.open(volume), byte)
    rig.a.verify(pve.open(volume, "s1"), 1)
    rig.a.verify(pve.open(pve("vdisk_clone", volume, 101, "s1")), 1)
    for _ in range(2):
        pve("volume_snapshot_delete", volume, "s1")
    assert list(pve("volume_snapshot_info", volume)) == ["s2"]


def test_templates(rig: Rig, pve: Pve, other: Pve) -> None:
    rig.a.write(pve.open(volume := pve.alloc("dev")), 1)
    assert pve("volume_has_feature", "template", volume)
    assert not pve("volume_has_feature", "clone", volume)
    base = pve("vdisk_create_base", volume)
    assert pve("volume_has_feature", "clone", base)
    clone = pve("rename_volume", pve("vdisk_clone", base, 101), 102)
    rig.b.verify(path := other.open(clone), 1)
    rig.b.write(path, 2)
    for node in (pve, other):
        node.host.verify(node.open(base), 1)
    other("deactivate_volumes", [base])
    rig.call("image", "flatten", "--wait", "dev.vm-102-disk-0")
    assert pve.volumes("dev") == [base, clone] == ["dev:base-100-disk-0", "dev:base-100-disk-0/vm-102-disk-0"]
    with pytest.raises(CommandError, match="linked clones"):
        pve("vdisk_free", base)
    other("vdisk_free", clone)
    pve("vdisk_free", base)
    rig.assert_empty()


@BOTH
def test_live_migration(pve: Pve, other: Pve, storage: str, tmp_path: Path) -> None:
    volume, (here, there) = pve.alloc(storage), (pve, other)
    with ExitStack() as machines:
        source = machines.enter_context(here.start(volume))
        for turn in range(1, 4):
            address = f"unix:{tmp_path}/{turn}"
            target = machines.enter_context(there.start(volume, "-incoming", address))
            source.io(f"write -P {turn} 0 64k")
            source.call("migrate", uri=address)
            until(target.is_running)
            target.io(f"read -P {turn} 0 64k")
            target.io("write 64k 64k")
            end(source.process)
            here("deactivate_volumes", [volume])
            source, here, there = target, there, here


@pytest.mark.guest
def test_left_over_device(rig: Rig, pve: Pve, other: Pve) -> None:
    volume = pve.alloc("dev")
    rig.a.write(path := pve.open(volume), 1)
    rig.b.write(other.open(volume), 2)
    with pytest.raises(CommandError):
        rig.a.write(path, 3)
    other("deactivate_volumes", [volume])
    rig.a.verify(pve.open(volume), 2)
    rig.a.write(path, 4)


def test_dead_host(rig: Rig, pve: Pve, other: Pve) -> None:
    rig.b.write(other.open(volume := pve.alloc("dev")), 1)
    rig.b.cut_power()
    with pve.start(volume) as machine:
        machine.io("read -P 1 0 64k")
        machine.io("write 0 64k")


def test_nbd_reconnects(rig: Rig, other: Pve) -> None:
    if not other.has_blockdev:
        pytest.skip("Proxmox VE 8 cannot pass reconnect-delay")
    with other.start(other.alloc("nbd")) as machine:
        machine.io("write -P 1 0 64k")
        rig.b.cut_power()
        rig.b.boot()
        machine.io("read -P 1 0 64k")


@BOTH
def test_move_running_disk(rig: Rig, pve: Pve, storage: str, tmp_path: Path) -> None:
    (file := tmp_path / "disk").write_bytes(random.randbytes(size := MIB + 1536))
    path = pve.open(pve.alloc(storage, size / 1024))
    with rig.a.qemu("-drive", f"file={file},format=raw,if=virtio,id=disk") as machine:
        machine.call("drive-mirror", device="disk", target=path, sync="full", mode="existing", format="raw")
        machine.io(f"write {size - 512} 512")
        until(lambda: machine.call("query-block-jobs")[0]["ready"])
        machine.call("block-job-complete", device="disk")
        until(lambda: not machine.call("query-block-jobs"))
    assert sh("qemu-img", "compare", "-fraw", "-Fraw", file, path) == "Images are identical."


def test_resize(pve: Pve) -> None:
    pve("volume_resize", volume := pve.alloc("nbd"), 8 * MIB, 0)
    for size, running, why in ((16 * MIB, 1, "shut it down"), (MIB, 0, "cuts data off")):
        with pytest.raises(CommandError, match=why):
            pve("volume_resize", volume, size, running)
    assert pve("volume_size_info", volume) == 8 * MIB


@pytest.mark.kernel
def test_resize_running(pve: Pve) -> None:
    with pve.start(volume := pve.alloc("dev"), "-S") as machine:
        pve("volume_resize", volume, 8 * MIB, 1)
        machine.call("block_resize", node_name="disk", size=8 * MIB)
        machine.io("write 7M 64k")


def test_backup_and_restore(rig: Rig, pve: Pve, tmp_path: Path) -> None:
    """Ten times under one number, by turns as vzdump does it and by `pvesm export`."""
    volume, file = pve.alloc("nbd", 528), tmp_path / "backup"
    for turn in range(1, 11):
        with pve.start(volume) as machine:
            machine.io(f"write -P {turn} 0 528k")
            pve("volume_snapshot", volume, "daily")
            machine.call("drive-backup", job_id="j", device="disk", target=str(file), sync="full", format="raw")
            until(lambda: not machine.call("query-block-jobs"))
        if turn % 2:
            pve("vdisk_free", volume)
            assert pve.alloc("nbd", 528) == volume
            sh("qemu-img", "convert", "-n", "--target-is-zero", "-fraw", "-Oraw", file, pve.open(volume))
        else:
            pve("volume_export", file, volume, "raw+size", None, None, 0)
            pve("vdisk_free", volume)
            assert pve("volume_import", file, volume, "raw+size", None, None, 0, 0) == volume
        rig.a.verify(pve.open(volume), turn, "0 528k")
        assert pve("volume_size_info", volume) == 528 * 1024
    pve("vdisk_free", volume)
    rig.assert_empty()


def test_streams(rig: Rig, pve: Pve, tmp_path: Path) -> None:
    rig.a.write(pve.open(local := pve.alloc("local", 64)), 5)
    pve("volume_export", file := tmp_path / "stream", local, "raw+size", None, None, 0)
    call = ("volume_import", file, "nbd:base-100-disk-0", "raw+size", None, None, 0)
    made = [pve(*call, 1), pve(*call, 1)]
    rig.a.verify(pve.open(made[1]), 5)
    with pytest.raises(CommandError, match="already exists"):
        pve(*call, 0)
    os.truncate(file, 5000)
    with pytest.raises(CommandError, match="expected"):
        pve(*call, 1)
    assert pve.volumes("nbd") == made == ["nbd:base-100-disk-0", "nbd:base-100-disk-1"]


def test_bad_input(rig: Rig, pve: Pve) -> None:
    names = ["vm-100-cloudinit", "vm-100-fleece-0", "vm-100-state-suspend-2026-01-01"]
    volumes, gone = [pve.alloc("dev", name=name) for name in names], "dev:vm-100-disk-9"
    refusals: list[tuple[str, tuple[object, ...]]] = [
        ("already exists", ("vdisk_alloc", "dev", 100, "raw", names[0], 4)),
        ("not qcow2", ("vdisk_alloc", "dev", 100, "qcow2", None, 4)),
        ("named vm-100", ("vdisk_alloc", "dev", 100, "raw", "vm-101-disk-0", 4)),
        ("not a volume's name", ("vdisk_alloc", "dev", 100, "raw", "vm-100-a@b", 4)),
        ("size|byte", ("vdisk_alloc", "dev", 100, "raw", None, 0)),
        ("no such volume", ("activate_volumes", [gone])),
        ("no such volume", ("volume_size_info", gone)),
        ("no snapshot", ("volume_snapshot_rollback", volumes[0], "never")),
        ("not a snapshot's name", ("volume_snapshot", volumes[0], "a/b")),
        ("needs a template", ("vdisk_clone", volumes[0], 101)),
    ]
    for why, call in refusals:
        with pytest.raises(CommandError, match=why):
            pve(*call)
    # Another Proxmox cluster's, with the same storage ID in another pool.
    rig.call("image", "create", "dev.vm-100-disk-9", "--pool=hdd", "--size=1M")
    assert pve.volumes("dev") == volumes
    for volume in [gone, *volumes, *volumes]:
        pve("deactivate_volumes", [volume])
        pve("vdisk_free", volume)
    assert list(rig.images()) == ["dev.vm-100-disk-9"]


@pytest.mark.parametrize("nodes", [2, 3])
def test_cluster_away(rig: Rig, pve: Pve, nodes: int) -> None:
    volume = pve.alloc("dev")
    status, listed = pve("storage_info")["dev"], pve("vdisk_list", "dev")
    CONFIG.write_text(STORAGES.replace("\tdrystone-timeout 50000\n", ""))
    silent = "did not answer in 1.5 s"
    with rig.hung(nodes):
        for call in (("vdisk_alloc", "dev", 100, "raw", None, 4), ("vdisk_free", volume), ("map_volume", volume)):
            with pytest.raises(CommandError, match=silent):
                pve(*call)
        assert pve("storage_info", warns=silent)["dev"] == status
        assert pve("vdisk_list", "dev", warns=silent) == listed
        with pve.start(pve.alloc("local")) as machine:
            machine.io("write 0 4k")
        os.utime("/run/drystone-proxmox/dev.pool", (0, 0))
        os.remove("/run/drystone-proxmox/nbd.pool")
        assert [name for name, info in pve("storage_info", warns=silent).items() if info["active"]] == ["local"]
    assert len(rig.images()) == 1


def cut_off(rig: Rig, pve: Pve, step: str, *call: object, applied: bool = True) -> None:
    """Makes a call in which all nodes fall silent at one command: before it, or so that only its answer is lost."""
    shim, mark = Path("/usr/sbin/drystone"), Path("/run/silent")
    first = '/usr/bin/drystone "$@" >/dev/null' if applied else ":"
    stop = f"kill -STOP {' '.join(str(node.pid) for node in rig.processes)}; touch {mark}"
    script = f'#!/bin/sh\ncase "$*" in *"{step}"*) {first}; {stop} ;; esac\nexec /usr/bin/drystone "$@"\n'
    sh("install", "/dev/stdin", shim, stdin=script)
    CONFIG.write_text(STORAGES.replace("\tdrystone-timeout 50000\n", ""))
    try:
        with pytest.raises(CommandError, match=r"did not answer in 1\.5 s"):
            pve(*call)
        print(f"{call[0]} ended {time.time() - mark.stat().st_mtime:.2f} s into the silence")
    finally:
        sh("rm", "-f", shim, mark)
        CONFIG.write_text(STORAGES)
        rig.resume()


@pytest.mark.parametrize("applied", [False, True])
def test_silence_during_a_change(rig: Rig, pve: Pve, applied: bool) -> None:
    def repeated(step: str, *call: object) -> Any:
        cut_off(rig, pve, step, *call, applied=applied)
        return pve(*call)

    volume = repeated("image create", "vdisk_alloc", "nbd", 100, "raw", None, 64)
    repeated("attach admit", "activate_volumes", [volume])
    rig.a.write(pve.open(volume), 1)
    repeated("image resize", "volume_resize", volume, MIB, 0)
    for step, suffix in (("create", ""), ("rollback", "_rollback"), ("rm", "_delete")):
        repeated(f"snap {step}", f"volume_snapshot{suffix}", volume, "s")
    base = repeated("image rename", "vdisk_create_base", volume)
    clone = repeated("image rename", "rename_volume", repeated("image clone", "vdisk_clone", base, 101), 102)
    assert pve.volumes("nbd") == [base, clone] == ["nbd:base-100-disk-0", "nbd:base-100-disk-0/vm-102-disk-0"]
    rig.a.verify(pve.open(clone), 1)
    repeated("image rm", "vdisk_free", clone)
    pve("vdisk_free", base)
    rig.assert_empty()


def test_orphan_with_data_is_kept(rig: Rig, pve: Pve) -> None:
    cut_off(rig, pve, "image create", "vdisk_alloc", "nbd", 100, "raw", None, 64)
    rig.a.write(orphan := uri("nbd.vm-100-disk-0"), 1)
    assert pve.alloc("nbd") == "nbd:vm-100-disk-1"
    rig.a.verify(orphan, 1)


def test_degraded_and_full(rig: Rig, pve: Pve) -> None:
    def free() -> int:
        info = pve("storage_info")["dev"]
        assert info["active"]
        assert all(type(info[key]) is int and 0 <= info[key] <= 512 * MIB for key in ("total", "used", "avail"))
        return int(info["avail"])

    assert free() > 256 * MIB
    with rig.hung(1):
        rig.a.write(pve.open(volume := pve.alloc("nbd")), 1)
        assert free() > 0
        pve("vdisk_free", pve.alloc("nbd"))
    with rig.full():
        assert free() < MIB
        pve("vdisk_free", volume)
    rig.assert_empty()


def test_key_refused(rig: Rig, pve: Pve) -> None:
    volume = pve.alloc("dev")
    with rig.refusing():
        for call in (("vdisk_list", "dev"), ("vdisk_free", volume)):
            with pytest.raises(CommandError, match=r"Permission check failed \(drystone: refused /its own\.key\)"):
                pve(*call)
    assert pve.volumes("dev") == [volume]
