"""Gateways and Linux's initiators in the guest.

Each gateway is one of the rig's hosts with a systemd of its own, which runs the real unit. All share one kernel, so
only the active one can have the device and the target, and `cut_power` wipes what a power cut would.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from types import MappingProxyType

from rig import PATIENCE_S, ROOT, CommandError, Host, end, sh, spawn, until

DEPLOY = Path(__file__).parents[2]
PAGE = DEPLOY.parent / "docs/use/gateway.md"
UNIT = DEPLOY / "systemd/drystone-gateway@.service"
CONFIGFS = Path("/sys/kernel/config")
CGROUPS = Path("/sys/fs/cgroup")
#: The interface in the page's subnet, and the gateways' own address there.
INTERFACE = "gateways"
OWN_ADDRESS = "10.0.0.2"
#: Each run of fio has a fresh range of this size, which it does not reach the end of.
FIO_RANGE_BYTES = 1 << 30
FIO_IOPS = 50
#: fio reads back after so many writes, and makes more than that before and after each event.
FIO_BACKLOG = 16
WRITES_FIELD = 4


def page_blocks(heading: str) -> list[str]:
    """The shell blocks of one section of the page."""
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


def writes_of(device: Path) -> int:
    return int(Path("/sys/class/block", device.name, "stat").read_text().split()[WRITES_FIELD])


def fio(device: Path, direction: str, offset: int, length: int) -> list[str]:
    job = f"--name=verify --filename={device} --rw={direction} --offset={offset} --size={length} --bs=4k"
    engine = "--direct=1 --ioengine=libaio --iodepth=8 --thread --output-format=json"
    return f"fio {job} {engine} --verify=crc32c --verify_fatal=1 --verify_state_save=0".split()


def has_address(address: str) -> bool:
    return f" {address}/" in sh("ip", "address", "show", INTERFACE)


class Gateway:
    def __init__(self, host: Host) -> None:
        self.host = host
        self._cgroup = CGROUPS / f"gateway-{host.name}"
        self._log = host.path("/var/log/gateway.log")

        units = host.path("/etc/drystone/systemd/user")
        (units / f"{UNIT.name}.d").mkdir(parents=True)
        shutil.copy(UNIT, units)
        (units / f"{UNIT.name}.d/log.conf").write_text("[Service]\nStandardOutput=append:/var/log/gateway.log\n")
        for target in ("basic", "multi-user", "shutdown"):
            (units / f"{target}.target").write_text("[Unit]\nDefaultDependencies=no\n")
        host.path("/run/systemd/system").mkdir(parents=True, exist_ok=True)
        self._log.write_text("")
        self._start_systemd()

    def _start_systemd(self) -> None:
        """With /run as its runtime directory, a user's manager listens where `systemctl` looks for the system's."""
        self._cgroup.mkdir(exist_ok=True)
        join = 'mkdir -p "$0/init.scope"; echo $$ >"$0/init.scope/cgroup.procs"; exec "$@"'
        settings = ["XDG_RUNTIME_DIR=/run", "XDG_CONFIG_HOME=/etc/drystone", "SYSTEMD_LOG_TARGET=console"]
        settings += ["SYSTEMD_UNIT_PATH=/etc/drystone/systemd/user", "SYSTEMD_GENERATOR_PATH=/nonexistent"]
        systemd = ["/lib/systemd/systemd", "--user", "--unit=multi-user.target"]
        self._systemd = spawn(*self.host.enter, "sh", "-ec", join, self._cgroup, "env", *settings, *systemd)
        until(lambda: self.host.run("systemctl", "is-active", "multi-user.target"), pause_s=1)

    def _kill_systemd(self) -> None:
        (self._cgroup / "cgroup.kill").write_text("1")
        self._systemd.wait()

    def file(self, export: str) -> Path:
        return self.host.path(f"/etc/drystone/gateway/{export}.conf")

    def configure(self, export: str, text: str) -> None:
        self.file(export).parent.mkdir(exist_ok=True)
        self.file(export).touch(mode=0o600)
        self.file(export).write_text(text)

    def follow(self, block: str) -> None:
        self.host.run("bash", "-ec", f"export $(cat /etc/drystone/attach.env)\n{block}")

    def systemctl(self, verb: str, export: str, *flags: str) -> str:
        return self.host.run("systemctl", verb, *flags, f"drystone-gateway@{export}")

    def unit(self, export: str, name: str) -> str:
        return self.systemctl("show", export, "--value", f"--property={name}")

    def await_status(self, export: str, start: str) -> None:
        until(lambda: self.unit(export, "StatusText").startswith(start), pause_s=1)

    def log(self) -> str:
        return self._log.read_text()

    @contextmanager
    def logging(self, text: str) -> Iterator[None]:
        """After the block, waits until this text has been logged once more."""
        before = self.log().count(text)
        yield
        until(lambda: self.log().count(text) > before)

    def device(self, image: str) -> Path:
        return Path(self.host.run("realpath", self.host.device(image)["path"]))

    def cut_power(self, export: str, address: str) -> None:
        """Neither the initiators nor the cluster hear anything more of this host."""
        sh("ip", "address", "delete", f"{address}/32", "dev", INTERFACE)
        end(self.host.service)
        self._kill_systemd()
        self.host.drystone("unmap", "--force", export)
        self.host.run("drystone-gateway", "clean", export)

    def boot(self) -> None:
        self.host.boot(remap=False)
        self._start_systemd()

    def shut_down(self) -> None:
        self._kill_systemd()
        for claim in self.host.path("/run/drystone-gateway").glob("*.json"):
            self.host.run("drystone-gateway", "clean", claim.stem)

        print(f"The log of gateway {self.host.name}:\n{self.log()}")
        for folder in ("systemd", "gateway"):
            shutil.rmtree(self.host.path(f"/etc/drystone/{folder}"), ignore_errors=True)


class Initiator(ABC):
    """Linux's initiator for one of the page's two exports."""

    HEADING: str
    EXPORT: str
    ADDRESS: str
    NAME: str
    TARGET: str
    #: Where the kernel has the target.
    OBJECT: Path
    #: The text of the page's commands without which the initiator does not authenticate, and what replaces it.
    WITHOUT_SECRET: Mapping[str, str]
    #: The lines that give the target a secret.
    TARGET_SECRET: str
    DISCOVER: str

    def __init__(self) -> None:
        #: The offsets and lengths of what fio has written.
        self._written: list[tuple[int, int]] = []

    def export_from(self, gateway: Gateway) -> None:
        gateway.follow(page_blocks(self.HEADING)[0])
        gateway.await_status(self.EXPORT, "active")
        self.config = gateway.file(self.EXPORT).read_text()
        [self.secret] = re.findall(r"^secret = (.*)", self.config, re.MULTILINE)

    def connect(self, secret: str | None = None, edits: Mapping[str, str] | None = None) -> None:
        """Runs the page's commands, with some of their text replaced."""
        block = page_blocks(self.HEADING)[1]
        for old, new in (edits or {}).items():
            assert old in block
            block = block.replace(old, new)

        sh("env", f"secret={secret or self.secret}", "bash", "-ec", block)
        until(lambda: self.disks() and all(disk.is_block_device() for disk in self.disks()))

    def on_page(self, heading: str, number: int = 0) -> str:
        """One of the page's blocks that speak of the iSCSI export, for this one."""
        return page_blocks(heading)[number].replace(IscsiInitiator.EXPORT, self.EXPORT)

    @property
    def disk(self) -> Path:
        [disk] = self.disks()
        return disk

    @contextmanager
    def writing(self) -> Iterator[None]:
        """fio writes and verifies before, during and after the block. No request may fail."""
        offset = len(self._written) * FIO_RANGE_BYTES
        trigger = ROOT / f"stop-fio-{offset}"
        words = [*fio(self.disk, "write", offset, FIO_RANGE_BYTES), f"--trigger-file={trigger}"]
        words += [f"--verify_backlog={FIO_BACKLOG}", f"--rate_iops=,{FIO_IOPS}"]
        process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, cwd=ROOT)

        def await_writes() -> None:
            enough = self._count_writes() + 2 * FIO_BACKLOG
            until(lambda: self._count_writes() > enough or process.poll() is not None, pause_s=1)
            assert process.poll() is None

        try:
            await_writes()
            yield
            await_writes()
            trigger.touch()
            report, _ = process.communicate(timeout=PATIENCE_S)
        finally:
            # It cannot be waited for while its requests are queued.
            process.kill()

        [job] = json.loads(report[report.index("{") :])["jobs"]
        assert job["error"] == 0
        assert job["read"]["io_bytes"] > 0
        self._written.append((offset, job["write"]["io_bytes"]))

    def _count_writes(self) -> int:
        return writes_of(self.disk)

    def verify_all(self, device: Path) -> None:
        assert self._written
        for offset, length in self._written:
            sh(*fio(device, "read", offset, length))

    def discovers(self) -> bool:
        done = subprocess.run(self.DISCOVER.split(), capture_output=True, text=True)
        return self.TARGET in done.stdout

    @abstractmethod
    def expecting(self, target_secret: str) -> Mapping[str, str]:
        """The edits that make the initiator authenticate the target."""

    @abstractmethod
    def disks(self) -> list[Path]: ...

    @abstractmethod
    def identity(self) -> str:
        """What the target says now, not what the initiator remembers."""

    @abstractmethod
    def is_connected(self) -> bool: ...

    @abstractmethod
    def new_secret(self) -> str: ...

    @abstractmethod
    def disconnect(self) -> None: ...

    def stop(self) -> None:
        self.disconnect()


