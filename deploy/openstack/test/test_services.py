"""The driver under the real services of OpenStack, through their HTTP APIs."""

from __future__ import annotations

import random
import re
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from api import POLL_S, Server
from debian import ADDRESSES, DebianHost
from drystone_driver import GIB
from rig import MIB, Rig, sh, until
from services import VOLUME_SERVICES, Services

#: The kernel joins the zeroes next to data into the same writes, so a restore stores a few of them.
THIN_BYTES_MAX = 16 * MIB
SECTOR_BYTES = 512


@pytest.fixture(scope="module")
def running(session_rig: Rig) -> Iterator[Services]:
    with ExitStack() as stack:
        hosts = []
        for name in ADDRESSES:
            hosts.append(host := DebianHost(name, session_rig.addresses))
            stack.callback(host.shut_down)
        stack.callback(lambda: print(*(host.logs() for host in hosts)))
        yield Services(hosts[0], hosts[1:], session_rig.addresses)


@pytest.fixture
def cloud(running: Services, rig: Rig) -> Iterator[Services]:
    yield running
    for host in (running.controller, *running.computes):
        # Shown if the test has failed.
        print(host.logs())
        host.unmap_all()


@contextmanager
def attached(cloud: Services, volume: str) -> Iterator[str]:
    """The volume's device on the first compute host."""
    attachment, device = cloud.api.attach(volume, cloud.computes[0])
    yield device
    cloud.api.detach(volume, attachment)


def assert_empty(rig: Rig, cloud: Services) -> None:
    until(lambda: not any(host.mapped() for host in (cloud.controller, *cloud.computes)))
    rig.assert_empty()


def boot_sector() -> bytes:
    with TemporaryDirectory() as folder:
        sh("nasm", "-o", program := Path(folder, "journal"), Path(__file__).with_name("journal.asm"))
        return program.read_bytes()


def boot_volume(cloud: Services) -> str:
    volume = cloud.api.create("volume", size=1)
    with attached(cloud, volume) as device:
        cloud.computes[0].path("/tmp/journal").write_bytes(boot_sector())
        cloud.computes[0].run("dd", "if=/tmp/journal", f"of={device}", "conv=fsync")
    cloud.api.act(volume, "os-set_bootable", bootable=True)
    return volume


