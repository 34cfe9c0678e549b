"""The flags of `drystone attach show` start in the installed QEMU, also on the devices that `drystone map` chooses."""

from __future__ import annotations

import os
import shlex

import pytest

from rig import MIB, CommandError, Host, Qemu, Rig, until

#: A name that needs quoting for a shell and for QEMU.
ODD_NAME = "it's 1,2"
DISK = "/machine/peripheral-anon/device[0]"
#: Has `qemu-io` use the disk as the guest does.
AS_GUEST = f"-d {DISK}/virtio-backend"


def flags(rig: Rig, image: str, *words: str) -> list[str]:
    """The machine stays paused: there is nothing to boot."""
    return ["-S", *shlex.split(rig.a.drystone("attach", "show", image, "--memory=32M", *words))]


def disk_property(qemu: Qemu, name: str) -> object:
    return qemu.call("qom-get", path=DISK, property=name)


def block_drivers(qemu: Qemu) -> list[str]:
    return [node["drv"] for node in qemu.call("query-named-block-nodes")]


def assert_threaded(qemu: Qemu) -> None:
    (thread,) = qemu.call("query-iothreads")
    assert disk_property(qemu, "iothread") == f"/objects/{thread['id']}"
    assert disk_property(qemu, "num-queues") == 8


@pytest.mark.parametrize("image", ["vm1", ODD_NAME])
def test_vhost_user(rig: Rig, image: str) -> None:
    rig.call("image", "create", image, "--pool=ssd", "--size=4M")

    def is_used() -> bool:
        return any(socket["used"] for socket in rig.a.drystone("attach", "socket", "ls") if socket["image"] == image)

    with rig.a.qemu(*flags(rig, image)) as qemu:
        assert disk_property(qemu, "type") == "vhost-user-blk-pci"
        assert [memory["share"] for memory in qemu.call("query-memdev")] == [True]
        assert is_used()
    assert not is_used()


def test_a_refused_machine_ends_and_is_explained(rig: Rig) -> None:
    rig.call("image", "create", "vm1", "--pool=ssd", "--size=4M")
    words = flags(rig, "vm1")

    def assert_ends(host: Host, *more: str) -> None:
        with pytest.raises(CommandError, match="vhost"):
            host.run("timeout", "20", "qemu-system-x86_64", "-nodefaults", "-display", "none", *words, *more)

    def notes(host: Host) -> str:
        return host.run("sh", "-c", f"drystone --cluster={rig.addresses} attach show vm1 2>&1")

    with rig.a.qemu(*words):
        assert "in use by" in notes(rig.b)
        assert_ends(rig.b)

        rig.a.drystone("attach", "admit", "vm1")
        assert_ends(rig.a, "-incoming", "defer")
        assert "cannot migrate within a host" in notes(rig.a)

    rig.call("image", "rm", "vm1")
    until(lambda: not rig.a.drystone("attach", "socket", "ls"))
    assert_ends(rig.a)


@pytest.mark.parametrize("image", ["vm1", ODD_NAME])
def test_nbd(rig: Rig, image: str) -> None:
    rig.call("image", "create", image, "--pool=ssd", "--size=4M")
    with rig.a.qemu(*flags(rig, image, "--no-vhost-user")) as qemu:
        assert_threaded(qemu)
        assert block_drivers(qemu) == ["nbd"]
        qemu.io("write -P 7 0 64k", AS_GUEST)
        rig.a.restart_service()
        qemu.io("read -P 7 0 64k", AS_GUEST)

    rig.call("snap", "create", snapshot := f"{image}@monday")
    with rig.a.qemu(*flags(rig, snapshot)) as qemu:
        qemu.io("read -P 7 0 64k", AS_GUEST)


@pytest.mark.kernel
def test_mapped_device(rig: Rig) -> None:
    rig.call("image", "create", "vm1", "--pool=ssd", "--size=4M")
    path = rig.a.drystone("map", "--on-demand", "vm1")["path"]
    assert "vhost-user-blk-pci" in " ".join(flags(rig, "vm1"))

    with rig.a.qemu(*flags(rig, "vm1", "--no-vhost-user")) as qemu:
        assert_threaded(qemu)
        assert block_drivers(qemu) == ["host_device"]
        qemu.io("write -P 7 0 64k", AS_GUEST)
    rig.a.verify(path, 7)

    rig.a.unmap_all()
    rig.a.drystone("map", "vm1")
    assert f"filename={path}" in " ".join(flags(rig, "vm1"))


@pytest.mark.kernel
def test_map_takes_ublk_only_where_it_can_do_all_that_nbd_can(rig: Rig) -> None:
    """The guest's kernel decides which half this tests: ublk devices grow in use from Linux 6.16 on."""
    has_good_ublk = tuple(map(int, os.uname().release.split(".")[:2])) >= (6, 16)
    rig.call("image", "create", "vm1", "--pool=ssd", "--size=4M")
    notes = rig.a.run("sh", "-c", "drystone attach show vm1 --no-vhost-user 2>&1")
    assert ("drystone map --on-demand" in notes) == has_good_ublk

    mapped = rig.a.drystone("map", "vm1")
    assert mapped["device"].startswith("/dev/ublkb" if has_good_ublk else "/dev/nbd")
    with rig.a.qemu(*flags(rig, "vm1")) as qemu:
        rig.call("image", "resize", "vm1", "--size=8M")
        until(lambda: rig.a.device("vm1")["size_bytes"] == 8 * MIB)
        qemu.io("write -P 7 0 64k", AS_GUEST)
    rig.a.unmap_all()

    with rig.a.qemu(*flags(rig, "vm1", "--no-vhost-user")) as qemu:
        qemu.io("write -P 7 0 64k", AS_GUEST)
        assert rig.a.drystone("map", "vm1")["device"].startswith("/dev/nbd"), "the attach service holds the image"
    rig.a.unmap_all()

    rig.a.restart_service("--shared")
    try:
        assert rig.a.drystone("map", "vm1")["device"].startswith("/dev/nbd")
        rig.a.verify(mapped["path"], 7)
    finally:
        rig.a.unmap_all()
        rig.a.restart_service()
