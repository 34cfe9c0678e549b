"""Cinder volumes as Drystone images, mapped on the compute host and handed to Nova as `local` devices."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlsplit

from cinder import exception, interface
from cinder.context import RequestContext
from cinder.image import image_utils
from cinder.objects.fields import VolumeStatus
from cinder.objects.snapshot import Snapshot
from cinder.objects.volume import Volume, VolumeList
from cinder.volume import configuration, driver, volume_utils
from oslo_config import cfg
from oslo_log import log

import drystone_cinder_qos as qos
from drystone_cinder_hosts import AllowList, Hosts, locked
from drystone_cinder_manage import Existing, whole_gib
from drystone_driver import GIB, Cluster, DrystoneError, Kind, tolerating, unless_done

LOG = log.getLogger(__name__)
OPTIONS = [
    cfg.StrOpt("drystone_pool", help="The pool in which volumes are created."),
    cfg.StrOpt("drystone_cluster", help="HOST:PORT of nodes, separated by commas. Default: this host's cluster."),
    cfg.StrOpt("drystone_key_file", help="File with an administrator's key. Default: this host's key."),
    cfg.StrOpt("drystone_ssh_options", default="-l drystone-cinder", help="Options for ssh to the compute hosts."),
    cfg.BoolOpt("drystone_ssh_by_ip", default=False, help="Log in at a compute host's IP address, not at its name."),
    cfg.ListOpt(
        "drystone_allowed_hosts",
        default=[],
        help="The hosts to which the driver may log in: names, with wildcards, and networks. Required.",
    ),
]
cfg.CONF.register_opts(OPTIONS, group=configuration.SHARED_CONF_GROUP)

#: With this label, the attach service stores no blocks of zeroes.
DETECT_ZEROES = "detect-zeroes"
#: A volume that is created from a backup never has the status `restoring-backup`.
BEING_FILLED = (VolumeStatus.RESTORING_BACKUP, VolumeStatus.CREATING)
#: The mount point in the connectors of Glance's Cinder store.
GLANCE_STORE = "glance_store"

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


# The fields of a snapshot that is removed already, or that a schedule has taken.
AUTOMATIC_MARKS = ("hidden", "period_s")
# How this driver, exports, copies and backups name the snapshots that they take for their own use.
OWN_SNAPSHOTS = ("glance-", "for-glance", "export-", "copy-", "send-", "backup-")


def _spec(snapshot: Snapshot) -> str:
    return f"{snapshot.volume_name}@{snapshot.name}"


def _is_filled(volume: Volume, connector: Fields | None) -> bool:
    """Whether a connection writes a whole disk with all its zeroes, as a restore and Glance's uploads do."""
    connector = connector or {}
    is_upload = connector.get("mountpoint") == GLANCE_STORE and connector.get("mode") != "ro"
    return is_upload or volume.status in BEING_FILLED


def _volume_of_image(context: RequestContext, location: Sequence[Any], image: Fields) -> Volume | None:
    """The volume in which Glance's Cinder store keeps an image."""
    direct_url, locations = location
    urls = [urlsplit(url) for url in (direct_url, *(each.get("url") for each in locations or [])) if url]
    identifiers = [(url.netloc + url.path).rpartition("/")[2] for url in urls if url.scheme == "cinder"]

    for source in VolumeList.get_all(context.elevated(), filters={"id": identifiers}) if identifiers else []:
        # Users may be allowed to set locations, and must not read another project's volume that way.
        if image.get("owner") and image["owner"] in (source.project_id, source.metadata.get("image_owner")):
            return source
    return None


