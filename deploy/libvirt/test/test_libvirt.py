"""The hook under real libvirt daemons, and called as they call it."""

from __future__ import annotations

import mmap
import os
import signal
import struct
import subprocess
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from drystone_driver import DEVICE_PROGRAM
from rig import INSTALL, MIB, CommandError, Host, Rig, end, sh, spawn, until, uri

DEVICE = "/dev/drystone/ssd/vm1"
QEMU_CONF = """user = "root"
group = "root"
security_driver = "none"
dynamic_ownership = 0
cgroup_controllers = []
stdio_handler = "file"
"""


def block(path: str, more: str = "") -> str:
    driver = "<driver name='qemu' type='raw' cache='none'/>"
    return f"<disk type='block'>{driver}<source dev='{path}'/><target dev='vda' bus='virtio'/>{more}</disk>"


def domain(*disks: str, name: str = "guest") -> str:
    machine = f"<name>{name}</name><memory unit='M'>16</memory><os><type arch='x86_64'>hvm</type></os>"
    machine += "<features><acpi/></features>"
    return f"<domain type='qemu'>{machine}<devices>{''.join(disks)}</devices></domain>"


def vhost_user(rig: Rig, image: str, name: str = "guest") -> str:
    """A domain with this image as its disk. No host has the socket yet."""
    disk = rig.call("attach", "show", image, "--for=libvirt-vhost-user", "--no-socket")
    shared = "<memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>"
    return domain(disk, name=name).replace("<devices>", f"{shared}<devices>")


def sockets(host: Host) -> set[str]:
    return {socket["image"] for socket in host.drystone("attach", "socket", "ls") if socket["listening"]}


def is_refused(host: Host, image: str) -> bool:
    """Whether a machine that starts on this host would find the image in use. Asking opens it for nobody."""
    try:
        host.drystone("attach", "socket", "add", "--check", image)
    except CommandError as error:
        return "in_use" in str(error)
    return False


def address(host: Host) -> str:
    return f"qemu+unix:///system?socket={host.path('/run/libvirt/libvirt-sock')}"


def virsh(host: Host, *words: str, stdin: str = "") -> str:
    return sh("virsh", "--connect", address(host), *words, stdin=stdin)


def start_paused(host: Host, xml: str) -> None:
    """The firmware's driver hangs on a vhost-user disk under emulation."""
    virsh(host, "create", "--paused", "/dev/stdin", stdin=xml)


def guest_writes(host: Host, byte: int, extent: str = "0 64k") -> None:
    command = f'qemu-io -d /machine/peripheral/virtio-disk0/virtio-backend "write -P {byte} {extent}"'
    virsh(host, "qemu-monitor-command", "--hmp", "guest", command)


@pytest.fixture(autouse=True)
def _image(rig: Rig) -> None:
    sh(INSTALL, "libvirt")
    rig.call("image", "create", "vm1", "--pool=ssd", "--size=4M")


@pytest.fixture
def daemons(rig: Rig, tmp_path: Path) -> Iterator[dict[Host, subprocess.Popen[bytes]]]:
    Path("/etc/libvirt/qemu.conf").write_text(QEMU_CONF)

    def start(host: Host) -> subprocess.Popen[bytes]:
        (config := tmp_path / host.name).write_text(
            f'host_uuid = "{uuid.uuid4()}"\nauth_unix_rw = "none"\nlog_outputs = "3:file:{config}.log"\n'
        )
        process = spawn(*host.enter, "libvirtd", "--config", config)
        until(lambda: process.poll() is not None or virsh(host, "version"))
        return process

    started = {host: start(host) for host in (rig.a, rig.b)}
    yield started
    for host, process in started.items():
        for name in virsh(host, "list", "--name").split():
            virsh(host, "destroy", name)
        end(process)


@pytest.mark.usefixtures("daemons")
def test_the_manuals_block_device_starts(rig: Rig) -> None:
    page = (Path(__file__).parents[1] / "README.md").read_text()
    disk = page.split("```xml\n")[1].split("```")[0]
    virsh(rig.a, "create", "/dev/stdin", stdin=domain(disk).replace("<devices>", "<iothreads>1</iothreads><devices>"))
    assert "iothread='1'" in virsh(rig.a, "dumpxml", "guest")
    assert rig.a.mapped() == {"vm1"}


