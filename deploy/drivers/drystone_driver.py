"""What the drivers share: `drystone --json` as calls that may be repeated, and commands on other hosts."""

from __future__ import annotations

import copy
import hashlib
import json
import os
import re
import shlex
import subprocess
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from enum import Enum
from pathlib import Path
from typing import IO, Any, TypedDict, cast

MIB = 1 << 20
GIB = 1 << 30
#: Limit for a command that moves no data.
COMMAND_LIMIT_S = 120
#: How long a call waits for a cluster that elects a leader or boots, unless the setting below says otherwise.
OUTAGE_LIMIT_S = 300
OUTAGE_SETTING = "DRYSTONE_DRIVER_WAIT_SECONDS"
#: How long a call waits for an image. A dead host holds its images for 6 s, and a closed device for up to 3 s.
HOLD_LIMIT_S = 15
RETRY_S = 0.5
#: Clones this deep are flattened in the background: each ancestor costs a read a round trip.
FLATTEN_DEPTH = 8
#: Names that mean the same to a shell, as an argument and below /dev/drystone.
PLAIN_NAME = re.compile(r"\w[\w.+:-]*", re.ASCII)
SERVICE_ENV = Path("/etc/drystone/attach.env")
KEY_FILE = "DRYSTONE_KEY_FILE"
SSH = ("ssh", "-oBatchMode=yes", "-oConnectTimeout=10", "-oServerAliveInterval=10")
SSH_FAILED = 255
VIRSH = ("virsh", "--connect", "qemu:///system")
#: Begins the name of every owner that is a domain of libvirt.
DOMAIN_OWNER = "libvirt:"
OWNER_BYTES_MAX = 200
#: A backup job takes the images that have the same value of this label at one instant.
BACKUP_GROUP = "backup.group"
#: The sudo rules of every release name this path.
DEVICE_PROGRAM = "/usr/local/sbin/drystone-device"
#: What that program prints if it lacks an action or a flag.
USAGE_ERROR = re.compile(r"error: (unrecognized arguments|argument action: invalid choice)")


class Kind(Enum):
    """The kinds of failure that drivers tell apart."""

    NOT_FOUND = "not_found"
    EXISTS = "exists"
    IN_USE = "in_use"
    PROTECTED = "protected"
    UNREACHABLE = "unreachable"
    BUSY = "busy"
    INVALID = "invalid"
    DENIED = "denied"
    HOST_AWAY = "host_away"
    FAILED = "failed"


class DrystoneError(Exception):
    def __init__(self, kind: Kind, message: str) -> None:
        super().__init__(message)
        self.kind = kind
        #: An earlier attempt of the same call got no answer, so the change may have been made by that one.
        self.after_silence = False


class Image(TypedDict):
    id: int
    name: str
    pool_name: str
    state: str
    disk_bytes: int
    ancestors: int
    labels: dict[str, str]
    #: Absent if there are none.
    limits: dict[str, int]


class Pool(TypedDict):
    name: str
    capacity_bytes: int
    used_bytes: int
    available_bytes: int
    provisioned_bytes: int


@contextmanager
def tolerating(*kinds: Kind) -> Iterator[None]:
    try:
        yield
    except DrystoneError as error:
        if error.kind not in kinds:
            raise


@contextmanager
def unless_done(is_done: Callable[[], bool]) -> Iterator[None]:
    """Tolerates the failure of a repeated change if an attempt that got no answer has made that change."""
    try:
        yield
    except DrystoneError as error:
        if not (error.after_silence and error.kind in (Kind.EXISTS, Kind.NOT_FOUND) and is_done()):
            raise


def plain(name: str) -> str:
    if not PLAIN_NAME.fullmatch(name):
        raise DrystoneError(Kind.INVALID, f"{name!r} is not a name of letters, digits and _.+:-")
    return name


def domain_owner(domain: str) -> str:
    """The owner of a domain's devices. OpenNebula's driver and the libvirt hook map for the same machine."""
    name = os.fsencode(domain)
    is_short = len(DOMAIN_OWNER) + len(name) <= OWNER_BYTES_MAX
    return DOMAIN_OWNER + (domain if is_short and domain.isprintable() else hashlib.sha256(name).hexdigest())


