"""A real cluster of three nodes, and three hosts with attach services of their own: a pytest plug-in.

A host is a pair of mount and UTS namespaces. The tests themselves run on host `a`. /etc, /usr and /var are overlays in
memory, so drivers are installed where they belong.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Literal, NoReturn, cast

import pytest

HERE = Path(__file__).parent
#: Where the package has it.
INSTALL = Path("/usr/share/drystone/deploy/drivers/install")
ROOT = Path("/dev/shm")
PROGRAM = Path("/usr/local/lib/drystone.real")
HAS_NBD = Path("/sys/module/nbd").exists()
#: Only ends a test that hangs.
PATIENCE_S = 240
MIB = 1 << 20
#: What each host has for itself.
OWN = ("/run", "/dev/drystone", "/etc/drystone", "/var/lib/one/datastores", "/var/lib/libvirt", "/var/log")


class CommandError(Exception):
    """A command's standard error."""


def sh(*words: object, stdin: str = "") -> str:
    done = subprocess.run(list(map(str, words)), input=stdin, capture_output=True, text=True, timeout=PATIENCE_S)
    if done.returncode:
        raise CommandError(done.stderr + done.stdout)
    return done.stdout.strip()


def until(condition: Callable[[], object], pause_s: float = 0.1) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while True:
        with suppress(CommandError):
            if condition():
                return
        assert time.monotonic() < deadline
        time.sleep(pause_s)


def spawn(*words: object) -> subprocess.Popen[bytes]:
    return subprocess.Popen(list(map(str, words)), stdin=subprocess.DEVNULL)


def end(process: subprocess.Popen[Any]) -> None:
    process.kill()
    process.wait()


def uri(image: str) -> str:
    return f"nbd+unix:///{image}?socket=/run/drystone/nbd.sock"


def sources(variable: str) -> list[Any]:
    """The directories that a variable names, as parameters of a fixture."""
    found = [pytest.param(Path(each), id=Path(each).name) for each in os.environ.get(variable, "").split()]
    return found or [pytest.param(None, id="no-sources")]


def lacking(variable: str) -> NoReturn:
    """Fails a test that needs what a variable names, unless the caller has chosen to do without."""
    if variable in os.environ.get("WITHOUT", "").split():
        pytest.skip(f"NOT RUN: without {variable}")
    pytest.fail(f"set {variable} (docs/internals/testing.md), or WITHOUT={variable} to skip its tests", pytrace=False)


class Nodes:
    def __init__(self, program: Path, port: int) -> None:
        addresses = {node: f"127.0.0.{node}:{port}" for node in (1, 2, 3)}
        voters = ", ".join(f'{{ node = {node}, address = "{address}" }}' for node, address in addresses.items())
        self.addresses, self.processes = ",".join(addresses.values()), []
        for node in addresses:
            home = ROOT / f"node-{port}-{node}"
            home.mkdir()
            (config := home / "node.toml").write_text(
                f'[cluster]\nid = "{port:032}"\nvoters = [{voters}]\n[node]\nid = {node}\nhost = "node{node}"\n'
                f'http = "127.0.0.1:0"\ndata_dir = "{home}/data"\ndisks = ["{home}/disk"]\ncores = 1\nspin_us = 0\n'
                "cpus = []\n"
            )
            sh(program, "disk", "prepare", home / "disk", "--create=512M", "--slices=1", "--config", config)
            self.processes.append(spawn(program, "node", "--config", config))
        until(lambda: sum(node["slices_open"] for node in self.call("status")["nodes"]) == len(addresses))
        for pool in ("ssd", "hdd"):
            self.call("pool", "create", pool, "--copies=3", "--pgs=4")
        self.settle()

    def call(self, *words: object) -> Any:
        return json.loads(sh(PROGRAM, "--json", f"--cluster={self.addresses}", *words))

    def settle(self) -> None:
        def is_clean() -> bool:
            status = self.call("status")
            return all(node["up"] for node in status["nodes"]) and all(p["clean"] == p["pgs"] for p in status["pools"])

        until(is_clean)

    def images(self) -> dict[str, Any]:
        return {image["name"]: image for image in self.call("image", "ls", "--no-users")}

    def snapshots(self) -> set[str]:
        return {f"{each['image']}@{each['name']}" for each in self.call("snap", "ls") if not each["hidden"]}

    @contextmanager
    def hung(self, count: int) -> Iterator[None]:
        """This many nodes answer nothing, which takes clients longer to notice than a refusal."""
        for process in self.processes[:count]:
            process.send_signal(signal.SIGSTOP)
        try:
            if count == 1:
                until(lambda: not self.call("status")["nodes"][0]["up"])
            yield
        finally:
            self.resume()

    def restart(self, index: int) -> None:
        """A node crashes and comes back."""
        end(self.processes[index])
        self.processes[index] = spawn(*cast("list[str]", self.processes[index].args))
        self.settle()

    def resume(self) -> None:
        for process in self.processes:
            process.send_signal(signal.SIGCONT)
        self.settle()