@pytest.mark.usefixtures("daemons")
@pytest.mark.parametrize("by", ["device", "nbd"])
def test_live_migration(rig: Rig, by: str, tmp_path: Path) -> None:
    disk = block(DEVICE) if by == "device" else rig.call("attach", "show", "vm1", "--for=libvirt", "--accept-io-errors")
    here, there = rig.a, rig.b
    virsh(here, "create", "/dev/stdin", stdin=domain(disk))
    for turn in range(1, 4):
        virsh(here, "migrate", "--live", "guest", address(there), "tcp://127.0.0.1")
        here, there = there, here
        guest_writes(here, turn)
        rig.call("image", "export", "vm1", file := tmp_path / str(turn))
        assert set(file.read_bytes()[: 1 << 16]) == {turn}
        assert (here.mapped(), there.mapped()) == ({"vm1"} if by == "device" else set(), set())
    virsh(here, "destroy", "guest")
    assert not here.mapped()


@pytest.mark.usefixtures("daemons")
@pytest.mark.parametrize("name", ["my disk", "long" * 25], ids=["short", "long"])
def test_vhost_user_migrates(rig: Rig, name: str) -> None:
    """The destination's QEMU starts only if its service has the socket, and may open the image."""
    rig.call("image", "create", name, "--pool=ssd", "--size=4M")
    start_paused(rig.a, vhost_user(rig, name))
    assert (sockets(rig.a), sockets(rig.b)) == ({name}, set())

    virsh(rig.a, "migrate", "--live", "guest", address(rig.b), "tcp://127.0.0.1")
    assert "<reconnect enabled='yes'" in virsh(rig.b, "dumpxml", "guest")
    assert (sockets(rig.a), sockets(rig.b)) == (set(), {name})

    virsh(rig.b, "destroy", "guest")
    assert not sockets(rig.b)


class LegacyDriver:
    """Plays a guest's driver through the monitor, with one queue that gets flushes."""

    PORTS = 0xC000
    ENTRIES = 128
    TABLE = 1 << 20
    AVAILABLE = TABLE + 16 * ENTRIES
    USED = TABLE + 4096
    HEADER = TABLE + 8192

    def __init__(self, host: Host) -> None:
        self.host = host
        descriptors = Path(f"/proc/{host.path('/run/libvirt/qemu/guest.pid').read_text()}/fd").iterdir()
        with next(each for each in descriptors if "memory-backend" in os.readlink(each)).open("r+b") as file:
            self.memory = mmap.mmap(file.fileno(), 0)

        address = ET.fromstring(virsh(host, "dumpxml", "guest")).find("devices/disk/address")
        assert address is not None
        for register, value in [(0x10, self.PORTS), (0x04, 7)]:
            self.out("w", 0xCF8, 1 << 31 | int(address.attrib["slot"], 16) << 11 | register)
            self.out("w", 0xCFC, value)

        struct.pack_into("<QIHHQIHH", self.memory, self.TABLE, self.HEADER, 16, 1, 1, self.HEADER + 16, 1, 2, 0)
        struct.pack_into("<I", self.memory, self.HEADER, 4)
        for size, register, value in [("b", 18, 3), ("w", 4, 0), ("w", 8, self.TABLE >> 12), ("b", 18, 7)]:
            self.out(size, self.PORTS + register, value)

    def out(self, size: str, port: int, value: int) -> None:
        virsh(self.host, "qemu-monitor-command", "--hmp", "guest", f"o /{size} {port:#x} {value:#x}")

    def flush(self, nth: int) -> None:
        struct.pack_into("<H", self.memory, self.AVAILABLE + 2, nth)
        self.out("h", self.PORTS + 16, 0)
        until(lambda: struct.unpack_from("<H", self.memory, self.USED + 2) == (nth,))


