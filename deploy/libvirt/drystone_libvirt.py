"""libvirt's QEMU hook: gives a domain its sockets and devices, admits it when it migrates here, and cleans up after it.

It prints nothing to standard output: libvirt would take that for the domain's new XML.
"""

from __future__ import annotations

import fcntl
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from typing import NamedTuple, TypedDict, cast
from xml.etree import ElementTree as ET

from drystone_device import admit, attach, detach, find, lacks_owners, mapped
from drystone_driver import DOMAIN_OWNER, VIRSH, Cluster, DrystoneError, Kind, domain_owner, run, tolerating

DEVICE = re.compile(r"/dev/drystone/[^/]+/([^/]+)")
SOCKET = "/run/drystone/nbd.sock"
VHOST_USER = re.compile(r"/run/drystone/vhost-user/([^/]+)\.sock")
LINKS_MAX = 8
#: What the names of the hook's backup groups begin with. The domain's UUID follows.
PLATFORM = "libvirt"
#: The argument with which this program follows hot-plugged disks, and the lock that keeps it to one on a host.
FOLLOW = "--follow-hot-plugs"
FOLLOW_LOCK = "/run/drystone-libvirt.lock"
DEVICE_ADDED = re.compile(r"event 'device-added' for domain '(.*)': \S+")


class Disk(NamedTuple):
    image: str
    path: str
    is_shareable: bool
    is_read_only: bool


class Socket(TypedDict):
    image: str
    path: str
    used: bool
    on_demand: bool


def unescaped(name: str) -> str:
    return os.fsdecode(re.sub(rb"\\x([0-9a-f]{2})", lambda code: bytes([int(code[1], 16)]), os.fsencode(name)))


def disks(domain: ET.Element) -> list[Disk]:
    """The disks on mapped devices. A disk may name a link to the device's path, as OpenNebula's do."""
    found = []
    for disk in domain.iterfind("devices/disk"):
        if (source := disk.find("source")) is None:
            continue

        path = os.path.normpath(source.get("dev") or source.get("file", ""))
        for _ in range(LINKS_MAX):
            if DEVICE.fullmatch(path) or not os.path.islink(path):
                break
            path = os.path.normpath(os.path.join(os.path.dirname(path), os.readlink(path)))

        if match := DEVICE.fullmatch(path):
            image = unescaped(match[1])
            # Any number of hosts can read a snapshot as it is.
            is_snapshot = "@" in image
            is_shareable = disk.find("shareable") is not None and not is_snapshot
            is_read_only = disk.find("readonly") is not None or is_snapshot
            found.append(Disk(image, path, is_shareable, is_read_only))
    return found


def exports(domain: ET.Element) -> list[str]:
    sources = domain.iterfind(f"devices/disk/source[@protocol='nbd']/host[@socket='{SOCKET}']/..")
    return [source.get("name", "") for source in sources]


def socket_paths(domain: ET.Element) -> list[str]:
    paths = (source.get("path", "") for source in domain.iterfind("devices/disk[@type='vhostuser']/source"))
    return [path for path in paths if VHOST_USER.fullmatch(path)]


def _socket_hash(name: str) -> str:
    """FNV-1a of 128 bits, as the attach service computes it."""
    value = 0x6C62272E07BB014262B821756295C58D
    for byte in name.encode():
        value = (value ^ byte) * (1 << 88 | 0x13B) % (1 << 128)
    return f"{value:032x}"


def _names(cluster: Cluster, start: str) -> Iterator[str]:
    """The names of all images and snapshots. Those that are cheap to list, and begin as a socket does, come first."""
    for prefix in (start.partition("\\")[0], ""):
        yield from (image["name"] for image in cluster.call("image", "ls", "--no-users", f"--prefix={prefix}"))
    yield from (f"{snapshot['image']}@{snapshot['name']}" for snapshot in cluster.call("snap", "ls"))


def vhost_user_disks(cluster: Cluster, domain: ET.Element) -> list[str]:
    """A long name is shortened in its socket's, which then has a `~` and a hash."""
    found = []
    for path in socket_paths(domain):
        start, shortened, digest = os.path.basename(path).removesuffix(".sock").partition("~")
        if not shortened:
            found.append(unescaped(start))
        elif name := next((name for name in _names(cluster, start) if _socket_hash(name) == digest), None):
            found.append(name)
        else:
            raise DrystoneError(Kind.NOT_FOUND, f"no image has the socket {path}")
    return found


def sockets(cluster: Cluster, domain: ET.Element) -> list[Socket]:
    """The domain's sockets. A service that is away, or has no control socket, names none."""
    if paths := socket_paths(domain):
        with tolerating(Kind.UNREACHABLE, Kind.FAILED):
            listed = cast("list[Socket]", cluster.without_waiting().call("attach", "socket", "ls"))
            return [socket for socket in listed if socket["path"] in paths]
    return []


def migrate(cluster: Cluster, domain: ET.Element, _owner: str) -> None:
    """Only a migration is admitted, so an ordinary start never takes a disk from a machine on another host."""
    exclusive = [disk.image for disk in disks(domain) if not disk.is_shareable]
    for image in [*exclusive, *exports(domain), *vhost_user_disks(cluster, domain)]:
        admit(cluster, image)