class Host:
    def __init__(self, name: str, addresses: str) -> None:
        self.name = name
        self._make_namespaces()
        self.run("hostname", name)
        self.run("sh", "-ec", 'for d; do mkdir -p "$d"; mount -t tmpfs -o mode=755 own "$d"; done', "sh", *OWN)
        self.path("/etc/drystone/attach.env").write_text(f"DRYSTONE_CLUSTER={addresses}\n")
        self.run("install", "-d", "-o", "drystone", "-g", "drystone", "/run/drystone")
        self._program = (PROGRAM, f"--cluster={addresses}")
        self._lasting: dict[Path, str] = {}
        self._service_flags: tuple[str, ...] = ()
        self.boot()
        # One kernel can map an image only once, so only one host gets its NBD client.
        if HAS_NBD and name == "a":
            self.path("/run/real-map").touch()
            self.watcher = spawn(*self._program, "map", "watch")

    def _make_namespaces(self) -> None:
        """Sets `pid`, a process in them, and `enter`, the words that run a command there."""
        self.pid = os.getpid()
        if self.name != "a":
            self.pid = spawn("unshare", "--mount", "--uts", "sleep", "infinity").pid
            until(lambda: Path(f"/proc/{self.pid}/comm").read_text() == "sleep\n")
        self.enter: tuple[str, ...] = ("nsenter", "--mount", "--uts", f"--target={self.pid}")

    def boot(self, *, remap: bool = True) -> None:
        attach = (*self._program, "attach", *self._service_flags)
        self.service = spawn(*self.enter, "setpriv", "--regid=drystone", "--clear-groups", *attach)
        until(self._listens)
        (ROOT / "hosts" / self.name).write_text(str(self.pid))
        if remap and self._lasting:
            for file, record in self._lasting.items():
                file.write_text(record)
            self.drystone("map", "watch")

    def restart_service(self, *flags: str) -> None:
        """The attach service crashes and comes back with these flags, while the devices stay."""
        end(self.service)
        self._service_flags = flags
        self.boot(remap=False)

    def _listens(self) -> bool:
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(str(self.path("/run/drystone/nbd.sock"))) == 0

    def restart_watcher(self) -> None:
        """The same for `drystone map watch`, on the host with real devices."""
        end(self.watcher)
        self.watcher = spawn(*self._program, "map", "watch")

    @contextmanager
    def opened(self, path: object) -> Iterator[None]:
        """Keeps a device open, and reads from it once."""
        script = 'exec <"$0"; head -c1 >/dev/null; echo; exec sleep infinity'
        with subprocess.Popen([*self.enter, "sh", "-ec", script, str(path)], stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout
                assert process.stdout.readline()
                yield
            finally:
                end(process)

    def cut_power(self) -> None:
        """The service dies without giving anything back. Only for hosts with the stand-in's devices."""
        assert not self.path("/run/real-map").exists()
        self._lasting = {file: file.read_text() for file in self.path("/etc/drystone/loop-map").glob("*")}
        end(self.service)
        self.unmap_all()
        (ROOT / "hosts" / self.name).unlink()

    def run(self, *words: object, stdin: str = "") -> str:
        return sh(*self.enter, *words, stdin=stdin)

    def drystone(self, *words: object) -> Any:
        return json.loads(self.run("drystone", "--json", self._program[1], *words))

    def path(self, path: object) -> Path:
        return Path(f"/proc/{self.pid}/root{path}")

    def mapped(self) -> set[str]:
        return {device["image"] for device in self.drystone("map", "ls")}

    def unmap_all(self) -> None:
        for image in self.mapped():
            try:
                self.drystone("unmap", "--force", image)
            except CommandError:
                # The idle device of a removed image goes by itself.
                if image in self.mapped():
                    raise

    def device(self, image: str) -> Any:
        """The image's line of `map ls`, or `None`."""
        return next(iter(self.drystone("map", "ls", "--", image)), None)

    @contextmanager
    def mapping_as(self, kind: Literal["old-release", "fixed-size"]) -> Iterator[None]:
        """The stand-in's new devices have no owners, or cannot grow while they are open."""
        marker = self.path(f"/run/loop-map.{kind}")
        marker.touch()
        try:
            yield
        finally:
            marker.unlink()

    def write(self, disk: object, byte: int, extent: str = "0 64k") -> None:
        self.run("qemu-io", "-fraw", "-tnone", "-c", f"write -P {byte} {extent}", disk)

    def verify(self, disk: object, byte: int, extent: str = "0 64k") -> None:
        self.run("qemu-io", "-fraw", "-tnone", "-rU", "-c", f"read -P {byte} {extent}", disk)

    def hook(self, operation: str, xml: str) -> None:
        assert self.run("/etc/libvirt/hooks/qemu.d/drystone", "guest", operation, "begin", "-", stdin=xml) == ""

    @contextmanager
    def qemu(self, *flags: str) -> Iterator[Qemu]:
        words = [*self.enter, "qemu-system-x86_64", "-nodefaults", "-display", "none", "-m", "16", "-qmp", "stdio"]
        with subprocess.Popen([*words, *flags], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield Qemu(process)
            finally:
                end(process)


class Qemu:
    """A machine whose disk is the node `disk`."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        assert process.stdin
        assert process.stdout
        self._in, self._out, self._printed = process.stdin, process.stdout, ""
        self.process = process
        self.call("qmp_capabilities")

    def is_running(self) -> bool:
        return bool(self.call("query-status")["running"])

    def call(self, command: str, **arguments: object) -> Any:
        dashed = {key.replace("_", "-"): value for key, value in arguments.items()}
        print(json.dumps({"execute": command, "arguments": dashed}), file=self._in, flush=True)
        for line in self._out:
            if not line.startswith("{"):
                self._printed += line
            elif "error" in (reply := json.loads(line)):
                raise CommandError(line)
            elif "return" in reply:
                return reply["return"]
        raise CommandError("QEMU has ended")

    def io(self, command: str, node: str = "disk") -> None:
        self._printed = ""
        said = self.call("human-monitor-command", command_line=f'qemu-io {node} "{command}"') + self._printed
        assert "ops/sec" in said, said
        assert "failed" not in said, said


class Rig(Nodes):
    def __init__(self) -> None:
        super().__init__(PROGRAM, 7800)
        self.hosts = self.a, self.b, self.c = [Host(name, self.addresses) for name in "abc"]

    @contextmanager
    def full(self) -> Iterator[None]:
        self.call("image", "create", "filler", "--pool=ssd", "--size=1G")
        thresholds = ("nearfull", "backfillfull", "full")
        fill = 'for at in $(seq 0 8 512); do qemu-io -fraw -c "write ${at}M 8M" "$0"; done'
        try:
            for threshold in thresholds:
                self.call("set", threshold, "5%")
            with pytest.raises(CommandError, match="No space"):
                self.a.run("sh", "-ec", fill, uri("filler"))
            until(lambda: all(pool["available_bytes"] < MIB for pool in self.call("pool", "ls")))
            yield
        finally:
            for threshold in reversed(thresholds):
                self.call("unset", threshold)
            self.call("image", "rm", "--force", "filler")

    @contextmanager
    def refusing(self) -> Iterator[None]:
        """Host `a` has the key file `/its own.key`. Each command is denied, and names the file that it was given."""
        program, settings = Path("/usr/bin/drystone"), self.a.path("/etc/drystone/attach.env")
        before = {file: file.read_text() for file in (program, settings)}
        error = json.dumps({"error": {"kind": "denied", "message": "refused $DRYSTONE_KEY_FILE"}})
        program.write_text(f"#!/bin/sh\ncat >&2 <<END\n{error}\nEND\nexit 1\n")
        settings.write_text(f'{before[settings]}DRYSTONE_KEY_FILE="/its own.key"\n')
        try:
            yield
        finally:
            for file, text in before.items():
                file.write_text(text)

    def assert_empty(self) -> None:
        """Nothing is left: no image, no device, no hidden snapshot and no data."""
        assert not self.images()
        until(lambda: not any(host.mapped() for host in self.hosts))
        until(lambda: not self.call("snap", "ls") and not any(pool["used_bytes"] for pool in self.call("pool", "ls")))


@pytest.fixture(scope="session")
def session_rig() -> Rig:
    assert os.environ.get("DRYSTONE_RIG") == "isolated", "run the tests with deploy/drivers/check"
    os.environ.pop("DRYSTONE_CLUSTER", None)
    sh("ip", "link", "set", "lo", "up")
    sh("mount", "-t", "tmpfs", "rig", ROOT)
    (ROOT / "hosts").mkdir()
    for name in ("etc", "usr", "var"):
        sh("mkdir", upper := ROOT / name, work := ROOT / f"{name}.work")
        sh("mount", "-t", "overlay", "-o", f"lowerdir=/{name},upperdir={upper},workdir={work}", "rig", f"/{name}")
    Path("/etc/hosts").write_text("127.0.0.1 localhost a b c\n")
    shutil.copy(Path(os.environ["PROGRAMS"], "drystone"), PROGRAM)
    sh(HERE.parents[1] / "package/drivers", "/")
    shutil.copy(HERE / "loop_map.py", "/usr/local/lib")
    sh("install", HERE / "drystone", HERE / "ssh", "/usr/bin")
    # Another `drystone` earlier in the caller's PATH would hide that one.
    folders = [each for each in os.get_exec_path() if each == "/usr/bin" or not Path(each, "drystone").exists()]
    os.environ["PATH"] = os.pathsep.join(folders)
    for user in ("drystone", "oneadmin", "drystone-cinder", "libvirt-qemu"):
        sh("sh", "-c", 'id "$0" || useradd --system --user-group "$0"', user)
    return Rig()


@pytest.fixture
def rig(session_rig: Rig) -> Iterator[Rig]:
    yield session_rig
    for host in session_rig.hosts:
        if host.service.poll() is not None:
            host.boot(remap=False)
        host.unmap_all()
    for image in session_rig.images():
        session_rig.call("image", "rm", "--force", image)


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("kernel") and not HAS_NBD:
        pytest.skip("NOT RUN: this kernel has no NBD client; GUEST=1 runs it")