@pytest.mark.usefixtures("daemons")
def test_the_source_continues_if_a_migration_ends_while_its_service_is_away(rig: Rig, tmp_path: Path) -> None:
    (firmware := tmp_path / "halt").write_bytes(b"\xf4" * (64 << 10))
    xml = vhost_user(rig, "vm1").replace("</os>", f"<loader type='rom'>{firmware}</loader></os>")
    virsh(rig.a, "create", "/dev/stdin", stdin=xml)
    driver = LegacyDriver(rig.a)
    driver.memory[2 * MIB :] = b"\1" * (14 * MIB)

    with ThreadPoolExecutor() as pool:
        words = ("migrate", "--live", "--bandwidth=1", "guest", address(rig.b), "tcp://127.0.0.1")
        migration = pool.submit(virsh, rig.a, *words)
        until(lambda: "Data processed" in virsh(rig.a, "domjobinfo", "guest"))
        driver.flush(1)
        end(rig.a.service)
        virsh(rig.a, "migrate-setspeed", "guest", "1000")

        notes = f"drystone --cluster={rig.addresses} attach show vm1 2>&1"
        until(lambda: migration.done() or "was away" in rig.b.run("sh", "-c", notes))
        # The domain vanishes with its migration, which QEMU from 10.1 on fails by itself.
        with suppress(CommandError):
            virsh(rig.b, "destroy", "guest")
        with pytest.raises(CommandError):
            migration.result()

    rig.a.boot(remap=False)
    assert virsh(rig.a, "domstate", "guest") == "running"
    driver.flush(2)


@pytest.mark.usefixtures("daemons")
def test_vhost_user_refuses_a_second_domain(rig: Rig) -> None:
    start_paused(rig.a, vhost_user(rig, "vm1"))
    with pytest.raises(CommandError, match="another machine on this host"):
        start_paused(rig.a, vhost_user(rig, "vm1", name="second"))
    with pytest.raises(CommandError, match=r"drystone: cannot use image 'vm1': .*in use by .* on a\b"):
        start_paused(rig.b, vhost_user(rig, "vm1"))
    assert (sockets(rig.a), sockets(rig.b)) == ({"vm1"}, set())


@pytest.mark.usefixtures("daemons")
def test_vhost_user_starts_right_after_a_hosts_death(rig: Rig) -> None:
    with rig.c.qemu("-drive", f"if=none,format=raw,file={uri('vm1')}"):
        xml = vhost_user(rig, "vm1")
        rig.c.cut_power()
        start_paused(rig.a, xml)
    assert [socket["used"] for socket in rig.a.drystone("attach", "socket", "ls")] == [True]


@pytest.mark.usefixtures("daemons")
def test_migration_within_a_host_is_refused(rig: Rig) -> None:
    start_paused(rig.a, vhost_user(rig, "vm1"))
    with pytest.raises(CommandError, match=r"same host|already active"):
        virsh(rig.a, "migrate", "--live", "guest", address(rig.a), "tcp://127.0.0.1")
    assert virsh(rig.a, "list", "--name") == "guest"


@pytest.mark.usefixtures("daemons")
@pytest.mark.parametrize("by", ["device", "vhost-user"])
def test_failed_migration_leaves_no_admission(rig: Rig, by: str) -> None:
    xml = domain(block(DEVICE)) if by == "device" else vhost_user(rig, "vm1")
    start_paused(rig.a, xml)
    # The destination's QEMU has started by the time that the source finds nobody at this address.
    with pytest.raises(CommandError, match=r"127\.0\.0\.2"):
        virsh(rig.a, "migrate", "--live", "--listen-address=127.0.0.1", "guest", address(rig.b), "tcp://127.0.0.2")

    until(lambda: is_refused(rig.b, "vm1"))
    with pytest.raises(CommandError, match="drystone: cannot use image 'vm1'"):
        start_paused(rig.b, xml)
    virsh(rig.a, "migrate", "--live", "guest", address(rig.b), "tcp://127.0.0.1")


