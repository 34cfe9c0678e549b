"""The plug-in while the cluster is silent, and when an answer is lost."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from pve import CONFIG, PATIENT_STATUS, STORAGES, Pve, intercepting

from rig import MIB, CommandError, Rig, until, uri

#: The default limit for status, and a short one for changes.
IMPATIENT = STORAGES.replace(PATIENT_STATUS, "\tdrystone-wait 4\n")
STATE = Path("/run/drystone-proxmox")


@pytest.mark.parametrize("nodes", [2, 3])
def test_cluster_away(rig: Rig, pve: Pve, nodes: int) -> None:
    volume = pve.alloc("dev")
    status, listed = pve("storage_info")["dev"], pve("vdisk_list", "dev")
    CONFIG.write_text(IMPATIENT)
    silent = "did not answer in 1.5 s"
    with rig.hung(nodes):
        for call in (("vdisk_alloc", "dev", 100, "raw", None, 4), ("vdisk_free", volume), ("map_volume", volume)):
            with pytest.raises(CommandError, match="did not answer in 4 s"):
                pve(*call)
        assert pve("storage_info", warns=silent)["dev"] == status
        assert pve("vdisk_list", "dev", warns=silent) == listed

        many = json.loads((STATE / "dev.volumes").read_text()) * 20_000
        (STATE / "dev.volumes").write_text(json.dumps(many))
        assert pve("vdisk_list", "dev", warns=silent)["dev"] == many

        with pve.start(pve.alloc("local")) as machine:
            machine.io("write 0 4k")
        os.utime(STATE / "dev.status", (0, 0))
        os.remove(STATE / "nbd.status")
        assert [name for name, info in pve("storage_info", warns=silent).items() if info["active"]] == ["local"]
    assert len(rig.images()) == 1


@pytest.mark.parametrize("storage", ["dev", "nbd"])
def test_boot_before_the_cluster(rig: Rig, pve: Pve, other: Pve, storage: str) -> None:
    """The cluster answers only after `drystone` has given up once, and the attach service later still."""
    volume = pve.alloc(storage)
    rig.b.cut_power()
    mark = Path("/dev/shm/given-up")
    mark.unlink(missing_ok=True)

    with intercepting(f'/usr/bin/drystone "$@" && exit; touch {mark}; exit 1'), ThreadPoolExecutor() as pool:
        with rig.hung(3):
            start, allocation = pool.submit(other.open, volume), pool.submit(pve.alloc, storage)
            until(mark.exists)
        rig.b.boot()
        rig.b.write(start.result(), 1)
        assert allocation.result() == f"{storage}:vm-100-disk-1"


def cut_off(rig: Rig, pve: Pve, step: str, *call: object, applied: bool = True) -> None:
    """Makes a call in which all nodes fall silent at one command: before it, or so that only its answer is lost."""
    mark = Path("/run/silent")
    first = '/usr/bin/drystone "$@" >/dev/null' if applied else ":"
    stop = f"kill -STOP {' '.join(str(node.pid) for node in rig.processes)}; touch {mark}"
    CONFIG.write_text(IMPATIENT)
    try:
        script = f'case "$*" in *"{step}"*) {first}; {stop} ;; esac'
        with intercepting(script), pytest.raises(CommandError, match="did not answer in 4 s"):
            pve(*call)
        mark.unlink()
    finally:
        CONFIG.write_text(STORAGES)
        rig.resume()


@contextmanager
def losing_one_answer(step: str) -> Iterator[None]:
    """One command takes effect, and reports what it would if the leader had died before it could answer."""
    mark = Path("/run/answer-lost")
    error = json.dumps({"error": {"kind": "unreachable", "message": "no answer"}})
    lose = f"""/usr/bin/drystone "$@" >/dev/null || exit; touch {mark}; echo '{error}' >&2; exit 1"""
    with intercepting(f'case "$*" in *"{step}"*) [ -e {mark} ] || {{ {lose}; }} ;; esac'):
        yield
    mark.unlink()


@pytest.mark.parametrize("silence", ["short", "long, before", "long, after"])
def test_silence_during_a_change(rig: Rig, pve: Pve, silence: str) -> None:
    """After a short silence the call succeeds by itself. After a long one, the user repeats it."""

    def repeated(step: str, *call: object) -> Any:
        if silence == "short":
            with losing_one_answer(step):
                return pve(*call)
        cut_off(rig, pve, step, *call, applied=silence == "long, after")
        return pve(*call)

    volume = repeated("image create", "vdisk_alloc", "nbd", 100, "raw", None, 64)
    with pve.task(migrated_from=rig.b):
        repeated("attach admit", "activate_volumes", [volume])
    rig.a.write(pve.open(volume), 1)
    repeated("image resize", "volume_resize", volume, MIB, 0)
    for step, suffix in (("create", ""), ("rollback --yes", "_rollback"), ("rm", "_delete")):
        repeated(f"snap {step}", f"volume_snapshot{suffix}", volume, "s")
    base = repeated("image rename", "vdisk_create_base", volume)
    clone = repeated("image rename", "rename_volume", repeated("image clone", "vdisk_clone", base, 101), 102)
    assert pve.volumes("nbd") == [base, clone] == ["nbd:base-100-disk-0", "nbd:base-100-disk-0/vm-102-disk-0"]
    rig.a.verify(pve.open(clone), 1)
    repeated("image rm", "vdisk_free", clone)
    pve("vdisk_free", base)
    rig.assert_empty()


def test_orphan_with_data_is_kept(rig: Rig, pve: Pve) -> None:
    cut_off(rig, pve, "image create", "vdisk_alloc", "nbd", 100, "raw", None, 64)
    rig.a.write(orphan := uri("nbd.vm-100-disk-0"), 1)
    assert pve.alloc("nbd") == "nbd:vm-100-disk-1"
    rig.a.verify(orphan, 1)
