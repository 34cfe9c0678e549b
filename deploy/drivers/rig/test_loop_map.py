"""The stand-in behaves as drivers expect of `drystone map`. In the guest, host `a` shows that the real one does too."""

from __future__ import annotations

from typing import Any

import pytest

from rig import MIB, CommandError, Host, Rig, end, spawn, until


@pytest.fixture
def disk(rig: Rig) -> str:
    rig.call("image", "create", "disk", "--pool=ssd", "--size=4M")
    return "disk"


def map_for(host: Host, image: str, *flags: str, owner: str = "one") -> Any:
    return host.drystone("map", "--on-demand", f"--owner={owner}", *flags, image)["path"]


@pytest.mark.guest
def test_idle_device_blocks_nothing(rig: Rig, disk: str) -> None:
    rig.a.write(path := map_for(rig.a, disk), 1)
    rig.call("snap", "create", f"{disk}@s")
    with rig.a.opened(path), pytest.raises(CommandError, match='"in_use"'):
        map_for(rig.b, disk)

    until(lambda: rig.a.device(disk)["idle"])
    rig.b.write(map_for(rig.b, disk), 2)
    rig.a.verify(path, 2)

    until(lambda: rig.a.device(disk)["idle"])
    rig.call("snap", "rollback", "--yes", f"{disk}@s")
    rig.a.verify(path, 1)

    until(lambda: rig.call("image", "rm", "--yes", disk))
    rig.assert_empty()


@pytest.mark.guest
def test_owners(rig: Rig, disk: str) -> None:
    process = spawn("sleep", "infinity")
    path = map_for(rig.a, disk, owner=f"pid:{process.pid}")
    assert map_for(rig.a, disk) == path
    rig.a.drystone("unmap", "--owner=one", disk)
    assert rig.a.device(disk)["owners"] == [f"pid:{process.pid}"]

    end(process)
    with rig.a.opened(path):
        rig.a.drystone("unmap", "--owner=one", disk)
    assert rig.a.device(disk)["owners"] == []

    rig.a.drystone("unmap", "--owner=one", disk)
    assert not rig.a.mapped()


@pytest.mark.guest
def test_open_device_grows_and_reconnects(rig: Rig, disk: str) -> None:
    with rig.a.opened(path := map_for(rig.a, disk)):
        rig.call("image", "resize", disk, "--size=8M")
        until(lambda: rig.a.device(disk)["size_bytes"] == 8 * MIB)
        rig.a.write(path, 1, "7M 64k")
        rig.a.restart_service()
        rig.a.verify(path, 1, "7M 64k")


@pytest.mark.guest
def test_shared(rig: Rig, disk: str) -> None:
    first, second = (map_for(host, disk, "--shared") for host in (rig.a, rig.b))
    with rig.a.opened(first), rig.b.opened(second):
        rig.a.write(first, 1)
        rig.b.write(second, 2)
        rig.a.verify(first, 2)


def test_persistent_device_returns_idle(rig: Rig, disk: str) -> None:
    rig.b.write(path := map_for(rig.b, disk, "--persist"), 1)
    rig.b.cut_power()
    rig.b.boot()
    assert [rig.b.device(disk)[field] for field in ("idle", "owners", "persist")] == [True, ["one"], True]
    rig.b.verify(path, 1)