@pytest.mark.usefixtures("daemons")
@pytest.mark.parametrize("by", ["device", "vhost-user"])
def test_hot_plugged_disk_joins_the_backup_group(rig: Rig, by: str) -> None:
    rig.call("image", "create", "data", "--pool=ssd", "--size=1M")
    start_paused(rig.a, vhost_user(rig, "vm1"))
    if by == "device":
        path = rig.a.run(DEVICE_PROGRAM, "attach", "data", "--owner=libvirt:guest")
        disk = block(path).replace("vda", "vdb")
    else:
        disk = rig.a.drystone("attach", "show", "data", "--for=libvirt-vhost-user", "--target=vdb")

    virsh(rig.a, "attach-device", "guest", "/dev/stdin", stdin=disk)
    group = f"libvirt.{virsh(rig.a, 'domuuid', 'guest')}"
    until(lambda: rig.images()["data"]["labels"].get("backup.group") == group)


def test_sockets_of_names_that_are_shortened(rig: Rig) -> None:
    image = "Büro" * 25
    rig.call("image", "create", image, "--pool=ssd", "--size=1M")
    rig.call("snap", "create", snapshot := f"vm1@{'long' * 25}")
    rig.call("snap", "protect", snapshot)
    domains = [vhost_user(rig, name) for name in (image, snapshot)]
    for xml in domains:
        rig.c.hook("prepare", xml)
    assert sockets(rig.c) == {image, "vm1", snapshot}

    rig.call("snap", "unprotect", snapshot)
    rig.call("image", "rm", image)
    with pytest.raises(CommandError, match="no image has the socket"):
        rig.c.hook("prepare", domains[0])


def test_sockets_of_a_service_that_has_one_for_each_image(rig: Rig) -> None:
    rig.b.restart_service("--vhost-user")
    try:
        for operation in ("prepare", "release"):
            rig.b.hook(operation, vhost_user(rig, "vm1"))
        assert sockets(rig.b) == {"vm1"}
    finally:
        rig.b.restart_service()


@pytest.mark.usefixtures("daemons")
def test_second_start_is_refused(rig: Rig) -> None:
    virsh(rig.a, "create", "/dev/stdin", stdin=domain(block(DEVICE)))
    with pytest.raises(CommandError, match="drystone: cannot use image 'vm1'"):
        virsh(rig.b, "create", "/dev/stdin", stdin=domain(block(DEVICE)))
    guest_writes(rig.a, 1)
    rig.a.verify(uri("vm1"), 1)


@pytest.mark.usefixtures("daemons")
def test_second_domain_on_one_host(rig: Rig) -> None:
    virsh(rig.a, "create", "/dev/stdin", stdin=domain(block(DEVICE)))
    with pytest.raises(CommandError, match="in use by the domain guest"):
        virsh(rig.a, "create", "/dev/stdin", stdin=domain(block(DEVICE), name="second"))
    assert rig.a.device("vm1")["owners"] == ["libvirt:guest"]


@pytest.mark.usefixtures("daemons")
def test_shareable_disk(rig: Rig) -> None:
    disk = block(DEVICE, "<shareable/>")
    for host, name in ((rig.a, "guest"), (rig.a, "second"), (rig.b, "guest")):
        virsh(host, "create", "/dev/stdin", stdin=domain(disk, name=name))
    virsh(rig.a, "destroy", "second")

    for byte, (writer, reader) in enumerate([(rig.a, rig.b), (rig.b, rig.a), (rig.a, rig.b)], start=1):
        guest_writes(writer, byte)
        reader.verify(DEVICE, byte)

    virsh(rig.b, "destroy", "guest")
    virsh(rig.a, "migrate", "--live", "guest", address(rig.b), "tcp://127.0.0.1")
    guest_writes(rig.b, 4)
    rig.b.verify(DEVICE, 4)
    assert not rig.a.mapped()


