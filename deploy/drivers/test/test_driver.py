"""Which key the drivers use and what they repeat, with a script in place of `drystone`."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

import drystone_driver
from drystone_driver import Cluster, DrystoneError, Kind, Remote, domain_owner

#: Lists a pool as a user sees it, and says how it was called.
PROGRAM = """#!/bin/sh
echo '[{"name": "ssd", "words": "'"$*"'", "file": "'"$DRYSTONE_KEY_FILE"'"}]'
"""


#: Gives the answers in a file, one for each call, and the last one again and again. A plain word is a kind of failure.
SCRIPTED = """#!/bin/sh
cd "${0%/*}"
echo "$*" >>calls
answer=$(/usr/bin/head -n "$(/usr/bin/wc -l <calls)" answers | /usr/bin/tail -n 1)
case $answer in
    [a-z]*) echo '{"error": {"kind": "'"$answer"'", "message": "no"}}' >&2; exit 1 ;;
    *) echo "$answer" ;;
esac
"""
IMAGE = {"id": 1, "pool_name": "ssd", "disk_bytes": 512, "state": "ready"}


def script(folder: Path, *answers: object) -> Path:
    """Returns the file with a line for each call."""
    (folder / "drystone").write_text(SCRIPTED)
    (folder / "answers").write_text("".join(f"{a if isinstance(a, str) else json.dumps(a)}\n" for a in answers))
    (folder / "calls").write_text("")
    return folder / "calls"


@pytest.fixture(autouse=True)
def _host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (program := tmp_path / "drystone").write_text(PROGRAM)
    program.chmod(0o755)
    (settings := tmp_path / "attach.env").write_text("DRYSTONE_KEY_FILE=/old\nDRYSTONE_KEY_FILE='/the service' \n")
    monkeypatch.setattr(drystone_driver, "SERVICE_ENV", settings)
    monkeypatch.setattr(os, "environ", {"PATH": str(tmp_path)})
    monkeypatch.setattr(drystone_driver, "RETRY_S", 0.01)


@pytest.mark.parametrize(
    ("option", "variables", "used"),
    [
        (None, {}, "/the service"),
        (None, {"DRYSTONE_KEY_FILE": "/inherited"}, "/inherited"),
        (None, {"DRYSTONE_KEY": "text"}, ""),
        ("/option", {"DRYSTONE_KEY_FILE": "/inherited"}, "/option"),
    ],
)
def test_key_file_is_a_variable(option: str | None, variables: dict[str, str], used: str) -> None:
    os.environ.update(variables)
    assert Cluster(key_file=option).call("pool", "ls") == [{"name": "ssd", "words": "--json pool ls", "file": used}]


def test_capacity_needs_more_than_a_user() -> None:
    with pytest.raises(DrystoneError) as refusal:
        Cluster().pool("ssd")
    assert refusal.value.kind is Kind.DENIED


def test_outages_and_holds_are_waited_out(tmp_path: Path) -> None:
    calls = script(tmp_path, "unreachable", "busy", "in_use", {})
    Cluster().roll_back("vm1@monday")
    assert calls.read_text().splitlines() == ["--json snap rollback --yes vm1@monday"] * 4


@pytest.mark.parametrize("kind", [Kind.UNREACHABLE, Kind.IN_USE])
def test_waiting_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: Kind) -> None:
    monkeypatch.setattr(drystone_driver, "HOLD_LIMIT_S", 1)
    (tmp_path / "attach.env").write_text("DRYSTONE_DRIVER_WAIT_SECONDS=1\n")
    script(tmp_path, kind.value)
    with pytest.raises(DrystoneError) as refusal:
        Cluster().remove("vm1")
    assert refusal.value.kind is kind


def test_monitoring_and_refusals_are_not_repeated(tmp_path: Path) -> None:
    for cluster, kind in ((Cluster().without_waiting(), "unreachable"), (Cluster(), "denied"), (Cluster(), "in_use")):
        calls = script(tmp_path, kind, [])
        with pytest.raises(DrystoneError):
            cluster.call("pool", "ls")
        assert len(calls.read_text().splitlines()) == 1


def test_bad_waiting_time() -> None:
    os.environ["DRYSTONE_DRIVER_WAIT_SECONDS"] = "5m"
    with pytest.raises(DrystoneError, match="number of seconds"):
        Cluster().call("pool", "ls")


def test_unanswered_change_is_recognised(tmp_path: Path) -> None:
    script(tmp_path, "not_found", "unreachable", "exists", IMAGE)
    Cluster().create("vm1", "ssd", 512)
    script(tmp_path, IMAGE, "unreachable", "not_found", IMAGE)
    Cluster().rename("vm1", "vm2")


def test_change_by_another_is_not_taken_for_ours(tmp_path: Path) -> None:
    for answers in (["not_found", "exists", IMAGE], ["not_found", "unreachable", "exists", {**IMAGE, "disk_bytes": 1}]):
        script(tmp_path, *answers)
        with pytest.raises(DrystoneError):
            Cluster().create("vm1", "ssd", 512)

    script(tmp_path, IMAGE, "unreachable", "exists", {**IMAGE, "id": 2})
    with pytest.raises(DrystoneError):
        Cluster().rename("vm1", "vm2")


def test_older_hypervisor_is_named(tmp_path: Path) -> None:
    (ssh := tmp_path / "ssh").write_text("#!/bin/sh\necho 'x: error: unrecognized arguments: --owner=a' >&2; exit 2\n")
    ssh.chmod(0o755)
    with pytest.raises(DrystoneError, match="upgrade Drystone on kvm1"):
        Remote("kvm1").device("attach", "vm1", "--owner=a")


def test_long_domain_names_make_distinct_owners() -> None:
    owners = {domain_owner("\N{SNOWMAN}" * 80 + end) for end in "ab"}
    assert len(owners) == 2
    assert all(len(owner.encode()) <= drystone_driver.OWNER_BYTES_MAX for owner in owners)