class IscsiInitiator(Initiator):
    HEADING = "Export by iSCSI"
    EXPORT = "lun1"
    ADDRESS = "10.0.0.50"
    NAME = "iqn.2027-01.com.example:host1"
    TARGET = "iqn.2027-01.com.example:lun1"
    OBJECT = CONFIGFS / "target/iscsi" / TARGET
    WITHOUT_SECRET = MappingProxyType({"-v CHAP": "-v None", "-v host1": "-v ''", '-v "$secret"': "-v ''"})
    TARGET_SECRET = "target_user = gateway\ntarget_secret = {}\n"
    DISCOVER = f"iscsiadm --mode discovery --type sendtargets --op nonpersistent --portal {ADDRESS}"
    SESSIONS = Path("/sys/class/iscsi_session")

    def __init__(self) -> None:
        super().__init__()
        sh("modprobe", "--all", "iscsi_tcp", "sd_mod")
        Path("/run/lock").mkdir(exist_ok=True)
        Path("/etc/iscsi/initiatorname.iscsi").write_text(f"InitiatorName={self.NAME}\n")
        self._daemon = spawn("iscsid", "--foreground")
        until(lambda: "@ISCSIADM_ABSTRACT_NAMESPACE" in Path("/proc/net/unix").read_text())

    def expecting(self, target_secret: str) -> Mapping[str, str]:
        settings = f"-n node.session.auth.username_in -v gateway -n node.session.auth.password_in -v {target_secret}"
        return {"-v CHAP": f"-v CHAP {settings}"}

    def disks(self) -> list[Path]:
        return [Path("/dev", disk.name) for disk in self.SESSIONS.glob("*/device/target*/*/block/*")]

    def identity(self) -> str:
        return sh("sg_inq", "--export", self.disk) + sh("sg_inq", "--export", "--page=0x80", self.disk)

    def is_connected(self) -> bool:
        return any(state.read_text() == "LOGGED_IN\n" for state in self.SESSIONS.glob("*/state"))

    def new_secret(self) -> str:
        return os.urandom(8).hex()

    def disconnect(self) -> None:
        for words in (["--logout"], ["--op", "delete"]):
            with suppress(CommandError):
                sh("iscsiadm", "--mode", "node", *words)
        until(lambda: not self.disks())

    def stop(self) -> None:
        super().stop()
        end(self._daemon)


