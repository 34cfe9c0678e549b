"""Cinder volumes as Drystone images, mapped on the compute host and handed to Nova as `local` devices."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from cinder import coordination, exception, interface
from cinder.context import RequestContext
from cinder.image import image_utils
from cinder.objects.fields import VolumeAttachStatus, VolumeStatus
from cinder.objects.snapshot import Snapshot
from cinder.objects.volume import Volume
from cinder.volume import configuration, driver, volume_utils
from oslo_config import cfg
from oslo_log import log

from drystone_driver import GIB, Cluster, DrystoneError, Image, Kind, Remote, tolerating

LOG = log.getLogger(__name__)
OPTIONS = [
    cfg.StrOpt("drystone_pool", help="The pool in which volumes are created."),
    cfg.StrOpt("drystone_cluster", help="HOST:PORT of nodes, separated by commas. Default: this host's cluster."),
    cfg.StrOpt("drystone_key_file", help="File with an administrator's key. Default: this host's key."),
    cfg.StrOpt("drystone_ssh_options", default="-l drystone-cinder", help="Options for ssh to the compute hosts."),
    cfg.BoolOpt("drystone_ssh_by_ip", default=False, help="Log in at a compute host's IP address, not at its name."),
]
cfg.CONF.register_opts(OPTIONS, group=configuration.SHARED_CONF_GROUP)

#: An image has this label, followed by the host's name, for each host that may have it mapped.
HOST = "cinder.host."
ATTACHED = "attached"
#: The host was away when the volume was detached, and will map it again when it boots.
STALE = "stale"
#: The label of the address that is used instead of a host's name. Cinder does not give it again for a stale host.
ADDRESS = "cinder.address."
#: With this label, the attach service stores no blocks of zeroes.
DETECT_ZEROES = "detect-zeroes"
#: A volume that is created from a backup never has the status `restoring-backup`.
BEING_FILLED = (VolumeStatus.RESTORING_BACKUP, VolumeStatus.CREATING)
NOVA_CANNOT_RESIZE = (
    "%s and its device have grown, but Nova cannot tell an instance the new size of a local device. "
    "The instance sees it after a hard reboot, a new attachment, or `virsh blockresize` on its host."
)

Fields = Mapping[str, Any]


@contextmanager
def _translated(busy: Exception | None = None) -> Iterator[None]:
    """Turns failures into Cinder's exceptions."""
    try:
        yield
    except DrystoneError as error:
        if busy and error.kind in (Kind.IN_USE, Kind.PROTECTED):
            LOG.warning("%s", error)
            raise busy from error
        if error.kind is Kind.DENIED:
            raise exception.NotAuthorized(message=str(error)) from error
        if error.kind is Kind.INVALID:
            raise exception.InvalidInput(reason=str(error)) from error
        raise exception.VolumeBackendAPIException(data=str(error)) from error


def _hosts(image: Image) -> dict[str, str]:
    return {key.removeprefix(HOST): state for key, state in image["labels"].items() if key.startswith(HOST)}


def _spec(snapshot: Snapshot) -> str:
    return f"{snapshot.volume_name}@{snapshot.name}"


@contextmanager
def _locked(name: str) -> Iterator[None]:
    with coordination.COORDINATOR.get_lock(f"drystone-{name}"):
        yield


