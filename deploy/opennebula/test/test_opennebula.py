"""Both drivers, called in OpenNebula's order. Tests with the fixture `own_scripts` run its own scripts, too."""

from __future__ import annotations

import hashlib
import json
import os
import random
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

import front_end
from front_end import DOCUMENTS, REMOTES, STAGING, VIRSH_LOG, Machine, datastore, script, xml
from rig import MIB, CommandError, Rig, lacking, sh, sources, until, uri

SOURCE = "hdd/one-1"
CLONED: dict[str, object] = {"SOURCE": SOURCE, "CLONE": "YES"}
PERSISTENT: dict[str, object] = {"SOURCE": SOURCE, "CLONE": "NO", "PERSISTENT": "YES"}
SHAREABLE: dict[str, object] = {**PERSISTENT, "SHAREABLE": "YES", "IMAGE_ID": 1}
CDROM: dict[str, object] = {"SOURCE": SOURCE, "CLONE": "NO", "READONLY": "YES"}


@pytest.fixture(autouse=True)
def _front_end(rig: Rig) -> Iterator[None]:
    front_end.set_up(rig)
    assert datastore("mkfs", 1, SIZE=4, FORMAT="raw") == SOURCE
    rig.a.write(uri("one-1"), 1)
    yield
    os.remove("/usr/local/bin/virsh")
    assert not list(STAGING.iterdir())


@pytest.fixture(params=sources("ONE_SOURCES"))
def own_scripts(request: pytest.FixtureRequest) -> None:
    if not request.param:
        lacking("ONE_SOURCES")
    front_end.add_sources(request.param)


def test_life_cycle(rig: Rig) -> None:
    """Each step twice, and the undoing first."""
    vm = Machine(7, rig.a, {**CLONED, "SIZE": 8}, {"TYPE": "swap"}, {"TYPE": "fs", "FS": "ext4"})
    vm.terminate()
    vm.deploy()
    rig.a.write(vm.disk(), 2, "7M 64k")
    vm.deploy()
    rig.a.verify(vm.disk(), 1)
    rig.a.verify(vm.disk(), 2, "7M 64k")
    assert [sh("blkid", "-p", "-sTYPE", "-ovalue", vm.disk(index)) for index in (1, 2)] == ["swap", "ext4"]
    assert [image["labels"].get("backup.group") for image in rig.images().values()].count("one.7") == 3
    for _ in range(2):
        datastore("rm", 1, SOURCE=SOURCE)
        vm.terminate()
    assert not Path(vm.directory).exists()
    rig.assert_empty()


@pytest.mark.usefixtures("own_scripts")
def test_import_and_export(rig: Rig) -> None:
    (raw := Path("/var/tmp/disk.raw")).write_bytes(data := random.randbytes(MIB + 512))
    sh("qemu-img", "convert", "-Oqcow2", raw, qcow2 := "/var/tmp/disk.qcow2")
    assert int(datastore("stat", 2, PATH=qcow2)) == 2
    for _ in range(2):
        assert datastore("cp", 2, PATH=qcow2) == "hdd/one-2 raw"
        assert datastore("clone", 3, PATH="hdd/one-2") == "hdd/one-3 raw"
    info = {each.tag: each.text or "" for each in ET.fromstring(datastore("export", 3, SOURCE="hdd/one-3", SIZE=2))}
    assert (Path(info["IMPORT_SOURCE"]).read_bytes(), info["MD5"]) == (data, hashlib.md5(data).hexdigest())
    sh(*info["DISPOSE_CMD"].split())
    sh("qemu-img", "create", "-fqcow2", "-Fraw", "-b", raw, qcow2)
    refusals: list[tuple[str, dict[str, object]]] = [
        ("another file", {"PATH": qcow2}),
        ("RESTRICTED_DIRS", {"PATH": DOCUMENTS / "datastore-100"}),
        ("[Hh]ash", {"PATH": raw, "TEMPLATE": {"MD5": "0" * 32}}),
    ]
    for why, image in refusals:
        with pytest.raises(CommandError, match=why):
            datastore("cp", 4, **image)
    assert set(rig.images()) == {"one-1", "one-2", "one-3"}


def test_persistence_switched(rig: Rig) -> None:
    """Every machine starts from the image's latest data, even after a clone that was cut off."""
    rig.call("snap", "create", "one-1@for-one-1-12-0")
    expected = 1
    for number, disk in enumerate([CLONED, PERSISTENT, CLONED, PERSISTENT, CLONED], start=10):
        vm = Machine(number, rig.a, disk).deploy()
        rig.a.verify(vm.disk(), expected)
        rig.a.write(vm.disk(), number)
        if disk is PERSISTENT:
            expected = number
            vm.terminate()
    assert not rig.snapshots()


