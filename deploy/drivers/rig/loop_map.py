"""Stands in for `drystone --json map` and `unmap`: a loop device on nbdfuse, connected to the real attach service.

Such a device does not grow and does not reconnect. The guest runs the tests with the real commands.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NoReturn
from urllib.parse import quote

RUNNING = Path("/run/loop-map")
LASTING = Path("/etc/drystone/loop-map")


def fail(kind: str, message: str) -> NoReturn:
    sys.exit(json.dumps({"error": {"kind": kind, "message": message}}))


def run(*words: object) -> str:
    done = subprocess.run(list(map(str, words)), stdout=subprocess.PIPE, text=True)
    return done.stdout.strip() if done.returncode == 0 else sys.exit(1)


def users(device: Path) -> list[str]:
    found = ["mounted"] if f"{device} " in Path("/proc/mounts").read_text() else []
    for process in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            for fd in os.scandir(f"/proc/{process}/fd"):
                with suppress(OSError):
                    found += [process] if os.readlink(fd) == str(device) else []
    return found


def describe(image: str) -> dict[str, object]:
    link = (RUNNING / image / "link").readlink()
    size = (RUNNING / image / "fuse/nbd").stat().st_size
    persist = (LASTING / image).exists()
    used = None if "--no-users" in sys.argv else users(link.resolve())
    return {"image": image, "path": str(link), "size_bytes": size, "persist": persist, "used": used}


def map_image(image: str, cluster: list[str]) -> None:
    info = json.loads(run("drystone", "--json", *cluster, "image", "info", "--no-users", "--no-space", "--", image))
    home = RUNNING / image
    if (home / "link").is_symlink():
        return
    (home / "fuse").mkdir(parents=True, exist_ok=True)
    (home / "pid").unlink(missing_ok=True)
    uri = f"nbd+unix:///{quote(image)}?socket=/run/drystone/nbd.sock"
    read_only = ["-r"] if "@" in image else []
    with (home / "log").open("w") as log:
        words = ["nbdfuse", *read_only, "-C1", "-P", f"{home}/pid", f"{home}/fuse", uri]
        server = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    while not (home / "pid").exists():
        if server.poll() is not None:
            fail("failed", f"cannot use image '{image}': {(home / 'log').read_text()}")
        time.sleep(0.01)
    link = Path("/dev/drystone", info["pool_name"], re.sub(r"[^\w#+.:=@-]", lambda c: f"\\x{ord(c[0]):02x}", image))
    link.parent.mkdir(exist_ok=True)
    link.symlink_to(run("/sbin/losetup", *read_only, "--direct-io=on", "--find", "--show", home / "fuse/nbd"))
    (home / "link").symlink_to(link)


def unmap(image: str, force: bool) -> None:
    record = RUNNING / image / "link"
    if not record.is_symlink():
        fail("not_found", f"{image} is not mapped")
    if not force and users(record.resolve()):
        fail("in_use", f"{image} is in use")
    run("/sbin/losetup", "--detach", record.resolve())
    run("umount", "--lazy", record.with_name("fuse"))
    record.readlink().unlink()
    record.unlink()
    (LASTING / image).unlink(missing_ok=True)


def main() -> object:
    command, image, *only = (word for word in sys.argv[1:] if not word.startswith("--"))
    if command == "unmap":
        unmap(image, "--force" in sys.argv)
        return {}
    if image == "ls":
        return [describe(link.parent.name) for link in RUNNING.glob("*/link") if only in ([], [link.parent.name])]
    map_image(image, [word for word in sys.argv if word.startswith("--cluster=")])
    if "--persist" in sys.argv:
        LASTING.mkdir(exist_ok=True)
        (LASTING / image).touch()
    return describe(image)


if __name__ == "__main__":
    print(json.dumps(main()))
