#!/usr/bin/env python3
"""Maps and unmaps images for a platform: the only thing that its drivers run as root on a hypervisor."""

from __future__ import annotations

import argparse
import json
import re
import shutil
import sys
import time
from typing import TypedDict, cast
from xml.etree import ElementTree as ET

from drystone_driver import GIB, RETRY_S, VIRSH, Cluster, DrystoneError, Kind, plain, run, tolerating

#: How long a device may take to follow its image's size.
RESIZE_LIMIT_S = 30


class Device(TypedDict):
    image: str
    path: str | None
    size_bytes: int
    persist: bool
    used: list[str] | None
    #: Why it is not connected.
    problem: str | None
    on_demand: bool
    idle: bool
    owners: list[str]
    resizable: bool


def find(cluster: Cluster, image: str, *, users: bool = False) -> Device | None:
    """Looking for a device's `users` reads the open files of every process."""
    return next(iter(cluster.call("map", "ls", *([] if users else ["--no-users"]), "--", image)), None)


def mapped(cluster: Cluster) -> list[Device]:
    """This host's devices, without their users."""
    return cast("list[Device]", cluster.call("map", "ls", "--no-users"))


def lacks_owners(device: Device) -> bool:
    """A device stays mapped through upgrades, so its record may name no owner. Any owner's `detach` unmaps it."""
    return not device["on_demand"] and not device["owners"]


def admit(cluster: Cluster, image: str) -> None:
    if "@" not in image:
        cluster.call("attach", "admit", "--", image)


def _map(cluster: Cluster, image: str, *flags: str) -> str:
    # An attach service that is still starting causes a plain failure.
    return str(cluster.call("map", *flags, "--", image, passing=[Kind.FAILED, Kind.IN_USE])["path"])


def attach(
    cluster: Cluster, image: str, owner: str, *, admitted: bool = False, persist: bool = False, shared: bool = False
) -> str:
    """Maps an image on demand for this owner, and returns the device's path."""
    device = find(cluster, image)
    flags = ["--on-demand", f"--owner={owner}", *(["--persist"] if persist else [])]

    if device and lacks_owners(device) and device["persist"] and not persist:
        # It is the administrator's or Cinder's. As its only owner, this caller would unmap it when it leaves.
        if admitted:
            admit(cluster, image)
        return device["path"] if device["path"] and not device["problem"] else _map(cluster, image, "--persist")

    if device and not device["on_demand"]:
        # Such a device is fenced for good once another host has had the image. It stays if it is in use, or another's.
        detach(cluster, image, owner)
        device = find(cluster, image)

    # A device that stays, and is not on demand, keeps the service that it has.
    if shared and (not device or device["on_demand"]):
        flags.append("--shared")
    elif admitted:
        admit(cluster, image)
    return _map(cluster, image, *flags)


def detach(cluster: Cluster, image: str, owner: str) -> None:
    """A device that is open or has other owners stays."""
    with tolerating(Kind.NOT_FOUND):
        cluster.call("unmap", f"--owner={owner}", "--", image)


def abandoned_path(cluster: Cluster, image: str) -> str | None:
    """The path of a device that stays only because it was open when its last owner left."""
    device = find(cluster, image)
    return device["path"] if device and not device["owners"] else None


def check_resize(cluster: Cluster, image: str) -> None:
    """Fails if this host has a device that would not follow the image's size. Call it before the image grows."""
    device = find(cluster, image)
    if not device or not device["path"] or device["resizable"]:
        return

    reason = f"{device['path']} is a ublk device, which this kernel cannot resize"
    remedy = "Without DRYSTONE_MAP_DRIVER=ublk in /etc/drystone/attach.env, later devices can grow"
    if not device["on_demand"]:
        raise DrystoneError(Kind.IN_USE, f"{reason}: unmap it first. {remedy}")
    if (device := find(cluster, image, users=True)) and device["used"]:
        raise DrystoneError(Kind.IN_USE, f"{reason} while it is open: stop its machine first. {remedy}")


def await_size(cluster: Cluster, image: str) -> None:
    size = cluster.image(image)["disk_bytes"]
    deadline = time.monotonic() + RESIZE_LIMIT_S
    while (device := find(cluster, image)) and device["path"] and device["size_bytes"] != size:
        if time.monotonic() > deadline:
            raise DrystoneError(Kind.FAILED, f"{device['path']} has not grown: is drystone-map running?")
        time.sleep(RETRY_S)


def _virsh(*words: object) -> str:
    return run(*VIRSH, *words, env={"LC_ALL": "C"})


def _resize_domain(domain: str, path: str, size: int) -> None:
    for disk in ET.fromstring(_virsh("dumpxml", domain)).iterfind("devices/disk"):
        if not any(source.get("dev") == path for source in disk.iterfind("source")):
            continue

        said = _virsh("domblkinfo", domain, path)
        if not (match := re.search(r"^Capacity: +(\d+)$", said, re.MULTILINE)):
            raise DrystoneError(Kind.FAILED, f"virsh does not give the capacity of {path}: {said}")

        capacity = int(match[1])
        # A guest does not see the LUKS header. Cinder's volumes are whole GiB, so the header is what one lacks.
        header = -capacity % GIB if disk.find(".//encryption") is not None else 0
        if size - header > capacity:
            _virsh("blockresize", domain, path, f"{size - header}B")


def resize_guests(cluster: Cluster, image: str) -> None:
    """Tells the running domains of libvirt that an image has grown, for a platform that cannot."""
    check_resize(cluster, image)
    await_size(cluster, image)
    device = find(cluster, image)
    if not device or not device["path"] or device["idle"] or not shutil.which(VIRSH[0]):
        return

    for domain in _virsh("list", "--uuid").split():
        try:
            _resize_domain(domain, device["path"], device["size_bytes"])
        except DrystoneError:
            # A domain that has stopped meanwhile sees the new size when it starts.
            if domain in _virsh("list", "--uuid").split():
                raise


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["attach", "detach", "check-resize", "await-size", "resize-guests"])
    parser.add_argument("image")
    parser.add_argument("--owner", help="whom the device is for; it then holds the image only while it is open")
    parser.add_argument("--admit", action="store_true", help="take it over from another host with the first write")
    parser.add_argument("--persist", action="store_true", help="map it again after a reboot")
    parser.add_argument("--shared", action="store_true", help="let several hosts write at once")

    args = parser.parse_args()
    if args.action in ("attach", "detach") and not args.owner:
        parser.error(f"{args.action} needs --owner with a name")
    return args


def main() -> None:
    args = _arguments()
    try:
        cluster = Cluster()
        image = plain(args.image)
        if args.action == "attach":
            print(attach(cluster, image, args.owner, admitted=args.admit, persist=args.persist, shared=args.shared))
        elif args.action == "detach":
            detach(cluster, image, args.owner)
            if path := abandoned_path(cluster, image):
                print(path)
        elif args.action == "check-resize":
            check_resize(cluster, image)
        elif args.action == "resize-guests":
            resize_guests(cluster, image)
        else:
            await_size(cluster, image)
    except DrystoneError as error:
        sys.exit(json.dumps({"error": {"kind": error.kind.value, "message": str(error)}}))


if __name__ == "__main__":
    main()
