"""The driver under Cinder's volume manager, with os-brick's connector."""

from __future__ import annotations

import json
import random
import re
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone
from pathlib import Path
from typing import IO, Any

import pytest

from cloud import Cloud
from drystone_driver import FLATTEN_DEPTH, GIB, OUTAGE_SETTING, Cluster
from rig import INSTALL, MIB, ROOT, CommandError, Rig, sh, until, uri

COMPLIANCE = """
import site, sys
site.addsitedir(sys.argv.pop())
import cinder.tests.unit, drystone_cinder, unittest
from cinder.tests.compliance import test_volume_drivers as tests
assert drystone_cinder.DrystoneDriver in [each.cls for each in tests.VOLUME_DRIVERS]
unittest.main(tests)
"""


@pytest.fixture(scope="session")
def cloud(session_rig: Rig) -> Cloud:
    return Cloud(ROOT / "cinder")


def limits_of(rig: Rig, volume: Any) -> tuple[int, int, int]:
    """Operations and bytes per second, and the seconds of a burst."""
    limits = rig.images()[volume.name].get("limits", {})
    return limits.get("iops", 0), limits.get("bytes_per_second", 0), limits.get("burst_s") or 1


@pytest.mark.usefixtures("rig")
def test_compliance(tmp_path: Path) -> None:
    """What `tox -e compliance` runs, on the driver as it is installed."""
    sh(sys.executable, "-m", "venv", "--without-pip", tmp_path)
    sh(INSTALL, "cinder", tmp_path / "bin/python")
    sh(sys.executable, "-c", COMPLIANCE, next(tmp_path.glob("lib/*/site-packages")))


@pytest.mark.guest
def test_life_cycle(rig: Rig, cloud: Cloud) -> None:
    # After a migration between back ends a volume's name is not made of its ID.
    volume = cloud.volume(_name_id=(name_id := str(uuid.uuid4())))
    cloud.driver.extend_volume(volume, 2)
    attachment, path = cloud.attach(volume, rig.a)
    assert path == f"/dev/drystone/ssd/volume-{name_id}"
    assert int(sh("blockdev", "--getsize64", path)) == 2 * GIB
    rig.a.write(path, 1)
    with rig.a.opened(path), pytest.raises(cloud.errors.VolumeIsBusy):
        cloud.driver.delete_volume(volume)
    cloud.detach(volume, attachment)
    cloud.manager.delete_volume(cloud.context, volume)
    rig.assert_empty()


def test_volumes_of_an_instance_form_a_backup_group(rig: Rig, cloud: Cloud) -> None:
    instance = str(uuid.uuid4())
    volumes = [cloud.volume() for _ in range(3)]
    rig.call("image", "label", volumes[2].name, "backup.group=shop")

    def groups() -> list[str | None]:
        return [rig.images()[volume.name]["labels"].get("backup.group") for volume in volumes]

    attachments = [cloud.attach(volume, rig.a, instance)[0] for volume in volumes]
    assert groups() == [f"cinder.{instance}", f"cinder.{instance}", "shop"]
    for volume, attachment in zip(volumes, attachments):
        cloud.detach(volume, attachment)
    assert groups() == [None, None, "shop"]


def test_snapshots_and_clones(rig: Rig, cloud: Cloud) -> None:
    volume = cloud.volume()
    attachment, path = cloud.attach(volume, rig.a)
    rig.a.write(path, 1)
    snapshot = cloud.snapshot(volume)
    rig.a.write(path, 2)
    for byte, clone in enumerate([cloud.volume(2, snapshot_id=snapshot.id), cloud.volume(2, source_volid=volume.id)]):
        rig.b.verify(uri(clone.name), byte + 1)
        rig.b.verify(uri(clone.name), 0, "2047M 1M")
    cloud.detach(volume, attachment)
    cloud.driver.revert_to_snapshot(cloud.context, volume, snapshot)
    rig.a.verify(uri(volume.name), 1)
    assert rig.snapshots() == {f"{volume.name}@{snapshot.name}"}


