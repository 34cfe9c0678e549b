"""Exports an image by iSCSI or NVMe/TCP, as /etc/drystone/gateway/EXPORT.conf describes it."""

from __future__ import annotations

import argparse
import fcntl
import os
import signal
import sys

import gateway_config
from drystone_driver import Cluster, DrystoneError, Kind
from gateway_claim import Claim
from gateway_config import ConfigError
from gateway_service import Gateway
from gateway_target import RUN_DIR


def check(export: str) -> None:
    """check the configuration file, and change nothing"""
    Claim.of(gateway_config.load(export)).check_is_unique()


def run(export: str) -> None:
    """serve the export, or wait as its standby, until stopped"""
    RUN_DIR.mkdir(mode=0o700, exist_ok=True)
    with (RUN_DIR / f"{export}.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise DrystoneError(Kind.IN_USE, f"export {export} is already running on this host") from None

        clean(export)
        gateway = Gateway(gateway_config.load(export), Cluster().without_waiting())
        signal.signal(signal.SIGTERM, lambda *_: setattr(gateway, "is_stopping", True))
        signal.signal(signal.SIGINT, lambda *_: setattr(gateway, "is_stopping", True))
        signal.signal(signal.SIGHUP, lambda *_: setattr(gateway, "wants_reload", True))
        try:
            gateway.run()
        finally:
            clean(export)


def clean(export: str) -> None:
    """take down what a killed `run` has left"""
    if claim := Claim.find(export):
        claim.release(Cluster().without_waiting())


def main() -> None:
    parser = argparse.ArgumentParser(prog="drystone-gateway", description=__doc__)
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    for action in (check, run, clean):
        command = commands.add_parser(action.__name__, help=action.__doc__)
        command.add_argument("export", metavar="EXPORT")
        command.set_defaults(action=action)
    args = parser.parse_args()

    try:
        args.action(gateway_config.check_name(args.export))
    except (ConfigError, DrystoneError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(os.EX_CONFIG if isinstance(error, ConfigError) else 1)