@interface.volumedriver
class DrystoneDriver(driver.VolumeDriver):  # type: ignore[misc]  # Cinder ships no types.
    """Drystone volume driver."""

    VERSION = "1.1.0"
    CI_WIKI_NAME = "Drystone"
    SUPPORTS_ACTIVE_ACTIVE = True

    def __init__(self, *args: object, **kwargs: object) -> None:
        super().__init__(*args, **kwargs)
        self.configuration.append_config_values(OPTIONS)
        self._cluster = Cluster(self.configuration.drystone_cluster, self.configuration.drystone_key_file)
        self._pool: str = self.configuration.drystone_pool
        self._hosts = Hosts(self._cluster, self.configuration)
        self._existing = Existing(self._cluster, self._pool)

    @staticmethod
    def get_driver_options() -> list[cfg.Opt]:
        return OPTIONS

    @_translated()
    def check_for_setup_error(self) -> None:
        if not self._pool:
            raise exception.InvalidConfigurationValue(option="drystone_pool", value=self._pool)
        AllowList(self.configuration.drystone_allowed_hosts)

        # Cinder gives a driver up for good after a few failed starts. The statistics say that the back end is down.
        with tolerating(Kind.UNREACHABLE):
            self._cluster.without_waiting().pool(self._pool)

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
            "multiattach": True,
            "QoS_support": True,
            "online_extend_support": True,
            "backend_state": "down",
            "total_capacity_gb": 0,
            "free_capacity_gb": 0,
        }
        cluster = self._cluster.without_waiting()
        try:
            pool = cluster.pool(self._pool)
            image_counts = {each["name"]: each["images"] for each in cluster.call("status")["pools"]}
            self._hosts.sweep(self._pool)
        except DrystoneError as error:
            LOG.warning("%s", error)
            return

        self._stats.update(
            backend_state="up",
            total_capacity_gb=round(pool["capacity_bytes"] / GIB, 2),
            free_capacity_gb=round(pool["available_bytes"] / GIB, 2),
            provisioned_capacity_gb=round(pool["provisioned_bytes"] / GIB, 2),
            total_volumes=image_counts.get(self._pool, 0),
        )

    @_translated()
    def create_volume(self, volume: Volume) -> None:
        self._create(volume, None)

    @_translated()
    def create_volume_from_snapshot(self, volume: Volume, snapshot: Snapshot) -> None:
        self._create(volume, _spec(snapshot))

    @_translated()
    def create_cloned_volume(self, volume: Volume, src_vref: Volume) -> None:
        self._create(volume, src_vref.name)

    @_translated()
    def clone_image(
        self, context: RequestContext, volume: Volume, image_location: Any, image_meta: Fields, image_service: object
    ) -> tuple[None, bool]:
        """Clones an image in Glance's Cinder store.

        Cinder's own code for that finds only the volumes of the same service and pool, and takes a snapshot each time.
        """
        is_raw = (image_meta.get("disk_format"), image_meta.get("container_format")) == ("raw", "bare")
        if not (is_raw and image_location and "cinder" in cfg.CONF.allowed_direct_url_schemes):
            return None, False

        source = _volume_of_image(context, image_location, image_meta)
        if not source or source.encryption_key_id or source.size > volume.size:
            return None, False

        # Glance's images never change, so all clones share a snapshot. A volume of another back end is not found.
        snapshot = f"{source.name}@glance-{image_meta['id']}"
        with tolerating(Kind.NOT_FOUND):
            with locked(source.name):
                self._cluster.snapshot(snapshot)
            self._create(volume, snapshot)
            return None, True
        return None, False

    def _create(self, volume: Volume, source: str | None) -> None:
        limits = qos.limits_of(volume.volume_type_id, volume.size)
        if source:
            self._cluster.clone(source, volume.name, self._pool, volume.size * GIB)
        else:
            self._cluster.create(volume.name, self._pool, volume.size * GIB)

        if limits:
            self._limit(volume.name, limits)

    def _limit(self, name: str, limits: qos.Limits) -> None:
        with locked(name):
            qos.apply(self._cluster, self._cluster.image(name), limits)

    @_translated()
    def extend_volume(self, volume: Volume, new_size: int) -> None:
        limits = qos.limits_of(volume.volume_type_id, new_size)
        self._cluster.grow(volume.name, new_size * GIB)
        self._limit(volume.name, limits)
        self._hosts.resize_guests(volume.name)

    @_translated()
    def retype(self, context: RequestContext, volume: Volume, new_type: Fields, diff: Fields, host: Fields) -> bool:
        """Types differ only in their limits. Cinder asks only within one back end, and not to change encryption."""
        self._limit(volume.name, qos.limits_of(new_type["id"], volume.size))
        return True

    def _foreign_snapshots(self, image: str) -> list[str]:
        """Those that neither this driver, a schedule nor a backup has taken for its own use."""
        with tolerating(Kind.NOT_FOUND):
            listed = [each for each in self._cluster.call("snap", "ls", image) if each["image"] == image]
            taken = [each for each in listed if not any(each.get(mark) for mark in AUTOMATIC_MARKS)]
            return [each["name"] for each in taken if not each["name"].startswith(OWN_SNAPSHOTS)]
        return []

    def delete_volume(self, volume: Volume) -> None:
        with _translated(exception.VolumeIsBusy(volume_name=volume.name)):
            # Cinder has deleted the snapshots that it manages, so any that a person has taken would be lost unseen.
            if foreign := self._foreign_snapshots(volume.name):
                LOG.error("Volume %s has snapshots that Cinder does not manage: %s", volume.name, ", ".join(foreign))
                raise exception.VolumeIsBusy(volume_name=volume.name)

            # A device that an older driver mapped holds its image. Others go by themselves once it is removed.
            self._hosts.unmap_stale(volume.name, set())
            self._cluster.remove(volume.name)

    @_translated()
    def get_manageable_volumes(
        self,
        cinder_volumes: Sequence[Volume],
        marker: object,
        limit: int,
        offset: int,
        sort_keys: Sequence[str],
        sort_dirs: Sequence[str],
    ) -> Any:
        entries = self._existing.volumes(cinder_volumes)
        return volume_utils.paginate_entries_list(entries, marker, limit, offset, sort_keys, sort_dirs)

    @_translated()
    def manage_existing_get_size(self, volume: Volume, existing_ref: Fields) -> int:
        return whole_gib(self._existing.image(existing_ref))

    @_translated()
    def manage_existing(self, volume: Volume, existing_ref: Fields) -> None:
        """Gives the image the volume's name and limits, and rounds its size up."""
        image = self._existing.image(existing_ref)
        limits = qos.limits_of(volume.volume_type_id, whole_gib(image))

        # The rename comes first: it is refused if the image is in use, and only one of two requests can win it.
        self._cluster.rename(image["name"], volume.name)
        try:
            self._cluster.grow(volume.name, whole_gib(image) * GIB)
            self._limit(volume.name, limits)
        except DrystoneError:
            self._cluster.rename(volume.name, image["name"])
            raise

    def unmanage(self, volume: Volume) -> None:
        """Leaves the image under its name, without the devices, labels and limits that Cinder gave it."""
        with _translated(), tolerating(Kind.NOT_FOUND):
            # The labels of a stale host stay, so that its device is still unmapped.
            self._hosts.disconnect_all(volume.name)
            self._limit(volume.name, {})

    @_translated()
    def get_manageable_snapshots(
        self,
        cinder_snapshots: Sequence[Snapshot],
        marker: object,
        limit: int,
        offset: int,
        sort_keys: Sequence[str],
        sort_dirs: Sequence[str],
    ) -> Any:
        entries = self._existing.snapshots(cinder_snapshots)
        return volume_utils.paginate_entries_list(entries, marker, limit, offset, sort_keys, sort_dirs)

    @_translated()
    def manage_existing_snapshot_get_size(self, snapshot: Snapshot, existing_ref: Fields) -> int:
        return whole_gib(self._existing.snapshot(snapshot.volume_name, existing_ref))

    @_translated()
    def manage_existing_snapshot(self, snapshot: Snapshot, existing_ref: Fields) -> None:
        image = snapshot.volume_name
        found = self._existing.snapshot(image, existing_ref)
        with unless_done(lambda: snapshot.name in self._cluster.snapshots(image)):
            self._cluster.call("snap", "rename", "--", f"{image}@{found['name']}", snapshot.name, passing=[Kind.IN_USE])

    def unmanage_snapshot(self, snapshot: Snapshot) -> None:
        """The snapshot stays under its name."""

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
                self._cluster.call("image", "export", "--overwrite", snapshot, path, limit_s=None)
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
    def initialize_connection(
        self, volume: Volume, connector: MutableMapping[str, Any], initiator_data: object = None
    ) -> Fields:
        self.validate_connector(connector)
        self._hosts.check_allowed(connector)

        # Cinder tells no driver when QoS specs change. As at the front end, they apply from the next attachment.
        self._limit(volume.name, qos.limits_of(volume.volume_type_id, volume.size))
        if _is_filled(volume, connector):
            self._cluster.label(volume.name, {DETECT_ZEROES: "on"})

        path = self._hosts.connect(volume, connector)
        return {"driver_volume_type": "local", "data": {"device_path": path, "discard": True}}

    @_translated()
    def terminate_connection(self, volume: Volume, connector: Fields | None, **kwargs: object) -> None:
        with tolerating(Kind.NOT_FOUND):
            if connector:
                self.validate_connector(connector)
                self._hosts.disconnect(volume, connector)
            else:
                self._hosts.disconnect_all(volume.name)

            if _is_filled(volume, connector):
                self._cluster.label(volume.name, {DETECT_ZEROES: None})