@pytest.mark.parametrize("seed", [1, 2])
def test_removal_in_any_order(rig: Rig, cloud: Cloud, seed: int) -> None:
    rng = random.Random(seed)
    # Each volume writes a block of its own, and inherits those of its ancestors.
    volumes: list[tuple[Any, list[int]]] = [(cloud.volume(), [])]
    snapshots: list[tuple[Any, list[int]]] = []
    for block in range(1, 8):
        source, blocks = rng.choice(volumes)
        snapshots.append((snapshot := cloud.snapshot(source), []))
        volume = cloud.volume(1, **rng.choice([{"snapshot_id": snapshot.id}, {"source_volid": source.id}]))
        rig.a.write(uri(volume.name), block, f"{4 * block}k 4k")
        volumes.append((volume, [*blocks, block]))
    for thing, blocks in rng.sample(volumes + snapshots, len(volumes + snapshots)):
        for block in blocks:
            rig.a.verify(uri(thing.name), block, f"{4 * block}k 4k")
        getattr(cloud.driver, f"delete_{thing.obj_name().lower()}")(thing)
    rig.assert_empty()


def test_long_chain_is_flattened(rig: Rig, cloud: Cloud) -> None:
    volume = cloud.volume()
    rig.a.write(uri(volume.name), 1)
    for _ in range(FLATTEN_DEPTH):
        volume = cloud.volume(source_volid=volume.id)
    until(lambda: rig.images()[volume.name]["ancestors"] == 0)
    rig.a.verify(uri(volume.name), 1)


class Glance:
    temp_images = None

    def __init__(self, file: Path) -> None:
        self.file, self.downloads = file, 0

    def show(self, *_: object) -> dict[str, object]:
        about = {"id": "image", "disk_format": "qcow2", "container_format": "bare", "size": self.file.stat().st_size}
        return {**about, "updated_at": datetime(2026, 1, 1, tzinfo=timezone.utc), "properties": {}}

    def get_location(self, *_: object) -> tuple[None, None]:
        return None, None

    def download(self, _context: object, _image: str, data: IO[bytes]) -> None:
        self.downloads += 1
        data.write(self.file.read_bytes())

    def update(self, _context: object, _image: str, _meta: object, data: IO[bytes], **_: object) -> None:
        self.file.write_bytes(data.read())


def test_glance(rig: Rig, cloud: Cloud, tmp_path: Path) -> None:
    (raw := tmp_path / "raw").write_bytes(random.randbytes(MIB))
    glance, volume = Glance(tmp_path / "image"), cloud.volume()
    sh("qemu-img", "convert", "-Oqcow2", raw, glance.file)
    cloud.driver.copy_image_to_volume(cloud.context, volume, glance, "image")
    assert not rig.a.mapped()
    _, path = cloud.attach(volume, rig.b)
    for disk in (path, raw):
        rig.b.write(disk, 1)
    cloud.driver.copy_volume_to_image(cloud.context, volume, glance, glance.show())
    assert sh("qemu-img", "compare", raw, glance.file).endswith("Images are identical.")
    assert not rig.snapshots()


