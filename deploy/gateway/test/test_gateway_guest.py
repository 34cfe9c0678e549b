"""docs/use/gateway.md with Linux's targets and initiators, under systemd."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest

from gateways import (
    CGROUPS,
    CONFIGFS,
    INTERFACE,
    OWN_ADDRESS,
    Gateway,
    Initiator,
    IscsiInitiator,
    NvmeInitiator,
    has_address,
)
from rig import MIB, CommandError, Rig, sh, until, uri

pytestmark = [
    pytest.mark.kernel,
    pytest.mark.skipif(os.environ.get("DRYSTONE_GUEST") != "1", reason="NOT RUN: targets are tested only with GUEST=1"),
]


@pytest.fixture(scope="module")
def _network(session_rig: Rig) -> Iterator[None]:
    sh("modprobe", "--all", "configfs", "dummy")
    sh("ip", "link", "add", INTERFACE, "up", "type", "dummy")
    sh("ip", "address", "add", f"{OWN_ADDRESS}/24", "dev", INTERFACE)
    for host in (session_rig.a, session_rig.b):
        for kind, path in (("configfs", CONFIGFS), ("cgroup2", CGROUPS)):
            host.run("sh", "-c", 'mountpoint -q "$1" || mount -t "$0" none "$1"', kind, path)
    yield
    sh("ip", "link", "delete", INTERFACE)


@pytest.fixture
def a(rig: Rig, _network: None) -> Iterator[Gateway]:
    gateway = Gateway(rig.a)
    yield gateway
    gateway.shut_down()


@pytest.fixture
def b(rig: Rig, _network: None) -> Iterator[Gateway]:
    """It needs no stand-in for `drystone map`, since the gateways never have the image mapped at the same time."""
    marker = rig.b.path("/run/real-map")
    marker.touch()
    gateway = Gateway(rig.b)
    yield gateway
    gateway.shut_down()
    marker.unlink()


@pytest.fixture(params=[IscsiInitiator, NvmeInitiator], ids=["iscsi", "nvme"])
def initiator(request: pytest.FixtureRequest, a: Gateway) -> Iterator[Initiator]:
    """It is not connected yet, and gateway `a` has its export."""
    initiator: Initiator = request.param()
    try:
        initiator.export_from(a)
        yield initiator
    finally:
        initiator.stop()


@contextmanager
def frozen(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def assert_withdrawn(gateway: Gateway, initiator: Initiator) -> None:
    assert not initiator.OBJECT.exists()
    assert not has_address(initiator.ADDRESS)
    assert not gateway.host.device(initiator.EXPORT)


def test_verified_writes_go_on_through_changes_of_gateway(a: Gateway, b: Gateway, initiator: Initiator) -> None:
    export = initiator.EXPORT
    initiator.connect()
    identity = initiator.identity()

    b.configure(export, initiator.config)
    b.systemctl("enable", export, "--now")
    b.await_status(export, "standby: a holds the image")
    assert not b.host.device(export)

    with initiator.writing():
        a.follow(initiator.on_page("Add a standby"))
        b.await_status(export, "active")
    assert initiator.identity() == identity
    assert not a.host.device(export)
    a.systemctl("start", export)

    for dying, standby in ((b, a), (a, b)):
        standby.await_status(export, f"standby: {dying.host.name} holds the image")
        with initiator.writing():
            dying.cut_power(export, initiator.ADDRESS)
            standby.await_status(export, "active")
        assert initiator.identity() == identity
        dying.boot()

    a.await_status(export, "standby: b holds the image")
    initiator.disconnect()
    a.systemctl("stop", export)
    b.systemctl("stop", export)
    assert_withdrawn(b, initiator)
    initiator.verify_all(Path(a.host.drystone("map", export)["path"]))


def test_verified_writes_outlast_faults_of_the_only_gateway(rig: Rig, a: Gateway, initiator: Initiator) -> None:
    export = initiator.EXPORT
    initiator.connect()

    with initiator.writing(), a.logging("active:"):
        os.kill(int(a.unit(export, "MainPID")), signal.SIGKILL)

    with initiator.writing(), rig.hung(3):
        until(lambda: not has_address(initiator.ADDRESS), pause_s=1)
    assert "withdrawing: the cluster does not confirm the hold" in a.log()

    with initiator.writing(), frozen(rig.a.service.pid):
        until(lambda: not has_address(initiator.ADDRESS), pause_s=1)
    assert "withdrawing: the service that holds the image on this host is gone" in a.log()


def test_a_ublk_device_is_exported_and_withdrawn_too(rig: Rig, a: Gateway, initiator: Initiator) -> None:
    settings = rig.a.path("/etc/drystone/attach.env")
    before = settings.read_text()
    settings.write_text(f"{before}DRYSTONE_MAP_DRIVER=ublk\n")
    try:
        a.systemctl("restart", initiator.EXPORT)
        a.await_status(initiator.EXPORT, "active")
        initiator.connect()
        with initiator.writing(), rig.hung(3):
            until(lambda: not has_address(initiator.ADDRESS), pause_s=1)
        assert a.device(initiator.EXPORT).name.startswith("ublkb")
    finally:
        settings.write_text(before)


def test_a_fenced_gateway_serves_no_write_and_no_stale_read(rig: Rig, a: Gateway, initiator: Initiator) -> None:
    export = initiator.EXPORT
    initiator.connect()
    rig.a.write(initiator.disk, 1)
    rig.a.verify(initiator.disk, 1)

    def take_over() -> bool:
        rig.b.write(uri(export), 2)
        return True

    with frozen(int(a.unit(export, "MainPID"))):
        with frozen(rig.a.service.pid):
            until(take_over, pause_s=1)

        with pytest.raises(CommandError, match=r"Pattern verification failed|read failed"):
            rig.a.verify(initiator.disk, 1)
        with pytest.raises(CommandError, match="write failed"):
            rig.a.write(initiator.disk, 3)
        rig.b.drystone("map", export)

    a.await_status(export, "standby: b holds the image")
    assert "withdrawing: this host has lost the image" in a.log()
    assert_withdrawn(a, initiator)
    rig.b.verify(uri(export), 2)


def test_the_disk_discards_grows_and_ends_with_a_rollback(rig: Rig, a: Gateway, initiator: Initiator) -> None:
    export = initiator.EXPORT
    initiator.connect()

    rig.a.write(initiator.disk, 7, "0 4M")
    rig.a.verify(uri(export), 7, "0 4M")
    sh("blkdiscard", "--length", 4 * MIB, initiator.disk)
    assert '"data": true' not in sh("qemu-img", "map", "--output=json", "--max-length=4M", "-fraw", uri(export))

    if isinstance(initiator, IscsiInitiator):
        assert "Maximum compare and write length: 1 " in sh("sg_vpd", "--page=bl", initiator.disk)
        with pytest.raises(CommandError, match="not supported"):
            sh("sg_persist", "--out", "--register", "--param-sark=1", initiator.disk)

    def has_grown() -> bool:
        if isinstance(initiator, IscsiInitiator):
            a.follow(initiator.on_page("Grow the disk", 1))
        return int(sh("blockdev", "--getsize64", initiator.disk)) == 20 << 30

    a.follow(initiator.on_page("Grow the disk"))
    until(has_grown, pause_s=1)
    rig.a.write(initiator.disk, 8, "19G 64k")
    rig.a.verify(uri(export), 8, "19G 64k")

    rig.call("snap", "create", f"{export}@before")
    rig.call("snap", "rollback", "--yes", "--force", f"{export}@before")
    until(lambda: a.unit(export, "ActiveState") == "failed", pause_s=1)
    assert f"image {export} was rolled back or replaced" in a.log()
    assert_withdrawn(a, initiator)


def test_only_allowed_initiators_with_their_secrets_get_in(a: Gateway, initiator: Initiator) -> None:
    export = initiator.EXPORT

    def reload(text: str) -> None:
        a.configure(export, text)
        with a.logging("the configuration is reloaded"):
            a.follow(initiator.on_page("The file"))

    def assert_refused(secret: str, edits: Mapping[str, str] | None = None) -> None:
        with pytest.raises(CommandError):
            initiator.connect(secret, edits)
        assert not initiator.disks()
        initiator.disconnect()

    other_secret = initiator.new_secret()
    target_secret = initiator.new_secret()
    assert initiator.discovers()
    assert_refused(other_secret)
    assert_refused(initiator.secret, initiator.WITHOUT_SECRET)

    reload(initiator.config.replace(initiator.secret, other_secret) + initiator.TARGET_SECRET.format(target_secret))
    assert_refused(initiator.secret)
    assert_refused(other_secret, initiator.expecting(initiator.secret))
    initiator.connect(other_secret, initiator.expecting(target_secret))

    a.configure(export, "nonsense")
    with pytest.raises(CommandError):
        a.systemctl("reload", export)
    assert initiator.is_connected()

    reload(initiator.config.replace(initiator.NAME, f"{initiator.NAME}-other"))
    until(lambda: not initiator.is_connected())
    initiator.disconnect()
    assert_refused(other_secret)
    assert not initiator.discovers()

    reload(initiator.config.split("\n\n")[0] + f"\nauthentication = none\n[initiator {initiator.NAME}]\n")
    until(lambda: a.log().count("active:") > 1)
    initiator.connect(edits=initiator.WITHOUT_SECRET)
    assert other_secret not in a.log()


def test_exports_share_a_port_and_leave_other_targets_alone(rig: Rig, a: Gateway, initiator: Initiator) -> None:
    export = initiator.EXPORT
    second_target = initiator.TARGET.replace(export, "second")
    fixed = initiator.config.replace(f"floating_address = {initiator.ADDRESS}", f"listen = {OWN_ADDRESS}")
    a.configure(export, fixed)
    a.systemctl("restart", export)

    a.configure("second", fixed.replace(export, "second"))
    with pytest.raises(CommandError):
        a.systemctl("start", "second")
    assert "no image named 'second'" in a.log()
    rig.call("image", "create", "second", "--pool=ssd", "--size=1G")

    foreign = initiator.OBJECT.with_name(second_target)
    foreign.mkdir()
    with pytest.raises(CommandError):
        a.systemctl("start", "second")
    a.systemctl("stop", "second")
    assert f"this host has a target {second_target} that is not this export's" in a.log()
    foreign.rmdir()

    a.systemctl("start", "second")
    a.await_status("second", "active")
    initiator.connect(edits={initiator.ADDRESS: OWN_ADDRESS, initiator.TARGET: second_target})
    identity = initiator.identity()
    a.systemctl("stop", export)
    rig.a.write(initiator.disk, 5)
    rig.a.verify(uri("second"), 5)

    initiator.disconnect()
    a.systemctl("start", export)
    a.await_status(export, "active")
    a.systemctl("stop", "second")
    initiator.connect(edits={initiator.ADDRESS: OWN_ADDRESS})
    assert initiator.identity() != identity

    initiator.disconnect()
    a.systemctl("stop", export)
    for pattern in ("target/core/iblock*", "target/iscsi/iqn*", "nvmet/*/*"):
        assert not list(CONFIGFS.glob(pattern))
