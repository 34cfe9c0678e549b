"""Which key the drivers use, with a script in place of `drystone`."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import drystone_driver
from drystone_driver import Cluster, DrystoneError, Kind

#: Lists a pool as a user sees it, and says how it was called.
PROGRAM = """#!/bin/sh
echo '[{"name": "ssd", "words": "'"$*"'", "file": "'"$DRYSTONE_KEY_FILE"'"}]'
"""


@pytest.fixture(autouse=True)
def _host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (program := tmp_path / "drystone").write_text(PROGRAM)
    program.chmod(0o755)
    (settings := tmp_path / "attach.env").write_text("DRYSTONE_KEY_FILE=/old\nDRYSTONE_KEY_FILE='/the service' \n")
    monkeypatch.setattr(drystone_driver, "SERVICE_ENV", settings)
    monkeypatch.setattr(os, "environ", {"PATH": str(tmp_path)})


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