def test_cdrom_on_two_hosts(rig: Rig) -> None:
    for vm in [Machine(7, rig.a, CDROM).deploy(), Machine(8, rig.b, CDROM).deploy()]:
        vm.host.verify(vm.disk(), 1)
        vm.terminate()
    assert list(rig.images()) == ["one-1"]


def test_snapshots(rig: Rig) -> None:
    vm = Machine(7, rig.a, PERSISTENT).deploy()
    for number, action in enumerate(["snap_create_live", "snap_create_live", "snap_create", "snap_create"]):
        rig.a.write(vm.disk(), 10 + number)
        vm.tm(action, vm.at(), number)
        (DOCUMENTS / "no-agent").touch()
    assert VIRSH_LOG.read_text().splitlines()[:2] == ["domfsfreeze 0", "domfsthaw 1"]
    vm.tm("snap_revert", vm.at(), 0)
    # The active one, with children.
    vm.tm("snap_delete", vm.at(), 0)
    vm.libvirt("prepare")
    rig.a.verify(vm.disk(), 10)
    for number, snapshot, byte in ((2, -1, 10), (3, 2, 12)):
        vm.tm("cpds", vm.at(), datastore("mkfs", number, SIZE=4, FORMAT="save_as"), snapshot)
        rig.a.verify(uri(f"one-{number}"), byte)
    vm.terminate()
    for action, snapshot, byte in (("snap_revert", 3, 13), ("snap_delete", 3, 13), ("snap_flatten", 1, 11)):
        for _ in range(2):
            datastore(action, 1, SOURCE=SOURCE, TARGET_SNAPSHOT=snapshot)
        rig.a.verify(uri("one-1"), byte)
    assert not rig.snapshots()
    assert {image["pool_name"] for image in rig.images().values()} == {"hdd"}
    for number in (1, 2, 3):
        datastore("rm", number, SOURCE=f"hdd/one-{number}")
    rig.assert_empty()


def migrate_back_and_forth(rig: Rig, vm: Machine, driver: str) -> None:
    for turn, (target, succeeds) in enumerate([(rig.b, False), (rig.b, True), (rig.a, True)], start=2):
        words = (vm.host.name, target.name, vm.directory)
        with vm.host.opened(vm.disk()):
            vm.tm("premigrate", *words, driver=driver)
            vm.libvirt("migrate", target)
            vm.libvirt("prepare", target)
            vm.host.write(vm.disk(), turn)
        left, vm.host = (vm.host, target) if succeeds else (target, vm.host)
        vm.libvirt("release", left)
        if succeeds or driver == "drystone":
            vm.tm("postmigrate" if succeeds else "failmigrate", *words, driver=driver)
            assert not left.path(vm.directory).exists()
        vm.host.verify(vm.disk(), turn)
        vm.host.write(vm.disk(), 99)
        assert not left.mapped()


def test_live_migration(rig: Rig) -> None:
    vm = Machine(7, rig.a, CLONED).deploy()
    Path(vm.disk(2)).write_text("context")
    vm.disks.append({"DISK_ID": 1, "TM_MAD": "other"})
    for action in ("premigrate", "postmigrate", "failmigrate"):
        script(REMOTES / "tm/other" / action, f'echo "{action} $6" >>{DOCUMENTS}/other')
    migrate_back_and_forth(rig, vm, "drystone")
    assert Path(vm.disk(2)).read_text() == "context"
    calls = [f"{when}migrate drystone" for when in ("pre", "fail", "pre", "post", "pre", "post")]
    assert (DOCUMENTS / "other").read_text().splitlines() == calls


@pytest.mark.usefixtures("own_scripts")
def test_ssh_system_datastore(rig: Rig) -> None:
    vm = Machine(7, rig.a, CLONED).deploy()
    vm.fields["HISTORY_RECORDS"] = {"HISTORY": [{"DS_ID": 100}] * 2}
    migrate_back_and_forth(rig, vm, "ssh")


