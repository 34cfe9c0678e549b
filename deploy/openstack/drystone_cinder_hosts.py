"""Maps Cinder's volumes on the hosts that use them, and unmaps them again.

All volume services of an active-active cluster share two things: an image's labels, which name every host that may
have a device, and Cinder's distributed lock, under which those labels are read and changed.
"""

from __future__ import annotations

import ipaddress
import re
import secrets
import shlex
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from typing import Any

from cinder import context, coordination, exception
from cinder.objects.volume import Volume
from cinder.objects.volume_attachment import VolumeAttachment, VolumeAttachmentList
from oslo_log import log

from drystone_driver import Cluster, DrystoneError, Image, Kind, Remote, tolerating

LOG = log.getLogger(__name__)

#: The owner of every device that the driver maps.
OWNER = "--owner=cinder"

#: What the names of the driver's backup groups begin with. The instance's UUID follows.
PLATFORM = "cinder"

#: An image has this label, followed by the host's name, for each host that may have it mapped.
HOST = "cinder.host."
ATTACHED = "attached"
#: The device is to be unmapped, but the host was away or had it open.
STALE = "stale"
#: The label of the address that is used instead of a host's name. Cinder does not give it again for a stale host.
ADDRESS = "cinder.address."
#: The label of the tokens of the attachments that share a host's device.
TOKENS = "cinder.attachments."
#: The label of the instance that has left a stale device behind. It lasts until that is gone, or the next attachment.
DISPLACED = "cinder.displaced"

#: Cinder does not tell a driver which attachment a call is about, and stores a connector only after the call. So the
#: driver adds this field to the connector, and gets it back when that attachment ends.
TOKEN_FIELD = "drystone_attachment"
TOKEN_BYTES = 4
TOKEN_FORM = re.compile(r"[0-9a-f]{8}")

Connector = Mapping[str, Any]


@contextmanager
def locked(name: str) -> Iterator[None]:
    """Keeps other calls of all volume services away from an image."""
    with coordination.COORDINATOR.get_lock(f"drystone-{name}"):
        yield


def _hosts(image: Image) -> dict[str, str]:
    return {key.removeprefix(HOST): state for key, state in image["labels"].items() if key.startswith(HOST)}


def _tokens(image: Image, host: str) -> set[str]:
    return set(image["labels"].get(TOKENS + host, "").split())


def _token(connector: Connector) -> str | None:
    """Attachments that an older driver made have no token, and neither have the connections of cinder-backup."""
    token = str(connector.get(TOKEN_FIELD))
    return token if TOKEN_FORM.fullmatch(token) else None


def _attachments(volume: Volume) -> list[VolumeAttachment]:
    """Asks the database, since the volume's own list is as old as the request."""
    return list(VolumeAttachmentList.get_all_by_volume_id(context.get_admin_context(), volume.id))


def _host_of(attachment: VolumeAttachment) -> str | None:
    """An attachment has no host while it is only reserved, or is being connected."""
    return attachment.connector.get("host") if attachment.connector else None


def _is_moving(volume: Volume, image: Image, host: str) -> bool:
    """Whether the instance that arrives on `host` is the one that has the volume elsewhere.

    That is a live migration, or an evacuation, in which Nova ends the old attachment first.
    """
    attachments = _attachments(volume)
    arriving = {each.instance_uuid for each in attachments if _host_of(each) in (None, host)}
    elsewhere = {each.instance_uuid for each in attachments if _host_of(each) not in (None, host)}
    present = elsewhere or {image["labels"].get(DISPLACED)}
    return len(arriving) == 1 and None not in arriving and arriving == present


def _instance_on(volume: Volume, host: str) -> str | None:
    """The instance that has the volume on `host`, or arrives there. Of several, always the same."""
    attachments = (each for each in _attachments(volume) if _host_of(each) in (None, host))
    return min((each.instance_uuid for each in attachments if each.instance_uuid), default=None)


class AllowList:
    """Patterns of host names, and networks. It must not be empty: the owner of a volume can name any host."""

    def __init__(self, entries: Sequence[str]) -> None:
        if not entries:
            raise exception.InvalidConfigurationValue(option="drystone_allowed_hosts", value="")

        self._patterns: list[str] = []
        self._networks: list[ipaddress.IPv4Network | ipaddress.IPv6Network] = []
        for entry in entries:
            try:
                self._networks.append(ipaddress.ip_network(entry))
            except ValueError as error:
                if "/" in entry:
                    raise exception.InvalidConfigurationValue(option="drystone_allowed_hosts", value=entry) from error
                self._patterns.append(entry.lower())

    def allows(self, target: str) -> bool:
        with suppress(ValueError):
            if any(ipaddress.ip_address(target) in network for network in self._networks):
                return True
        return any(fnmatchcase(target.lower(), pattern) for pattern in self._patterns)


