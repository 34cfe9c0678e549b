"""A node of Proxmox VE as far as its storage library goes, in taint mode as in its daemons."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from rig import CommandError, Host, Qemu, sh

CONFIG = Path("/etc/pve/storage.cfg")
#: A long limit for status, so that a busy machine fails no test.
PATIENT_STATUS = "\tdrystone-timeout 50000\n"
STORAGES = f"""\
dir: local
\tpath /var/lib/vz
\tcontent images

drystone: dev
\tpool ssd
{PATIENT_STATUS}
drystone: nbd
\tpool hdd
\tdrystone-nbd 1
{PATIENT_STATUS}"""


@contextmanager
def intercepting(script: str) -> Iterator[None]:
    """The plug-in's calls of `drystone` run this shell script first."""
    shim = Path("/usr/sbin/drystone")
    sh("install", "/dev/stdin", shim, stdin=f'#!/bin/sh\n{script}\nexec /usr/bin/drystone "$@"\n')
    try:
        yield
    finally:
        shim.unlink()


class Pve:
    """A daemon, which makes one call at a time."""

    def __init__(self, host: Host, source: Path) -> None:
        libraries = [f"-I{source}/{package}/src" for package in ("pve-storage", "pve-common")]
        words = [*host.enter, "perl", "-T", *libraries, str(Path(__file__).with_name("call.pl"))]
        self.host = host
        self.process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.has_blockdev = "sub qemu_blockdev_options" in (source / "pve-storage/src/PVE/Storage.pm").read_text()

    def __call__(self, *call: object, warns: str = "") -> Any:
        assert self.process.stdout
        print(json.dumps(call, default=str), file=self.process.stdin, flush=True)
        reply = json.loads(self.process.stdout.readline())
        warnings = "".join(reply["warnings"])
        if reply["error"]:
            raise CommandError(warnings + reply["error"])
        assert warns in warnings if warns else not warnings, warnings
        return reply["result"]

    @contextmanager
    def task(self, migrated_from: Host | None = None) -> Iterator[Pve]:
        """The calls in the block are made by a forked worker."""
        self("begin_task")
        try:
            if migrated_from:
                self("migrate_from", migrated_from.name)
            yield self
        finally:
            self("end_task")

    def alloc(self, storage: str, kib: float = 4096, name: str | None = None, vmid: int = 100) -> str:
        return str(self("vdisk_alloc", storage, vmid, "raw", name, kib))

    def open(self, volume: str, snapshot: str | None = None) -> str:
        self("activate_volumes", [volume], snapshot)
        return str(self("path", volume, snapshot))

    def volumes(self, storage: str) -> list[str]:
        return [volume["volid"] for volume in self("vdisk_list", storage)[storage]]

    def start(self, volume: str, *flags: str) -> AbstractContextManager[Qemu]:
        disk = ["-drive", f"file={self.open(volume)},if=none,format=raw,cache=none,node-name=disk"]
        if self.has_blockdev:
            file = self("qemu_blockdev_options", volume, "10.0", {})
            node = {"driver": "raw", "node-name": "disk", "cache": {"direct": True}, "file": file}
            disk = ["-blockdev", json.dumps(node)]
        return self.host.qemu(*disk, "-device", "virtio-blk,drive=disk,share-rw=on", *flags)
