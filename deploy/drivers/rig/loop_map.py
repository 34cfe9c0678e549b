"""Stands in for `drystone --json map` and `unmap` on hosts without the kernel's NBD client.

A device is a loop device on nbdfuse, whose requests a relay process passes to the real attach service, one at a time.
The relay also does the work of `drystone map watch`, which here only maps the persistent images and exits. Unlike a
real device, it does not stay fenced through a restart of the service. The guest runs the tests with the real commands.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import re
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypedDict

PROGRAM = "/usr/local/lib/drystone.real"
SOCKET = "/run/drystone/nbd.sock"
RUNNING = Path("/run/loop-map/devices")
LOCKS = Path("/run/loop-map/locks")
SERVICES = Path("/run/loop-map/services")
LASTING = Path("/etc/drystone/loop-map")
#: The owner of a device that was mapped without --owner.
ADMINISTRATOR = "administrator"
#: While these files exist, new devices are as those of a release without owners, or as ublk's on an old kernel.
OLD_RELEASE = Path("/run/loop-map.old-release")
FIXED_SIZE = Path("/run/loop-map.fixed-size")
OWNER_BYTES_MAX = 200
IDLE_AFTER_S = 2
#: How long a request waits for another host to release the image, and for the service to come back.
TAKE_LIMIT_S = 10
RECONNECT_LIMIT_S = 300
LOOK_S = 0.5
FOLLOW_S = 2
#: Both pauses grow where looking is expensive, as under emulation: to this many times its CPU time.
PAUSE_PER_CPU = 20
#: The size of nbdfuse's file, of which the loop device shows as much as the image has.
FILE_BYTES = 1 << 50
LOOP_SET_STATUS64, LOOP_GET_STATUS64, LOOP_INFO_BYTES, LOOP_SIZE_LIMIT_AT = 0x4C04, 0x4C05, 232, 32

# The NBD protocol. The export has flags, and takes flush, FUA, trim and write-zeroes.
OLDSTYLE_GREETING = struct.pack(">8sQQI124x", b"NBDMAGIC", 0x420281861253, FILE_BYTES, 0b1101101)
REQUEST, REPLY, REPLY_MAGIC = struct.Struct(">IHHQQI"), struct.Struct(">IIQ"), 0x67446698
READ, WRITE, DISCONNECT, FLUSH = range(4)
OPTION_GO, ANSWER_ACK, ANSWER_ERROR, EIO = 7, 1, 1 << 31, 5


class MapError(Exception):
    """Its arguments are the kind and the message."""


class Record(TypedDict):
    image: str
    id: int
    path: str
    owners: list[str]
    on_demand: bool
    resizable: bool
    #: The global flags and the variables that name the cluster and the key.
    cluster: list[str]
    environment: dict[str, str]
    socket: str
    #: The flags of the device's own attach service, or `None` for the host's.
    service: list[str] | None


def run(*words: object, environment: dict[str, str] | None = None) -> str:
    variables = {**os.environ, **(environment or {})}
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, env=variables)
    if done.returncode == 0:
        return done.stdout.strip()

    with suppress(ValueError, LookupError):
        error = json.loads(done.stderr.splitlines()[-1])["error"]
        raise MapError(error["kind"], error["message"])
    raise MapError("failed", done.stderr)


def spawn(log: Path, *words: object, **options: Any) -> subprocess.Popen[bytes]:
    with log.open("a") as file:
        streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        return subprocess.Popen(list(map(str, words)), start_new_session=True, **streams, **options)


@contextmanager
def locked(name: str) -> Iterator[None]:
    with (LOCKS / name).open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def paced(pause_s: float, cpu_time: Callable[[], float]) -> Iterator[None]:
    spent_s = 0.0
    while True:
        time.sleep(max(pause_s, PAUSE_PER_CPU * spent_s))
        before = cpu_time()
        yield
        spent_s = cpu_time() - before


def load(file: Path) -> Record | None:
    with suppress(FileNotFoundError):
        record: Record = json.loads(file.read_text())
        lapsed = [name for name in record["owners"] if name.startswith("pid:") and not Path("/proc", name[4:]).exists()]
        return {**record, "owners": [name for name in record["owners"] if name not in lapsed]}
    return None


def record_of(image: str) -> Record | None:
    return load(RUNNING / image / "record")


def keep(record: Record, *, persist: bool = False) -> None:
    home = RUNNING / record["image"]
    (home / "record.new").write_text(json.dumps(record))
    (home / "record.new").replace(home / "record")
    if persist or (LASTING / record["image"]).exists():
        LASTING.mkdir(exist_ok=True)
        (LASTING / record["image"]).write_text(json.dumps(record))


def image_info(image: str, cluster: list[str], environment: dict[str, str]) -> Any:
    words = (PROGRAM, "--json", *cluster, "image", "info", "--no-users", "--no-space", "--", image)
    info = json.loads(run(*words, environment=environment))
    return {**info, "disk_bytes": (info.get("snapshot") or info)["disk_bytes"]}


def users(record: Record) -> list[str]:
    device = Path(record["path"]).resolve()
    # The file systems' folders also show mounts in other namespaces.
    is_mounted = any(Path("/sys/fs", kind, device.name).exists() for kind in ("ext4", "xfs"))
    found = ["mounted"] if is_mounted or f"{device} " in Path("/proc/mounts").read_text() else []
    for process in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            for fd in os.scandir(f"/proc/{process}/fd"):
                with suppress(OSError):
                    found += [process] if os.readlink(fd) == str(device) else []
    return found


def size_bytes(record: Record) -> int:
    return int(Path("/sys/block", Path(record["path"]).resolve().name, "size").read_text()) * 512


def set_size(record: Record, size: int) -> None:
    if size_bytes(record) != size and (record["resizable"] or (record["on_demand"] and not users(record))):
        with open(record["path"], "rb") as device:
            status = bytearray(LOOP_INFO_BYTES)
            fcntl.ioctl(device, LOOP_GET_STATUS64, status)
            struct.pack_into("Q", status, LOOP_SIZE_LIMIT_AT, size)
            fcntl.ioctl(device, LOOP_SET_STATUS64, status)


def receive(link: socket.socket, count: int) -> bytes:
    data = bytearray()
    while len(data) < count:
        if not (part := link.recv(count - len(data))):
            raise ConnectionResetError
        data += part
    return bytes(data)


def connect(path: str) -> socket.socket:
    link = socket.socket(socket.AF_UNIX)
    link.connect(path)
    return link


def listens(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(path) == 0


def start_own_service(record: Record) -> None:
    path = Path(record["socket"])
    with locked(path.name):
        if record["service"] is None or listens(str(path)):
            return
        words = (PROGRAM, *record["cluster"], "attach", f"--socket={path}", "--threads=1", "--spin-us=0")
        service = spawn(path.with_suffix(".log"), *words, *record["service"], env=record["environment"])
        path.with_suffix(".pid").write_text(str(service.pid))
        while not listens(str(path)) and service.poll() is None:
            time.sleep(0.01)


def stop_own_service(record: Record) -> None:
    path = Path(record["socket"])
    with locked(path.name), suppress(FileNotFoundError, ProcessLookupError):
        others = [each for each in map(load, RUNNING.glob("*/record")) if each and each["socket"] == str(path)]
        if record["service"] is not None and not others:
            os.kill(int(path.with_suffix(".pid").read_text()), signal.SIGTERM)
            path.with_suffix(".pid").unlink()
            while listens(str(path)):
                time.sleep(0.01)


def open_export(record: Record) -> socket.socket:
    """Asks the service for the image, as `drystone map` does."""
    start_own_service(record)
    link = connect(record["socket"])
    receive(link, 18)

    name = record["image"].encode()
    wish = struct.pack(">I", len(name)) + name + b"\0\1DM"
    link.sendall(struct.pack(">I8sII", 3, b"IHAVEOPT", OPTION_GO, len(wish)) + wish)
    while True:
        answer, length = struct.unpack(">12xII", receive(link, 20))
        text = receive(link, length).decode(errors="replace")
        if answer == ANSWER_ACK:
            return link
        if answer & ANSWER_ERROR:
            kind = "in_use" if "is in use by" in text else "failed"
            raise MapError(kind, f"cannot use image '{record['image']}': {text}")


def note_unused(record: Record) -> None:
    """Tells the service that nobody has opened the device, as `drystone map watch` does."""
    name = record["image"].encode()
    with connect(record["socket"]) as link:
        receive(link, 18)
        link.sendall(struct.pack(">I8s4sI", 3, b"IHAVEOPT", b"DRY3", len(name)) + name)
        receive(link, 20)


class Relay:
    """The process between one device's nbdfuse and the attach service. Its folder has the file `idle` while it is."""

    def __init__(self, record: Record) -> None:
        self.record = record
        #: Guards the four fields below, and is held for a whole request.
        self.lock = threading.Lock()
        self.upstream: socket.socket | None = None
        self.has_failed = False
        self.was_open = False
        self.used_at = time.monotonic()

    def take(self) -> None:
        self.upstream = self.upstream or open_export(self.record)
        self.used_at = time.monotonic()
        Path("idle").unlink(missing_ok=True)

    def release(self) -> None:
        if self.upstream:
            with self.upstream, suppress(OSError):
                if not self.was_open:
                    note_unused(self.record)
                self.upstream.shutdown(socket.SHUT_WR)
                self.upstream.recv(1)
        self.upstream = None
        self.has_failed = False
        self.was_open = False
        Path("idle").touch()

    def is_releasable(self) -> bool:
        record = record_of(self.record["image"])
        return record is not None and record["on_demand"] and not users(record)

    def forward(self, request: bytes) -> bytes:
        _, _, command, cookie, _, length = REQUEST.unpack_from(request)
        if command == FLUSH:
            # The service has no cache, and a flush must not take the image.
            return REPLY.pack(REPLY_MAGIC, 0, cookie)

        began = time.monotonic()
        while not self.has_failed:
            try:
                self.take()
                assert self.upstream
                self.upstream.sendall(request)
                reply = receive(self.upstream, REPLY.size)
                has_data = command == READ and not REPLY.unpack(reply)[1]
                return reply + receive(self.upstream, length if has_data else 0)
            except (OSError, MapError) as error:
                print(repr(error), flush=True)
                self.upstream = None
                is_held = isinstance(error, MapError) and error.args[0] == "in_use"
                self.has_failed = time.monotonic() - began > (TAKE_LIMIT_S if is_held else RECONNECT_LIMIT_S)
                time.sleep(LOOK_S)
        return REPLY.pack(REPLY_MAGIC, EIO, cookie)

    def serve_requests(self, link: socket.socket) -> None:
        link.sendall(OLDSTYLE_GREETING)
        while True:
            request = receive(link, REQUEST.size)
            _, _, command, _, _, length = REQUEST.unpack(request)
            if command == DISCONNECT:
                return
            request += receive(link, length if command == WRITE else 0)
            with self.lock:
                link.sendall(self.forward(request))

    def serve_command(self, link: socket.socket) -> None:
        """Answers `ask`."""
        with link:
            if link.recv(16) == b"quit":
                os._exit(0)
            try:
                with self.lock:
                    # An unused device may have been fenced since it was closed.
                    if self.is_releasable():
                        self.release()
                    self.take()
            except OSError as error:
                link.sendall(json.dumps(["failed", f"`drystone attach` does not run here: {error}"]).encode())
            except MapError as error:
                link.sendall(json.dumps(error.args).encode())

    def release_when_unused(self) -> None:
        for _ in paced(LOOK_S, time.thread_time):
            with self.lock:
                # Looking for users is expensive, and a device that has just had a request has one.
                is_busy = time.monotonic() - self.used_at < LOOK_S / 2
                if is_busy or (Path("idle").exists() and not self.has_failed):
                    continue
                if not self.is_releasable():
                    self.was_open = True
                    self.used_at = time.monotonic()
                    self.reconnect()
                elif self.has_failed or time.monotonic() - self.used_at > IDLE_AFTER_S:
                    self.release()

    def reconnect(self) -> None:
        """A device that is in use holds its image again as soon as a restarted service listens."""
        with suppress(OSError, MapError):
            if self.upstream and not self.upstream.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT):
                self.upstream = None
            if not self.has_failed:
                self.take()

    def follow_image(self) -> None:
        image = self.record["image"]
        for _ in paced(FOLLOW_S, lambda: os.times().children_user + os.times().children_system):
            try:
                info = image_info(image, self.record["cluster"], self.record["environment"])
            except MapError as error:
                if error.args[0] != "not_found":
                    continue
                info = None

            if info and info["id"] == self.record["id"]:
                with locked(image), suppress(OSError):
                    set_size(record_of(image) or self.record, info["disk_bytes"])
            elif Path("idle").exists():
                # In a process of its own, since unmapping ends this one.
                spawn(Path("log"), sys.executable, "-S", __file__, "prune", image, self.record["id"]).wait()

    def run(self, requests: socket.socket, commands: socket.socket) -> None:
        threading.Thread(target=self.serve_requests, args=[requests], daemon=True).start()
        threading.Thread(target=self.release_when_unused, daemon=True).start()
        threading.Thread(target=self.follow_image, daemon=True).start()
        while True:
            threading.Thread(target=self.serve_command, args=[commands.accept()[0]], daemon=True).start()


