"""What needs no target in the kernel: the configuration, the unit, the floating address, and watching the hold."""

from __future__ import annotations

import ipaddress
import json
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import gateway_address
import gateway_config
from drystone_driver import Cluster, DrystoneError
from gateway_claim import Claim
from gateway_hold import POLL_S, SILENCE_LIMIT_S, HoldWatch, Vacancy, disk_identity, read_hold
from gateways import UNIT
from rig import PATIENCE_S, Rig, end, sh, spawn, until, uri

SECRET = "twelve-chars"
DHCHAP_SECRET = "DHHC-1:00:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAACtVQoZ:"
ISCSI = f"""[export]
image = lun1
protocol = iscsi
target = iqn.2027-01.com.example:lun1
floating_address = 10.0.0.50

[initiator iqn.2027-01.com.example:host1]
user = host1
secret = {SECRET}
"""
NVME = (
    ISCSI.replace("iscsi", "nvme-tcp")
    .replace("iqn", "nqn")
    .replace("user = host1\n", "")
    .replace(SECRET, DHCHAP_SECRET)
)
EX_CONFIG = 78


@pytest.fixture
def file(session_rig: Rig) -> Iterator[Path]:
    path = gateway_config.CONFIG_DIR / "lun1.conf"
    path.parent.mkdir(exist_ok=True)
    path.touch(mode=0o600)
    yield path
    path.unlink(missing_ok=True)


def refusal(export: str = "lun1", command: str = "check") -> str:
    done = subprocess.run(["drystone-gateway", command, export], capture_output=True, text=True)
    assert done.returncode == EX_CONFIG, done.stderr
    return done.stderr


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "no section [export]"),
        (f"secret = {SECRET}\n{ISCSI}", "line 1 comes before [export]"),
        (f"{ISCSI}{SECRET}\n", "line 10 is neither"),
        (f"{ISCSI}secret = again\n", "line 10 repeats"),
        (f"{ISCSI}password = x\n", "the unknown key 'password'"),
        (f"{ISCSI}[DEFAULT]\n", "[DEFAULT] is neither"),
        (ISCSI.replace("image = lun1\n", ""), "[export] needs 'image'"),
        (ISCSI.replace("= lun1", "= lun1@monday"), "is a snapshot"),
        (ISCSI.replace("= lun1", "= --force"), "must be a name"),
        (ISCSI.replace("= iscsi", "= nvme"), "must be iscsi or nvme-tcp"),
        (ISCSI.replace("example:lun1", "example/../lun1"), "is not an iSCSI name"),
        (ISCSI.replace(":lun1", ":" + "x" * 200), "longer than 223 bytes"),
        (ISCSI.replace("= iscsi", "= nvme-tcp"), "is not an NVMe name"),
        (ISCSI.replace("floating_address = 10.0.0.50\n", ""), "either 'floating_address' or 'listen'"),
        (ISCSI.replace("[export]", "[export]\nlisten = 10.0.0.1"), "either 'floating_address' or 'listen'"),
        (ISCSI.replace(".50", ".50/24"), "'10.0.0.50/24', which is not IP"),
        (ISCSI.replace(".50", ".50:70000"), "the port 70000"),
        (ISCSI.replace("10.0.0.50", "0.0.0.0"), "cannot move between hosts"),
        (ISCSI.split("[initiator")[0], "allows no initiator"),
        (f"{ISCSI}[initiator IQN.2027-01.com.example:HOST1]\n", "has two sections"),
        (ISCSI.replace(f"secret = {SECRET}\n", ""), "needs 'secret'"),
        (ISCSI.replace(SECRET, "short"), "must be 12 to 255"),
        (ISCSI.replace(SECRET, f"NULL{SECRET}"), "do not begin with NULL"),
        (f"{ISCSI}target_secret = {SECRET}2\n", "needs 'target_user'"),
        (f"{ISCSI}target_user = t\ntarget_secret = {SECRET}\n", "must differ"),
        (ISCSI.replace("[export]", "[export]\nauthentication = none"), "would ignore"),
        (NVME.replace(DHCHAP_SECRET, SECRET), "nvme gen-dhchap-key"),
        (NVME.replace("00:AA", "00:BA"), "nvme gen-dhchap-key"),
        (f"{NVME}user = host1\n", "the unknown key 'user'"),
    ],
    ids=lambda value: "" if "\n" in value else value,
)
def test_a_bad_file_is_refused_with_the_cause(file: Path, text: str, cause: str) -> None:
    file.write_text(text)
    said = refusal()
    assert said.startswith(f"error: {file}: ")
    assert cause in said
    assert SECRET not in said


def test_a_file_that_is_missing_or_open_to_others_is_refused(file: Path) -> None:
    assert "No such file" in refusal("other", command="run")
    assert "is not an export's name" in refusal("../lun1")

    file.write_text(ISCSI)
    file.chmod(0o644)
    sh("sh", "-c", refusal().split("run: ")[1])
    sh("drystone-gateway", "check", "lun1")


def test_files_are_read_as_people_write_them(file: Path) -> None:
    text = ISCSI.replace("floating_address = 10.0.0.50", "  # both\n  listen=10.0.0.1 , [fd00::1]:3261,fd00::2")
    text = text.replace("host1]", "HOST1]").replace(SECRET, "50%;#=$secret")
    file.write_bytes(text.replace("\n", "\r\n").encode("utf-8-sig"))

    config = gateway_config.load("lun1")
    assert list(map(str, config.portals)) == ["10.0.0.1:3260", "[fd00::1]:3261", "[fd00::2]:3260"]
    assert config.initiators["iqn.2027-01.com.example:host1"].secret == "50%;#=$secret"

    file.write_text(NVME)
    assert str(gateway_config.load("lun1").portals[0]) == "10.0.0.50:4420"


