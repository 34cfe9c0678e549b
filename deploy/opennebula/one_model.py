"""OpenNebula's documents and paths, and which image belongs to which disk."""

from __future__ import annotations

import base64
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from xml.etree import ElementTree as ET

from drystone_driver import VIRSH, Cluster, DrystoneError, Kind, Remote, domain_owner, plain, run

DRIVER = "drystone"
#: Found from the action that was called, since the program behind that link may lie in the package.
REMOTES = Path(sys.argv[0]).parent.resolve().parents[1]
#: The front end's own key: oneadmin cannot read the attach service's.
OWN_KEY = "/etc/one/drystone.key"
CLUSTER = Cluster(key_file=OWN_KEY if os.path.exists(OWN_KEY) else None)


def need(element: ET.Element, path: str) -> str:
    if text := element.findtext(path, "").strip():
        return text
    raise DrystoneError(Kind.INVALID, f"{element.tag} has no {path}")


def child(element: ET.Element, path: str) -> ET.Element:
    if (found := element.find(path)) is None:
        raise DrystoneError(Kind.INVALID, f"{element.tag} has no {path}")
    return found


def is_yes(element: ET.Element, path: str) -> bool:
    return element.findtext(path, "").upper() == "YES"


def show(kind: str, number: str) -> ET.Element:
    return ET.fromstring(run(f"one{kind}", "show", "-x", int(number)))


def received() -> ET.Element:
    """The document on standard input, which most actions get in base64."""
    data = sys.stdin.buffer.read().strip()
    return ET.fromstring(data if data.startswith(b"<") else base64.b64decode(data))


def encoded(element: ET.Element) -> str:
    return base64.b64encode(ET.tostring(element)).decode()


def new_source(datastore: ET.Element, suffix: str) -> str:
    return f"{need(datastore, 'TEMPLATE/POOL_NAME')}/{datastore.findtext('TEMPLATE/DRYSTONE_PREFIX') or 'one'}-{suffix}"


def split_source(source: str) -> tuple[str, str]:
    """Pool and image of a SOURCE."""
    pool, _, image = source.partition("/")
    return plain(pool), plain(image)


class Place:
    """`HOST:DATASTORE/VM`, or `HOST:DATASTORE/VM/disk.N`."""

    def __init__(self, text: str) -> None:
        match = re.fullmatch(r"([^/]+):(/.+/\d+/\d+)(?:/disk\.(\d+))?", os.path.normpath(text))
        if not match:
            raise DrystoneError(Kind.INVALID, f"{text!r} is neither a machine's directory nor a disk in it")
        self.host, self.directory = Remote(match[1]), PurePosixPath(match[2])
        self.disk_id: str | None = match[3]


class Disk:
    """A machine's disk. Only a persistent one is the registered image itself: a CD-ROM may be on several hosts."""

    def __init__(self, vm: ET.Element, disk_id: str | None) -> None:
        self.vm, self.id, self.xml = vm, disk_id, child(vm, f"TEMPLATE/DISK[DISK_ID='{disk_id}']")
        if need(self.xml, "TM_MAD") != DRIVER:
            raise DrystoneError(Kind.INVALID, f"disk {disk_id} is not in a Drystone datastore")
        self.persistent = is_yes(self.xml, "PERSISTENT")
        #: Several machines may have the image at once.
        self.shareable = is_yes(self.xml, "SHAREABLE")
        self.owner = domain_owner(f"one-{int(need(vm, 'ID'))}")
        self.pool, self.source = split_source(self.xml.findtext("SOURCE") or new_source(self.datastore(), "sys"))
        self.image = self.source if self.persistent else f"{self.source}-{int(need(vm, 'ID'))}-{disk_id}"
        self.device = f"/dev/drystone/{self.pool}/{self.image}"

    def datastore(self) -> ET.Element:
        return show("datastore", need(self.xml, "DATASTORE_ID"))

    def link(self, place: Place) -> None:
        place.host.run("mkdir", "-p", place.directory)
        place.host.run("ln", "-sfn", self.device, place.directory / f"disk.{self.id}")


@contextmanager
def quiesced(host: Remote, vm: ET.Element, mode: str, *, required: bool) -> Iterator[None]:
    """Holds a guest still in one of the modes of FS_FREEZE."""
    commands = {"AGENT": ("domfsfreeze", "domfsthaw"), "SUSPEND": ("suspend", "resume")}.get(mode.upper())
    if not commands:
        yield
        return
    domain, frozen = need(vm, "DEPLOY_ID"), False
    try:
        try:
            host.run(*VIRSH, commands[0], domain)
            frozen = True
        except DrystoneError as error:
            if required:
                raise
            print(f"INFO: the snapshot is only crash-consistent: {error}", file=sys.stderr)
        yield
    finally:
        # Also after a freeze that failed: it may only have timed out.
        try:
            host.run(*VIRSH, commands[1], domain)
        except DrystoneError:
            if frozen:
                raise