def test_documented_transfer_modes() -> None:
    """`oned` refuses a system datastore of another type unless the driver has three attributes for that type."""
    block = re.search(r"TM_MAD_CONF = \[(.*?)\]", (Path(__file__).parents[1] / "README.md").read_text(), re.DOTALL)
    assert block
    conf = dict(re.findall(r'(\w+) = "(.*?)"', block[1]))
    assert conf["TM_MAD_SYSTEM"] == "ssh"
    # The driver does the same in both modes.
    for name, value in {
        "LN_TARGET": conf["LN_TARGET"],
        "CLONE_TARGET": conf["CLONE_TARGET"],
        "DISK_TYPE": "BLOCK",
    }.items():
        assert conf[f"{name}_SSH"] == value


@pytest.mark.usefixtures("own_scripts")
def test_context(rig: Rig) -> None:
    vm = Machine(7, rig.b)
    vm.tm("context", DOCUMENTS / "datastore-100", vm.at())
    assert rig.b.run("blkid", "-p", "-sLABEL", "-ovalue", vm.disk()) == "CONTEXT"
    vm.tm("delete", vm.at())
    assert not rig.b.path(vm.disk()).exists()


def test_cold_migration(rig: Rig) -> None:
    vm = Machine(7, rig.a, CLONED).deploy()
    for target in (rig.a, rig.c, rig.b):
        vm.move(target)
        vm.move(target)
        vm.host = target
        assert [host for host in rig.hosts if host.path(vm.directory).exists()] == [target]
    vm.libvirt("prepare")
    rig.b.verify(vm.disk(), 1)


def test_dead_host(rig: Rig) -> None:
    vm = Machine(7, rig.b, CLONED).deploy()
    with rig.b.opened(vm.disk()):
        rig.b.write(vm.disk(), 2)
        rig.b.cut_power()
    vm.fields["LCM_STATE"] = 60
    vm.move(rig.a)
    vm.libvirt("prepare", rig.a)
    rig.a.verify(vm.disk(), 2)
    rig.a.write(vm.disk(), 3)


def test_closed_disk_blocks_nothing(rig: Rig) -> None:
    """A deployment has failed before its machine started, and nobody has cleaned up."""
    failed = Machine(7, rig.b, PERSISTENT).deploy()
    failed.tm("snap_create", failed.at(), 0)
    rig.b.write(failed.disk(), 2)
    datastore("snap_revert", 1, SOURCE=SOURCE, TARGET_SNAPSHOT=0)

    vm = Machine(8, rig.a, PERSISTENT).deploy()
    rig.a.verify(vm.disk(), 1)
    datastore("rm", 1, SOURCE=SOURCE)
    rig.assert_empty()


def test_live_disk_is_not_taken(rig: Rig) -> None:
    vm = Machine(7, rig.a, PERSISTENT).deploy()
    with rig.a.opened(vm.disk()):
        with pytest.raises(CommandError, match="in use"):
            Machine(8, rig.b, PERSISTENT).deploy()
        rig.a.write(vm.disk(), 2)


def test_shareable_image(rig: Rig) -> None:
    def registered(*machines: int) -> None:
        (DOCUMENTS / "image-1").write_text(xml("IMAGE", {"VMS": {"ID": list(machines)}}))

    first, beside, away = (Machine(number, host, SHAREABLE) for number, host in ((7, rig.a), (8, rig.a), (9, rig.b)))
    with ExitStack() as running:
        for vm in (first, away):
            running.enter_context(vm.host.opened(vm.deploy().disk()))
        beside.deploy()
        for byte, (writer, reader) in enumerate([(first, away), (away, beside), (beside, away)], start=2):
            writer.host.write(writer.disk(), byte)
            reader.host.verify(reader.disk(), byte)

        first.tm("snap_create", first.at(), 0)
        with pytest.raises(CommandError, match="another machine has made"):
            away.tm("snap_create", away.at(), 0)

    registered(7, 8, 9)
    first.terminate()
    rig.a.write(beside.disk(), 5)
    assert rig.images()["one-1"]["labels"]

    beside.terminate()
    registered(9)
    away.terminate()
    assert not any(host.mapped() for host in rig.hosts)
    assert not rig.images()["one-1"]["labels"]


def test_backups_of_a_shareable_image(rig: Rig, tmp_path: Path) -> None:
    """Another machine's backup falls between two of this one's."""
    vm, other = (Machine(number, rig.a, SHAREABLE).deploy() for number in (7, 8))
    back_up(vm, tmp_path, MODE="INCREMENT", LAST_INCREMENT_ID=-1)
    rig.a.write(vm.disk(), 2)
    back_up(other, tmp_path / "other", MODE="INCREMENT", LAST_INCREMENT_ID=-1)
    back_up(vm, tmp_path, MODE="INCREMENT", LAST_INCREMENT_ID=0)

    sh("qemu-img", "rebase", "-u", "-Fqcow2", "-b", "disk.0.0", tmp_path / "disk.0.1")
    sh("qemu-io", "-c", "read -P 2 0 64k", tmp_path / "disk.0.1")


