"""The datastore driver: registered images. Each action gets a number, and image and datastore on standard input."""

from __future__ import annotations

import os
import tempfile
from contextlib import ExitStack
from pathlib import Path
from xml.etree import ElementTree as ET

import one_staging
import one_tenants
from drystone_driver import MIB, DrystoneError, Kind, run, tolerating
from one_model import CLUSTER, REMOTES, child, encoded, is_yes, need, new_source, received, split_source


def _new(request: ET.Element, number: str) -> tuple[str, str]:
    return split_source(new_source(child(request, "DATASTORE"), str(int(number))))


def _image(request: ET.Element) -> str:
    return split_source(need(request, "IMAGE/SOURCE"))[1]


def _snapshot(request: ET.Element) -> str:
    return f"{_image(request)}@{int(need(request, 'IMAGE/TARGET_SNAPSHOT'))}"


def _check_allowed(datastore: ET.Element, url: str) -> None:
    """Has OpenNebula's own library apply RESTRICTED_DIRS and SAFE_DIRS."""
    script = '. "$0"; set_up_datastore "" "$1" "$2"; check_restricted "$3"'
    lists = (datastore.findtext(f"TEMPLATE/{name}_DIRS", "") for name in ("RESTRICTED", "SAFE"))
    path = url.removeprefix("file://")
    # The library splits a path at spaces, and would judge the pieces.
    if len(path.split()) > 1 or run("bash", "-c", script, REMOTES / "datastore/libfs.sh", *lists, path).strip() != "0":
        raise DrystoneError(Kind.INVALID, f"{url} is in RESTRICTED_DIRS, or has spaces")


def cp(number: str) -> str:
    request = received()
    datastore, url, (pool, image) = child(request, "DATASTORE"), need(request, "IMAGE/PATH"), _new(request, number)
    _check_allowed(datastore, url)
    flags = {
        "md5": "IMAGE/TEMPLATE/MD5",
        "sha1": "IMAGE/TEMPLATE/SHA1",
        "limit": "DATASTORE/TEMPLATE/LIMIT_TRANSFER_BW",
    }
    options = [f"--{flag}={value}" for flag, path in flags.items() if (value := request.findtext(path))]
    if is_yes(datastore, "TEMPLATE/NO_DECOMPRESS"):
        options.append("--nodecomp")
    # The downloader finds a marketplace's settings there.
    os.environ["DRV_ACTION"] = encoded(request)
    if not CLUSTER.has(image, pool):
        with one_staging.staged(datastore) as file:
            one_staging.download(url, file, *options)
            one_staging.store(file, image, pool)
    return f"{pool}/{image} raw"


def mkfs(number: str) -> str:
    request = received()
    pool, image = _new(request, number)
    # For a disk that is being saved, `cpds` makes the image.
    if request.findtext("IMAGE/FORMAT") != "save_as":
        size = int(need(request, "IMAGE/SIZE")) * MIB
        one_staging.create(child(request, "DATASTORE"), image, pool, size, request.findtext("IMAGE/FS"))
    return f"{pool}/{image}"


def clone(number: str) -> str:
    request = received()
    pool, image = _new(request, number)
    CLUSTER.clone(split_source(need(request, "IMAGE/PATH"))[1], image, pool)
    return f"{pool}/{image} raw"


def rm(number: str) -> None:
    request = received()
    # An image whose creation was cut off has no source.
    pool, image = split_source(source) if (source := request.findtext("IMAGE/SOURCE")) else _new(request, number)
    with tolerating(Kind.NOT_FOUND):
        if CLUSTER.image(image)["pool_name"] == pool:
            CLUSTER.remove(image)


def monitor(_number: str) -> str:
    datastore = child(received(), "DATASTORE")
    # oned asks again within minutes, and shows the last answer meanwhile.
    cluster = CLUSTER.without_waiting()
    pool = cluster.pool(need(datastore, "TEMPLATE/POOL_NAME"))
    # No other action hears of a new budget.
    one_tenants.rebalance(cluster, datastore)
    used, free = pool["used_bytes"] // MIB, pool["available_bytes"] // MIB
    return f"USED_MB={used}\nFREE_MB={free}\nTOTAL_MB={used + free}"


def export(_number: str) -> str:
    """Writes a file for a marketplace, which removes it afterwards."""
    request = received()
    handle, file = tempfile.mkstemp(prefix="drystone-", dir=one_staging.directory(child(request, "DATASTORE")))
    os.close(handle)
    with ExitStack() as undo:
        undo.callback(Path(file).unlink, missing_ok=True)
        CLUSTER.call("image", "export", "--overwrite", _image(request), file, limit_s=None)
        fields = {
            "IMPORT_SOURCE": file,
            "MD5": run("md5sum", file, limit_s=None).split()[0],
            "SIZE": need(request, "IMAGE/SIZE"),
            "FORMAT": "raw",
            "DISPOSE": "YES",
            "DISPOSE_CMD": f"rm -f {file}",
        }
        undo.pop_all()
    info = ET.Element("IMPORT_INFO")
    for tag, text in fields.items():
        ET.SubElement(info, tag).text = text
    return ET.tostring(info, encoding="unicode")


def snap_delete(_number: str) -> None:
    CLUSTER.remove(_snapshot(received()))


def snap_revert(_number: str) -> None:
    CLUSTER.roll_back(_snapshot(received()))


def snap_flatten(_number: str) -> None:
    request = received()
    image, target = _image(request), _snapshot(request)
    # OpenNebula's snapshots are numbers. The target goes last, so that a call that was cut off can be repeated.
    if snapshots := {f"{image}@{name}" for name in CLUSTER.snapshots(image) if name.isdigit()}:
        CLUSTER.roll_back(target)
        for snapshot in [*(snapshots - {target}), target]:
            CLUSTER.remove(snapshot)


ACTIONS = (cp, mkfs, clone, rm, monitor, export, snap_delete, snap_revert, snap_flatten)
