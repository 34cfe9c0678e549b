"""Cinder's own volume manager with the driver, on SQLite and a message bus in memory."""

from __future__ import annotations

import uuid
from pathlib import Path
from typing import Any

from rig import INSTALL, Host, sh

CONFIG = """[DEFAULT]
transport_url = fake:/
state_path = {home}
allowed_direct_url_schemes = cinder
cinder_internal_tenant_project_id = cache
cinder_internal_tenant_user_id = cache
[database]
connection = sqlite:///{home}/cinder.db
[oslo_concurrency]
lock_path = {home}
[drystone]
volume_driver = drystone_cinder.DrystoneDriver
drystone_pool = ssd
drystone_allowed_hosts = *
image_volume_cache_enabled = true
"""
BACKEND = "a@drystone"


class Cloud:
    def __init__(self, home: Path) -> None:
        # Cinder takes long to import, and most of it only after its objects are registered.
        from cinder import objects

        objects.register_all()
        from cinder import context, coordination, exception, privsep, rpc
        from cinder.common.config import CONF
        from cinder.db import migration
        from cinder.volume import manager, qos_specs, volume_types
        from os_brick import privileged
        from os_brick.initiator.connector import InitiatorConnector

        sh(INSTALL, "hypervisor", "drystone-cinder")
        home.mkdir()
        (config := home / "cinder.conf").write_text(CONFIG.format(home=home))
        CONF([], project="cinder", default_config_files=[str(config)])
        # The tests are root already.
        privileged.default.set_client_mode(False)
        privsep.sys_admin_pctxt.set_client_mode(False)
        sh("install", "/dev/stdin", "/usr/bin/cinder-rootwrap", stdin='#!/bin/sh\nshift\nexec "$@"\n')
        rpc.init(CONF)
        migration.db_sync()
        coordination.COORDINATOR.start()
        self.objects, self.errors, self.context = objects, exception, context.get_admin_context()
        self.brick = InitiatorConnector
        self.qos_specs = qos_specs
        self._common = {"project_id": "p", "user_id": "u", "status": "creating"}
        self._common["volume_type_id"] = volume_types.get_default_volume_type()["id"]
        service = objects.Service(self.context, host=BACKEND, binary="cinder-volume", topic="cinder-volume")
        service.rpc_current_version = manager.VolumeManager.RPC_API_VERSION
        service.object_current_version = objects.base.OBJ_VERSIONS.get_current()
        service.create()
        self.manager = manager.VolumeManager(service_name="drystone", host=BACKEND)
        self.manager.init_host(service_id=service.id)
        self.driver = self.manager.driver
        assert self.driver.initialized

    def record(self, size: int = 1, **fields: object) -> Any:
        place = {"host": f"{BACKEND}#drystone", "availability_zone": "nova", "attach_status": "detached"}
        volume = self.objects.Volume(self.context, size=size, **{**place, **self._common, **fields})
        volume.create()
        return volume

    def volume(self, size: int = 1, **fields: object) -> Any:
        self.manager.create_volume(self.context, volume := self.record(size, **fields), allow_reschedule=False)
        assert volume.status == "available"
        return volume

    def snapshot(self, volume: Any) -> Any:
        snapshot = self.objects.Snapshot(self.context, volume_id=volume.id, volume_size=volume.size, **self._common)
        snapshot.create()
        self.manager.create_snapshot(self.context, snapshot)
        return snapshot

    def volume_type(self, **specs: str) -> str:
        """The ID of a new type with these QoS specs."""
        name = str(uuid.uuid4())
        fields = {"name": name, "extra_specs": {"tier": name}, "is_public": True, "projects": [], "description": ""}
        volume_type = self.objects.VolumeType(self.context, **fields)
        volume_type.create()
        if specs:
            qos = self.qos_specs.create(self.context, name, specs)
            self.qos_specs.associate_qos_with_type(self.context, qos.id, volume_type.id)
        return str(volume_type.id)

    def reserve(self, volume: Any, instance: str | None = None) -> str:
        """Each volume has an instance of its own, unless another is named."""
        fields = {"instance_uuid": instance or volume.id, "attach_status": "reserved", "attach_mode": "rw"}
        attachment = self.objects.VolumeAttachment(self.context, volume_id=volume.id, **fields)
        attachment.create()
        return str(attachment.id)

    def attach(self, volume: Any, host: Host, instance: str | None = None) -> tuple[str, str]:
        """Returns the attachment, and the device that os-brick gives Nova."""
        attachment = self.reserve(volume, instance)
        try:
            info = self.manager.attachment_update(self.context, volume, {"host": host.name}, attachment)
        except Exception:
            self.detach(volume, attachment)
            raise
        return attachment, self.brick.factory(info["driver_volume_type"], "sudo").connect_volume(info)["path"]

    def detach(self, volume: Any, attachment: str) -> None:
        self.manager.attachment_delete(self.context, attachment, self.objects.Volume.get_by_id(self.context, volume.id))
        self.manager.db.volume_detached(self.context, volume.id, attachment)
        volume.refresh()