def test_device_of_an_older_driver(rig: Rig) -> None:
    vm = Machine(7, rig.b, CLONED).deploy()
    vm.libvirt("release")
    with rig.b.mapping_as("old-release"):
        rig.b.drystone("map", "one-1-7-0")

    with rig.b.opened(vm.disk()):
        vm.tm("resize", vm.at(), 8)
        rig.b.write(vm.disk(), 2, "7M 64k")
    vm.terminate()
    assert (rig.b.mapped(), list(rig.images())) == (set(), ["one-1"])


def test_calls_list_no_pool(rig: Rig, tmp_path: Path) -> None:
    script(logger := Path("/usr/local/bin/drystone"), f'echo "$*" >>{tmp_path}/calls; exec /usr/bin/drystone "$@"')
    try:
        vm = Machine(7, rig.a, CLONED, PERSISTENT, {"TYPE": "swap"}).deploy()
        vm.tm("snap_create", vm.at(), 0)
        vm.tm("resize", vm.at(), 8)
        vm.terminate()
        datastore("monitor", 100)
        datastore("rm", 1, SOURCE=SOURCE)
    finally:
        logger.unlink()

    calls = (tmp_path / "calls").read_text()
    assert " image rm " in calls
    assert not re.findall(r"image ls.*|snap ls$", calls, re.MULTILINE)


def test_device_that_cannot_grow_while_open(rig: Rig) -> None:
    with rig.b.mapping_as("fixed-size"):
        vm = Machine(7, rig.b, PERSISTENT).deploy()
    with rig.b.opened(vm.disk()), pytest.raises(CommandError, match="stop its machine first"):
        vm.tm("resize", vm.at(), 8)
    assert rig.images()["one-1"]["disk_bytes"] == 4 * MIB

    vm.tm("resize", vm.at(), 8)
    rig.b.write(vm.disk(), 2, "7M 64k")


@pytest.mark.guest
@pytest.mark.parametrize("running", [False, True])
def test_resize(rig: Rig, running: bool) -> None:
    vm = Machine(7, rig.a, PERSISTENT).deploy()
    if running:
        with rig.a.opened(vm.disk()):
            vm.tm("resize", vm.at(), 8)
    else:
        vm.libvirt("release")
        vm.tm("resize", vm.at(), 8)
        vm.libvirt("prepare")
    assert int(sh("blockdev", "--getsize64", vm.disk())) == 8 * MIB


def back_up(vm: Machine, to: Path, suffix: str = "", **config: object) -> None:
    vm.fields["BACKUPS"] = {"BACKUP_CONFIG": config}
    words = (vm.at(None), "".join(f"{index}:" for index in range(len(vm.disks))), "one-7", "-")
    vm.tm(f"prebackup{suffix}", *words)
    sh("cp", "-rT", f"{vm.directory}/backup", to)
    vm.tm(f"postbackup{suffix}", *words)
    assert not Path(vm.directory, "backup").exists()


def test_incremental_backup(rig: Rig, tmp_path: Path) -> None:
    def increment(number: int, suffix: str = "") -> int:
        back_up(vm, tmp_path, suffix, MODE="INCREMENT", LAST_INCREMENT_ID=number - 1)
        file = tmp_path / f"disk.0.{number}"
        if number:
            sh("qemu-img", "rebase", "-u", "-Fqcow2", "-b", f"disk.0.{number - 1}", file)
        assert sh("qemu-img", "compare", file, uri("one-1")) == "Images are identical."
        return file.stat().st_size

    vm = Machine(7, rig.a, PERSISTENT).deploy()
    rig.a.write(vm.disk(), 2, "0 4M")
    vm.tm("snap_create", vm.at(), 0)
    with rig.a.qemu("-drive", f"file={vm.disk()},format=raw,cache=none,if=virtio,id=disk") as qemu:
        assert increment(0, "_live") > 4 * MIB
        qemu.io("write -P 3 1M 4k")
    # QEMU was killed. The first upload fails, so OpenNebula asks for the same increment again.
    vm.libvirt("release")
    assert increment(1) < MIB
    sh("qemu-io", "-fraw", "-c", "write -zu 2M 1M", uri("one-1"))
    assert increment(1) < MIB
    vm.tm("snap_revert", vm.at(), 0)
    vm.tm("resize", vm.at(), 8)
    assert increment(2) < 2 * MIB
    assert rig.snapshots() == {"one-1@0", "one-1@one-backup-1", "one-1@one-backup-2"}
    rig.call("snap", "purge", "one-1")
    rig.a.write(uri("one-1"), 0)
    increment(3)
    vm.terminate()
    assert not rig.snapshots()


