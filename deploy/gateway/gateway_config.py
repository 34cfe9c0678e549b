"""An export's configuration file. No message repeats a secret, because messages go to the journal."""

from __future__ import annotations

import base64
import configparser
import ipaddress
import os
import re
import stat
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Union

from drystone_driver import PLAIN_NAME

IpAddress = Union[ipaddress.IPv4Address, ipaddress.IPv6Address]

CONFIG_DIR = Path("/etc/drystone/gateway")
#: The export's name becomes part of the name of a unit and of a LIO backstore.
EXPORT_NAME = re.compile(r"\w[\w.-]{0,47}", re.ASCII)
FILE_BYTES_MAX = 1 << 20
#: Both protocols have this limit for the names of targets and initiators.
NAME_BYTES_MAX = 223
PORT_MAX = 65535
ISCSI_NAME = re.compile(r"iqn\.\d{4}-\d\d\.[a-z0-9._:-]+|eui\.[0-9a-f]{16}|naa\.[0-9a-f]{16}([0-9a-f]{16})?")
NVME_NAME = re.compile(r"nqn\.\d{4}-\d\d\.[\w.:@+=,-]+", re.ASCII)
DISCOVERY_NQN = "nqn.2014-08.org.nvmexpress.discovery"
#: LIO takes a value that begins with NULL for none.
CHAP_USER = re.compile(r"(?!NULL)[!-~]{1,255}")
CHAP_SECRET = re.compile(r"(?!NULL)[!-~]{12,255}")
DHCHAP_SECRET = re.compile(r"DHHC-1:0[0-3]:([A-Za-z0-9+/=]+):")
DHCHAP_KEY_BYTES = (32, 48, 64)
CRC_BYTES = 4
EXPORT_KEYS = ("image", "protocol", "target", "floating_address", "listen", "authentication")


class ConfigError(Exception):
    """A fault that only the administrator can correct, so that starting again is of no use."""


class Protocol(Enum):
    ISCSI = "iscsi"
    NVME_TCP = "nvme-tcp"


DEFAULT_PORTS = {Protocol.ISCSI: 3260, Protocol.NVME_TCP: 4420}
CREDENTIAL_KEYS = {
    Protocol.ISCSI: ("user", "secret", "target_user", "target_secret"),
    Protocol.NVME_TCP: ("secret", "target_secret"),
}


@dataclass(frozen=True)
class Portal:
    address: IpAddress
    port: int

    def __str__(self) -> str:
        if isinstance(self.address, ipaddress.IPv6Address):
            return f"[{self.address}]:{self.port}"
        return f"{self.address}:{self.port}"


@dataclass(frozen=True)
class Credentials:
    """With what an initiator proves who it is, and with what the target does. Those that are not used are empty."""

    user: str = ""
    secret: str = field(default="", repr=False)
    target_user: str = ""
    target_secret: str = field(default="", repr=False)


@dataclass(frozen=True)
class Config:
    name: str
    image: str
    protocol: Protocol
    target: str
    portals: tuple[Portal, ...]
    #: The address of the only portal, if it moves with the export.
    floating_address: IpAddress | None
    authenticates: bool
    initiators: Mapping[str, Credentials]


def check_name(name: str) -> str:
    if not EXPORT_NAME.fullmatch(name):
        raise ConfigError(f"{name!r} is not an export's name, which has up to 48 letters, digits and _.-")
    return name


def load(name: str) -> Config:
    path = CONFIG_DIR / f"{check_name(name)}.conf"
    try:
        config = _parse(name, _read_sections(path))
        if config.authenticates and path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
            raise ConfigError(f"it has secrets and is open to other users; run: chmod 600 {path}")
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    return config


def load_all() -> Iterator[Config]:
    """The valid configurations of this host."""
    for path in CONFIG_DIR.glob("*.conf"):
        with suppress(ConfigError):
            yield load(path.stem)