def ask(image: str, command: str) -> None:
    """Has a relay `take` its image, or `quit`. The path is relative, as that of a socket must be short."""
    os.chdir(RUNNING / image)
    with connect("commands") as link:
        link.sendall(command.encode())
        if refusal := link.makefile().read():
            raise MapError(*json.loads(refusal))


def create_device(record: Record, size: int) -> None:
    """Makes an idle device."""
    home = RUNNING / record["image"]
    (home / "fuse").mkdir(parents=True)
    (home / "idle").touch()
    os.chdir(home)

    read_only = ["-r"] if "@" in record["image"] else []
    ours, theirs = socket.socketpair()
    with ours, theirs, socket.create_server("commands", family=socket.AF_UNIX) as commands:
        fds = (ours.fileno(), commands.fileno())
        relay = (sys.executable, "-S", __file__, "relay", *fds)
        spawn(home / "log", *relay, pass_fds=fds, env={**os.environ, "LOOP_MAP_RECORD": json.dumps(record)})
        fuse = ("nbdfuse", *read_only, "-C1", "-P", home / "pid", home / "fuse", "--fd", theirs.fileno())
        server = spawn(home / "log", *fuse, pass_fds=[theirs.fileno()], cwd="/")
    while not (home / "pid").exists():
        if server.poll() is not None:
            raise MapError("failed", (home / "log").read_text())
        time.sleep(0.01)

    link = Path(record["path"])
    link.parent.mkdir(exist_ok=True)
    loop = ("/sbin/losetup", *read_only, "--direct-io=on", f"--sizelimit={size}", "--find", "--show")
    link.symlink_to(run(*loop, home / "fuse/nbd"))
    keep(record)