def assert_journal(rig: Rig, volume: str, last: int) -> None:
    """The cluster has all records up to `last`."""
    with TemporaryDirectory() as folder:
        rig.call("image", "export", f"volume-{volume}", file := Path(folder, "disk"))
        with file.open("rb") as disk:
            assert disk.read(SECTOR_BYTES) == boot_sector()
            for record in range(1, last + 1):
                assert disk.read(SECTOR_BYTES) == struct.pack("<H", record) * (SECTOR_BYTES // 2)


def remove(cloud: Services, server: Server, volume: str) -> None:
    server.delete()
    cloud.api.wait("volume", volume)
    cloud.api.delete("volume", volume)


def test_life_cycle(rig: Rig, cloud: Services) -> None:
    api = cloud.api
    host = cloud.computes[0]
    volume = api.create("volume", size=1)
    with attached(cloud, volume) as device:
        assert device == f"/dev/drystone/ssd/volume-{volume}"
        host.write(device, 1)
        snapshot = api.create("snapshot", volume_id=volume, force=True)
        host.write(device, 2)
        clone = api.create("volume", size=1, source_volid=volume)
    from_snapshot = api.create("volume", size=1, snapshot_id=snapshot)

    api.act(volume, "revert", snapshot_id=snapshot)
    api.wait("snapshot", snapshot)
    api.act(volume, "os-extend", new_size=2)
    with attached(cloud, volume) as device:
        assert int(host.run("blockdev", "--getsize64", device)) == 2 * GIB
        host.verify(device, 1)

    # The clones outlive their sources.
    api.delete("snapshot", snapshot)
    api.delete("volume", volume)
    for each, byte in ((from_snapshot, 1), (clone, 2)):
        with attached(cloud, each) as device:
            host.verify(device, byte)
        api.delete("volume", each)
    assert_empty(rig, cloud)


def test_instance_migrates_live(rig: Rig, cloud: Services) -> None:
    first, second = cloud.computes
    volume = boot_volume(cloud)
    server = Server(cloud.api, volume, first)
    last = server.await_writes()

    for source, destination in ((first, second), (second, first)):
        server.act("os-migrateLive", {"host": destination.name, "block_migration": "auto"})
        server.wait(destination)
        before, last = last, server.await_writes()
        assert last > before
        assert (source.mapped(), destination.mapped()) == (set(), {f"volume-{volume}"})

    server.delete()
    cloud.api.wait("volume", volume)
    assert_journal(rig, volume, last)
    cloud.api.delete("volume", volume)
    assert_empty(rig, cloud)


def test_instance_is_evacuated(rig: Rig, cloud: Services) -> None:
    api = cloud.api
    dead, survivor = cloud.computes
    volume = boot_volume(cloud)
    server = Server(api, volume, dead)
    acknowledged = server.await_writes()

    dead.cut_power()

    def service() -> Any:
        return api.nova("GET", f"os-services?host={dead.name}")["services"][0]

    try:
        api.nova("PUT", f"os-services/{service()['id']}", {"forced_down": True})
        server.act("evacuate", {"host": survivor.name})
        server.wait(survivor)
        last = server.await_writes()
        # The instance has booted again, and has found every record.
        assert server.records()[0] > acknowledged

        server.delete()
        api.wait("volume", volume)
        assert_journal(rig, volume, last)
        api.delete("volume", volume)
    finally:
        dead.boot()
        cloud.start_compute(dead)
        # Nova refuses this until the host has cleaned up after the evacuation.
        until(lambda: api.nova("PUT", f"os-services/{service()['id']}", {"forced_down": False}), POLL_S)
        # Until its first heartbeat, the host takes new instances for interrupted ones, and sets them to ERROR.
        changed_at = service()["updated_at"]
        until(lambda: service()["updated_at"] != changed_at, POLL_S)

    assert not list(dead.path("/etc/drystone/loop-map").iterdir())
    assert_empty(rig, cloud)


@pytest.mark.parametrize("same_host", [False, True])
def test_second_instance_cannot_take_the_disk(rig: Rig, cloud: Services, same_host: bool) -> None:
    """The volume's state is reset, so Cinder refuses nothing. On one host, QEMU's lock of the device does."""
    api = cloud.api
    first, second = cloud.computes
    volume = boot_volume(cloud)
    server = Server(api, volume, first)
    server.await_writes()

    reset = {"status": "available", "attach_status": "detached"}
    api.cinder("POST", f"volumes/{volume}/action", {"os-reset_status": reset})
    with pytest.raises(AssertionError, match="'code': 500"):
        Server(api, volume, first if same_host else second)
    if same_host:
        assert 'Failed to get "write" lock' in first.path("/var/log/nova-compute.log").read_text()
    else:
        log = cloud.controller.run("sh", "-c", "cat /var/log/cinder-volume*.log")
        assert re.search(rf"{volume}.*in use.* on {first.name}", log)
    assert not second.mapped()
    last = server.await_writes()

    for each in api.nova("GET", "servers")["servers"]:
        api.nova("DELETE", f"servers/{each['id']}")
    until(lambda: not api.nova("GET", "servers")["servers"], POLL_S)
    api.wait("volume", volume)
    assert_journal(rig, volume, last)
    api.delete("volume", volume)
    assert_empty(rig, cloud)


def test_running_instance_sees_an_extension(rig: Rig, cloud: Services) -> None:
    host = cloud.computes[0]
    volume = boot_volume(cloud)
    server = Server(cloud.api, volume, host)
    server.await_writes()

    cloud.api.act(volume, "os-extend", "in-use", new_size=2)
    assert host.run("virsh", "domblkinfo", server.id, "vda").split()[:2] == ["Capacity:", str(2 * GIB)]

    # Nova tries it too, and records that it cannot. That does the instance no harm.
    def has_nova_failed() -> bool:
        actions = cloud.api.nova("GET", f"servers/{server.id}/os-instance-actions")["instanceActions"]
        return any((each["action"], each["message"]) == ("extend_volume", "Error") for each in actions)

    until(has_nova_failed, POLL_S)
    server.wait(host)
    server.await_writes()
    remove(cloud, server, volume)
    assert_empty(rig, cloud)


def test_instances_share_a_volume(rig: Rig, cloud: Services) -> None:
    api = cloud.api
    first, second = cloud.computes
    shared = api.create("volume", size=1, volume_type="shared")
    device = f"/dev/drystone/ssd/volume-{shared}"
    hosts = (first, first, second)
    volumes = [boot_volume(cloud) for _ in hosts]
    servers = [Server(api, volume, host) for volume, host in zip(volumes, hosts)]

    def await_attachments(count: int) -> None:
        until(lambda: len(api.show("volume", shared)["attachments"]) == count, POLL_S)
        api.wait("volume", shared, "in-use" if count else "available")

    def io(index: int, command: str) -> None:
        """Through the instance's own QEMU, as its guest would."""
        monitor = ("virsh", "qemu-monitor-command", "--hmp", servers[index].id)
        assert not hosts[index].run(*monitor, f'qemu-io -d /machine/peripheral/ua-{shared}/virtio-backend "{command}"')

    for count, server in enumerate(servers, start=1):
        api.nova("POST", f"servers/{server.id}/os-volume_attachments", {"volumeAttachment": {"volumeId": shared}})
        await_attachments(count)
    for index in range(len(servers)):
        io(index, f"write -P {index + 1} {index}M 64k")
    for host in cloud.computes:
        for index in range(len(servers)):
            host.verify(device, index + 1, f"{index}M 64k")

    # The neighbour on the same host keeps the device.
    servers[0].delete()
    await_attachments(2)
    assert first.device(f"volume-{shared}")["owners"] == ["cinder"]
    io(1, "write -P 9 0 64k")
    second.verify(device, 9)

    servers[1].delete()
    await_attachments(1)
    assert not first.mapped()

    servers[2].delete()
    await_attachments(0)
    for volume in (*volumes, shared):
        api.wait("volume", volume)
        api.delete("volume", volume)
    assert_empty(rig, cloud)


def test_instance_boots_from_a_clone_of_an_image_in_glance(rig: Rig, cloud: Services) -> None:
    api = cloud.api
    disk = boot_sector().ljust(2 * THIN_BYTES_MAX, b"\0") + random.randbytes(MIB)
    image = api.upload(disk)
    (stored,) = rig.images()
    assert rig.call("image", "info", stored)["space"]["used_bytes"] <= THIN_BYTES_MAX

    with api.open("image", "GET", f"v2/images/{image}/file") as response:
        assert response.read() == disk

    # The volume services take turns.
    volumes = [api.create("volume", size=2, imageRef=image) for _ in VOLUME_SERVICES * 2]
    for volume in volumes:
        clone = rig.call("image", "info", f"volume-{volume}")
        assert (clone["parent"]["image"], clone["space"]["used_bytes"], clone["disk_bytes"]) == (stored, 0, 2 * GIB)
    assert rig.snapshots() == {f"{stored}@glance-{image}"}

    # The clones outlive the image.
    api.call("image", "DELETE", f"v2/images/{image}")
    until(lambda: stored not in rig.images())
    server = Server(api, volumes[0], cloud.computes[1])
    server.await_writes()
    remove(cloud, server, volumes[0])
    for volume in volumes[1:]:
        api.delete("volume", volume)
    assert_empty(rig, cloud)


def test_two_volume_services(rig: Rig, cloud: Services) -> None:
    api = cloud.api
    volume = api.create("volume", size=1, volume_type="shared")
    name = f"volume-{volume}"

    # Connections and disconnections of one volume meet in both services.
    def use(byte: int) -> None:
        host = cloud.computes[byte % 2]
        attachment = ""

        def reserve() -> bool:
            """Cinder refuses this while another attachment is being made."""
            nonlocal attachment
            attachment = api.cinder("POST", "attachments", {"attachment": {"volume_uuid": volume}})["attachment"]["id"]
            return True

        until(reserve)
        wish = {"attachment": {"connector": {"host": host.name}}}
        device = api.cinder("PUT", f"attachments/{attachment}", wish)["attachment"]["connection_info"]["device_path"]
        api.cinder("POST", f"attachments/{attachment}/action", {"os-complete": None})
        host.write(device, byte, f"{byte}M 64k")
        api.cinder("DELETE", f"attachments/{attachment}")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(use, range(1, 9)))
    assert not any(host.mapped() for host in cloud.computes)
    assert rig.images()[name]["labels"] == {}

    # Each service ends an attachment that it has not made.
    for stopped, other in (VOLUME_SERVICES, reversed(VOLUME_SERVICES)):
        cloud.controller.kill(f"cinder-{other}")
        with attached(cloud, volume) as device:
            cloud.controller.kill(f"cinder-{stopped}")
            for byte in range(1, 9):
                cloud.computes[0].verify(device, byte, f"{byte}M 64k")
            # The request waits on the message bus.
            cloud.start_cinder(other)
        assert not cloud.computes[0].mapped()
        cloud.start_cinder(stopped)

    api.delete("volume", volume)
    assert_empty(rig, cloud)


