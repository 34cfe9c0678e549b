#!/usr/bin/env python3
"""Every action of both drivers is a link to this program. Called by its own name, it lists the links."""

from __future__ import annotations

import inspect
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree as ET

import one_backup
import one_datastore
import one_transfer
from drystone_driver import DrystoneError

ACTIONS: dict[str, Callable[..., str | None]] = {
    **{f"datastore/drystone/{action.__name__}": action for action in one_datastore.ACTIONS},
    **{f"tm/drystone/{action.__name__}": action for action in (*one_transfer.ACTIONS, *one_backup.ACTIONS)},
    "tm/drystone/monitor": one_datastore.monitor,
    "tm/drystone/postbackup_live": one_backup.postbackup,
    "tm/drystone/ln": one_transfer.clone,
}


def main() -> None:
    called = Path(sys.argv[0])
    if called.suffix == ".py":
        print("\n".join(ACTIONS))
        return
    action = ACTIONS[f"{called.parent.resolve().parent.name}/drystone/{called.name}"]
    # A cancelled action thaws its guest and removes its temporary files.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(f"{called.name}: cancelled"))
    try:
        inspect.signature(action).bind(*sys.argv[1:])
    except TypeError as error:
        sys.exit(f"{called.name}: {error}")
    try:
        answer = action(*sys.argv[1:])
    except (DrystoneError, OSError, ValueError, ET.ParseError) as error:
        sys.exit(f"{called.name}: {error}")
    if answer:
        print(answer)


if __name__ == "__main__":
    main()