class Hosts:
    """The hosts of one back end."""

    def __init__(self, cluster: Cluster, configuration: Any) -> None:
        self._cluster = cluster
        self._configuration = configuration
        #: The images with stale hosts that this service knows of. Each is in the set until it has none.
        self._to_sweep: set[str] = set()
        self._has_listed = False

    def check_allowed(self, connector: Connector) -> None:
        self._remote(self._address(connector) or connector["host"])

    def connect(self, volume: Volume, connector: MutableMapping[str, Any]) -> str:
        """Maps a volume on the connector's host, and returns the device's path."""
        name = volume.name
        host = connector["host"]
        address = self._address(connector)
        remote = self._remote(address or host)
        token = _token(connector) or secrets.token_hex(TOKEN_BYTES)

        with locked(name):
            image = self._cluster.image(name)
            flags = [OWNER, "--persist"]
            if volume.multiattach:
                flags.append("--shared")
            elif _is_moving(volume, image, host):
                flags.append("--admit")

            if _hosts(image).get(host) == STALE:
                # The volume may have gained or lost multi-attach since that device was mapped.
                remote.device("detach", OWNER, name)
            if _hosts(image).get(host) != ATTACHED:
                # If this call is cut off, the device is found and unmapped later.
                self._to_sweep.add(name)
                self._cluster.label(name, {HOST + host: STALE, ADDRESS + host: address})
            path = remote.device("attach", *flags, name)

            tokens = " ".join(sorted(_tokens(image, host) | {token}))
            labels = {HOST + host: ATTACHED, ADDRESS + host: address, TOKENS + host: tokens, DISPLACED: None}
            self._cluster.label(name, labels)
            if instance := _instance_on(volume, host):
                self._cluster.set_backup_group(image, PLATFORM, instance)
            if not any(state == STALE for other, state in _hosts(image).items() if other != host):
                self._to_sweep.discard(name)

        connector[TOKEN_FIELD] = token
        return path

    def disconnect(self, volume: Volume, connector: Connector) -> None:
        """Ends one attachment, and unmaps the device if no other on that host needs it."""
        name = volume.name
        host = connector["host"]
        token = _token(connector)

        with locked(name):
            image = self._cluster.image(name)
            if host not in _hosts(image):
                return

            attachments = _attachments(volume)
            on_host = [each for each in attachments if _host_of(each) == host]
            ending = next((each for each in on_host if _token(each.connector) == token), None)
            others = [each for each in attachments if each is not ending]
            other_tokens = {_token(each.connector) for each in others if _host_of(each) == host}

            # A token that the database does not know is of an attachment that is being connected, or of one that
            # never was. Without a token of its own, the connection that ends must have left such a one.
            tokens = _tokens(image, host) - {token}
            if not token or all(_host_of(each) for each in others):
                tokens &= other_tokens

            if tokens or None in other_tokens:
                self._cluster.label(name, {TOKENS + host: " ".join(sorted(tokens)) or None})
            elif not self._unmap(image, host) and ending and ending.instance_uuid:
                self._cluster.label(name, {DISPLACED: ending.instance_uuid})

    def disconnect_all(self, name: str) -> None:
        with locked(name):
            image = self._cluster.image(name)
            for host in _hosts(image):
                self._unmap(image, host)

    def resize_guests(self, name: str) -> None:
        """Tells running instances the image's size. Nova cannot do that for a `local` device."""
        image = self._cluster.image(name)
        for host, state in _hosts(image).items():
            try:
                if state == ATTACHED:
                    self._remote_of(image, host).device("resize-guests", name)
            except DrystoneError as error:
                LOG.warning(
                    "%s has grown, but instances on %s see that only after a hard reboot: %s", name, host, error
                )

    def sweep(self, pool: str) -> None:
        """Unmaps stale devices whose hosts are back. Only the first call lists the pool."""
        if not self._has_listed:
            images = self._cluster.without_waiting().images(pool)
            self._to_sweep.update(image["name"] for image in images if STALE in _hosts(image).values())
            self._has_listed = True

        away: set[str] = set()
        for name in sorted(self._to_sweep):
            self.unmap_stale(name, away)

    def unmap_stale(self, name: str, away: set[str]) -> None:
        """Skips the hosts in `away`, and adds those that it cannot reach, since each costs a timeout."""
        with locked(name):
            with tolerating(Kind.NOT_FOUND):
                image = self._cluster.image(name)
                stale = [host for host, state in _hosts(image).items() if state == STALE]
                left = [host for host in stale if host in away or not self._try_to_unmap(image, host, away)]
                if left:
                    return
                if DISPLACED in image["labels"]:
                    self._cluster.label(name, {DISPLACED: None})

            self._to_sweep.discard(name)

    def _try_to_unmap(self, image: Image, host: str, away: set[str]) -> bool:
        try:
            return self._unmap(image, host, away)
        except DrystoneError as error:
            LOG.warning("Cannot unmap %s on %s: %s", image["name"], host, error)
            return False

    def _unmap(self, image: Image, host: str, away: set[str] | None = None) -> bool:
        """Returns whether the device is gone. Otherwise the host is stale."""
        name = image["name"]
        try:
            if self._remote_of(image, host).device("detach", OWNER, name):
                LOG.warning("%s is still open on %s; it is unmapped there when it is closed.", name, host)
            else:
                self._cluster.label(name, dict.fromkeys(prefix + host for prefix in (HOST, ADDRESS, TOKENS)))
                if not _hosts(unmapped := self._cluster.image(name)):
                    self._cluster.set_backup_group(unmapped, PLATFORM, None)
                return True
        except DrystoneError as error:
            if error.kind is not Kind.HOST_AWAY:
                raise
            LOG.warning("%s is unmapped on %s when that host can be reached: %s", name, host, error)
            if away is not None:
                away.add(host)

        self._to_sweep.add(name)
        self._cluster.label(name, {HOST + host: STALE, TOKENS + host: None})
        return False

    def _address(self, connector: Connector) -> str | None:
        return connector.get("ip") if self._configuration.drystone_ssh_by_ip else None

    def _remote_of(self, image: Image, host: str) -> Remote:
        """A host that is no longer allowed counts as away, so that its volumes can still be detached."""
        return self._remote(image["labels"].get(ADDRESS + host) or host, refusal=Kind.HOST_AWAY)

    def _remote(self, target: str, refusal: Kind = Kind.INVALID) -> Remote:
        if not AllowList(self._configuration.drystone_allowed_hosts).allows(str(target)):
            raise DrystoneError(refusal, f"host {target!r} is not in drystone_allowed_hosts")
        return Remote(target, shlex.split(self._configuration.drystone_ssh_options))
