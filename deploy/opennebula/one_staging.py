"""Files on the front end that become images: downloads and new file systems."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from xml.etree import ElementTree as ET

from drystone_driver import DrystoneError, Kind, run, unless_done
from one_model import CLUSTER, REMOTES

#: Formats that keep all of a disk in one file, unless they name a backing or data file.
CONVERTED = ("qcow2", "vdi", "vhdx", "vpc")
MKFS = {"swap": "mkswap", **{name: f"mkfs.{name}" for name in ("ext2", "ext3", "ext4", "xfs", "vfat")}}


def directory(datastore: ET.Element) -> str:
    return datastore.findtext("TEMPLATE/STAGING_DIR") or "/var/tmp"


@contextmanager
def staged(datastore: ET.Element) -> Iterator[Path]:
    with TemporaryDirectory(prefix="drystone-", dir=directory(datastore)) as made:
        yield Path(made, "disk")


def download(url: str, file: Path, *options: str) -> None:
    run(REMOTES / "datastore/downloader.sh", *options, "--", url, file, limit_s=None)


def store(file: Path, image: str, pool: str) -> None:
    """Imports a disk image that a user may have supplied."""
    info = json.loads(run("qemu-img", "info", "--output=json", file))
    if "backing-filename" in info or "data-file" in info.get("format-specific", {}).get("data", {}):
        raise DrystoneError(Kind.INVALID, "the image refers to another file")
    if info["format"] in CONVERTED:
        run("qemu-img", "convert", "-f", info["format"], "-O", "raw", file, raw := file.with_name("raw"), limit_s=None)
        raw.replace(file)
    elif info["format"] not in ("raw", "luks"):
        raise DrystoneError(Kind.INVALID, f"convert this {info['format']} image to qcow2 or raw first")
    with unless_done(lambda: CLUSTER.has(image, pool)):
        CLUSTER.call("image", "import", "--raw", "--again", file, image, f"--pool={pool}", limit_s=None)


def create(datastore: ET.Element, image: str, pool: str, size: int, file_system: str | None) -> None:
    if not file_system:
        CLUSTER.create(image, pool, size)
    elif file_system not in MKFS:
        raise DrystoneError(Kind.INVALID, f"FS is one of {', '.join(MKFS)}, not {file_system!r}")
    elif not CLUSTER.has(image, pool, size):
        with staged(datastore) as file:
            file.touch()
            os.truncate(file, size)
            run(shutil.which(MKFS[file_system], path="/usr/sbin:/sbin") or MKFS[file_system], file, limit_s=None)
            store(file, image, pool)
