"""What the kernel's two targets have in common. Both are set up through configfs."""

from __future__ import annotations

import errno
import fcntl
import os
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

from drystone_driver import DrystoneError, Kind, run
from gateway_config import Credentials, Portal

CONFIGFS = Path("/sys/kernel/config")
RUN_DIR = Path("/run/drystone-gateway")
#: The model that initiators show.
MODEL = "Drystone"


@dataclass(frozen=True)
class Disk:
    device: Path
    identity: UUID
    hold_number: int


class Target(ABC):
    """One export's objects in the kernel. `close` and `remove` cope with whatever a crash has left of them."""

    MODULES: tuple[str, ...]

    def __init__(self, export: str, name: str) -> None:
        self.export = export
        self.name = name

    def load_modules(self) -> None:
        run("modprobe", "--all", *self.MODULES)

    @abstractmethod
    def exists(self) -> bool: ...

    @abstractmethod
    def create(self, disk: Disk, *, authenticates: bool) -> None:
        """Nobody can reach the target yet."""

    @abstractmethod
    def allow(self, initiators: Mapping[str, Credentials]) -> None:
        """Allows exactly these initiators, and disconnects others."""

    @abstractmethod
    def open(self, portals: Sequence[Portal]) -> None: ...

    @abstractmethod
    def announce_size(self) -> None:
        """The device's size has changed."""

    @abstractmethod
    def close(self) -> None:
        """Ends all connections, so that no further reply leaves. It may wait for requests in flight."""

    @abstractmethod
    def remove(self) -> None:
        """Follows `close`, and waits for requests in flight."""


@contextmanager
def host_lock() -> Iterator[None]:
    """Guards what the exports of this host share. Its holder never waits for a device or for the cluster."""
    RUN_DIR.mkdir(mode=0o700, exist_ok=True)
    with (RUN_DIR / "lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@contextmanager
def listening_on(portal: Portal) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DrystoneError(Kind.FAILED, f"cannot listen on {portal}: {error.strerror}") from error


def read(attribute: Path) -> str:
    return attribute.read_text().strip()


def write(attribute: Path, value: object) -> None:
    """Adds no line break, which would become part of a secret. An error names the attribute."""
    descriptor = os.open(attribute, os.O_WRONLY)
    try:
        os.write(descriptor, str(value).encode())
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(attribute)) from None
    finally:
        os.close(descriptor)


def children(group: Path) -> list[Path]:
    """The objects and links in a group, without its attributes. A group that does not exist has none."""
    with suppress(FileNotFoundError):
        return [child for child in group.iterdir() if child.is_dir()]
    return []


def remove_object(path: Path) -> None:
    """Removes an object with its links, if it exists."""
    for child in children(path):
        if child.is_symlink():
            child.unlink()

    with suppress(FileNotFoundError):
        path.rmdir()


def remove_if_unused(path: Path) -> None:
    """Removes a shared object unless it has children or a link leads to it."""
    try:
        path.rmdir()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTEMPTY, errno.EBUSY):
            raise
