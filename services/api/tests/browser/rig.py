"""A real closed cluster on loopback, with `drystone serve` and some load."""

from __future__ import annotations

import json
import os
import random
import shlex
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

#: Only ends what hangs.
PATIENCE_S = 120
#: The lines that a failing test shows from the end of each log. Those that tell of a bug are always shown.
LOG_LINES_MAX = 80
WORDS_OF_BUGS = ("panicked at", "an invariant is broken")
API_PORT = 7790
#: A name that is dangerous in HTML, in a URL and in a shell. No name has a slash.
MARKUP = "<img src=x onerror=alert(1)>\"'&amp;#?%`$(id)"
SMALL = ("cores=1", "cpus=[]", "spin_us=0", "meta_bytes='16M'", "buffer_bytes='16M'")


class CommandError(Exception):
    """A command's standard error."""


def program() -> Path:
    return (Path(os.environ.get("PROGRAMS", Path(__file__).parents[4] / "target/debug")) / "drystone").resolve()


def until(condition: Callable[[], object]) -> None:
    deadline, error = time.monotonic() + PATIENCE_S, None
    while True:
        try:
            if condition():
                return
        except (CommandError, OSError) as failed:
            error = failed
        if time.monotonic() >= deadline:
            raise TimeoutError(error)
        time.sleep(0.1)


def free_net() -> tuple[str, socket.socket]:
    """Addresses that no other run uses, as long as the socket is open."""
    while True:
        net = f"127.73.{random.randrange(256)}"
        with suppress(OSError):
            return net, socket.create_server((f"{net}.254", API_PORT))


def fetch(url: str) -> bytes | int:
    """What somebody without a key gets: the contents, or the status of the refusal."""
    try:
        with build_opener(ProxyHandler({})).open(url, timeout=PATIENCE_S) as response:
            return bytes(response.read())
    except HTTPError as refusal:
        return refusal.code


def excerpts_of_logs(folder: Path) -> str:
    """Of the clusters in the subfolders."""
    shown = []
    for path in sorted({path.resolve() for path in folder.glob("*/*.log")}):
        lines = path.read_text(errors="replace").splitlines()
        bugs = [line for line in lines[:-LOG_LINES_MAX] if any(words in line for words in WORDS_OF_BUGS)]
        shown += [f"---- {path}", *(f"| {line}" for line in bugs + lines[-LOG_LINES_MAX:])]
    return "\n".join(shown)


class Cluster:
    """Host N is called hostN, and has a folder with its disks: `ssd1`, `ssd2`, …"""

    def __init__(self, folder: Path, hosts: int = 3, disks: int = 1, disk_bytes: int = 1 << 30) -> None:
        self.folder, self.hosts, self.disk_bytes = folder, range(1, hosts + 1), disk_bytes
        self.disks = [f"ssd{number}" for number in range(1, disks + 1)]
        self.net, self.claim = free_net()
        self.origin = f"http://{self.net}.1:{API_PORT}"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*reversed(self.processes))
        self.claim.close()

    def found(self, *flags: str) -> None:
        """Sets the hosts up, and starts their nodes and the service."""
        token = ""
        for host in self.hosts:
            self.home(host).mkdir(parents=True)
            for disk in self.disks:
                self.blank(host, disk)
            words = ["join", f"{self.net}.1", "--token", token] if token else ["create", *(flags or ["--closed"])]
            words += ["--no-start", "--data-dir=var", f"--host=host{host}", f"--address={self.net}.{host}"]
            words += ["--slices=1", "--disk", *self.disks, *(f"--set={key}" for key in SMALL)]
            printed = self.text("cluster", *words, host=host)
            token = token or printed.split("--token ")[1].split()[0]
            self.start(host)
            until(lambda: all(node["slices_open"] for node in self.call("status")["nodes"]))
        until(lambda: len(self.call("status")["voters"]) == min(3, len(self.hosts)))
        self.serve()
        until(self.link)

    def home(self, host: int) -> Path:
        return self.folder / f"host{host}"

    def blank(self, host: int, name: str) -> Path:
        (self.home(host) / name).unlink(missing_ok=True)
        with (self.home(host) / name).open("wb") as file:
            file.truncate(self.disk_bytes)
        return self.home(host) / name

    def on(self, host: int) -> dict[str, Any]:
        """How a process is run on a host."""
        kept = {
            name: value for name, value in os.environ.items() if not name.startswith(("DRYSTONE_KEY", "DRYSTONE_C"))
        }
        own = {"DRYSTONE_CONFIG": str(self.home(host) / "node.toml")}
        return {"cwd": self.home(host), "env": kept | own, "stdin": subprocess.DEVNULL}

    def text(self, *words: object, host: int = 1) -> str:
        line = [str(program()), *map(str, words)]
        done = subprocess.run(line, capture_output=True, text=True, timeout=PATIENCE_S, **self.on(host))
        if done.returncode:
            raise CommandError(f"{shlex.join(line)}: {done.stderr}{done.stdout}")
        return str(done.stdout)

    def call(self, line: str, *more: object) -> Any:
        return json.loads(self.text("--json", *line.split(), *more))

    def spawn(self, name: str, *words: object, host: int = 1) -> None:
        line = ["setpriv", "--pdeathsig=KILL", *map(str, words)]
        with (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(line, stdout=log, stderr=log, **self.on(host))

    def kill(self, *names: str) -> None:
        for name in names:
            process = self.processes.pop(name)
            process.kill()
            process.wait()

    def start(self, host: int) -> None:
        self.spawn(f"host{host}", program(), "node", "--config=node.toml", host=host)

    def serve(self, host: int = 1, name: str = "serve") -> None:
        address = f"{self.net}.{host}"
        flags = [f"--api={address}:{API_PORT}", f"--s3={address}", f"--listen={address}:0", f"--nfs={address}:12049"]
        self.spawn(
            name, program(), "serve", *flags, "--portmap=none", "--s3-threads=1", f"--host=host{host}", host=host
        )
        until(lambda: fetch(f"http://{address}:{API_PORT}/healthz"))

    def settle(self) -> None:
        until(lambda: self.call("status")["health"] == "ok")

    def key(self, name: str, *flags: str) -> Path:
        self.call("key create", name, "--output", self.folder / f"{name}.key", *flags)
        return self.folder / f"{name}.key"

    def link(self, key: Path | None = None) -> str:
        """A link that logs in once."""
        flags = [f"--api={self.net}.1:{API_PORT}", *([f"--key-file={key}"] if key else [])]
        return str(self.call("console", *flags)["url"])

    def load(self, image: str, operations: int, *flags: str) -> None:
        """Reads and writes an image this many times a second, until `kill(f"load-{image}")`."""
        nbd = self.folder / "nbd.sock"
        if "attach" not in self.processes:
            self.spawn("attach", program(), "attach", f"--socket={nbd}")
            until(nbd.exists)
        rate = f"--rate_iops={operations * 7 // 10},{operations * 3 // 10}"
        how = ["--ioengine=nbd", "--thread", "--rw=randrw", "--rwmixread=70", "--rate_process=poisson", rate]
        where = [f"--uri=nbd+unix:///{image}?socket={nbd}", "--size=16M", "--time_based", "--runtime=1d"]
        self.spawn(f"load-{image}", "fio", "--name=load", *how, *where, *flags)