def test_managing_with_limits(rig: Rig, cloud: Services) -> None:
    api = cloud.api
    gold = api.cinder("POST", "types", {"volume_type": {"name": "gold"}})["volume_type"]["id"]
    specs = api.cinder("POST", "qos-specs", {"qos_specs": {"name": "gold", "total_iops_sec": "500"}})["qos_specs"]["id"]
    api.cinder("GET", f"qos-specs/{specs}/associate?vol_type_id={gold}")
    rig.call("image", "create", "old", "--pool=ssd", "--size=100M")
    rig.call("snap", "create", "old@monday")

    def listed(kind: str) -> list[tuple[str, bool]]:
        entries = api.cinder("GET", f"manageable_{kind}s?cluster=both@drystone")[f"manageable-{kind}s"]
        return [(each["reference"]["source-name"], each["safe_to_manage"]) for each in entries]

    assert (listed("volume"), listed("snapshot")) == ([("old", True)], [("monday", False)])
    wish = {"cluster": "both@drystone", "ref": {"source-name": "old"}, "volume_type": "gold"}
    volume = api.cinder("POST", "manageable_volumes", {"volume": wish})["volume"]["id"]
    api.wait("volume", volume)
    name = f"volume-{volume}"
    assert rig.images()[name]["limits"]["iops"] == 500

    wish = {"volume_id": volume, "ref": {"source-name": "monday"}}
    snapshot = api.cinder("POST", "manageable_snapshots", {"snapshot": wish})["snapshot"]["id"]
    api.wait("snapshot", snapshot)
    assert (listed("volume"), listed("snapshot")) == ([(name, False)], [(f"snapshot-{snapshot}", False)])

    api.act(volume, "os-retype", new_type="__DEFAULT__")
    assert "limits" not in rig.images()[name]

    for kind, identifier in (("snapshot", snapshot), ("volume", volume)):
        api.cinder("POST", f"{kind}s/{identifier}/action", {"os-unmanage": None})
        api.wait_until_gone(kind, identifier)
    assert (listed("volume"), rig.snapshots()) == ([(name, True)], {f"{name}@snapshot-{snapshot}"})


