"""The driver under Cinder's real services, through their HTTP API."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from drystone_driver import GIB
from rig import MIB, Rig
from services import DebianHost, Services

#: The kernel joins the zeroes next to data into the same writes, so a restore stores a few of them.
THIN_BYTES_MAX = 16 * MIB


@pytest.fixture(scope="module")
def running(session_rig: Rig) -> Iterator[Services]:
    with ExitStack() as stack:
        controller = DebianHost("controller", session_rig.addresses)
        stack.callback(controller.shut_down)
        compute = DebianHost("compute", session_rig.addresses)
        stack.callback(compute.shut_down)
        stack.callback(lambda: print(controller.logs()))
        yield Services(controller, compute, session_rig.addresses)


@pytest.fixture
def cinder(running: Services, rig: Rig) -> Iterator[Services]:
    yield running
    # Shown if the test has failed.
    print(running.controller.logs())
    running.compute.unmap_all()


@contextmanager
def attached(cinder: Services, volume: str) -> Iterator[str]:
    attachment, device = cinder.attach(volume)
    yield device
    cinder.detach(volume, attachment)


def size_of(cinder: Services, device: str) -> int:
    return int(cinder.compute.run("blockdev", "--getsize64", device))


def assert_empty(rig: Rig, cinder: Services) -> None:
    assert (cinder.controller.mapped(), cinder.compute.mapped()) == (set(), set())
    rig.assert_empty()


def test_life_cycle(rig: Rig, cinder: Services) -> None:
    volume = cinder.create("volume", size=1)
    with attached(cinder, volume) as device:
        assert device == f"/dev/drystone/ssd/volume-{volume}"
        cinder.compute.write(device, 1)
        snapshot = cinder.create("snapshot", volume_id=volume, force=True)
        cinder.compute.write(device, 2)
        clone = cinder.create("volume", size=1, source_volid=volume)
    from_snapshot = cinder.create("volume", size=1, snapshot_id=snapshot)

    cinder.act(volume, "revert", snapshot_id=snapshot)
    cinder.wait("snapshot", snapshot)
    cinder.act(volume, "os-extend", new_size=2)
    with attached(cinder, volume) as device:
        assert size_of(cinder, device) == 2 * GIB
        cinder.compute.verify(device, 1)

    # The clones outlive their sources.
    cinder.delete("snapshot", snapshot)
    cinder.delete("volume", volume)
    for each, byte in ((from_snapshot, 1), (clone, 2)):
        with attached(cinder, each) as device:
            cinder.compute.verify(device, byte)
        cinder.delete("volume", each)
    assert_empty(rig, cinder)


def test_extend_while_attached(rig: Rig, cinder: Services) -> None:
    volume = cinder.create("volume", size=1)
    with attached(cinder, volume) as device:
        cinder.compute.write(device, 1)
        cinder.act(volume, "os-extend", "in-use", new_size=2)
        assert cinder.show("volume", volume)["size"] == 2
        assert rig.images()[f"volume-{volume}"]["disk_bytes"] == 2 * GIB
        assert "virsh blockresize" in cinder.controller.path("/var/log/cinder-volume.log").read_text()
        cinder.compute.write(device, 2, "1M 64k")

    # The rig's loop devices do not grow as those of `drystone map` do.
    with attached(cinder, volume) as device:
        cinder.compute.verify(device, 1)
        cinder.compute.verify(device, 2, "1M 64k")
        cinder.compute.write(device, 3, "2047M 1M")
    cinder.delete("volume", volume)
    assert_empty(rig, cinder)


def test_volume_service_is_killed_and_restarted(rig: Rig, cinder: Services) -> None:
    volume = cinder.create("volume", size=1)
    with attached(cinder, volume) as device:
        cinder.controller.kill("cinder-volume")
        cinder.compute.write(device, 1)
        # The request waits on the message bus.
        other = cinder.call("POST", "volumes", {"volume": {"size": 1}})["volume"]["id"]
        cinder.start("volume")
        cinder.wait("volume", other)
        cinder.compute.verify(device, 1)

    for each in (volume, other):
        cinder.delete("volume", each)
    assert_empty(rig, cinder)


def test_backup_and_thin_restore(rig: Rig, cinder: Services) -> None:
    volume = cinder.create("volume", size=1)
    with attached(cinder, volume) as device:
        cinder.compute.write(device, 1, "0 1M")
    full = cinder.create("backup", volume_id=volume)

    with attached(cinder, volume) as device:
        cinder.compute.write(device, 2, "900M 1M")
        incremental = cinder.create("backup", volume_id=volume, incremental=True, force=True)
        cinder.wait("volume", volume, "in-use")
        cinder.compute.write(device, 3, "100M 32M")

    # One restore makes a new volume, and the other has to erase what was written since its backup.
    new = cinder.create("volume", size=1, backup_id=incremental)
    cinder.wait("backup", incremental)
    cinder.call("POST", f"backups/{full}/restore", {"restore": {"volume_id": volume}})
    cinder.wait("volume", volume)
    cinder.wait("backup", full)

    for each, byte_at_900m in ((new, 2), (volume, 0)):
        image = rig.call("image", "info", f"volume-{each}")
        print(f"a restored volume takes {image['space']['used_bytes']} bytes")
        assert image["space"]["used_bytes"] <= THIN_BYTES_MAX
        assert image["labels"] == {}
        with attached(cinder, each) as device:
            cinder.compute.verify(device, 1, "0 1M")
            cinder.compute.verify(device, 0, "100M 32M")
            cinder.compute.verify(device, byte_at_900m, "900M 1M")
        cinder.delete("volume", each)

    cinder.delete("backup", incremental)
    cinder.delete("backup", full)
    assert_empty(rig, cinder)