def test_two_exports_cannot_have_one_floating_address(file: Path) -> None:
    file.write_text(ISCSI)
    Claim("other", "lun2", "iscsi", "iqn.2027-01.com.example:lun2", "10.0.0.50").register()
    assert "export other has the floating_address 10.0.0.50 too" in refusal(command="run")

    sh("drystone-gateway", "clean", "other")
    sh("drystone-gateway", "check", "lun1")


def test_systemd_finds_no_fault_in_the_unit(session_rig: Rig) -> None:
    instance = f"{UNIT}:drystone-gateway@lun1.service"
    done = subprocess.run(["systemd-analyze", "verify", "--recursive-errors=no", instance], capture_output=True)
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.parametrize(("subnet", "length"), [("10.9.0.", 24), ("fd09::", 64)])
def test_a_neighbour_learns_where_the_floating_address_is(session_rig: Rig, subnet: str, length: int) -> None:
    address = ipaddress.ip_address(f"{subnet}50")
    with pytest.raises(DrystoneError, match="no interface of this host is in the subnet"):
        gateway_address.find_interface(address)

    process = spawn("unshare", "--net", "sleep", "infinity")
    neighbour = ("nsenter", "--net", f"--target={process.pid}", "ip")
    options = ["nodad"] if address.version == 6 else []
    until(lambda: Path(f"/proc/{process.pid}/comm").read_text() == "sleep\n")
    sh("ip", "link", "add", "near", "up", "type", "veth", "peer", "far", "netns", process.pid)
    try:
        sh("ip", "address", "add", f"{subnet}1/{length}", "dev", "near", *options)
        sh(*neighbour, "link", "set", "far", "up")
        sh(*neighbour, "address", "add", f"{subnet}2/{length}", "dev", "far", *options)
        sh(*neighbour, "neighbour", "add", address, "lladdr", "02:00:00:00:00:01", "nud", "stale", "dev", "far")
        mac = json.loads(sh("ip", "-json", "link", "show", "near"))[0]["address"]

        gateway_address.add(address, gateway_address.find_interface(address))
        with pytest.raises(DrystoneError, match="is already an address of near"):
            gateway_address.find_interface(address)
        assert f"src {subnet}1 " in sh("ip", "route", "get", f"{subnet}2")

        def has_learnt() -> bool:
            gateway_address.announce(address, "near")
            return mac in sh(*neighbour, "neighbour", "show", address)

        until(has_learnt)
        gateway_address.remove(address)
        assert gateway_address.find_interface(address) == "near"
    finally:
        sh("ip", "link", "delete", "near")
        end(process)


@pytest.fixture
def watch(rig: Rig) -> HoldWatch:
    """That of a gateway on host `a`."""
    image_id = rig.call("image", "create", "lun1", "--pool=ssd", "--size=64M")["id"]
    cluster = Cluster().without_waiting()
    assert read_hold(cluster, image_id, PATIENCE_S).host is None

    rig.a.drystone("map", "lun1")
    return HoldWatch(cluster, image_id, read_hold(cluster, image_id, PATIENCE_S))


def await_doubt(watch: HoldWatch) -> str:
    deadline = time.monotonic() + PATIENCE_S
    while not (doubt := watch.find_doubt()):
        assert time.monotonic() < deadline
    return doubt


def test_a_gateway_outlasts_a_hung_node_and_a_restart_of_its_service(rig: Rig, watch: HoldWatch) -> None:
    with rig.hung(1):
        assert watch.find_doubt() is None

    device = rig.a.device("lun1")["path"]
    rig.a.service.terminate()
    rig.a.service.wait()
    assert watch.find_doubt() is None
    rig.a.boot(remap=False)
    rig.a.write(device, 1)
    assert watch.find_doubt() is None


def test_a_gateway_withdraws_when_the_cluster_is_silent(rig: Rig, watch: HoldWatch) -> None:
    assert watch.find_doubt() is None
    with rig.hung(3):
        start = time.monotonic()
        assert "does not confirm" in await_doubt(watch)
        assert time.monotonic() - start < SILENCE_LIMIT_S + 2 * POLL_S


def test_a_gateway_whose_service_hangs_withdraws_before_the_standby_takes_over(rig: Rig, watch: HoldWatch) -> None:
    image_id = rig.images()["lun1"]["id"]
    vacancy = Vacancy()

    def is_vacant() -> bool:
        return vacancy.observe(read_hold(Cluster(), image_id, PATIENCE_S))

    def has_withdrawn() -> bool:
        doubt = watch.find_doubt()
        assert not is_vacant()
        return doubt == "the service that holds the image on this host is gone"

    rig.a.service.send_signal(signal.SIGSTOP)
    try:
        until(has_withdrawn)
        until(is_vacant)
        rig.b.write(uri("lun1"), 1)
    finally:
        rig.a.service.send_signal(signal.SIGCONT)
    assert watch.find_doubt() == "this host has lost the image"

    # Nor does it help that this host gets the image again.
    rig.a.unmap_all()
    until(lambda: rig.a.drystone("map", "lun1"))
    assert watch.find_doubt() == "this host has lost the image"


def test_a_new_image_of_the_same_name_is_another_disk(rig: Rig) -> None:
    identities = set()
    for _ in range(2):
        image_id = rig.call("image", "create", "lun1", "--pool=ssd", "--size=64M")["id"]
        identities.add(disk_identity(Cluster(), image_id, PATIENCE_S))
        rig.call("image", "rm", "--yes", "lun1")
    assert len(identities) == 2