def run(
    *words: object,
    stdin: str | IO[bytes] = "",
    stdout: IO[bytes] | None = None,
    limit_s: float | None = COMMAND_LIMIT_S,
    env: Mapping[str, str] | None = None,
) -> str:
    """Runs a program and returns what it printed."""
    command = [str(word) for word in words]
    text, file = (stdin.encode(), None) if isinstance(stdin, str) else (None, stdin)
    try:
        done = subprocess.run(
            command,
            input=text,
            stdin=file,
            stdout=stdout or subprocess.PIPE,
            stderr=subprocess.PIPE,
            timeout=limit_s,
            env={**os.environ, **(env or {})},
        )
    except subprocess.TimeoutExpired as error:
        raise DrystoneError(Kind.UNREACHABLE, f"no answer in {limit_s} s: {shlex.join(command)}") from error
    except OSError as error:
        raise DrystoneError(Kind.FAILED, f"cannot run {command[0]}: {error.strerror}") from error
    if done.returncode == 0:
        return (done.stdout or b"").decode(errors="replace")
    message = done.stderr.decode(errors="replace").strip() or f"{command[0]} ended with {done.returncode}"
    kind = Kind.HOST_AWAY if (command[0], done.returncode) == (SSH[0], SSH_FAILED) else Kind.FAILED
    # Other programs print no such line, and later versions may have more kinds.
    with suppress(ValueError, LookupError, TypeError):
        said = json.loads(message.splitlines()[-1])["error"]
        message = said["message"]
        kind = Kind(said["kind"])
    raise DrystoneError(kind, message)


class Remote:
    """A hypervisor, reached by ssh."""

    def __init__(self, host: str, options: Sequence[str] = ()) -> None:
        self.host = host
        self.ssh = (*SSH, *options, plain(host))

    def command(self, *words: object) -> tuple[str, ...]:
        return (*self.ssh, shlex.join(map(str, words)))

    def run(self, *words: object) -> str:
        return run(*self.command(*words))

    def device(self, *words: str) -> str:
        """Runs `drystone-device`, which may itself have to wait for the cluster."""
        command = self.command("sudo", "-n", DEVICE_PROGRAM, *words)
        try:
            return run(*command, limit_s=_outage_limit_s() + COMMAND_LIMIT_S).strip()
        except DrystoneError as error:
            if USAGE_ERROR.search(str(error)):
                raise DrystoneError(Kind.FAILED, f"upgrade Drystone on {self.host} first: {error}") from error
            raise


def _service_setting(name: str) -> str | None:
    with suppress(FileNotFoundError, PermissionError):
        found = re.findall(rf"""^{name}=["']?([^"'\n]*[^"'\s])""", SERVICE_ENV.read_text(), re.MULTILINE)
        return found[-1] if found else None
    return None


def _outage_limit_s() -> int:
    text = os.environ.get(OUTAGE_SETTING) or _service_setting(OUTAGE_SETTING) or str(OUTAGE_LIMIT_S)
    if not re.fullmatch(r"[0-9]{1,5}", text):
        raise DrystoneError(Kind.INVALID, f"{OUTAGE_SETTING} is a number of seconds below 100000, not {text!r}")
    return int(text)


