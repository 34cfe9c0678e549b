#!/usr/bin/env python3
"""Maps and unmaps images for a platform: the only thing that its drivers run as root on a hypervisor."""

from __future__ import annotations

import argparse
import json
import sys
import time
from typing import TypedDict

from drystone_driver import Cluster, DrystoneError, Kind, plain, tolerating

#: How long to wait for the attach service to give an image. A dead host holds its images for 6 s.
HOLD_LIMIT_S = 15
#: How long a device may take to follow its image's size.
RESIZE_LIMIT_S = 30
RETRY_S = 0.5


class Device(TypedDict):
    image: str
    path: str | None
    size_bytes: int
    persist: bool
    used: list[str] | None


def find(cluster: Cluster, image: str, *, users: bool = False) -> Device | None:
    """Looking for a device's `users` reads the open files of every process."""
    return next(iter(cluster.call("map", "ls", *([] if users else ["--no-users"]), "--", image)), None)


def admit(cluster: Cluster, image: str) -> None:
    if "@" not in image:
        cluster.call("attach", "admit", "--", image)


def attach(cluster: Cluster, image: str, *, persist: bool = False) -> str:
    """Maps an image and returns the device's path."""
    deadline = time.monotonic() + HOLD_LIMIT_S
    while True:
        with tolerating(*([Kind.FAILED, Kind.IN_USE] if time.monotonic() < deadline else [])):
            return str(cluster.call("map", *(["--persist"] if persist else []), "--", image)["path"])
        time.sleep(RETRY_S)


def detach(cluster: Cluster, image: str) -> None:
    with tolerating(Kind.NOT_FOUND):
        cluster.call("unmap", "--", image)


def release(cluster: Cluster, image: str, *, persist: bool = False) -> None:
    """Unmaps an idle device; a persistent one only if `persist`.

    It also comes before `attach`: a left-over device is fenced for good once another host has had the image.
    """
    device = find(cluster, image, users=True)
    if device and not device["used"] and (persist or not device["persist"]):
        detach(cluster, image)


def await_size(cluster: Cluster, image: str) -> None:
    size, deadline = cluster.image(image)["disk_bytes"], time.monotonic() + RESIZE_LIMIT_S
    while (device := find(cluster, image)) and device["path"] and device["size_bytes"] != size:
        if time.monotonic() > deadline:
            raise DrystoneError(Kind.FAILED, f"{device['path']} has not grown: is drystone-map running?")
        time.sleep(RETRY_S)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["attach", "detach", "await-size"])
    parser.add_argument("image")
    parser.add_argument("--admit", action="store_true", help="take it over from another host with the first write")
    parser.add_argument("--persist", action="store_true", help="map it again after a reboot")
    args = parser.parse_args()
    try:
        cluster, image = Cluster(), plain(args.image)
        if args.action == "attach":
            release(cluster, image, persist=args.persist)
            if args.admit:
                admit(cluster, image)
            print(attach(cluster, image, persist=args.persist))
        elif args.action == "detach":
            detach(cluster, image)
        else:
            await_size(cluster, image)
    except DrystoneError as error:
        sys.exit(json.dumps({"error": {"kind": error.kind.value, "message": str(error)}}))


if __name__ == "__main__":
    main()