def _check_no_other_domain(cluster: Cluster, disk: Disk, owner: str) -> None:
    """QEMU's locks do not protect a device here: libvirt gives each domain a /dev of its own."""
    if disk.is_shareable or disk.is_read_only or not (device := find(cluster, disk.image)):
        return

    # A domain stays an owner after the disk was unplugged from it, so only an open device counts.
    others = [each for each in device["owners"] if each.startswith(DOMAIN_OWNER) and each != owner]
    if others and (device := find(cluster, disk.image, users=True)) and device["used"]:
        name = others[0].removeprefix(DOMAIN_OWNER)
        raise DrystoneError(Kind.IN_USE, f"image '{disk.image}' is in use by the domain {name}, and is not shareable")


def _add_sockets(cluster: Cluster, domain: ET.Element) -> None:
    """QEMU would wait without end for a socket that is missing, and could not say why it is refused at one."""
    busy = {socket["image"] for socket in sockets(cluster, domain) if socket["used"]}
    for image in vhost_user_disks(cluster, domain):
        # An attach service that is still starting causes a plain failure. The hold of a dead host ends by itself.
        passing = [] if image in busy else [Kind.FAILED, Kind.IN_USE]
        cluster.call("attach", "socket", "add", "--check", "--", image, passing=passing)


def _remove_sockets(cluster: Cluster, domain: ET.Element) -> None:
    """A snapshot's socket stays, since it would take along that of its image, for which a domain may be starting."""
    for socket in sockets(cluster, domain):
        if socket["on_demand"] and "@" not in socket["image"]:
            with tolerating(Kind.IN_USE, Kind.NOT_FOUND):
                cluster.without_waiting().call("attach", "socket", "rm", "--", socket["image"])


def prepare(cluster: Cluster, domain: ET.Element, owner: str) -> None:
    with ExitStack() as undo:
        undo.callback(release, cluster, domain, owner)
        _add_sockets(cluster, domain)
        for disk in disks(domain):
            _check_no_other_domain(cluster, disk, owner)
            if (path := attach(cluster, disk.image, owner, shared=disk.is_shareable)) != disk.path:
                raise DrystoneError(Kind.INVALID, f"the domain names {disk.path}, but the image is {path}")
        undo.pop_all()


def _set_backup_groups(cluster: Cluster, domain: ET.Element) -> None:
    """The domain runs already, so a failure is only reported."""
    images = [*(disk.image for disk in disks(domain) if not disk.is_read_only), *exports(domain)]
    try:
        for image in [*images, *vhost_user_disks(cluster, domain)]:
            if "@" not in image:
                cluster.set_backup_group(cluster.image(image), PLATFORM, domain.findtext("uuid"))
    except DrystoneError as error:
        print(f"drystone: the domain's disks may not be backed up at one instant: {error}", file=sys.stderr)


def _regroup(name: str) -> None:
    """The domain may have stopped since it was named."""
    with tolerating(Kind.FAILED, Kind.UNREACHABLE):
        _set_backup_groups(Cluster(), ET.fromstring(run(*VIRSH, "dumpxml", "--domain", name)))


def follow_hot_plugs() -> None:
    """libvirt calls no hook for a disk that is plugged in, so its events are followed, until the daemon ends."""
    with open(FOLLOW_LOCK, "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return

        command = [*VIRSH, "event", "--event=device-added", "--loop"]
        english = {**os.environ, "LC_ALL": "C.UTF-8"}
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=english, errors="surrogateescape") as events:
            # Disks may have been plugged in while nobody followed.
            with tolerating(Kind.FAILED, Kind.UNREACHABLE):
                for running in run(*VIRSH, "list", "--uuid").split():
                    _regroup(running)

            for line in events.stdout or ():
                if event := DEVICE_ADDED.match(line):
                    _regroup(event[1])


def _start_following() -> None:
    """The daemon waits for whatever keeps the hook's output open, and answers nobody about this domain meanwhile."""
    nowhere = subprocess.DEVNULL
    command = [sys.executable, __file__, FOLLOW]
    subprocess.Popen(command, stdin=nowhere, stdout=nowhere, stderr=nowhere, start_new_session=True)


def reconnect(_cluster: Cluster, _domain: ET.Element, _owner: str) -> None:
    """The daemon has restarted."""
    _start_following()


def started(cluster: Cluster, domain: ET.Element, owner: str) -> None:
    """Takes the images of devices that went idle before QEMU opened them, since a guest may leave a disk unread."""
    _start_following()
    for disk in disks(domain):
        if (device := find(cluster, disk.image)) and device["idle"]:
            attach(cluster, disk.image, owner, shared=disk.is_shareable)
    _set_backup_groups(cluster.without_waiting(), domain)


def release(cluster: Cluster, domain: ET.Element, owner: str) -> None:
    """Also gives up disks that were unplugged, which the XML does not name."""
    images = {disk.image for disk in disks(domain)}
    # All are released even if one fails.
    with ExitStack() as releases:
        releases.callback(_remove_sockets, cluster, domain)
        for device in mapped(cluster):
            is_inherited = device["image"] in images and lacks_owners(device) and not device["persist"]
            if is_inherited or owner in device["owners"]:
                releases.callback(detach, cluster, device["image"], owner)


OPERATIONS = {operation.__name__: operation for operation in (migrate, prepare, started, reconnect, release)}


def main() -> None:
    if sys.argv[1:] == [FOLLOW]:
        follow_hot_plugs()
        return

    xml = sys.stdin.buffer.read()
    if len(sys.argv) > 2 and (operation := OPERATIONS.get(sys.argv[2])):
        try:
            operation(Cluster(), ET.fromstring(xml), domain_owner(sys.argv[1]))
        except (DrystoneError, ET.ParseError) as error:
            sys.exit(f"drystone: {error}")


if __name__ == "__main__":
    main()