@pytest.mark.usefixtures("own_scripts")
def test_backup_and_restore(rig: Rig, tmp_path: Path) -> None:
    vm = Machine(7, rig.a, CLONED, {"TYPE": "fs"}).deploy()
    back_up(vm, tmp_path, "_live", MODE="FULL", FS_FREEZE="SUSPEND")
    assert VIRSH_LOG.read_text().splitlines() == ["suspend 0", "resume 2"]
    assert ET.fromstring(sh("base64", "-d", tmp_path / "vm.xml")).findtext("ID") == "7"
    assert not rig.snapshots()
    rig.a.write(vm.disk(), 2)
    (DOCUMENTS / "image-9").write_text(xml("IMAGE", {"DATASTORE_ID": 102}))
    (DOCUMENTS / "datastore-102").write_text(xml("DATASTORE", {"DS_MAD": "files"}))

    def restore(second: str) -> None:
        urls = {"0": f"{tmp_path}/disk.0.0", "1": f"{tmp_path}/{second}"}
        script(REMOTES / "datastore/files/ls", f"echo '{json.dumps(urls)}'")
        vm.tm("restore", vm.at(None), 7, 9, -1, -1)

    with pytest.raises(CommandError, match="lost"):
        restore("lost")
    rig.a.verify(uri("one-1-7-0"), 2)
    assert len(rig.images()) == 3
    restore("disk.1.0")
    vm.libvirt("prepare")
    rig.a.verify(vm.disk(), 1)
    assert len(rig.images()) == 3


def test_counters_by_group(rig: Rig) -> None:
    def counted(group: int) -> int:
        curl = ("curl", "-s", "--noproxy", "*", "--unix-socket", "/run/drystone/nbd.sock.http", "localhost/metrics")
        page = "\n".join(host.run(*curl) for host in (rig.b, rig.c))
        counters = dict(re.findall(r'attached_operations_total\{image="(.*)",op="write"\} (\d+)', page))
        images = rig.call("image", "ls", f"--label=one.group={group}", "--label=one.datastore=100")
        return sum(int(counters.get(image["name"], 0)) for image in images)

    with ExitStack() as running:
        for number, host, writes in ((21, rig.b, 1), (22, rig.b, 2), (23, rig.c, 3)):
            vm = Machine(number, host, CLONED).deploy()
            running.enter_context(host.opened(vm.disk()))
            for _ in range(writes):
                host.write(vm.disk(), 2, "0 4k")
        until(lambda: (counted(0), counted(1)) == (2, 4))


