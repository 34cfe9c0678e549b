"""libvirt's QEMU hook: maps a domain's images before it starts, admits it when it migrates here, unmaps afterwards.

It prints nothing: libvirt would take that for the domain's new XML.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import ExitStack
from xml.etree import ElementTree as ET

from drystone_device import admit, attach, release
from drystone_driver import Cluster, DrystoneError, Kind

DEVICE = re.compile(r"/dev/drystone/[^/]+/([^/]+)")
SOCKET = "/run/drystone/nbd.sock"
VHOST_USER = re.compile(r"/run/drystone/vhost-user/([^/]+)\.sock")
LINKS_MAX = 8


def unescaped(name: str) -> str:
    return os.fsdecode(re.sub(rb"\\x([0-9a-f]{2})", lambda code: bytes([int(code[1], 16)]), os.fsencode(name)))


def devices(domain: ET.Element) -> dict[str, str]:
    """Images by their paths. A disk may name a link to the path, as OpenNebula's do."""
    found = {}
    for source in domain.iterfind("devices/disk/source"):
        path = os.path.normpath(source.get("dev") or source.get("file", ""))
        for _ in range(LINKS_MAX):
            if match := DEVICE.fullmatch(path):
                found[path] = unescaped(match[1])
            if match or not os.path.islink(path):
                break
            path = os.path.normpath(os.path.join(os.path.dirname(path), os.readlink(path)))
    return found


def exports(domain: ET.Element) -> list[str]:
    sources = domain.iterfind(f"devices/disk/source[@protocol='nbd']/host[@socket='{SOCKET}']/..")
    return [source.get("name", "") for source in sources]


def vhost_user_disks(cluster: Cluster, domain: ET.Element) -> list[str]:
    """A long name is shortened in its socket's, which then has a `~` and a hash."""
    found = []
    for source in domain.iterfind("devices/disk[@type='vhostuser']/source"):
        if not (match := VHOST_USER.fullmatch(source.get("path", ""))):
            continue
        start, shortened, _ = match[1].partition("~")
        if not shortened:
            found.append(unescaped(start))
            continue

        plain_start = start.partition("\\")[0].encode()
        for image in cluster.call("image", "ls"):
            may_fit = image["name"].encode("ascii", "ignore").startswith(plain_start)
            if may_fit and match[0] in cluster.call("attach", "show", "--for=libvirt-vhost-user", "--", image["name"]):
                found.append(image["name"])
    return found


def handle(operation: str, domain: ET.Element) -> None:
    cluster, images = Cluster(), devices(domain)
    if operation == "migrate":
        for image in [*images.values(), *exports(domain), *vhost_user_disks(cluster, domain)]:
            admit(cluster, image)
        return
    # All are released even if one fails; after `prepare` only if that failed.
    with ExitStack() as releases:
        for image in images.values():
            releases.callback(release, cluster, image)
        if operation == "prepare":
            for path, image in images.items():
                release(cluster, image)
                if (mapped := attach(cluster, image)) != path:
                    raise DrystoneError(Kind.INVALID, f"the domain names {path}, but the image is {mapped}")
            releases.pop_all()


def main() -> None:
    xml = sys.stdin.buffer.read()
    if sys.argv[2:3] in (["migrate"], ["prepare"], ["release"]):
        try:
            handle(sys.argv[2], ET.fromstring(xml))
        except (DrystoneError, ET.ParseError) as error:
            sys.exit(f"drystone: {error}")


if __name__ == "__main__":
    main()
