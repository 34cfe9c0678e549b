"""The plug-in under Proxmox' own storage library, in taint mode as in its daemons."""

from __future__ import annotations

import os
import random
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest
from pve import CONFIG, STORAGES, Pve, intercepting

from rig import MIB, PROGRAM, ROOT, CommandError, Nodes, Rig, end, sh, until

BOTH = pytest.mark.parametrize("storage", ["dev", "nbd"])


def test_loads_without_warnings(pve: Pve) -> None:
    pve("add", "new", {"pool": "ssd", "drystone-timeout": 50000, "drystone-wait": 60})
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
    with pytest.raises(CommandError, match="already"):
        pve("volume_snapshot", volume, "s1")
    for _ in range(2):
        pve("volume_snapshot_delete", volume, "s1")
    assert list(pve("volume_snapshot_info", volume)) == ["s2"]


def test_volumes_of_a_guest_form_a_backup_group(rig: Rig, pve: Pve) -> None:
    def groups() -> dict[str, str]:
        return {name: image["labels"]["backup.group"] for name, image in rig.images().items()}

    older, moved, chosen = (pve.alloc("dev") for _ in range(3))
    assert list(groups().values()) == ["pve.100"] * 3

    rig.call("image", "label", "dev.vm-100-disk-0", "--remove=backup.group")
    rig.call("image", "label", "dev.vm-100-disk-2", "backup.group=shop")
    for volume in (older, pve("rename_volume", moved, 101), chosen):
        pve.open(volume)
    assert groups() == {"dev.vm-100-disk-0": "pve.100", "dev.vm-101-disk-0": "pve.101", "dev.vm-100-disk-2": "shop"}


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
            with there.task(migrated_from=here.host):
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
    rig.a.write(pve.open(volume), 1)
    rig.b.write(other.open(volume), 2)
    rig.a.verify(path := pve.open(volume), 2)
    rig.a.write(path, 4)
    other("vdisk_free", volume)
    rig.assert_empty()


def test_task_keeps_its_device(rig: Rig, pve: Pve) -> None:
    path = pve.open(base := pve("vdisk_create_base", pve.alloc("dev")))
    with pve.task():
        pve.open(base)
        pve("deactivate_volumes", [base])
    rig.a.verify(path, 0)

    pve("deactivate_volumes", [base])
    assert not rig.a.mapped()


def test_administrator_keeps_a_device(rig: Rig, pve: Pve) -> None:
    pve("volume_snapshot", volume := pve.alloc("dev"), "s")
    path = rig.a.drystone("map", "dev.vm-100-disk-0")["path"]
    pve.open(volume)
    pve("deactivate_volumes", [volume])
    pve("storage_info")
    with pytest.raises(CommandError, match=r"in use|open"):
        pve("volume_rollback_is_possible", volume, "s")
    rig.a.write(path, 1)


def test_devices_of_an_older_release(rig: Rig, pve: Pve, other: Pve) -> None:
    running, stopped, restarted = (pve.alloc("dev", vmid=vmid) for vmid in (100, 101, 102))
    with rig.a.mapping_as("old-release"):
        paths = [rig.a.drystone("map", volume.replace(":", "."))["path"] for volume in (running, stopped, restarted)]

    with rig.a.opened(paths[0]):
        pve.open(restarted)
        assert rig.a.device("dev.vm-102-disk-0")["on_demand"]
        pve("storage_info")
        rig.b.write(other.open(stopped), 1)

        assert pve.open(running) == paths[0]
        pve("volume_snapshot", running, "s")
        assert pve("volume_rollback_is_possible", running, "s")
        rig.a.write(paths[0], 1)

    pve("deactivate_volumes", [running])
    other("volume_snapshot_rollback", running, "s")


@BOTH
def test_second_machine_is_refused(pve: Pve, other: Pve, storage: str) -> None:
    with pve.start(volume := pve.alloc(storage)) as machine:
        machine.io("write -P 1 0 64k")
        with pytest.raises(CommandError, match=r"in use.* on a"):
            other.open(volume)
        machine.io("write -P 2 0 64k")
    with other.start(volume) as machine:
        machine.io("read -P 2 0 64k")


@BOTH
@pytest.mark.parametrize("death", [signal.SIGKILL, signal.SIGSTOP], ids=["crash", "hang"])
def test_dead_host(rig: Rig, pve: Pve, other: Pve, storage: str, death: signal.Signals) -> None:
    with other.start(volume := pve.alloc(storage), "-S") as lost:
        lost.io("write -P 1 0 64k")
        rig.b.service.send_signal(death)
        try:
            with pve.start(volume) as machine:
                machine.io("read -P 1 0 64k")
                machine.io("write 0 64k")
        finally:
            rig.b.cut_power()