def _read_sections(path: Path) -> dict[str, dict[str, str]]:
    if os.path.getsize(path) > FILE_BYTES_MAX:
        raise ConfigError(f"it is larger than {FILE_BYTES_MAX} bytes")

    # No header can be a line break, so no section passes its values to the others.
    parser = configparser.ConfigParser(delimiters=("=",), interpolation=None, default_section="\n")
    try:
        lines = path.read_text(encoding="utf-8-sig").splitlines()
        parser.read_file(line.strip() for line in lines)
    except UnicodeDecodeError:
        raise ConfigError("it is not UTF-8 text") from None
    except configparser.MissingSectionHeaderError as error:
        raise ConfigError(f"line {error.lineno} comes before [export]") from None
    except configparser.ParsingError as error:
        raise ConfigError(f"line {error.errors[0][0]} is neither [SECTION] nor KEY = VALUE") from None
    except (configparser.DuplicateSectionError, configparser.DuplicateOptionError) as error:
        raise ConfigError(f"line {error.lineno} repeats a section or a key") from None
    return {section: dict(parser[section]) for section in parser.sections()}


def _parse(name: str, sections: dict[str, dict[str, str]]) -> Config:
    export = sections.pop("export", None)
    if export is None:
        raise ConfigError("it has no section [export]")
    _check_keys("export", export, EXPORT_KEYS, required=("image", "protocol", "target"))

    protocol = Protocol(_choose("protocol", export["protocol"], [each.value for each in Protocol]))
    authenticates = _choose("authentication", export.get("authentication", "chap"), ["chap", "none"]) == "chap"
    portals = _parse_portals(export, DEFAULT_PORTS[protocol])
    return Config(
        name=name,
        image=_parse_image(export["image"]),
        protocol=protocol,
        target=_parse_qualified_name(protocol, "target", export["target"]),
        portals=portals,
        floating_address=portals[0].address if "floating_address" in export else None,
        authenticates=authenticates,
        initiators=_parse_initiators(protocol, sections, authenticates=authenticates),
    )


def _check_keys(section: str, values: Mapping[str, str], known: Sequence[str], required: Sequence[str]) -> None:
    for key in values:
        if key not in known:
            # A secret that has lost its key ends in "=" often enough.
            shown = f"the unknown key '{key}'" if re.fullmatch(r"[a-z_ -]+", key) else "an unknown key"
            raise ConfigError(f"[{section}] has {shown}; its keys are {', '.join(known)}")

    for key in required:
        if not values.get(key):
            raise ConfigError(f"[{section}] needs '{key}'")


def _choose(key: str, value: str, choices: Sequence[str]) -> str:
    if value not in choices:
        raise ConfigError(f"{key} is {value!r}, and must be {' or '.join(choices)}")
    return value


def _parse_image(image: str) -> str:
    if "@" in image:
        raise ConfigError(f"{image} is a snapshot; export a clone of it")
    if not PLAIN_NAME.fullmatch(image):
        raise ConfigError(f"image is {image!r}, and must be a name of letters, digits and _.+:- without its pool")
    return image


def _parse_qualified_name(protocol: Protocol, role: str, name: str) -> str:
    if len(name.encode()) > NAME_BYTES_MAX:
        raise ConfigError(f"the name of the {role} is longer than {NAME_BYTES_MAX} bytes")

    if protocol is Protocol.ISCSI:
        # LIO compares the names in a login in lower case.
        if not ISCSI_NAME.fullmatch(name.lower()):
            raise ConfigError(f"{role} {name!r} is not an iSCSI name such as iqn.2027-01.com.example:name")
        return name.lower()

    if not NVME_NAME.fullmatch(name) or name == DISCOVERY_NQN:
        raise ConfigError(f"{role} {name!r} is not an NVMe name such as nqn.2027-01.com.example:name")
    return name