def remove_device(record: Record) -> None:
    home, link = RUNNING / record["image"], Path(record["path"])
    (home / "record").unlink()
    (LASTING / record["image"]).unlink(missing_ok=True)

    # First, so that requests which wait for the service fail.
    with suppress(ConnectionError):
        ask(record["image"], "quit")
    run("/sbin/losetup", "--detach", link.resolve())
    run("umount", "--lazy", "--no-canonicalize", home / "fuse")

    link.unlink()
    os.chdir("/")
    run("rm", "-r", home)
    stop_own_service(record)


def is_idle(image: str) -> bool:
    return (RUNNING / image / "idle").exists()


def describe(record: Record, *, no_users: bool) -> dict[str, object]:
    return {
        "image": record["image"],
        "path": record["path"],
        "device": str(Path(record["path"]).resolve()),
        "size_bytes": size_bytes(record),
        "persist": (LASTING / record["image"]).exists(),
        "used": None if no_users else users(record),
        "problem": None,
        "on_demand": record["on_demand"],
        "idle": is_idle(record["image"]),
        "owners": record["owners"],
        "resizable": record["resizable"],
    }


def new_record(image: str, args: argparse.Namespace) -> tuple[Record, int]:
    """The record of a device without owners, and the image's size."""
    cluster = [f"--cluster={args.cluster}"] if args.cluster else []
    environment = {name: value for name, value in os.environ.items() if name.startswith("DRYSTONE_")}
    info = image_info(image, cluster, environment)

    service = ["--shared", "--at-most-once"] if args.shared else [] if args.own_service else None
    identity = zlib.crc32(json.dumps([cluster, environment, service], sort_keys=True).encode())
    escaped = re.sub(r"[^\w#+.:=@-]", lambda found: f"\\x{ord(found[0]):02x}", image)
    record = Record(
        image=image,
        id=info["id"],
        path=f"/dev/drystone/{info['pool_name']}/{escaped}",
        owners=[],
        on_demand=args.on_demand,
        resizable=not FIXED_SIZE.exists(),
        cluster=cluster,
        environment=environment,
        socket=args.socket if service is None else f"{SERVICES}/{identity:08x}.sock",
        service=service,
    )
    return record, info["disk_bytes"]


