"""Hosts that run Debian's OpenStack packages. They share the rig's network, and each has an address on loopback."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

from rig import HERE, INSTALL, PROGRAM, ROOT, Host, end, spawn, until

ADDRESSES = {"controller": "127.0.0.11", "compute1": "127.0.0.12", "compute2": "127.0.0.13"}
SSH_PORT = 22
#: Lines of each log that a failed test shows.
LOG_LINES = 40


def listens(address: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0


class DebianHost(Host):
    """A host whose root is an overlay on the tree of make-tree, with its own processes and a real sshd."""

    def __init__(self, name: str, addresses: str) -> None:
        super().__init__(name, addresses)

    def boot(self, *, remap: bool = True) -> None:
        super().boot(remap=remap)
        self.run("mkdir", "-p", "/run/sshd")
        self.start("sshd", "root", "/usr/sbin/sshd", "-De", f"-oListenAddress={ADDRESSES[self.name]}")
        until(lambda: listens(ADDRESSES[self.name], SSH_PORT))

    def cut_power(self) -> None:
        """Kills what runs on a compute host."""
        # `service` is nsenter, whose child is the attach service.
        os.kill(int(Path(f"/proc/{self.service.pid}/task/{self.service.pid}/children").read_text()), signal.SIGKILL)
        for name in ("nova-compute", "libvirtd", "virtlogd", "sshd"):
            self.kill(name)
        for file in self.path("/run/libvirt/qemu").glob("instance-*.pid"):
            self.run("kill", "-KILL", file.read_text())
        super().cut_power()

    def _make_namespaces(self) -> None:
        unshare = ("unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child")
        boot = (Path(__file__).with_name("boot-host"), os.environ["OPENSTACK_TREE"], ROOT / self.name, PROGRAM)
        self._init = spawn(*unshare, *boot)
        self.pid = self._init.pid
        until(self.path("/booted").exists)

        namespaces = ("--mount", "--uts", "--ipc", f"--pid=/proc/{self.pid}/ns/pid_for_children")
        environment = ("env", "-i", "PATH=/usr/local/sbin:/usr/sbin:/usr/bin", "LANG=C.UTF-8")
        self.enter = ("nsenter", f"--target={self.pid}", *namespaces, *environment)

        names = "".join(f"{address} {name}\n" for name, address in ADDRESSES.items())
        self.path("/etc/hosts").write_text(f"127.0.0.1 localhost\n{names}")
        shutil.copytree(INSTALL.parents[1], self.path(INSTALL.parents[1]))
        shutil.copy(HERE / "drystone", self.path("/usr/bin"))
        shutil.copy(HERE / "loop_map.py", self.path("/usr/local/lib"))
        self.run("useradd", "--system", "--user-group", "drystone")

    def start(self, name: str, user: str, *command: str) -> subprocess.Popen[bytes]:
        """Starts a service, with its output in /var/log/NAME.log."""
        script = f'echo $$ >/run/{name}.group; export HOME=~{user}; cd; exec "$@" >>/var/log/{name}.log 2>&1'
        as_user = ("setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups")
        return spawn(*self.enter, "setsid", "sh", "-c", script, "sh", *as_user, *command)

    def kill(self, name: str) -> None:
        """Kills a service together with its workers."""
        self.run("bash", "-c", f'kill -KILL -- -"$(cat /run/{name}.group)"')

    def logs(self) -> str:
        return self.run("sh", "-c", f"tail -n{LOG_LINES} /var/log/*.log")

    def shut_down(self) -> None:
        try:
            self.unmap_all()
        finally:
            end(self._init)
