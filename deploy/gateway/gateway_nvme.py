"""An export as a subsystem of nvmet, with one namespace. Ports and hosts are shared with other subsystems."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from drystone_driver import DrystoneError, Kind
from gateway_config import Credentials, Portal, load_all
from gateway_target import (
    CONFIGFS,
    MODEL,
    Disk,
    Target,
    children,
    host_lock,
    listening_on,
    read,
    remove_if_unused,
    remove_object,
    write,
)

SUBSYSTEMS = CONFIGFS / "nvmet/subsystems"
PORTS = CONFIGFS / "nvmet/ports"
HOSTS = CONFIGFS / "nvmet/hosts"
#: The ports from this ID on are ours, and go with their last subsystem. Other tools count theirs from 1.
FIRST_PORT_ID = 57700
SERIAL_DIGITS = 20
#: An initiator refuses a second path whose controller has the ID of the first, so each hold has its own range of IDs.
CONTROLLER_ID_RANGES = 63
CONTROLLER_IDS_PER_RANGE = 1024


class NvmeTarget(Target):
    MODULES = ("nvmet", "nvmet_tcp")

    @property
    def _subsystem(self) -> Path:
        return SUBSYSTEMS / self.name

    @property
    def _namespace(self) -> Path:
        return self._subsystem / "namespaces/1"

    def exists(self) -> bool:
        return self._subsystem.exists()

    def create(self, disk: Disk, *, authenticates: bool) -> None:
        first_id = disk.hold_number % CONTROLLER_ID_RANGES * CONTROLLER_IDS_PER_RANGE + 1
        self._subsystem.mkdir()
        write(self._subsystem / "attr_allow_any_host", 0)
        write(self._subsystem / "attr_model", MODEL)
        write(self._subsystem / "attr_serial", disk.identity.hex[:SERIAL_DIGITS])
        write(self._subsystem / "attr_cntlid_min", first_id)
        write(self._subsystem / "attr_cntlid_max", first_id + CONTROLLER_IDS_PER_RANGE - 1)

        self._namespace.mkdir()
        write(self._namespace / "device_path", disk.device)
        write(self._namespace / "device_uuid", disk.identity)
        write(self._namespace / "device_nguid", disk.identity)
        # The page cache would acknowledge writes that are not stored, and keep data that another gateway has changed.
        write(self._namespace / "buffered_io", 0)
        write(self._namespace / "enable", 1)

    def allow(self, initiators: Mapping[str, Credentials]) -> None:
        with host_lock():
            revoked = [link.name for link in children(self._subsystem / "allowed_hosts") if link.name not in initiators]
            for name in revoked:
                self._disallow_host(name)

            # nvmet keeps the connections of a host that is no longer allowed. Those that still are connect again.
            for link in self._port_links() if revoked else ():
                link.unlink()
                link.symlink_to(self._subsystem)

            for name, credentials in initiators.items():
                self._allow_host(name, credentials)

    def _allow_host(self, name: str, credentials: Credentials) -> None:
        host = HOSTS / name
        former = _read_credentials(host)
        if former != credentials:
            # A secret cannot be cleared, except by creating the host again.
            must_clear = former is not None and _count_secrets(former) > _count_secrets(credentials)
            self._check_other_subsystems(name, credentials, must_clear=must_clear)
            if must_clear:
                self._disallow_host(name)

            host.mkdir(exist_ok=True)
            _write_credentials(host, credentials)

        link = self._subsystem / "allowed_hosts" / name
        if not link.exists():
            link.symlink_to(host)

    def _check_other_subsystems(self, name: str, credentials: Credentials, *, must_clear: bool) -> None:
        """nvmet has one set of secrets for a host, so a change would apply to the other subsystems too."""
        agreeing = {config.target for config in load_all() if config.initiators.get(name) == credentials}
        for other in children(SUBSYSTEMS):
            if other == self._subsystem or not (other / "allowed_hosts" / name).exists():
                continue

            if other.name not in agreeing:
                message = f"initiator {name} has other secrets for {other.name}, and a gateway keeps only one set"
                raise DrystoneError(Kind.EXISTS, message)
            if must_clear:
                message = f"a secret of initiator {name} can be removed only while {other.name} is stopped"
                raise DrystoneError(Kind.IN_USE, message)

    def _disallow_host(self, name: str) -> None:
        (self._subsystem / "allowed_hosts" / name).unlink(missing_ok=True)
        remove_if_unused(HOSTS / name)

    def open(self, portals: Sequence[Portal]) -> None:
        for portal in portals:
            with host_lock(), listening_on(portal):
                (_find_or_make_port(portal) / "subsystems" / self.name).symlink_to(self._subsystem)

    def announce_size(self) -> None:
        # Before Linux 5.18 initiators learn of it when they rescan.
        with suppress(FileNotFoundError):
            write(self._namespace / "revalidate_size", 1)

    def close(self) -> None:
        with host_lock():
            for link in self._port_links():
                link.unlink()

            for port in children(PORTS):
                if int(port.name) >= FIRST_PORT_ID and not children(port / "subsystems"):
                    remove_if_unused(port)

    def _port_links(self) -> list[Path]:
        links = (port / "subsystems" / self.name for port in children(PORTS))
        return [link for link in links if link.exists()]

    def remove(self) -> None:
        remove_object(self._namespace)

        with host_lock():
            for link in children(self._subsystem / "allowed_hosts"):
                self._disallow_host(link.name)
        remove_object(self._subsystem)


def _read_credentials(host: Path) -> Credentials | None:
    if not host.exists():
        return None
    if not (host / "dhchap_key").exists():
        return Credentials()
    return Credentials(secret=read(host / "dhchap_key"), target_secret=read(host / "dhchap_ctrl_key"))


def _count_secrets(credentials: Credentials) -> int:
    return bool(credentials.secret) + bool(credentials.target_secret)


def _write_credentials(host: Path, credentials: Credentials) -> None:
    if credentials.secret and not (host / "dhchap_key").exists():
        remove_if_unused(host)
        message = "this kernel's NVMe target has no DH-HMAC-CHAP, which needs Linux 6.0 and CONFIG_NVME_TARGET_AUTH"
        raise DrystoneError(Kind.FAILED, message)

    if credentials.secret:
        write(host / "dhchap_key", credentials.secret)
    if credentials.target_secret:
        write(host / "dhchap_ctrl_key", credentials.target_secret)


def _find_or_make_port(portal: Portal) -> Path:
    settings = {
        "addr_trtype": "tcp",
        "addr_adrfam": f"ipv{portal.address.version}",
        "addr_traddr": str(portal.address),
        "addr_trsvcid": str(portal.port),
    }
    for port in children(PORTS):
        if all(read(port / attribute) == value for attribute, value in settings.items()):
            return port

    candidates = (PORTS / str(number) for number in itertools.count(FIRST_PORT_ID))
    port = next(candidate for candidate in candidates if not candidate.exists())
    port.mkdir()
    for attribute, value in settings.items():
        write(port / attribute, value)
    return port