def map_image(image: str, args: argparse.Namespace) -> dict[str, object]:
    if len((args.owner or "").encode()) > OWNER_BYTES_MAX:
        raise MapError("invalid", f"an owner has at most {OWNER_BYTES_MAX} bytes")
    new, size = new_record(image, args)

    old = record_of(image)
    if old and old["id"] != new["id"] and not users(old):
        remove_device(old)
        old = None
    if not old:
        create_device(new, size)

    record = old or new
    try:
        ask(image, "take")
    except MapError:
        if not old:
            remove_device(record)
        raise
    set_size(record, size)

    record["on_demand"] = args.on_demand and (record["on_demand"] or not record["owners"])
    if not OLD_RELEASE.exists():
        record["owners"] = sorted({*record["owners"], args.owner or ADMINISTRATOR})
    keep(record, persist=args.persist)
    return describe(record, no_users=True)


def unmap(image: str, args: argparse.Namespace) -> None:
    record = record_of(image)
    if not record:
        if not (LASTING / image).exists():
            raise MapError("not_found", f"'{image}' is not mapped on this host")
        (LASTING / image).unlink()
        return

    is_used = not args.force and bool(users(record))
    if args.owner:
        record["owners"] = [name for name in record["owners"] if name != args.owner]
        if record["owners"] or is_used:
            keep(record)
            return
    if is_used:
        raise MapError("in_use", f"'{image}' is in use")
    remove_device(record)