class Cluster:
    """The cluster at these addresses with the key in this file, or else what this host's attach service uses."""

    def __init__(self, addresses: str | None = None, key_file: str | None = None) -> None:
        addresses = addresses or os.environ.get("DRYSTONE_CLUSTER") or _service_setting("DRYSTONE_CLUSTER")
        if not (key_file or os.environ.get(KEY_FILE) or os.environ.get("DRYSTONE_KEY")):
            key_file = _service_setting(KEY_FILE)
        self._env = {KEY_FILE: key_file} if key_file else {}
        self._program = ["drystone", "--json", *([f"--cluster={addresses}"] if addresses else [])]
        self._waits = True

    def without_waiting(self) -> Cluster:
        """The same cluster for monitoring: each call is tried once."""
        cluster = copy.copy(self)
        cluster._waits = False
        return cluster

    def call(self, *words: object, limit_s: float | None = COMMAND_LIMIT_S, passing: Collection[Kind] = ()) -> Any:
        """Runs a command, and repeats it while the cluster is unreachable or busy.

        Failures of the `passing` kinds are repeated for `HOLD_LIMIT_S`. That time starts again after an outage, since
        holds expire only in a cluster that runs.
        """
        outage_deadline = time.monotonic() + _outage_limit_s()
        hold_deadline = time.monotonic() + HOLD_LIMIT_S
        after_silence = False

        while True:
            try:
                return json.loads(run(*self._program, *words, limit_s=limit_s, env=self._env))
            except DrystoneError as error:
                error.after_silence = after_silence
                now = time.monotonic()
                if error.kind in (Kind.UNREACHABLE, Kind.BUSY):
                    after_silence |= error.kind is Kind.UNREACHABLE
                    hold_deadline = now + HOLD_LIMIT_S
                    may_repeat = now < outage_deadline
                else:
                    may_repeat = error.kind in passing and now < hold_deadline
                if not (self._waits and may_repeat):
                    raise

            time.sleep(RETRY_S)

    def pool(self, name: str) -> Pool:
        for pool in self.call("pool", "ls"):
            if pool["name"] == name:
                if "capacity_bytes" not in pool:
                    raise DrystoneError(Kind.DENIED, f"a user's key does not see the capacity of pool '{name}'")
                return cast(Pool, pool)
        raise DrystoneError(Kind.NOT_FOUND, f"no pool named '{name}'")

    def images(self, pool: str, labels: Mapping[str, str] | None = None) -> list[Image]:
        """The pool's images that have all these labels. For one image, use `image`: this costs as much as the pool."""
        filters = (f"--label={key}={value}" for key, value in (labels or {}).items())
        return cast("list[Image]", self.call("image", "ls", "--no-users", f"--pool={pool}", *filters))

    def image(self, name: str) -> Image:
        return cast(Image, self.call("image", "info", "--no-users", "--no-space", "--", name))

    def has(self, name: str, pool: str, size: int | None = None) -> bool:
        """Whether an earlier call has made this image. A different one of that name is an error."""
        with tolerating(Kind.NOT_FOUND):
            image = self.image(name)
            if image["pool_name"] != pool or size not in (None, image["disk_bytes"]):
                raise DrystoneError(Kind.EXISTS, f"image {name} exists already, with another pool or size")
            return image["state"] == "ready"
        return False

    def create(self, name: str, pool: str, size: int) -> None:
        if not self.has(name, pool, size):
            with unless_done(lambda: self.has(name, pool, size)):
                self.call("image", "create", name, f"--pool={pool}", f"--size={size}")

    def clone(self, source: str, name: str, pool: str, size: int | None = None) -> None:
        """Clones a snapshot, or an image as it is now: no earlier snapshot ever stands in for that."""
        if "@" not in source:
            with self.moment(source, f"for-{name}") as snapshot:
                self.clone(snapshot, name, pool, size)
        elif not self.has(name, pool, size):
            with unless_done(lambda: self.has(name, pool, size)):
                self.call("image", "clone", source, name, f"--pool={pool}", *([f"--size={size}"] if size else []))
            if self.image(name)["ancestors"] >= FLATTEN_DEPTH:
                self.call("image", "flatten", name)

    @contextmanager
    def moment(self, image: str, name: str) -> Iterator[str]:
        """A fresh snapshot for the duration of the block."""
        snapshot = f"{image}@{name}"
        self.remove(snapshot)
        self.snapshot(snapshot)
        try:
            yield snapshot
        finally:
            self.remove(snapshot)

    def snapshot(self, snapshot: str) -> None:
        with tolerating(Kind.EXISTS):
            self.call("snap", "create", snapshot)

    def snapshots(self, image: str) -> list[str]:
        found = self.call("snap", "ls", image)
        return [each["name"] for each in found if each["image"] == image and not each["hidden"]]

    def roll_back(self, snapshot: str) -> None:
        self.call("snap", "rollback", "--yes", snapshot, passing=[Kind.IN_USE])

    def rename(self, name: str, new_name: str) -> None:
        number = self.image(name)["id"]
        with unless_done(lambda: self.image(new_name)["id"] == number):
            self.call("image", "rename", "--", name, new_name, passing=[Kind.IN_USE])

    def grow(self, name: str, size: int) -> None:
        self.call("image", "resize", name, f"--size={size}")

    def label(self, name: str, labels: Mapping[str, str | None]) -> None:
        """Sets labels; `None` removes one."""
        words = (f"--remove={key}" if value is None else f"{key}={value}" for key, value in labels.items())
        self.call("image", "label", name, *words)

    def set_backup_group(self, image: Image, platform: str, machine: str | None) -> None:
        """Puts a disk into its machine's group, or with `None` into none. A group that a user has chosen stays."""
        present = image["labels"].get(BACKUP_GROUP)
        wanted = machine and f"{platform}.{machine}"
        if present != wanted and (present is None or present.startswith(f"{platform}.")):
            self.label(image["name"], {BACKUP_GROUP: wanted})

    def check_removable(self, name: str) -> None:
        """Fails as `remove` of this image would, and changes nothing."""
        with tolerating(Kind.NOT_FOUND):
            self.call("image", "rm", "--dry-run", name, passing=[Kind.IN_USE])

    def remove(self, name: str) -> None:
        """Removes an image or a snapshot, if it is there."""
        with tolerating(Kind.NOT_FOUND):
            self.call("snap" if "@" in name else "image", "rm", "--yes", name, passing=[Kind.IN_USE])