def test_image_is_converted_once(rig: Rig, cloud: Cloud, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    glance = Glance(tmp_path / "image")
    sh("qemu-img", "create", "-fqcow2", glance.file, "1M")
    sh("qemu-io", "-c", "write -P 5 0 64k", glance.file)
    monkeypatch.setattr("cinder.image.glance.get_remote_image_service", lambda *_: (glance, "image"))
    for _ in range(3):
        wish = cloud.objects.RequestSpec(image_id=str(uuid.UUID(int=1)))
        cloud.manager.create_volume(cloud.context, volume := cloud.record(), wish, allow_reschedule=False)
        rig.b.verify(cloud.attach(volume, rig.b)[1], 5)
    assert (glance.downloads, rig.call("image", "info", volume.name)["space"]["used_bytes"]) == (1, 0)


def test_image_in_cinder_store_is_cloned(rig: Rig, cloud: Cloud) -> None:
    """Also from another back end's pool, but not from a volume that the image's owner does not own."""
    stored = cloud.record(project_id="glance", metadata={"image_owner": "anna"})
    rig.call("image", "create", stored.name, "--pool=hdd", "--size=1G")
    rig.a.write(uri(stored.name), 1)
    image = {"id": "debian", "owner": "anna", "disk_format": "raw", "container_format": "bare"}

    def clone(url: str = f"cinder://store/{stored.id}", **changes: str) -> Any:
        location = (None, [{"url": "file:///debian"}, {"url": url}])
        _, is_cloned = cloud.driver.clone_image(cloud.context, new := cloud.record(), location, image | changes, None)
        return new if is_cloned else None

    elsewhere = cloud.record(project_id="anna")
    assert [clone(owner="bob"), clone(disk_format="qcow2"), clone(f"cinder://{elsewhere.id}")] == [None] * 3
    assert (list(rig.images()), rig.snapshots()) == ([stored.name], set())

    for volume in (clone(), clone(f"cinder://{stored.id}")):
        rig.b.verify(uri(volume.name), 1)
        assert rig.images()[volume.name]["pool_name"] == "ssd"
    assert rig.snapshots() == {f"{stored.name}@glance-debian"}


def test_busy_volume_names_its_user(rig: Rig, cloud: Cloud, caplog: pytest.LogCaptureFixture) -> None:
    """Attached, migrated, and on a host that has crashed."""
    volume, old = cloud.volume(), None
    for host in (rig.b, rig.c):
        new, path = cloud.attach(volume, host)
        host.write(path, 1)
        if old:
            cloud.detach(volume, old)
        old = new
        with host.opened(path), pytest.raises(cloud.errors.VolumeIsBusy):
            cloud.driver.delete_volume(volume)
        named = re.findall(r"process (\d+) on (\w), [\d.]+\), for \d+", caplog.messages[-1])
        assert named == [(str(host.service.pid), host.name)]
    rig.c.cut_power()
    cloud.driver.delete_volume(volume)
    rig.assert_empty()


@pytest.mark.guest
def test_live_migration(rig: Rig, cloud: Cloud) -> None:
    volume, here = cloud.volume(), rig.a
    old, path = cloud.attach(volume, here)
    # A migration that fails, two that succeed, and a resize in place.
    with here.opened(path):
        cloud.detach(volume, cloud.attach(volume, rig.b)[0])
    for turn, there in enumerate([rig.b, rig.a, rig.a], start=1):
        with here.opened(path):
            new, _ = cloud.attach(volume, there)
            here.write(path, turn)
        cloud.detach(volume, old)
        there.verify(path, turn)
        there.write(path, 99)
        assert [host for host in rig.hosts if host.mapped()] == [there]
        old, here = new, there
    cloud.attach(volume, rig.b)
    cloud.driver.terminate_connection(volume, None, force=True)
    assert not any(host.mapped() for host in rig.hosts)


def test_power_cut(rig: Rig, cloud: Cloud) -> None:
    """Both hypervisors die. One comes back by itself, the other is evacuated first."""
    stays, moves = cloud.volume(), cloud.volume()
    (_, first), (attachment, second) = cloud.attach(stays, rig.b), cloud.attach(moves, rig.c)
    for host, path in ((rig.b, first), (rig.c, second)):
        host.write(path, 1)
        host.cut_power()
    rig.b.boot()
    cloud.detach(moves, attachment)
    attachment, _ = cloud.attach(moves, rig.b)
    for path in (first, second):
        rig.b.verify(path, 1)
        rig.b.write(path, 2)
    cloud.detach(moves, attachment)
    rig.c.boot()
    assert rig.c.mapped()
    cloud.driver.get_volume_stats(refresh=True)
    assert (rig.b.mapped(), rig.c.mapped(), rig.images()[moves.name]["labels"]) == ({stays.name}, set(), {})


def test_volume_is_deleted_while_its_old_host_is_down(rig: Rig, cloud: Cloud) -> None:
    attachment, _ = cloud.attach(volume := cloud.volume(), rig.b)
    rig.b.cut_power()
    cloud.detach(volume, attachment)
    cloud.manager.delete_volume(cloud.context, volume)

    rig.b.boot()
    rig.assert_empty()
    assert not list(rig.b.path("/etc/drystone/loop-map").iterdir())


def test_second_instance_does_not_take_a_live_disk(rig: Rig, cloud: Cloud) -> None:
    """Neither beside the first one's attachment, nor after that was ended by force."""
    attachment, path = cloud.attach(volume := cloud.volume(), rig.b)

    def assert_refused() -> None:
        with pytest.raises(cloud.errors.VolumeBackendAPIException, match=r"\bb\b"):
            cloud.attach(volume, rig.c, instance=str(uuid.uuid4()))
        rig.b.write(path, 1)

    with rig.b.opened(path):
        assert_refused()
        cloud.detach(volume, attachment)
        assert_refused()

    cloud.driver.get_volume_stats(refresh=True)
    assert (rig.b.mapped(), rig.c.mapped(), rig.images()[volume.name]["labels"]) == (set(), set(), {})


def test_evacuation_fences_a_host_that_only_seems_dead(rig: Rig, cloud: Cloud) -> None:
    attachment, path = cloud.attach(volume := cloud.volume(), rig.b)
    with rig.b.opened(path):
        rig.b.write(path, 1)
        cloud.detach(volume, attachment)
        cloud.attach(volume, rig.c)
        with rig.c.opened(path):
            rig.c.verify(path, 1)
            rig.c.write(path, 2)
            with pytest.raises(CommandError):
                rig.b.write(path, 3)
            rig.c.verify(path, 2)


def test_attachment_of_an_earlier_release(rig: Rig, cloud: Cloud) -> None:
    """Its device has no owner, and its connector no token."""
    volume = cloud.volume()
    old = cloud.reserve(volume)
    cloud.manager.db.volume_attachment_update(cloud.context, old, {"connector": '{"host": "b"}'})
    rig.call("image", "label", volume.name, "cinder.host.b=attached")
    with rig.b.mapping_as("old-release"):
        path = rig.b.drystone("map", "--persist", volume.name)["path"]

    with rig.b.opened(path):
        # A resize in place that is reverted, and a live migration.
        cloud.detach(volume, cloud.attach(volume, rig.b)[0])
        assert rig.images()[volume.name]["labels"] == {"cinder.host.b": "attached"}
        cloud.attach(volume, rig.c)
        rig.b.write(path, 1)
    cloud.detach(volume, old)
    rig.c.verify(path, 1)
    assert not rig.b.mapped()


@pytest.mark.guest
def test_multi_attach(rig: Rig, cloud: Cloud) -> None:
    volume = cloud.volume(multiattach=True)
    hosts = (rig.a, rig.a, rig.c)
    attachments = [cloud.attach(volume, host, instance=str(uuid.uuid4())) for host in hosts]
    path = attachments[0][1]

    with rig.a.opened(path), rig.c.opened(path):
        for byte, (writer, reader) in enumerate([(rig.a, rig.c), (rig.c, rig.a), (rig.a, rig.c)], start=1):
            writer.write(path, byte)
            reader.verify(path, byte)

    # A stopped instance does not have its device open, and still needs it.
    for (attachment, _), left in zip(attachments, ([rig.a, rig.c], [rig.c], [])):
        cloud.detach(volume, attachment)
        assert [host for host in rig.hosts if host.mapped()] == left
    assert rig.images()[volume.name]["labels"] == {}


def test_stale_device_is_replaced_after_a_retype(rig: Rig, cloud: Cloud) -> None:
    attachment, path = cloud.attach(volume := cloud.volume(), rig.b)
    with rig.b.opened(path):
        cloud.detach(volume, attachment)

    volume.multiattach = True
    volume.save()
    for host in (rig.b, rig.c):
        cloud.attach(volume, host, instance=str(uuid.uuid4()))
    with rig.b.opened(path), rig.c.opened(path):
        rig.b.write(path, 1)
        rig.c.write(path, 2)
        rig.b.verify(path, 2)


def test_calls_overtake_the_database(rig: Rig, cloud: Cloud) -> None:
    """Cinder records an attachment's beginning and end only after the driver's call."""
    volume = cloud.volume(multiattach=True)
    first, _ = cloud.attach(volume, rig.b)
    second = cloud.reserve(volume, instance=str(uuid.uuid4()))
    connector = {"host": "b"}
    cloud.driver.initialize_connection(volume, connector)
    cloud.detach(volume, first)
    assert rig.b.mapped() == {volume.name}

    cloud.manager.db.volume_attachment_update(cloud.context, second, {"connector": json.dumps(connector)})
    third, _ = cloud.attach(volume, rig.b)
    for attachment in (second, third):
        cloud.manager.attachment_delete(cloud.context, attachment, volume)
    assert (rig.b.mapped(), rig.images()[volume.name]["labels"]) == (set(), {})


def test_administrator_keeps_a_device(rig: Rig, cloud: Cloud) -> None:
    attachment, _ = cloud.attach(volume := cloud.volume(), rig.b)
    rig.b.drystone("map", volume.name)
    cloud.detach(volume, attachment)
    assert (rig.b.mapped(), rig.images()[volume.name]["labels"]) == ({volume.name}, {})


def test_allowed_hosts(rig: Rig, cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    volume, driver = cloud.volume(), cloud.driver
    attachment, _ = cloud.attach(volume, rig.c)
    before = rig.images()[volume.name]["labels"]
    monkeypatch.setattr(driver.configuration, "drystone_allowed_hosts", ["[AB]", "127.0.1.0/24"], raising=False)
    monkeypatch.setattr(driver.configuration, "drystone_ssh_by_ip", True, raising=False)

    for connector in ({"host": "c"}, {"host": "b.test"}, {"host": "b", "ip": "127.0.2.1"}):
        with pytest.raises(cloud.errors.InvalidInput, match="drystone_allowed_hosts"):
            driver.initialize_connection(volume, connector)
    assert rig.images()[volume.name]["labels"] == before

    # A host that has left the list is not logged in to, and does not keep its volumes.
    cloud.detach(volume, attachment)
    assert rig.c.mapped() == {volume.name}
    rig.b.write(cloud.attach(volume, rig.b)[1], 1)
    with pytest.raises(cloud.errors.VolumeBackendAPIException, match=r"no route to host 127\.0\.1\.9"):
        driver.initialize_connection(volume, {"host": "c", "ip": "127.0.1.9"})

    for invalid in (["10.0.0.0/33"], []):
        monkeypatch.setattr(driver.configuration, "drystone_allowed_hosts", invalid)
        with pytest.raises(cloud.errors.InvalidConfigurationValue):
            driver.check_for_setup_error()


def test_a_volume_with_an_unmanaged_snapshot_is_not_deleted(rig: Rig, cloud: Cloud) -> None:
    volume = cloud.volume()
    rig.call("snap", "create", f"{volume.name}@monday")
    with pytest.raises(cloud.errors.VolumeIsBusy):
        cloud.driver.delete_volume(volume)
    assert volume.name in rig.images()

    rig.call("snap", "rm", "--yes", f"{volume.name}@monday")
    rig.call("snap", "schedule", volume.name, "--daily=1")
    cloud.driver.delete_volume(volume)
    assert volume.name not in rig.images()


def test_extension_of_a_device_that_cannot_grow(rig: Rig, cloud: Cloud, caplog: pytest.LogCaptureFixture) -> None:
    with rig.b.mapping_as("fixed-size"):
        _, path = cloud.attach(volume := cloud.volume(), rig.b)
    with rig.b.opened(path):
        cloud.driver.extend_volume(volume, 2)
    assert "only after a hard reboot" in caplog.messages[-1]
    until(lambda: int(rig.b.run("blockdev", "--getsize64", path)) == 2 * GIB)


def test_no_call_lists_the_pool(rig: Rig, cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    cloud.driver.get_volume_stats(refresh=True)
    commands = []
    call = Cluster.call

    def record(cluster: Cluster, *words: object, **options: Any) -> Any:
        commands.append(words[:2])
        return call(cluster, *words, **options)

    monkeypatch.setattr(Cluster, "call", record)
    attachment, _ = cloud.attach(volume := cloud.volume(), rig.b)
    cloud.driver.extend_volume(volume, 2)
    cloud.volume(2, snapshot_id=cloud.snapshot(volume).id)
    cloud.detach(volume, attachment)
    assert cloud.driver.get_volume_stats(refresh=True)["total_volumes"] == 2
    cloud.driver.delete_volume(volume)
    assert ("image", "info") in commands
    assert not {("image", "ls"), ("snap", "ls")} & set(commands)


def test_restarted_service_finds_stale_devices(rig: Rig, cloud: Cloud) -> None:
    attachment, _ = cloud.attach(volume := cloud.volume(), rig.b)
    rig.b.cut_power()
    cloud.detach(volume, attachment)
    rig.b.boot()
    assert rig.b.mapped()
    type(cloud.driver)(configuration=cloud.driver.configuration).get_volume_stats(refresh=True)
    assert not rig.b.mapped()


def test_host_whose_name_does_not_resolve(rig: Rig, cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    volume, driver, connector = cloud.volume(), cloud.driver, {"host": "queue-7", "ip": "b"}
    with pytest.raises(cloud.errors.VolumeBackendAPIException):
        driver.initialize_connection(volume, connector)
    monkeypatch.setattr(driver.configuration, "drystone_ssh_by_ip", True)
    driver.initialize_connection(volume, connector)
    # The address is still known when the host comes back.
    rig.b.cut_power()
    driver.terminate_connection(volume, connector)
    rig.b.boot()
    assert rig.b.mapped() == {volume.name}
    driver.get_volume_stats(refresh=True)
    assert (rig.b.mapped(), rig.images()[volume.name]["labels"]) == (set(), {})


def test_retype_changes_only_limits(rig: Rig, cloud: Cloud) -> None:
    volume = cloud.volume()
    rig.call("image", "set", volume.name, "--iops=7000")
    number = rig.images()[volume.name]["id"]

    for specs, limits in [
        ({"total_iops_sec": "500", "burst_seconds": "10"}, (500, 0, 10)),
        ({"total_bytes_sec": str(MIB), "read_iops_sec": "5", "consumer": "both"}, (7000, MIB, 1)),
        ({"total_iops_sec": "5", "consumer": "front-end"}, (7000, 0, 1)),
        ({}, (7000, 0, 1)),
    ]:
        new_type = cloud.volume_type(**specs)
        cloud.manager.retype(cloud.context, volume, new_type, {"host": volume.host}, migration_policy="never")
        volume.refresh()
        assert (volume.volume_type_id, rig.images()[volume.name]["id"]) == (new_type, number)
        assert limits_of(rig, volume) == limits
    assert rig.images()[volume.name]["labels"] == {}


def test_limits_follow_type_and_size(rig: Rig, cloud: Cloud) -> None:
    gold = cloud.volume_type(total_iops_sec_per_gb="100", total_iops_sec_per_gb_min="250", total_iops_sec="900")
    volume = cloud.volume(volume_type_id=gold)
    assert limits_of(rig, volume) == (250, 0, 1)
    assert limits_of(rig, cloud.volume(source_volid=volume.id)) == (0, 0, 1)
    assert limits_of(rig, cloud.volume(3, snapshot_id=cloud.snapshot(volume).id, volume_type_id=gold)) == (300, 0, 1)

    for size, iops in ((4, 400), (20, 900)):
        cloud.driver.extend_volume(volume, size)
        assert limits_of(rig, volume) == (iops, 0, 1)

    specs = cloud.objects.VolumeType.get_by_id(cloud.context, gold).qos_specs_id
    cloud.qos_specs.update(cloud.context, specs, {"total_iops_sec": "50"})
    cloud.attach(volume, rig.b)
    assert limits_of(rig, volume) == (50, 0, 1)

    before = set(rig.images())
    for bad in ({"total_iops_sec": "-1"}, {"total_bytes_sec": "1 --help"}, {"burst_seconds": "3601"}):
        with pytest.raises(cloud.errors.InvalidInput, match=next(iter(bad))):
            cloud.driver.create_volume(cloud.record(volume_type_id=cloud.volume_type(**bad)))
    assert set(rig.images()) == before


def test_manage_and_unmanage(rig: Rig, cloud: Cloud) -> None:
    driver, name = cloud.driver, "old disk"
    rig.call("image", "create", "old", "--pool=ssd", "--size=1025M")
    rig.a.write(uri("old"), 1)
    rig.call("snap", "create", "old@monday")
    rig.a.write(uri("old"), 2)
    rig.call("image", "rename", "--", "old", name)

    volume = cloud.record(0, volume_type_id=cloud.volume_type(total_iops_sec="500"))
    cloud.manager.manage_existing(cloud.context, volume, {"source-name": name})
    volume.refresh()
    assert (volume.size, rig.images()[volume.name]["disk_bytes"], limits_of(rig, volume)) == (2, 2 * GIB, (500, 0, 1))
    attachment, path = cloud.attach(volume, rig.b)
    rig.b.verify(path, 2)
    cloud.detach(volume, attachment)

    snapshot = cloud.objects.Snapshot(cloud.context, volume_id=volume.id, volume_size=2)
    snapshot.create()
    assert driver.manage_existing_snapshot_get_size(snapshot, {"source-name": "monday"}) == 2
    driver.manage_existing_snapshot(snapshot, {"source-name": "monday"})
    rig.b.verify(uri(cloud.volume(2, snapshot_id=snapshot.id).name), 1)
    for taken in (snapshot.name, "tuesday"):
        with pytest.raises(cloud.errors.ManageExistingInvalidReference):
            driver.manage_existing_snapshot(snapshot, {"source-name": taken})

    snapshot.destroy()
    cloud.manager.delete_volume(cloud.context, volume, unmanage_only=True)
    assert (rig.images()[volume.name]["labels"], limits_of(rig, volume)) == ({}, (0, 0, 1))
    driver.manage_existing(again := cloud.record(), {"source-name": volume.name})
    rig.b.verify(uri(again.name), 2)


def test_what_cannot_be_managed(rig: Rig, cloud: Cloud) -> None:
    migrated = cloud.volume(_name_id=str(uuid.uuid4()))
    for name, pool in (("free", "ssd"), ("open", "ssd"), ("slow", "hdd"), ("trashed", "ssd")):
        rig.call("image", "create", name, f"--pool={pool}", "--size=1M")
    rig.call("trash", "move", "trashed")
    rig.b.drystone("map", "open")

    # Another back end on the same pool does not know the volume.
    entries = cloud.driver.get_manageable_volumes([], None, 10, 0, ["reference"], ["asc"])
    assert [(each["reference"]["source-name"], each["reason_not_safe"], each["cinder_id"]) for each in entries] == [
        ("free", None, None),
        ("open", "in use on b", None),
        (migrated.name, "already managed", migrated.id),
    ]
    assert (
        cloud.driver.get_manageable_volumes([], {"source-name": "free"}, 1, 0, ["reference"], ["asc"]) == entries[1:2]
    )

    (trashed,) = rig.call("trash", "ls")
    before = set(rig.images())
    for bad in ("open", "slow", "missing", "ssd/free", "free@x", f"trash/{trashed['id']}", migrated.name, "", None):
        with pytest.raises(cloud.errors.ManageExistingInvalidReference):
            cloud.driver.manage_existing(cloud.record(), {"source-name": bad})
    assert set(rig.images()) == before
    rig.call("trash", "purge", "--all", "--yes")


def test_calls_twice_or_undone_first(rig: Rig, cloud: Cloud) -> None:
    volume, clone, driver = cloud.volume(), cloud.record(2), cloud.driver
    snapshot = cloud.snapshot(volume)
    making = [
        (driver.create_volume, volume),
        (driver.create_snapshot, snapshot),
        (driver.create_cloned_volume, clone, volume),
        (driver.extend_volume, volume, 3),
        (driver.initialize_connection, volume, {"host": "b"}),
    ]
    undoing = [
        (driver.terminate_connection, volume, {"host": "b"}),
        (driver.delete_snapshot, snapshot),
        (driver.delete_volume, volume),
        (driver.delete_volume, clone),
    ]
    for method, *arguments in [*undoing, *undoing, *making, *undoing]:
        assert method(*arguments) == method(*arguments)
    rig.assert_empty()


def test_bad_input(rig: Rig, cloud: Cloud) -> None:
    volume, missing, driver, errors = cloud.volume(2), cloud.record(), cloud.driver, cloud.errors
    snapshot = cloud.snapshot(volume)
    rig.call("snap", "protect", spec := f"{volume.name}@{snapshot.name}")
    rig.c.drystone("map", volume.name)
    try:
        for error, method, *arguments in [
            (errors.InvalidInput, driver.extend_volume, volume, 1),
            (errors.InvalidInput, driver.create_cloned_volume, missing, volume),
            (errors.InvalidInput, driver.initialize_connection, volume, {"host": "-b"}),
            (errors.InvalidConnectorException, driver.initialize_connection, volume, {}),
            (errors.SnapshotIsBusy, driver.delete_snapshot, snapshot),
            (errors.VolumeBackendAPIException, driver.create_volume, cloud.record(_name_id=volume.id)),
            (errors.VolumeBackendAPIException, driver.initialize_connection, missing, {"host": "b"}),
            # Cinder does not know of the holder.
            (errors.VolumeBackendAPIException, driver.initialize_connection, volume, {"host": "b"}),
            (errors.VolumeBackendAPIException, driver.initialize_connection, volume, {"host": "nowhere"}),
        ]:
            with pytest.raises(error):
                method(*arguments)
    finally:
        rig.call("snap", "unprotect", spec)
    assert (list(rig.images()), rig.snapshots(), rig.b.mapped()) == ([volume.name], {spec}, set())


def test_key_refused(rig: Rig, cloud: Cloud) -> None:
    volume = cloud.volume()
    with rig.refusing(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(cloud.driver.configuration, "drystone_key_file", "/cinder.key", raising=False)
        driver = type(cloud.driver)(configuration=cloud.driver.configuration)
        with pytest.raises(cloud.errors.NotAuthorized, match=r"^refused /cinder\.key"):
            driver.delete_volume(volume)
        assert driver.get_volume_stats(refresh=True)["backend_state"] == "down"


def test_call_waits_for_the_cluster(rig: Rig, cloud: Cloud) -> None:
    volume = cloud.record()
    with ThreadPoolExecutor() as pool:
        with rig.hung(3):
            creation = pool.submit(cloud.driver.create_volume, volume)
            # The statistics give up, each after one attempt, while the call continues waiting.
            for _ in range(2):
                assert cloud.driver.get_volume_stats(refresh=True)["backend_state"] == "down"
            assert not creation.done()
        creation.result()
    assert list(rig.images()) == [volume.name]


def test_cluster_away(rig: Rig, cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    volume = cloud.volume()
    monkeypatch.setenv(OUTAGE_SETTING, "1")
    with rig.hung(3):
        # cinder-volume may start before the cluster does.
        cloud.driver.check_for_setup_error()
        stats = cloud.driver.get_volume_stats(refresh=True)
        assert (stats["backend_state"], stats["free_capacity_gb"]) == ("down", 0)
        with pytest.raises(cloud.errors.VolumeBackendAPIException):
            cloud.driver.delete_volume(volume)
    assert list(rig.images()) == [volume.name]


def test_degraded_and_full(rig: Rig, cloud: Cloud) -> None:
    with rig.hung(1):
        attachment, path = cloud.attach(volume := cloud.volume(), rig.a)
        rig.a.write(path, 1)
        stats = cloud.driver.get_volume_stats(refresh=True)
        assert 0.4 < stats["free_capacity_gb"] <= stats["total_capacity_gb"] < stats["provisioned_capacity_gb"] == 1
    with rig.full():
        stats = cloud.driver.get_volume_stats(refresh=True)
        assert (stats["backend_state"], stats["free_capacity_gb"]) == ("up", 0)
        cloud.detach(volume, attachment)
        cloud.driver.delete_volume(volume)
    rig.assert_empty()
