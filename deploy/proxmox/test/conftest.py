"""The plug-in, installed on the rig's hosts for each version of Proxmox VE that PVE_SOURCES names."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from pve import CONFIG, STORAGES, Pve

from rig import INSTALL, Rig, end, lacking, sh, sources


@pytest.fixture(params=sources("PVE_SOURCES"))
def source(request: pytest.FixtureRequest) -> Path:
    if not request.param:
        lacking("PVE_SOURCES")

    request.getfixturevalue("rig")
    sh(INSTALL, "proxmox")
    sh("mkdir", "-p", CONFIG.parent, "/var/lib/vz", "/run/lock")
    CONFIG.write_text(STORAGES)
    return Path(request.param)


@pytest.fixture
def pve(source: Path, rig: Rig) -> Iterator[Pve]:
    yield (node := Pve(rig.a, source))
    end(node.process)


@pytest.fixture
def other(source: Path, rig: Rig) -> Iterator[Pve]:
    yield (node := Pve(rig.b, source))
    end(node.process)