def test_limits_by_group(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    def budget(kind: str, text: str) -> None:
        monkeypatch.setitem(front_end.DATASTORE["TEMPLATE"], f"DRYSTONE_GROUP_{kind}", text)
        (DOCUMENTS / "datastore-100").write_text(xml("DATASTORE", front_end.DATASTORE))
        datastore("monitor", 100)

    def shares(limit: str = "iops") -> dict[str, int]:
        return {name: share for name, image in rig.images().items() if (share := image.get("limits", {}).get(limit))}

    def load(vm: Machine) -> None:
        vm.host.run("qemu-img", "bench", "-fraw", "-tnone", "-w", "-d1", "-c61", vm.disk())

    budget("IOPS", "1=60")
    other = Machine(20, rig.a, CLONED).deploy()
    group = [Machine(21, rig.a, PERSISTENT), Machine(23, rig.b, CLONED), Machine(25, rig.c, {"TYPE": "swap"})]
    with ThreadPoolExecutor() as threads:
        list(threads.map(Machine.deploy, group))
        assert shares() == {"one-1": 20, "one-1-23-0": 20, "one-sys-25-0": 20}
        began = time.monotonic()
        list(threads.map(load, group))
    # Three seconds' worth, of which one is the burst. A busy machine only takes longer.
    assert time.monotonic() - began >= 2
    group[1].tm("cpds", group[1].at(), "hdd/one-2", -1)
    group[0].terminate()
    assert shares() == {"one-1-23-0": 30, "one-sys-25-0": 30}
    budget("MIBPS", "1=8, *=1")
    assert shares("bytes_per_second") == {"one-1-20-0": MIB, "one-1-23-0": 4 * MIB, "one-sys-25-0": 4 * MIB}
    group[2].terminate()
    assert shares() == {"one-1-23-0": 60}
    budget("IOPS", "1=0")
    assert not shares()
    with pytest.raises(CommandError, match="list of group IDs"):
        budget("IOPS", "users=2k")
    other.terminate()


def test_bad_input(rig: Rig, tmp_path: Path) -> None:
    vm = Machine(7, rig.a, CLONED).deploy()
    (DOCUMENTS / "no-agent").touch()
    refusals: dict[str, Callable[[], object]] = {
        "exists already": lambda: datastore("mkfs", 1, SIZE=8),
        "FS is one of": lambda: datastore("mkfs", 2, SIZE=8, FS="zfs"),
        "no IMAGE/SIZE": lambda: datastore("mkfs", 2),
        "one-9": lambda: datastore("clone", 2, PATH="hdd/one-9"),
        "not a name": lambda: datastore("rm", 1, SOURCE="hdd/one-1@0"),
        "no element": lambda: sh(REMOTES / "tm/drystone/monitor", 100),
        "missing": lambda: sh(REMOTES / "tm/drystone/clone"),
        "neither": lambda: vm.tm("delete", "a:/var/lib/one/datastores/100"),
        "DISK_ID='5'": lambda: vm.tm("delete", vm.at(5)),
        "cuts data off": lambda: vm.tm("resize", vm.at(), 1),
        "in use|is open": lambda: vm.tm("delete", vm.at()),
        "no route": lambda: vm.tm("premigrate", "a", "nowhere", vm.directory),
        "ended with 1": lambda: back_up(vm, tmp_path, "_live", FS_FREEZE="AGENT"),
        "interactive": lambda: back_up(vm, tmp_path, INTERACTIVE="YES"),
    }
    with rig.a.opened(vm.disk()):
        for why, call in refusals.items():
            with pytest.raises(CommandError, match=rf"^\w+: .*({why})"):
                call()
    assert (set(rig.images()), rig.snapshots()) == ({"one-1", "one-1-7-0"}, set())


def test_key_refused(rig: Rig) -> None:
    with rig.refusing():
        with pytest.raises(CommandError, match=r"^rm: refused /its own\.key"):
            datastore("rm", 1, SOURCE=SOURCE)
        sh("install", "-D", "/dev/null", own := Path("/etc/one/drystone.key"))
        try:
            with pytest.raises(CommandError, match=f"^rm: refused {own}"):
                datastore("rm", 1, SOURCE=SOURCE)
        finally:
            own.unlink()


def test_only_monitoring_gives_up(rig: Rig) -> None:
    with ThreadPoolExecutor() as threads, rig.hung(2):
        deployed = threads.submit(Machine(7, rig.a, CLONED).deploy)
        for _ in range(2):
            with pytest.raises(CommandError, match=r"^monitor: cannot"):
                datastore("monitor", 100)
        assert not deployed.done()
    rig.a.verify(deployed.result().disk(), 1)


def test_cluster_away(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    vm = Machine(7, rig.a, CLONED).deploy()
    monkeypatch.setenv("DRYSTONE_DRIVER_WAIT_SECONDS", "1")
    with rig.hung(2):
        with pytest.raises(CommandError, match=r"^rm: cannot"):
            datastore("rm", 1, SOURCE=SOURCE)
        with pytest.raises(CommandError, match=r"^snap_create_live: cannot"):
            vm.tm("snap_create_live", vm.at(), 0)
    assert "domfsthaw" in VIRSH_LOG.read_text()
    assert (len(rig.images()), rig.snapshots()) == (2, set())


def test_degraded_and_full(rig: Rig) -> None:
    with rig.hung(1):
        vm = Machine(7, rig.a, CLONED).deploy()
        rig.a.verify(vm.disk(), 1)
        assert re.fullmatch(r"USED_MB=\d+\nFREE_MB=4\d\d\nTOTAL_MB=4\d\d", datastore("monitor", 100))
    with rig.full():
        assert "FREE_MB=0" in datastore("monitor", 100).split()
        with pytest.raises(CommandError, match=r"full|space"):
            datastore("mkfs", 2, SIZE=4096, FS="ext4")
        vm.terminate()
    assert list(rig.images()) == ["one-1"]