@pytest.mark.usefixtures("daemons")
def test_running_domain_is_told_its_size(rig: Rig) -> None:
    virsh(rig.a, "create", "/dev/stdin", stdin=domain(block(DEVICE)))
    rig.call("image", "resize", "vm1", "--size=8M")
    for _ in range(2):
        rig.a.run(DEVICE_PROGRAM, "resize-guests", "vm1")
    assert f"Capacity: {8 * MIB}" in " ".join(virsh(rig.a, "domblkinfo", "guest", "vda").split())
    guest_writes(rig.a, 1, "7M 64k")
    rig.a.verify(DEVICE, 1, "7M 64k")


def test_hook_is_found_after_a_reload(rig: Rig, request: pytest.FixtureRequest) -> None:
    """The package reloads the daemon, and does not restart it."""
    sh(INSTALL, "remove", "libvirt")
    daemons = request.getfixturevalue("daemons")
    sh(INSTALL, "libvirt")
    daemons[rig.a].send_signal(signal.SIGHUP)
    until(lambda: virsh(rig.a, "create", "/dev/stdin", stdin=domain(block(DEVICE))))
    assert rig.a.mapped() == {"vm1"}


def test_slow_start(rig: Rig) -> None:
    """The device goes idle before QEMU opens it."""
    rig.a.hook("prepare", xml := domain(block(DEVICE)))
    until(lambda: rig.a.device("vm1")["idle"])
    rig.b.hook("prepare", xml)
    with rig.b.opened(DEVICE), pytest.raises(CommandError, match="cannot use image 'vm1'"):
        rig.a.hook("started", xml)


def test_slow_migration(rig: Rig) -> None:
    rig.b.hook("prepare", xml := domain(block(DEVICE)))
    with rig.b.opened(DEVICE):
        rig.a.hook("migrate", xml)
        rig.a.hook("prepare", xml)
        until(lambda: rig.a.device("vm1")["idle"])
        rig.b.write(DEVICE, 1)
        with open(DEVICE):
            rig.a.hook("started", xml)
            rig.a.verify(DEVICE, 1)
            rig.a.write(DEVICE, 2)


def test_only_a_device_that_was_open_ends_its_admission(rig: Rig) -> None:
    rig.call("image", "create", "failed", "--pool=ssd", "--size=1M")
    failed = "/dev/drystone/ssd/failed"
    rig.b.hook("prepare", xml := domain(block(DEVICE), block(failed)))

    with rig.b.opened(DEVICE), rig.b.opened(failed):
        rig.a.hook("migrate", xml)
        rig.a.hook("prepare", domain(block(failed)))
        with rig.a.opened(failed):
            rig.a.hook("prepare", domain(block(DEVICE)))
            until(lambda: rig.a.device("vm1")["idle"])

        until(lambda: is_refused(rig.a, "failed"))
        rig.b.write(failed, 1)
        rig.a.write(DEVICE, 2)


def test_unplugged_disk_is_released(rig: Rig) -> None:
    rig.a.hook("prepare", domain(block(DEVICE)))
    rig.a.hook("release", domain())
    assert not rig.a.mapped()


def test_devices_of_an_older_release(rig: Rig) -> None:
    """The older hook has mapped one of them, and the administrator the other."""
    rig.call("image", "create", "kept", "--pool=ssd", "--size=1M")
    with rig.b.mapping_as("old-release"):
        rig.b.drystone("map", "vm1")
        rig.b.drystone("map", "--persist", "kept")

    xml = domain(block(DEVICE), block("/dev/drystone/ssd/kept"))
    for operations in (["release"], ["prepare", "started", "release"]):
        for operation in operations:
            rig.b.hook(operation, xml)
        assert rig.b.mapped() == {"kept"}
        assert rig.b.device("kept")["persist"]
        assert not rig.b.device("kept")["owners"]


def test_idle_disk_migrates_twice(rig: Rig) -> None:
    """A disk that is first written during its second migration."""
    rig.a.hook("prepare", xml := domain(block(DEVICE)))
    with ExitStack() as second:
        with rig.a.opened(DEVICE):
            rig.b.hook("migrate", xml)
            rig.b.hook("prepare", xml)
            second.enter_context(rig.b.opened(DEVICE))
        rig.a.hook("release", xml)

        rig.c.hook("migrate", xml)
        rig.c.hook("prepare", xml)
        with rig.c.opened(DEVICE):
            rig.b.write(DEVICE, 1)
            rig.c.verify(DEVICE, 1)
            rig.c.write(DEVICE, 2)


