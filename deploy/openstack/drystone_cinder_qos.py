"""The back-end QoS specs of a volume type as the limits of an image."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping

from cinder.volume import volume_types
from oslo_log import log

from drystone_driver import Cluster, DrystoneError, Image, Kind

LOG = log.getLogger(__name__)

#: The limits of an image by Cinder's names for them.
RATES = {"total_iops_sec": "iops", "total_bytes_sec": "bytes_per_second"}
BURST = "burst_seconds"
BURST_MAX_S = 3600
KNOWN = {BURST, *(rate + suffix for rate in RATES for suffix in ("", "_per_gb", "_per_gb_min"))}
WHOLE_NUMBER = re.compile(r"[0-9]{1,18}")
#: While a type limits an image, this label has the limits that it had before, such as those of its pool.
OWN_LIMITS = "cinder.own-limits"

Limits = Mapping[str, int]


def limits_of(type_id: str | None, size_gib: int) -> Limits:
    """The limits that a type sets for a volume of this size."""
    qos = volume_types.get_volume_type_qos_specs(type_id)["qos_specs"] if type_id else None
    if not qos or qos["consumer"] == "front-end":
        return {}

    specs = {}
    for key, value in qos["specs"].items():
        if key not in KNOWN:
            if qos["consumer"] == "back-end":
                LOG.warning("Drystone ignores %s in the QoS specs %s.", key, qos["name"])
        elif not WHOLE_NUMBER.fullmatch(str(value)):
            raise DrystoneError(Kind.INVALID, f"{key} in the QoS specs {qos['name']} is not a whole number: {value!r}")
        else:
            specs[key] = int(value)

    limits = {}
    for rate, limit in RATES.items():
        if per_gib := specs.get(f"{rate}_per_gb"):
            scaled = max(per_gib * size_gib, specs.get(f"{rate}_per_gb_min", 0))
            limits[limit] = min(scaled, specs.get(rate) or scaled)
        elif specs.get(rate):
            limits[limit] = specs[rate]

    if specs.get(BURST, 0) > BURST_MAX_S:
        raise DrystoneError(Kind.INVALID, f"{BURST} in the QoS specs {qos['name']} is more than {BURST_MAX_S}")
    if specs.get(BURST):
        limits["burst_s"] = specs[BURST]
    return limits


def apply(cluster: Cluster, image: Image, limits: Limits) -> None:
    """Puts a type's limits in the place of the last type's. Those that it does not name are the image's own."""
    name = image["name"]
    present = image.get("limits", {})
    saved = image["labels"].get(OWN_LIMITS)
    if not limits and saved is None:
        return

    if saved is None:
        saved = json.dumps(present)
        cluster.label(name, {OWN_LIMITS: saved})

    wanted = {**json.loads(saved), **limits}
    if _flags(wanted) != _flags(present):
        cluster.call("image", "set", *_flags(wanted), "--", name)

    if not limits:
        cluster.label(name, {OWN_LIMITS: None})


def _flags(limits: Limits) -> list[str]:
    return [
        f"--iops={limits.get('iops') or 'none'}",
        f"--bandwidth={limits.get('bytes_per_second') or 'none'}",
        f"--burst={limits.get('burst_s') or 1}s",
    ]
