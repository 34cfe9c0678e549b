"""`drystone-device`, as a platform's driver runs it on a hypervisor."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from drystone_driver import DEVICE_PROGRAM
from rig import INSTALL, MIB, CommandError, Host, Rig, end, sh, spawn, until

DEVICE = "/dev/drystone/ssd/vm1"


def device(host: Host, action: str, *flags: str) -> str:
    return host.run(DEVICE_PROGRAM, action, "vm1", *flags)


@pytest.fixture(autouse=True)
def _image(rig: Rig) -> None:
    sh(INSTALL, "hypervisor")
    rig.call("image", "create", "vm1", "--pool=ssd", "--size=4M")


@pytest.mark.guest
def test_closed_device_blocks_nothing(rig: Rig) -> None:
    assert device(rig.a, "attach", "--owner=first") == DEVICE
    rig.a.write(DEVICE, 1)
    device(rig.b, "attach", "--owner=second")
    rig.b.write(DEVICE, 2)

    device(rig.a, "attach", "--owner=first")
    rig.a.verify(DEVICE, 2)


@pytest.mark.guest
def test_owners_keep_their_device(rig: Rig) -> None:
    for owner in ("first", "second"):
        device(rig.a, "attach", f"--owner={owner}")
    for owner in ("stranger", "first"):
        assert device(rig.a, "detach", f"--owner={owner}") == ""
    assert rig.a.device("vm1")["owners"] == ["second"]

    with rig.a.opened(DEVICE):
        assert device(rig.a, "detach", "--owner=second") == DEVICE
    for _ in range(2):
        assert device(rig.a, "detach", "--owner=second") == ""
    assert not rig.a.mapped()


@pytest.mark.guest
def test_administrator_keeps_a_device(rig: Rig) -> None:
    rig.a.drystone("map", "vm1")
    device(rig.a, "attach", "--owner=platform")
    device(rig.a, "detach", "--owner=platform")
    assert rig.a.device("vm1")["owners"] == ["administrator"]


def test_device_without_owners(rig: Rig) -> None:
    with rig.b.mapping_as("old-release"):
        rig.b.drystone("map", "--persist", "vm1")
    with rig.b.opened(DEVICE):
        number = rig.b.device("vm1")["device"]
        device(rig.b, "attach", "--owner=cinder", "--persist")
        assert rig.b.device("vm1")["device"] == number
        rig.b.write(DEVICE, 1)

    device(rig.b, "attach", "--owner=cinder", "--persist")
    assert (rig.b.device("vm1")["on_demand"], rig.b.device("vm1")["persist"]) == (True, True)
    rig.b.verify(DEVICE, 1)


def test_device_that_cannot_grow_while_open(rig: Rig) -> None:
    with rig.b.mapping_as("fixed-size"):
        device(rig.b, "attach", "--owner=platform")
    with rig.b.opened(DEVICE), pytest.raises(CommandError, match="stop its machine first"):
        device(rig.b, "check-resize")

    device(rig.b, "check-resize")
    rig.call("image", "resize", "vm1", "--size=8M")
    device(rig.b, "await-size")
    assert int(rig.b.run("blockdev", "--getsize64", DEVICE)) == 8 * MIB


def test_booting_cluster(rig: Rig) -> None:
    for process in rig.processes:
        end(process)

    with ThreadPoolExecutor() as threads:
        attached = threads.submit(device, rig.b, "attach", "--owner=platform")
        try:
            # Each of these lasts as long as one of the driver's attempts.
            for _ in range(3):
                with pytest.raises(CommandError, match="unreachable"):
                    rig.call("image", "info", "vm1")
            assert not attached.done()
        finally:
            rig.processes[:] = [spawn(*process.args) for process in rig.processes]  # type: ignore[misc]  # A list.
            until(lambda: rig.call("status"))
            rig.settle()
        assert attached.result() == DEVICE
    rig.b.write(DEVICE, 1)


def test_bad_flags(rig: Rig) -> None:
    for flags in ([], ["--shared"], ["--owner="], ["--owner=" + "x" * 201]):
        with pytest.raises(CommandError, match="owner"):
            device(rig.b, "attach", *flags)
    assert not rig.b.mapped()
