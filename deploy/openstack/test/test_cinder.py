"""The driver under Cinder's volume manager, with os-brick's connector."""

from __future__ import annotations

import random
import re
import sys
import uuid
from datetime import datetime, timezone
from pathlib import Path
from typing import IO, Any

import pytest

from cloud import Cloud
from drystone_driver import FLATTEN_DEPTH, GIB
from rig import INSTALL, MIB, ROOT, Rig, sh, until, uri

COMPLIANCE = """
import cinder.tests.unit, drystone_cinder, unittest
from cinder.tests.compliance import test_volume_drivers as tests
assert drystone_cinder.DrystoneDriver in [each.cls for each in tests.VOLUME_DRIVERS]
unittest.main(tests)
"""


@pytest.fixture(scope="session")
def cloud(session_rig: Rig) -> Cloud:
    return Cloud(ROOT / "cinder")


@pytest.mark.usefixtures("rig")
def test_compliance(tmp_path: Path) -> None:
    """What `tox -e compliance` runs, on the driver as it is installed."""
    sh(sys.executable, "-m", "venv", "--without-pip", tmp_path)
    sh(INSTALL, "cinder", tmp_path / "bin/python")
    sh("env", f"PYTHONPATH={next(tmp_path.glob('lib/*/site-packages'))}", sys.executable, "-c", COMPLIANCE)


@pytest.mark.guest
def test_life_cycle(rig: Rig, cloud: Cloud) -> None:
    # After a migration between back ends a volume's name is not made of its ID.
    volume = cloud.volume(_name_id=(name_id := str(uuid.uuid4())))
    cloud.driver.extend_volume(volume, 2)
    attachment, path = cloud.attach(volume, rig.a)
    assert path == f"/dev/drystone/ssd/volume-{name_id}"
    assert int(sh("blockdev", "--getsize64", path)) == 2 * GIB
    rig.a.write(path, 1)
    with pytest.raises(cloud.errors.VolumeIsBusy):
        cloud.driver.delete_volume(volume)
    cloud.detach(volume, attachment)
    cloud.manager.delete_volume(cloud.context, volume)
    rig.assert_empty()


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


def test_busy_volume_names_its_user(rig: Rig, cloud: Cloud, caplog: pytest.LogCaptureFixture) -> None:
    """Attached, migrated, and on a host that has crashed."""
    volume, old = cloud.volume(), None
    for host in (rig.b, rig.c):
        new, path = cloud.attach(volume, host)
        host.write(path, 1)
        if old:
            cloud.detach(volume, old)
        old = new
        with pytest.raises(cloud.errors.VolumeIsBusy):
            cloud.driver.delete_volume(volume)
        named = re.findall(r"process (\d+) on (\w), [\d.]+\), for \d+", caplog.messages[-1])
        assert named == [(str(host.service.pid), host.name)]
    rig.c.cut_power()
    cloud.driver.delete_volume(volume)
    rig.assert_empty()


def test_live_migration(rig: Rig, cloud: Cloud) -> None:
    volume, here = cloud.volume(), rig.a
    old, path = cloud.attach(volume, here)
    # A migration that fails, two that succeed, and a resize in place.
    cloud.detach(volume, cloud.attach(volume, rig.b)[0])
    for turn, there in enumerate([rig.b, rig.a, rig.a], start=1):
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


def test_retype(rig: Rig, cloud: Cloud) -> None:
    volume = cloud.volume()
    before = rig.images()[volume.name]["id"]
    gold = cloud.objects.VolumeType(
        cloud.context, name="gold", extra_specs={"tier": "gold"}, is_public=True, projects=[], description=""
    )
    gold.create()
    cloud.manager.retype(cloud.context, volume, gold.id, {"host": volume.host}, migration_policy="never")
    volume.refresh()
    assert (volume.volume_type_id, rig.images()[volume.name]["id"]) == (gold.id, before)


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


def test_cluster_away(rig: Rig, cloud: Cloud) -> None:
    volume = cloud.volume()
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
