"""Plays oned: keeps its documents, and calls the installed drivers with its arguments."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any
from xml.sax.saxutils import escape

from rig import INSTALL, Host, Rig, sh

REMOTES = Path("/var/lib/one/remotes")
DOCUMENTS = Path("/var/lib/one/documents")
STAGING = Path("/var/lib/one/staging")
HOOK = "/etc/libvirt/hooks/qemu.d/drystone"
VIRSH_LOG = DOCUMENTS / "virsh"
DATASTORE: dict[str, Any] = {
    "ID": 100,
    "TEMPLATE": {"POOL_NAME": "hdd", "STAGING_DIR": STAGING, "RESTRICTED_DIRS": "/", "SAFE_DIRS": "/var/tmp"},
}
STUBS = {
    **dict.fromkeys(("onevm", "oneimage", "onedatastore"), f'cat "{DOCUMENTS}/${{0##*/one}}-$3"'),
    # It notes how many snapshots there are at the time.
    "virsh": f""". /etc/drystone/attach.env
echo "$3 $(drystone --cluster "$DRYSTONE_CLUSTER" --json snap ls | grep -c '"hidden": false')" >>{VIRSH_LOG}
[ ! -e {DOCUMENTS}/no-agent ]""",
}


def xml(tag: str, value: object) -> str:
    if isinstance(value, list):
        return "".join(xml(tag, each) for each in value)
    inner = "".join(xml(*item) for item in value.items()) if isinstance(value, dict) else escape(str(value))
    return f"<{tag}>{inner}</{tag}>"


def script(path: Path, text: str) -> None:
    sh("install", "-D", "/dev/stdin", path, stdin=f"#!/bin/sh\n{text}\n")


def set_up(rig: Rig) -> None:
    sh("rm", "-rf", REMOTES, DOCUMENTS, STAGING)
    sh("install", "-d", "-o", "oneadmin", REMOTES, DOCUMENTS, STAGING)
    for what in (["opennebula"], ["libvirt"], ["hypervisor", "oneadmin"]):
        sh(INSTALL, *what)
    sh("usermod", "-aG", "drystone,disk", "oneadmin")
    for name, text in STUBS.items():
        script(Path("/usr/local/bin", name), text)
    (DOCUMENTS / "datastore-100").write_text(xml("DATASTORE", DATASTORE))
    for host in rig.hosts:
        host.run("sh", "-ec", "cd /var/lib/one/datastores; rm -rf 100; chown oneadmin .")


def add_sources(source: Path) -> None:
    """Puts OpenNebula's own scripts where its packages have them."""
    for origin, target in {
        "tm_mad": REMOTES / "tm",
        "datastore_mad/remotes": REMOTES / "datastore",
        "mad/sh": Path("/usr/lib/one/sh"),
    }.items():
        target.mkdir(parents=True, exist_ok=True)
        sh("cp", "-rT", source / "src" / origin, target)
    sh("install", "-D", "/dev/null", "/usr/local/lib/site_ruby/load_opennebula_paths.rb")
    sh("install", "-D", "-t", REMOTES / "etc/datastore", REMOTES / "datastore/datastore.conf")
    sh("install", "-D", "-t", REMOTES / "etc/tm", REMOTES / "tm/tmrc")
    Path("/var/lib/one/config").write_text("DATASTORE_LOCATION=/var/lib/one/datastores\n")


def datastore(action: str, number: int, **image: object) -> str:
    request = xml("DS_DRIVER_ACTION_DATA", {"IMAGE": image, "DATASTORE": DATASTORE})
    return sh(REMOTES / "datastore/drystone" / action, number, stdin=base64.b64encode(request.encode()).decode())


class Machine:
    def __init__(self, number: int, host: Host, *disks: dict[str, object]) -> None:
        self.id, self.host, self.directory = number, host, f"/var/lib/one/datastores/100/{number}"
        common = {"TM_MAD": "drystone", "DATASTORE_ID": 100, "SIZE": 4}
        self.disks = [{"DISK_ID": index, **common, **disk} for index, disk in enumerate(disks)]
        self.fields: dict[str, Any] = {"ID": number, "UID": 2, "GID": number % 2, "DEPLOY_ID": f"one-{number}"}
        self.fields["TEMPLATE"] = {"DISK": self.disks, "CONTEXT": {"DISK_ID": len(disks)}}

    def disk(self, index: int = 0) -> str:
        return f"{self.directory}/disk.{index}"

    def at(self, index: int | None = 0, host: Host | None = None) -> str:
        return f"{(host or self.host).name}:{self.directory if index is None else self.disk(index)}"

    def tm(self, action: str, *words: object, driver: str = "drystone") -> str:
        (DOCUMENTS / f"vm-{self.id}").write_text(document := xml("VM", self.fields))
        stdin = document if "backup" in action else base64.b64encode(document.encode()).decode()
        return sh(
            REMOTES / "tm" / driver / action, *words, *([] if action == "restore" else [self.id, 100]), stdin=stdin
        )

    def libvirt(self, operation: str, host: Host | None = None) -> None:
        disks = "".join(
            f"<disk><source dev='{self.disk(index)}'/>{'<shareable/>' if 'SHAREABLE' in disk else ''}</disk>"
            for index, disk in enumerate(self.disks)
        )
        words = (HOOK, self.fields["DEPLOY_ID"], operation, "begin", "-")
        assert (host or self.host).run(*words, stdin=f"<domain><devices>{disks}</devices></domain>") == ""

    def deploy(self) -> Machine:
        for index, disk in enumerate(self.disks):
            if "SOURCE" in disk:
                self.tm("ln" if disk.get("CLONE") == "NO" else "clone", f"c:{disk['SOURCE']}", self.at(index))
            elif disk["TYPE"] == "swap":
                self.tm("mkswap", disk["SIZE"], self.at(index))
            else:
                self.tm("mkimage", disk["SIZE"], "raw", self.at(index))
        self.libvirt("prepare")
        return self

    def move(self, target: Host) -> None:
        for index in [*range(len(self.disks)), None]:
            self.tm("mv", self.at(index), self.at(index, target))

    def terminate(self) -> None:
        for index, disk in enumerate(self.disks):
            if "PERSISTENT" in disk:
                self.tm("mvds", self.at(index), disk["SOURCE"])
            else:
                self.tm("delete", self.at(index))
        self.tm("delete", self.at(None))