@pytest.mark.guest
def test_dead_host(rig: Rig) -> None:
    rig.b.hook("prepare", xml := domain(block(DEVICE)))
    with rig.b.opened(DEVICE):
        rig.b.write(DEVICE, 1)
        rig.b.cut_power()
    rig.a.hook("prepare", xml)
    rig.a.verify(DEVICE, 1)
    rig.a.write(DEVICE, 2)


@pytest.mark.guest
def test_names_and_repeats(rig: Rig) -> None:
    rig.call("snap", "create", "vm1@monday")
    rig.call("image", "create", "my disk", "--pool=ssd", "--size=1M")
    rig.a.drystone("map", "--persist", "vm1")
    xml = domain(*map(block, [DEVICE, f"{DEVICE}@monday", r"/dev/drystone/ssd/my\x20disk", "/dev/null"]))
    for operation in ("release", "prepare", "prepare", "started"):
        rig.a.hook(operation, xml)
    assert rig.a.mapped() == {"vm1", "vm1@monday", "my disk"}
    with open(f"{DEVICE}@monday"):
        rig.a.hook("release", xml)
    assert rig.a.mapped() == {"vm1", "vm1@monday"}


def test_disks_of_a_domain_form_a_backup_group(rig: Rig) -> None:
    for name, labels in {"over-nbd": [], "chosen": ["--label=backup.group=shop"]}.items():
        rig.call("image", "create", name, "--pool=ssd", "--size=1M", *labels)
    over_nbd = rig.call("attach", "show", "over-nbd", "--for=libvirt", "--accept-io-errors")
    xml = domain(block(DEVICE), block("/dev/drystone/ssd/chosen"), over_nbd)

    for machine in (uuid.uuid4(), uuid.uuid4()):
        for operation in ("prepare", "started", "release"):
            rig.a.hook(operation, xml.replace("<memory", f"<uuid>{machine}</uuid><memory"))
        groups = {name: image["labels"]["backup.group"] for name, image in rig.images().items()}
        assert groups == {"vm1": f"libvirt.{machine}", "over-nbd": f"libvirt.{machine}", "chosen": "shop"}


def test_bad_input(rig: Rig) -> None:
    for why, xml in {
        "no image named 'gone'": domain(block(DEVICE), block("/dev/drystone/ssd/gone")),
        f"but the image is {DEVICE}": domain(block("/dev/drystone/hdd/vm1")),
        "no element found": "",
    }.items():
        with pytest.raises(CommandError, match=f"^drystone: .*{why}"):
            rig.a.hook("prepare", xml)
        assert not rig.a.mapped()


def test_key_refused(rig: Rig) -> None:
    with rig.refusing(), pytest.raises(CommandError, match=r"^drystone: refused /its own\.key"):
        rig.a.hook("prepare", domain(block(DEVICE)))


def test_start_waits_for_the_cluster(rig: Rig) -> None:
    with ThreadPoolExecutor() as threads, rig.hung(2):
        start = threads.submit(rig.a.hook, "prepare", domain(block(DEVICE)))
        # Each of these lasts as long as one of the hook's attempts.
        for _ in range(2):
            with pytest.raises(CommandError, match="unreachable"):
                rig.call("image", "info", "vm1")
        assert not start.done()
    start.result()
    rig.a.write(DEVICE, 1)


def test_cluster_away(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    with rig.hung(1):
        rig.a.hook("prepare", xml := domain(block(DEVICE)))
        rig.a.write(DEVICE, 1)
    monkeypatch.setenv("DRYSTONE_DRIVER_WAIT_SECONDS", "1")
    with rig.hung(3):
        rig.a.hook("release", xml)
        rig.a.hook("prepare", domain(block("/dev/null")))
        with pytest.raises(CommandError, match=r"^drystone: cannot"):
            rig.a.hook("prepare", xml)
    assert not rig.a.mapped()