@pytest.mark.parametrize("obstacle", ["other node", "snapshot", "stopped guest"])
def test_rollback_is_refused_in_time(rig: Rig, pve: Pve, other: Pve, obstacle: str) -> None:
    """Of the guests here, Proxmox knows only that 300 is stopped."""
    volume = pve.alloc("dev", vmid=300 if obstacle == "stopped guest" else 100)
    pve("volume_snapshot", volume, "s")
    node = other if obstacle == "other node" else pve
    path = node.open(volume, "s" if obstacle == "snapshot" else None)
    with (
        node.host.opened(path),
        pytest.raises(CommandError, match="open.* on b" if node is other else f"{path} is in use"),
    ):
        pve("volume_rollback_is_possible", volume, "s")

    assert pve("volume_rollback_is_possible", volume, "s")
    pve("volume_snapshot_rollback", volume, "s")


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


def test_resize_on_a_device_that_cannot_grow(rig: Rig, pve: Pve) -> None:
    with rig.a.mapping_as("fixed-size"):
        path = pve.open(volume := pve.alloc("dev"))
    with rig.a.opened(path):
        # Proxmox does not say of a container that it runs.
        for running in (1, 0):
            with pytest.raises(CommandError, match="shut the guest down"):
                pve("volume_resize", volume, 8 * MIB, running)
    assert pve("volume_size_info", volume) == 4 * MIB

    pve("volume_resize", volume, 8 * MIB, 0)
    rig.a.write(path, 1, "7M 64k")


@pytest.mark.guest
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


def test_own_cluster_and_key(rig: Rig, pve: Pve, other: Pve, tmp_path: Path) -> None:
    second = Nodes(PROGRAM, 7810)
    try:
        second.call("cluster", "secure", "--yes")
        administer = (f"--key-file={ROOT}/node-7810-1/data/secret", "--yes")
        second.call("key", "create", "pve", "--pool=ssd", f"--output={tmp_path}/pve", *administer)
        second.call("cluster", "secure", "--finish", *administer)
        key, stored = (tmp_path / "pve").read_text(), Path("/etc/pve/priv/drystone/far.key")
        options = {"pool": "ssd", "drystone-cluster": second.addresses}

        for why, more in (
            ("Permission check failed", {}),
            ("no pool named", {"pool": "tape", "keyring": key}),
            ("cannot be combined", {"drystone-nbd": 1, "keyring": key}),
        ):
            with pytest.raises(CommandError, match=why):
                pve("add", "far", {**options, **more})
            assert not stored.exists()
        with pytest.raises(CommandError, match="cannot be combined"):
            pve("update", "nbd", {"keyring": key})

        pve("add", "far", {**options, "keyring": key})
        CONFIG.write_text(f"{STORAGES}\ndrystone: far\n\tpool ssd\n\tdrystone-cluster {second.addresses}\n")
        assert stored.stat().st_mode & 0o777 == 0o600
        rig.a.write(pve.open(volume := pve.alloc("far")), 1)
        rig.b.verify(other.open(volume), 1)
        assert not rig.images()

        pve("update", "far", {}, ["keyring"])
        with pytest.raises(CommandError, match="Permission check failed"):
            pve("vdisk_free", volume)
        pve("update", "far", {"keyring": key})
        other("vdisk_free", volume)
        pve("remove", "far")
        assert not stored.exists()
    finally:
        for process in second.processes:
            end(process)


def test_a_call_reads_only_its_own_guest(rig: Rig, pve: Pve, tmp_path: Path) -> None:
    pve.alloc("dev", vmid=1000)
    with intercepting(f'/usr/bin/drystone "$@" >{tmp_path}/$$; code=$?; cat {tmp_path}/$$; exit $code'):
        pve.open(volume := pve.alloc("dev"))
        pve("volume_resize", volume, 8 * MIB, 0)
        for call in ("snapshot", "snapshot_rollback", "snapshot_delete"):
            pve(f"volume_{call}", volume, "s")
        clone = pve("rename_volume", pve("vdisk_clone", pve("vdisk_create_base", volume), 101), 102)
        assert [each["volid"] for each in pve("vdisk_list", "dev", 102)["dev"]] == [clone]
        pve("vdisk_free", clone)

    answers = "".join(file.read_text() for file in tmp_path.iterdir())
    assert "vm-100-" in answers
    assert "vm-1000-" not in answers
