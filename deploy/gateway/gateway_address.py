"""A floating address: the host has it while it serves the export."""

from __future__ import annotations

import ipaddress
import json
import socket
import struct
from collections.abc import Iterator

from drystone_driver import DrystoneError, Kind, run
from gateway_config import IpAddress

BROADCAST_MAC = b"\xff" * 6
ETHERTYPE_ARP = 0x0806
#: Ethernet, IPv4, the lengths of their addresses, and a request.
ARP_HEADER = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1)
#: The type, the code, a checksum that the kernel fills in, and the flag "override".
ADVERTISEMENT_HEADER = struct.pack("!BBHI", 136, 0, 0, 0x2000_0000)
#: The option "target link-layer address", whose length counts units of 8 bytes.
LINK_ADDRESS_OPTION = bytes([2, 1])
#: Hosts ignore an advertisement with a lower hop limit.
ADVERTISEMENT_HOPS = 255
ALL_NODES = "ff02::1"


def _host_addresses() -> Iterator[tuple[str, ipaddress.IPv4Interface | ipaddress.IPv6Interface]]:
    for link in json.loads(run("ip", "-json", "address", "show")):
        for own in link["addr_info"]:
            yield link["ifname"], ipaddress.ip_interface(f"{own['local']}/{own['prefixlen']}")


def find_interface(address: IpAddress) -> str:
    """The interface to which the address is to be added."""
    candidates = [(interface, own) for interface, own in _host_addresses() if address in own.network]
    for interface, own in candidates:
        if own.ip == address:
            raise DrystoneError(Kind.EXISTS, f"floating_address {address} is already an address of {interface}")
    if not candidates:
        raise DrystoneError(Kind.FAILED, f"no interface of this host is in the subnet of floating_address {address}")

    interface, _ = max(candidates, key=lambda candidate: candidate[1].network.prefixlen)
    return interface


def add(address: IpAddress, interface: str) -> None:
    # Without a subnet, and for IPv6 deprecated, it is never the source of the host's own connections.
    options = ["nodad", "preferred_lft", "0"] if address.version == 6 else []
    run("ip", "address", "add", f"{address}/{address.max_prefixlen}", "dev", interface, *options)


def remove(address: IpAddress) -> None:
    for interface, own in _host_addresses():
        if own.ip == address and own.network.prefixlen == address.max_prefixlen:
            run("ip", "address", "delete", own, "dev", interface)


def announce(address: IpAddress, interface: str) -> None:
    """Tells the neighbours to send the address's packets here."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link:
        link.bind((interface, 0))
        *_, mac = link.getsockname()

        if address.version == 4:
            request = ARP_HEADER + mac + address.packed + bytes(len(mac)) + address.packed
            link.sendto(request, (interface, ETHERTYPE_ARP, 0, 0, BROADCAST_MAC))
            return

    advertisement = ADVERTISEMENT_HEADER + address.packed + LINK_ADDRESS_OPTION + mac
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as icmp:
        icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, ADVERTISEMENT_HOPS)
        icmp.sendto(advertisement, (ALL_NODES, 0, 0, socket.if_nametoindex(interface)))
