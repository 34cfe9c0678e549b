"""Cinder's four services with MariaDB and RabbitMQ on one Debian host, and a second as compute host.

Both are set up as deploy/openstack/README.md says. The tests play Nova's part, and no Keystone checks requests.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from rig import HERE, INSTALL, PATIENCE_S, PROGRAM, ROOT, CommandError, Host, end, spawn, until

ADDRESSES = {"controller": "127.0.0.11", "compute": "127.0.0.12"}
API_PORT, DATABASE_PORT, BUS_PORT, SSH_PORT = 8776, 3306, 5672, 22
PROJECT = "0" * 32
HEADERS = {
    "X-Auth-Token": f"admin:{PROJECT}",
    "OpenStack-API-Version": "volume 3.66",
    "Content-Type": "application/json",
}
CONFIG = """[DEFAULT]
auth_strategy = noauth
my_ip = {address}
osapi_volume_listen = {address}
osapi_volume_workers = 1
transport_url = rabbit://guest:guest@127.0.0.1
state_path = /var/lib/cinder
enabled_backends = drystone
backup_driver = cinder.backup.drivers.posix.PosixBackupDriver
backup_file_size = 67108864
backup_compression_algorithm = zstd
[database]
connection = mysql+pymysql://cinder@127.0.0.1/cinder
[oslo_concurrency]
lock_path = /var/lib/cinder
[drystone]
volume_driver = drystone_cinder.DrystoneDriver
drystone_pool = ssd
drystone_cluster = gone.invalid:7700,{cluster}
"""
#: Lines of each log that a failed test shows.
LOG_LINES = 60
#: The pause between requests that wait for something.
POLL_S = 1


def listens(address: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0


class DebianHost(Host):
    """A host whose root is an overlay on the tree of make-tree, with its own processes and a real sshd."""

    def __init__(self, name: str, addresses: str) -> None:
        super().__init__(name, addresses)
        self.run("mkdir", "/run/sshd")
        self.start("sshd", "root", "/usr/sbin/sshd", "-De", f"-oListenAddress={ADDRESSES[name]}")
        until(lambda: listens(ADDRESSES[name], SSH_PORT))

    def _make_namespaces(self) -> None:
        unshare = ("unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child")
        boot = (Path(__file__).with_name("boot-host"), os.environ["CINDER_TREE"], ROOT / self.name, PROGRAM)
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
        script = f'echo $$ >/run/{name}.pid; export HOME=~{user}; cd; exec "$@" >>/var/log/{name}.log 2>&1'
        as_user = ("setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups")
        return spawn(*self.enter, "setsid", "sh", "-c", script, "sh", *as_user, *command)

    def kill(self, name: str) -> None:
        """Kills a service together with its workers."""
        self.run("bash", "-c", f'kill -KILL -- -"$(cat /run/{name}.pid)"')

    def logs(self) -> str:
        return self.run("sh", "-c", f"tail -n{LOG_LINES} /var/log/*.log")

    def shut_down(self) -> None:
        try:
            self.unmap_all()
        finally:
            end(self._init)


class Services:
    def __init__(self, controller: DebianHost, compute: DebianHost, cluster: str) -> None:
        self.controller, self.compute = controller, compute
        self._start_database_and_bus()
        self._install(cluster)

        until(lambda: listens("127.0.0.1", DATABASE_PORT))
        controller.run("runuser", "-u", "cinder", "cinder-manage", "db", "sync")
        until(lambda: listens("127.0.0.1", BUS_PORT))

        for name in ("api", "scheduler", "volume", "backup"):
            self.start(name)
        until(lambda: listens(ADDRESSES["controller"], API_PORT))
        until(self._are_ready, POLL_S)

    def _are_ready(self) -> bool:
        """The API does not list itself. The scheduler has a pool once the driver has reported its capacity."""
        states = [each["state"] for each in self.call("GET", "os-services")["services"]]
        return states == ["up"] * 3 and bool(self.call("GET", "scheduler-stats/get_pools")["pools"])

    def _start_database_and_bus(self) -> None:
        # Cinder's services lock each other out of SQLite.
        host = self.controller
        host.run("mkdir", "-p", "/srv/database/cinder", "/run/mysqld")
        database = ("--user=root", "--datadir=/srv/database", "--skip-grant-tables", "--bind-address=127.0.0.1")
        host.start("mariadb", "root", "mariadbd", "--no-defaults", *database, "--character-set-server=utf8")

        host.run("install", "-d", "-o", "rabbitmq", "/var/log/rabbitmq")
        # Erlang's schedulers spin while they are idle.
        no_spinning = "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=+S 1 +sbwt none +sbwtdcpu none +sbwtdio none"
        host.start("rabbitmq", "rabbitmq", "env", no_spinning, "/usr/lib/rabbitmq/bin/rabbitmq-server")

    def _install(self, cluster: str) -> None:
        host = self.controller
        host.run("useradd", "--system", "--create-home", "--home-dir=/var/lib/cinder", "cinder")
        host.run("cp", "/usr/share/cinder-common/api-paste.ini", "/etc/cinder")
        host.path("/etc/cinder/cinder.conf").write_text(CONFIG.format(address=ADDRESSES["controller"], cluster=cluster))
        host.run(INSTALL, "cinder", "/usr/bin/python3")

        keys = "mkdir ~/.ssh; ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; ssh-keyscan $@ >~/.ssh/known_hosts"
        host.run("runuser", "-u", "cinder", "--", "sh", "-ec", keys, "sh", *ADDRESSES)
        key = host.path("/var/lib/cinder/.ssh/id_ed25519.pub").read_text()
        for each in (self.controller, self.compute):
            each.run("useradd", "--system", "--create-home", "drystone-cinder")
            each.run("install", "-D", "-m644", "/dev/stdin", "/home/drystone-cinder/.ssh/authorized_keys", stdin=key)
            each.run(INSTALL, "hypervisor", "drystone-cinder")

    def start(self, name: str) -> None:
        self.controller.start(f"cinder-{name}", "cinder", f"cinder-{name}", "--config-file=/etc/cinder/cinder.conf")

    def call(self, method: str, path: str, body: object = None) -> Any:
        url = f"http://{ADDRESSES['controller']}:{API_PORT}/v3/{PROJECT}/{path}"
        request = Request(url, None if body is None else json.dumps(body).encode(), HEADERS, method=method)
        try:
            with build_opener(ProxyHandler({})).open(request, timeout=PATIENCE_S) as response:
                return json.loads(response.read() or "null")
        except HTTPError as error:
            raise CommandError(f"{method} {path}: {error.code} {error.read().decode()}") from error

    def show(self, kind: str, identifier: str) -> Any:
        return self.call("GET", f"{kind}s/{identifier}")[kind]

    def wait(self, kind: str, identifier: str, status: str = "available") -> None:
        def has_status() -> bool:
            now = self.show(kind, identifier)["status"]
            assert not now.startswith("error"), self.call("GET", "messages")
            return bool(now == status)

        until(has_status, POLL_S)

    def create(self, kind: str, **fields: object) -> str:
        """Creates a volume, a snapshot or a backup, and returns its ID when it is available."""
        identifier = str(self.call("POST", f"{kind}s", {kind: fields})[kind]["id"])
        self.wait(kind, identifier)
        return identifier

    def delete(self, kind: str, identifier: str) -> None:
        self.call("DELETE", f"{kind}s/{identifier}")
        until(lambda: all(each["id"] != identifier for each in self.call("GET", f"{kind}s")[f"{kind}s"]), POLL_S)

    def act(self, volume: str, action: str, status: str = "available", **fields: object) -> None:
        self.call("POST", f"volumes/{volume}/action", {action: fields})
        self.wait("volume", volume, status)

    def attach(self, volume: str) -> tuple[str, str]:
        """Attaches a volume to the compute host as Nova does, and returns the attachment and the device."""
        connector = {"host": self.compute.name, "ip": ADDRESSES[self.compute.name]}
        # With an instance, Cinder would ask Nova whether it may be detached.
        wish = {"attachment": {"volume_uuid": volume, "connector": connector}}
        attachment = self.call("POST", "attachments", wish)["attachment"]
        self.call("POST", f"attachments/{attachment['id']}/action", {"os-complete": None})
        self.wait("volume", volume, "in-use")
        return attachment["id"], attachment["connection_info"]["device_path"]

    def detach(self, volume: str, attachment: str) -> None:
        self.call("DELETE", f"attachments/{attachment}")
        self.wait("volume", volume)