@interface.volumedriver
class DrystoneDriver(driver.VolumeDriver):  # type: ignore[misc]  # Cinder ships no types.
    """Drystone volume driver."""

    VERSION = "1.0.0"
    CI_WIKI_NAME = "Drystone"

    def __init__(self, *args: object, **kwargs: object) -> None:
        super().__init__(*args, **kwargs)
        self.configuration.append_config_values(OPTIONS)
        self._cluster = Cluster(self.configuration.drystone_cluster, self.configuration.drystone_key_file)
        self._pool: str = self.configuration.drystone_pool

    @staticmethod
    def get_driver_options() -> list[cfg.StrOpt]:
        return OPTIONS

    @_translated()
    def check_for_setup_error(self) -> None:
        if not self._pool:
            raise exception.InvalidConfigurationValue(option="drystone_pool", value=self._pool)
        # Cinder gives a driver up for good after a few failed starts. The statistics say that the back end is down.
        with tolerating(Kind.UNREACHABLE):
            self._cluster.pool(self._pool)

    def _update_volume_stats(self) -> None:
        self._stats = {
            "volume_backend_name": self.configuration.safe_get("volume_backend_name") or "drystone",
            "vendor_name": "Drystone",
            "driver_version": self.VERSION,
            "storage_protocol": "drystone",
            "reserved_percentage": self.configuration.reserved_percentage,
            "max_over_subscription_ratio": self.configuration.max_over_subscription_ratio,
            "thin_provisioning_support": True,
            "sparse_copy_volume": True,
            "shared_targets": False,
            "multiattach": False,
            "online_extend_support": True,
            "backend_state": "down",
            "total_capacity_gb": 0,
            "free_capacity_gb": 0,
        }
        try:
            pool, images = self._cluster.pool(self._pool), self._cluster.images(self._pool)
        except DrystoneError as error:
            LOG.warning("%s", error)
            return
        self._stats.update(
            backend_state="up",
            total_capacity_gb=round(pool["capacity_bytes"] / GIB, 2),
            free_capacity_gb=round(pool["available_bytes"] / GIB, 2),
            provisioned_capacity_gb=round(pool["provisioned_bytes"] / GIB, 2),
            total_volumes=len(images),
        )
        self._unmap_stale(images)

    @_translated()
    def create_volume(self, volume: Volume) -> None:
        self._cluster.create(volume.name, self._pool, volume.size * GIB)

    @_translated()
    def create_volume_from_snapshot(self, volume: Volume, snapshot: Snapshot) -> None:
        self._cluster.clone(_spec(snapshot), volume.name, self._pool, volume.size * GIB)

    @_translated()
    def create_cloned_volume(self, volume: Volume, src_vref: Volume) -> None:
        self._cluster.clone(src_vref.name, volume.name, self._pool, volume.size * GIB)

    @_translated()
    def extend_volume(self, volume: Volume, new_size: int) -> None:
        self._cluster.grow(volume.name, new_size * GIB)
        if volume.attach_status == VolumeAttachStatus.ATTACHED:
            LOG.warning(NOVA_CANNOT_RESIZE, volume.name)

    def retype(self, context: RequestContext, volume: Volume, new_type: object, diff: Fields, host: Fields) -> bool:
        """Images are the same for all types. Cinder asks only within one back end, and not to change encryption."""
        return True

    def delete_volume(self, volume: Volume) -> None:
        with _translated(exception.VolumeIsBusy(volume_name=volume.name)), tolerating(Kind.NOT_FOUND):
            self._unmap_stale([self._cluster.image(volume.name)])
            self._cluster.remove(volume.name)

    @_translated()
    def create_snapshot(self, snapshot: Snapshot) -> None:
        self._cluster.snapshot(_spec(snapshot))

    def delete_snapshot(self, snapshot: Snapshot) -> None:
        with _translated(exception.SnapshotIsBusy(snapshot_name=snapshot.name)):
            self._cluster.remove(_spec(snapshot))

    def snapshot_revert_use_temp_snapshot(self) -> bool:
        return False

    @_translated()
    def revert_to_snapshot(self, context: RequestContext, volume: Volume, snapshot: Snapshot) -> None:
        self._cluster.roll_back(_spec(snapshot))
        self._cluster.grow(volume.name, volume.size * GIB)

    @_translated()
    def copy_volume_to_image(
        self, context: RequestContext, volume: Volume, image_service: object, image_meta: Fields
    ) -> None:
        """Uploads a snapshot, so that a volume in use is consistent and stays where it is."""
        with image_utils.temporary_file() as path:
            with self._cluster.moment(volume.name, "for-glance") as snapshot:
                self._cluster.call("image", "export", "--force", snapshot, path, limit_s=None)
            volume_utils.upload_volume(context, image_service, image_meta, path, volume, run_as_root=False)

    def create_export(self, context: RequestContext, volume: Volume, connector: Fields) -> None:
        """There is no target to set up: every host is a client of the cluster."""

    def ensure_export(self, context: RequestContext, volume: Volume) -> None:
        """See `create_export`."""

    def remove_export(self, context: RequestContext, volume: Volume) -> None:
        """See `create_export`."""

    def validate_connector(self, connector: Fields) -> None:
        if not connector.get("host"):
            raise exception.InvalidConnectorException(missing="host")

    @_translated()
    def initialize_connection(self, volume: Volume, connector: Fields, initiator_data: object = None) -> Fields:
        self.validate_connector(connector)
        host = connector["host"]
        address = connector.get("ip") if self.configuration.drystone_ssh_by_ip else None
        remote = self._remote(address or host)
        with _locked(volume.name):
            hosts = _hosts(self._cluster.image(volume.name))
            # A second host means a migration or an evacuation. A holder that Cinder does not know keeps the image.
            admit = ["--admit"] if hosts.keys() - {host} else []
            if hosts.get(host) != ATTACHED:
                # If this call is cut off, the device is found and unmapped later.
                self._cluster.label(volume.name, {HOST + host: STALE, ADDRESS + host: address})
            if volume.status in BEING_FILLED:
                # A restore writes the whole volume, with all its zeroes.
                self._cluster.label(volume.name, {DETECT_ZEROES: "on"})
            path = remote.device("attach", "--persist", *admit, volume.name)
            self._cluster.label(volume.name, {HOST + host: ATTACHED, ADDRESS + host: address})
        return {"driver_volume_type": "local", "data": {"device_path": path, "discard": True}}

    @_translated()
    def terminate_connection(self, volume: Volume, connector: Fields | None, **kwargs: object) -> None:
        if connector:
            self.validate_connector(connector)
            # Resizing or rebuilding an instance in place attaches twice, and then ends the first attachment.
            if sum((each.connector or {}).get("host") == connector["host"] for each in volume.volume_attachment) > 1:
                return
        with _locked(volume.name), tolerating(Kind.NOT_FOUND):
            for host in _hosts(self._cluster.image(volume.name)):
                if not connector or connector["host"] == host:
                    self._unmap(volume.name, host)
            if volume.status in BEING_FILLED:
                self._cluster.label(volume.name, {DETECT_ZEROES: None})

    def _remote(self, host: str) -> Remote:
        return Remote(host, shlex.split(self.configuration.drystone_ssh_options))

    def _unmap(self, name: str, host: str) -> bool:
        """Returns whether the host was reached."""
        reached, address = False, self._cluster.image(name)["labels"].get(ADDRESS + host)
        with tolerating(Kind.HOST_AWAY):
            self._remote(address or host).device("detach", name)
            reached = True
        if not reached:
            LOG.warning("Cannot reach %s by ssh; %s is unmapped there when it is back.", host, name)
        self._cluster.label(name, {HOST + host: None, ADDRESS + host: None} if reached else {HOST + host: STALE})
        return reached

    def _unmap_stale(self, images: list[Image]) -> None:
        stale = [(image["name"], host) for image in images for host, state in _hosts(image).items() if state == STALE]
        away = set()
        for name, host in stale:
            if host in away:
                continue
            try:
                with _locked(name):
                    if _hosts(self._cluster.image(name)).get(host) == STALE and not self._unmap(name, host):
                        away.add(host)
            except DrystoneError as error:
                LOG.warning("Cannot unmap %s on %s: %s", name, host, error)