class NvmeInitiator(Initiator):
    HEADING = "Export by NVMe/TCP"
    EXPORT = "ns1"
    ADDRESS = "10.0.0.51"
    NAME = "nqn.2027-01.com.example:host1"
    TARGET = "nqn.2027-01.com.example:ns1"
    OBJECT = CONFIGFS / "nvmet/subsystems" / TARGET
    WITHOUT_SECRET = MappingProxyType({'--dhchap-secret "$secret"': ""})
    TARGET_SECRET = "target_secret = {}\n"
    DISCOVER = f"nvme discover --transport tcp --traddr {ADDRESS} --trsvcid 4420"
    CONTROLLERS = Path("/sys/class/nvme")

    def __init__(self) -> None:
        super().__init__()
        sh("modprobe", "nvme_tcp")
        Path("/etc/nvme/hostnqn").write_text(f"{self.NAME}\n")

    def expecting(self, target_secret: str) -> Mapping[str, str]:
        return {"--dhchap-secret": f"--dhchap-ctrl-secret {target_secret} --dhchap-secret"}

    def disks(self) -> list[Path]:
        return [Path("/dev", disk.name) for disk in Path("/sys/class/nvme-subsystem").glob("*/nvme*n1")]

    def _count_writes(self) -> int:
        """Linux counts requests by path."""
        return sum(writes_of(path) for path in self.CONTROLLERS.glob("*/nvme*n1"))

    def identity(self) -> str:
        serial = re.findall(r"^sn .*", sh("nvme", "id-ctrl", self.disk), re.MULTILINE)
        return "\n".join([*serial, sh("nvme", "ns-descs", self.disk)])

    def is_connected(self) -> bool:
        return any(state.read_text() == "live\n" for state in self.CONTROLLERS.glob("*/state"))

    def new_secret(self) -> str:
        return sh("nvme", "gen-dhchap-key", "--nqn", self.NAME)

    def disconnect(self) -> None:
        sh("nvme", "disconnect-all")
        until(lambda: not self.disks())