def _parse_portals(export: Mapping[str, str], default_port: int) -> tuple[Portal, ...]:
    floating = export.get("floating_address")
    listen = export.get("listen")
    if floating and listen is None:
        portal = _parse_portal("floating_address", floating, default_port)
        if portal.address.is_unspecified or portal.address.is_loopback:
            raise ConfigError(f"floating_address {portal.address} cannot move between hosts")
        return (portal,)

    if listen and floating is None:
        portals = [_parse_portal("listen", each.strip(), default_port) for each in listen.split(",")]
        return tuple(dict.fromkeys(portals))
    raise ConfigError("[export] needs either 'floating_address' or 'listen'")


def _parse_portal(key: str, text: str, default_port: int) -> Portal:
    parts = re.fullmatch(r"\[(.+)\](?::([0-9]+))?", text) or re.fullmatch(r"([0-9.]+):([0-9]+)", text)
    try:
        address = ipaddress.ip_address(parts[1] if parts else text)
        port = int(parts[2]) if parts and parts[2] else default_port
    except ValueError:
        raise ConfigError(f"{key} has {text!r}, which is not IP, IP:PORT or [IPV6]:PORT") from None

    if not 0 < port <= PORT_MAX:
        raise ConfigError(f"{key} has the port {port}, which is not between 1 and {PORT_MAX}")
    if address.is_multicast or (address.version == 6 and address.is_link_local):
        raise ConfigError(f"{key} has {address}, which is a multicast or link-local address")
    return Portal(address, port)


def _parse_initiators(
    protocol: Protocol, sections: Mapping[str, Mapping[str, str]], *, authenticates: bool
) -> dict[str, Credentials]:
    initiators = {}
    for section, values in sections.items():
        kind, _, text = section.partition(" ")
        if kind != "initiator":
            raise ConfigError(f"[{section}] is neither [export] nor [initiator NAME]")

        name = _parse_qualified_name(protocol, "initiator", text.strip())
        if name in initiators:
            raise ConfigError(f"initiator {name} has two sections")
        if values and not authenticates:
            raise ConfigError(f"[{section}] has credentials, which 'authentication = none' would ignore")
        initiators[name] = _parse_credentials(protocol, section, values) if authenticates else Credentials()

    if not initiators:
        raise ConfigError("it allows no initiator; add a section [initiator NAME]")
    return initiators


def _parse_credentials(protocol: Protocol, section: str, values: Mapping[str, str]) -> Credentials:
    required = ["secret"]
    if protocol is Protocol.ISCSI:
        is_mutual = "target_user" in values or "target_secret" in values
        required += ["user", "target_user", "target_secret"] if is_mutual else ["user"]
    _check_keys(section, values, CREDENTIAL_KEYS[protocol], required)

    for key, value in values.items():
        if key.endswith("user"):
            is_valid = bool(CHAP_USER.fullmatch(value))
            form = "up to 255 ASCII characters without spaces that do not begin with NULL"
        elif protocol is Protocol.ISCSI:
            is_valid = bool(CHAP_SECRET.fullmatch(value))
            form = "12 to 255 ASCII characters without spaces that do not begin with NULL"
        else:
            is_valid = _is_dhchap_secret(value)
            form = "what `nvme gen-dhchap-key` prints"
        if not is_valid:
            raise ConfigError(f"'{key}' in [{section}] must be {form}")

    credentials = Credentials(**values)
    if credentials.secret == credentials.target_secret:
        raise ConfigError(f"'secret' and 'target_secret' in [{section}] must differ")
    return credentials


def _is_dhchap_secret(text: str) -> bool:
    """The kernel checks a secret only when an initiator connects."""
    parts = DHCHAP_SECRET.fullmatch(text)
    try:
        data = base64.b64decode(parts[1], validate=True) if parts else b""
    except ValueError:
        return False

    key = data[:-CRC_BYTES]
    return len(key) in DHCHAP_KEY_BYTES and zlib.crc32(key).to_bytes(CRC_BYTES, "little") == data[-CRC_BYTES:]
