"""An export as an iSCSI target of LIO, with one portal group and one LUN."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from gateway_config import Credentials, Portal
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

FABRIC = CONFIGFS / "target/iscsi"
#: The group of our backstores. Other tools count theirs from 0. `iblock` bypasses the page cache.
HBA = CONFIGFS / "target/core/iblock_7700"
LUN = "lun_0"
#: What LIO takes for an empty credential.
UNSET = "NULL"
BACKSTORE_ATTRIBUTES = {
    "is_nonrot": 1,
    "emulate_tpu": 1,
    # A discard leaves parts of blocks as they are, so it can neither stand in for WRITE SAME nor promise zeroes.
    "emulate_tpws": 0,
    "unmap_zeroes_data": 0,
    # The next gateway would not know a reservation, and would let an evicted initiator write.
    "emulate_pr": 0,
}


class IscsiTarget(Target):
    MODULES = ("target_core_iblock", "iscsi_target_mod")

    @property
    def _backstore(self) -> Path:
        return HBA / f"drystone-{self.export}"

    @property
    def _group(self) -> Path:
        return FABRIC / self.name / "tpgt_1"

    def exists(self) -> bool:
        return self._group.parent.exists()

    def create(self, disk: Disk, *, authenticates: bool) -> None:
        with host_lock():
            HBA.mkdir(exist_ok=True)
            self._backstore.mkdir()

        write(self._backstore / "control", f"udev_path={disk.device}")
        write(self._backstore / "udev_path", disk.device)
        write(self._backstore / "enable", 1)
        # LIO derives the WWN from the serial number.
        write(self._backstore / "wwn/vpd_unit_serial", disk.identity)
        write(self._backstore / "wwn/product_id", MODEL)
        for attribute, value in BACKSTORE_ATTRIBUTES.items():
            write(self._backstore / "attrib" / attribute, value)

        lun = self._group / "lun" / LUN
        for path in (FABRIC, self._group.parent, self._group, lun):
            path.mkdir(exist_ok=True)
        (lun / "disk").symlink_to(self._backstore)

        write(self._group / "attrib/generate_node_acls", 0)
        write(self._group / "attrib/demo_mode_discovery", 0)
        write(self._group / "attrib/authentication", int(authenticates))

    def allow(self, initiators: Mapping[str, Credentials]) -> None:
        for acl in children(self._group / "acls"):
            if acl.name not in initiators:
                _remove_acl(acl)

        for name, credentials in initiators.items():
            acl = self._group / "acls" / name
            acl.mkdir(exist_ok=True)
            write(acl / "auth/userid", credentials.user or UNSET)
            write(acl / "auth/password", credentials.secret or UNSET)
            write(acl / "auth/userid_mutual", credentials.target_user or UNSET)
            write(acl / "auth/password_mutual", credentials.target_secret or UNSET)

            if not (acl / LUN).exists():
                (acl / LUN).mkdir()
                (acl / LUN / "disk").symlink_to(self._group / "lun" / LUN)

    def open(self, portals: Sequence[Portal]) -> None:
        for portal in portals:
            with listening_on(portal):
                (self._group / "np" / str(portal)).mkdir()
        write(self._group / "enable", 1)

    def announce_size(self) -> None:
        """LIO reports the device's size whenever an initiator asks, and has no way to make it ask."""

    def close(self) -> None:
        if self._group.exists() and read(self._group / "enable") == "1":
            write(self._group / "enable", 0)

    def remove(self) -> None:
        for portal in children(self._group / "np"):
            remove_object(portal)
        for acl in children(self._group / "acls"):
            _remove_acl(acl)
        for path in (self._group / "lun" / LUN, self._group, self._group.parent, self._backstore):
            remove_object(path)

        with host_lock():
            remove_if_unused(HBA)


def _remove_acl(acl: Path) -> None:
    remove_object(acl / LUN)
    remove_object(acl)