def test_backup_and_thin_restore(rig: Rig, cloud: Services) -> None:
    api = cloud.api
    host = cloud.computes[0]
    volume = api.create("volume", size=1)
    with attached(cloud, volume) as device:
        host.write(device, 1, "0 1M")
    full = api.create("backup", volume_id=volume)

    with attached(cloud, volume) as device:
        host.write(device, 2, "900M 1M")
        incremental = api.create("backup", volume_id=volume, incremental=True, force=True)
        api.wait("volume", volume, "in-use")
        host.write(device, 3, "100M 32M")

    # One restore makes a new volume, and the other has to erase what was written since its backup.
    new = api.create("volume", size=1, backup_id=incremental)
    api.wait("backup", incremental)
    api.cinder("POST", f"backups/{full}/restore", {"restore": {"volume_id": volume}})
    api.wait("volume", volume)
    api.wait("backup", full)

    for each, byte_at_900m in ((new, 2), (volume, 0)):
        image = rig.call("image", "info", f"volume-{each}")
        print(f"a restored volume takes {image['space']['used_bytes']} bytes")
        assert image["space"]["used_bytes"] <= THIN_BYTES_MAX
        assert image["labels"] == {}
        with attached(cloud, each) as device:
            host.verify(device, 1, "0 1M")
            host.verify(device, 0, "100M 32M")
            host.verify(device, byte_at_900m, "900M 1M")
        api.delete("volume", each)

    api.delete("backup", incremental)
    api.delete("backup", full)
    assert_empty(rig, cloud)