def prune(image: str, number: int) -> None:
    """Unmaps the idle device of an image that was removed or renamed."""
    record = record_of(image)
    if record and record["id"] == number and is_idle(image) and not users(record):
        remove_device(record)


def restore(record: Record) -> None:
    """Maps a persistent image after a reboot."""
    try:
        size = image_info(record["image"], record["cluster"], record["environment"])["disk_bytes"]
    except MapError as error:
        if error.args[0] == "not_found" and record["on_demand"]:
            (LASTING / record["image"]).unlink()
        return

    create_device(record, size)
    if not record["on_demand"]:
        ask(record["image"], "take")


def list_devices(only: list[str], *, no_users: bool) -> list[dict[str, object]]:
    lines = []
    for image in only or sorted(os.listdir(RUNNING)):
        # A device may be unmapped meanwhile.
        with suppress(FileNotFoundError):
            if record := record_of(image):
                lines.append(describe(record, no_users=no_users))
    return lines


def main() -> object:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    for flag in ("json", "persist", "on-demand", "own-service", "shared", "force", "no-users"):
        parser.add_argument(f"--{flag}", action="store_true")
    for flag in ("cluster", "owner", "driver", "timeout"):
        parser.add_argument(f"--{flag}")
    parser.add_argument("--socket", default=SOCKET)
    parser.add_argument("words", nargs="+")
    args = parser.parse_intermixed_args([word for word in sys.argv[1:] if word != "--"])
    command, image, *rest = args.words
    for folder in (RUNNING, LOCKS, SERVICES):
        folder.mkdir(parents=True, exist_ok=True)

    if command == "relay":
        requests, commands = (socket.socket(fileno=int(fd)) for fd in (image, *rest))
        Relay(json.loads(os.environ["LOOP_MAP_RECORD"])).run(requests, commands)
    if (command, image) == ("map", "ls"):
        return list_devices(rest, no_users=args.no_users)
    if (command, image) == ("map", "watch"):
        for record in filter(None, map(load, sorted(LASTING.glob("*")))):
            with locked(record["image"]):
                restore(record)
        return {}

    with locked(image):
        if command == "map":
            return map_image(image, args)
        if command == "prune":
            prune(image, int(rest[0]))
        else:
            unmap(image, args)
    return {}


if __name__ == "__main__":
    try:
        print(json.dumps(main()))
    except MapError as failure:
        sys.exit(json.dumps({"error": {"kind": failure.args[0], "message": failure.args[1]}}))
