"""Keystone, Placement, Glance, Cinder and Nova, with MariaDB and RabbitMQ, on a controller and two compute hosts.

Drystone is set up as deploy/openstack/README.md says. Two volume services form an active-active cluster. Instances have
no network, so empty lists stand in for Neutron.
"""

from __future__ import annotations

import json
import threading
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import settings
from api import POLL_S, Api
from debian import ADDRESSES, DebianHost, listens
from rig import INSTALL, until
from settings import CONTROLLER, PORTS, URLS

DATABASE_PORT, BUS_PORT, LIBVIRT_PORT = 3306, 5672, 16509
DATABASES = ("keystone", "placement", "glance", "cinder", "nova", "nova_api", "nova_cell0")
VOLUME_SERVICES = ("volume1", "volume2")


class Neutron(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        collection = self.path.partition("?")[0].rpartition("/")[2].removesuffix(".json").replace("-", "_")
        version = {"id": "v2.0", "status": "CURRENT", "links": [{"rel": "self", "href": f"{URLS['network']}/v2.0/"}]}
        body = json.dumps({collection: []} if collection else {"versions": [version]}).encode()

        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Requests are not logged."""


def _await_port(kind: str) -> None:
    until(lambda: listens(CONTROLLER, PORTS[kind]), POLL_S)


class Services:
    def __init__(self, controller: DebianHost, computes: Sequence[DebianHost], cluster: str) -> None:
        self.controller = controller
        self.computes = computes
        self.api = Api()

        self._start_database_and_bus()
        self._install_driver()
        self._configure(cluster)
        until(lambda: listens("127.0.0.1", DATABASE_PORT))

        neutron = ThreadingHTTPServer((CONTROLLER, PORTS["network"]), Neutron)
        threading.Thread(target=neutron.serve_forever, daemon=True).start()
        with ThreadPoolExecutor() as pool:
            steps = (self._start_keystone, self._fill_nova_databases, self._fill_other_databases)
            for step in [pool.submit(each) for each in steps]:
                step.result()

        until(lambda: listens("127.0.0.1", BUS_PORT))
        self._start_cinder()
        self._start_glance()
        self._start_nova()

    def _start_database_and_bus(self) -> None:
        # Cinder's services lock each other out of SQLite.
        host = self.controller
        host.run("mkdir", "-p", "/run/mysqld", *(f"/srv/database/{name}" for name in DATABASES))
        database = ("--user=root", "--datadir=/srv/database", "--skip-grant-tables", "--bind-address=127.0.0.1")
        host.start("mariadb", "root", "mariadbd", "--no-defaults", *database, "--character-set-server=utf8")

        host.run("install", "-d", "-o", "rabbitmq", "/var/log/rabbitmq")
        # Erlang's schedulers spin while they are idle.
        no_spinning = "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=+S 1 +sbwt none +sbwtdcpu none +sbwtdio none"
        host.start("rabbitmq", "rabbitmq", "env", no_spinning, "/usr/lib/rabbitmq/bin/rabbitmq-server")

    def _install_driver(self) -> None:
        host = self.controller
        host.run("useradd", "--system", "--create-home", "--home-dir=/var/lib/cinder", "cinder")
        host.run(INSTALL, "cinder", "/usr/bin/python3")

        keys = (
            "mkdir ~/.ssh; ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; ssh-keyscan -T60 $@ >~/.ssh/known_hosts"
        )
        host.run("runuser", "-u", "cinder", "--", "sh", "-ec", keys, "sh", *ADDRESSES)
        key = host.path("/var/lib/cinder/.ssh/id_ed25519.pub").read_text()
        for each in (self.controller, *self.computes):
            each.run(INSTALL, "hypervisor")
            each.run("useradd", "--system", "--create-home", "--groups=drystone-device", "drystone-cinder")
            each.run("install", "-D", "-m644", "/dev/stdin", "/home/drystone-cinder/.ssh/authorized_keys", stdin=key)

    def _configure(self, cluster: str) -> None:
        files = {
            "keystone/keystone": settings.KEYSTONE,
            "placement/placement": settings.PLACEMENT,
            "glance/glance-api": settings.GLANCE,
            "cinder/cinder": settings.cinder("controller", cluster),
            **{f"cinder/{name}": settings.cinder(name, cluster) for name in VOLUME_SERVICES},
            "nova/nova": settings.nova("controller"),
        }
        for name, text in files.items():
            self.controller.path(f"/etc/{name}.conf").write_text(text)
        self.controller.run("mkdir", "-p", "/var/lib/nova", "/var/lib/glance")

        for host in self.computes:
            host.run("mkdir", "-p", "/var/lib/nova/instances", "/etc/libvirt")
            host.path("/etc/nova/nova.conf").write_text(settings.nova(host.name))
            host.path("/etc/libvirt/libvirtd.conf").write_text(settings.libvirtd(host.name, str(uuid.uuid4())))
            host.path("/etc/libvirt/qemu.conf").write_text(settings.QEMU)

    def _start_keystone(self) -> None:
        host = self.controller
        host.run("keystone-manage", "db_sync")
        host.run("keystone-manage", "fernet_setup", "--keystone-user=root", "--keystone-group=root")
        account = (f"--bootstrap-password={settings.PASSWORD}", f"--bootstrap-region-id={settings.REGION}")
        urls = (f"--bootstrap-{interface}-url={URLS['identity']}" for interface in ("public", "internal"))
        host.run("keystone-manage", "bootstrap", *account, *urls)
        host.start("keystone", "root", "keystone-wsgi-public", f"--host={CONTROLLER}", f"--port={PORTS['identity']}")
        _await_port("identity")

        api = self.api
        api.log_in()
        for kind in URLS.keys() - {"identity"}:
            name = "cinderv3" if kind == "volumev3" else kind
            service = api.call("identity", "POST", "services", {"service": {"type": kind, "name": name}})["service"]
            endpoint = {"service_id": service["id"], "interface": "public", "url": URLS[kind]}
            api.call("identity", "POST", "endpoints", {"endpoint": {**endpoint, "region_id": settings.REGION}})

        (role,) = api.call("identity", "GET", "roles?name=service")["roles"]
        api.call("identity", "PUT", f"projects/{api.project}/users/{api.user}/roles/{role['id']}")
        api.log_in()

    def _fill_nova_databases(self) -> None:
        for words in ("api_db sync", "cell_v2 map_cell0", "cell_v2 create_cell", "db sync"):
            self.controller.run("nova-manage", *words.split())

    def _fill_other_databases(self) -> None:
        host = self.controller
        host.run("runuser", "-u", "cinder", "cinder-manage", "db", "sync")
        host.run("glance-manage", "db_sync")
        host.start("placement", "root", "placement-api", f"--host={CONTROLLER}", f"--port={PORTS['placement']}")

    def start_cinder(self, name: str) -> None:
        is_volume = name in VOLUME_SERVICES
        program = "cinder-volume" if is_volume else f"cinder-{name}"
        config = f"--config-file=/etc/cinder/{name if is_volume else 'cinder'}.conf"
        self.controller.start(f"cinder-{name}", "cinder", program, config)

    def _start_cinder(self) -> None:
        names = ("scheduler", "backup", *VOLUME_SERVICES)
        for name in ("api", *names):
            self.start_cinder(name)
        _await_port("volumev3")

        def is_ready() -> bool:
            """The API does not list itself. The scheduler has a pool once the driver has reported its capacity."""
            states = [each["state"] for each in self.api.cinder("GET", "os-services")["services"]]
            return states == ["up"] * len(names) and bool(self.api.cinder("GET", "scheduler-stats/get_pools")["pools"])

        until(is_ready, POLL_S)
        shared = {"name": "shared", "extra_specs": {"multiattach": "<is> True"}}
        self.api.cinder("POST", "types", {"volume_type": shared})

    def _start_glance(self) -> None:
        self.controller.start("glance", "root", "glance-api")

    def _start_nova(self) -> None:
        _await_port("placement")
        for name in ("api", "conductor", "scheduler"):
            self.controller.start(f"nova-{name}", "root", f"nova-{name}")
        for host in self.computes:
            self.start_compute(host)
        _await_port("image")
        _await_port("compute")

        def has_resources() -> bool:
            providers = self.api.call("placement", "GET", "resource_providers?resources=VCPU:1")["resource_providers"]
            return len(providers) == len(self.computes)

        until(has_resources, POLL_S)
        self.controller.run("nova-manage", "cell_v2", "discover_hosts")
        self.api.nova("POST", "flavors", {"flavor": {"id": "tiny", "name": "tiny", "ram": 32, "vcpus": 1, "disk": 0}})

    def start_compute(self, host: DebianHost) -> None:
        host.start("virtlogd", "root", "virtlogd")
        host.start("libvirtd", "root", "libvirtd", "--listen")
        until(lambda: listens(ADDRESSES[host.name], LIBVIRT_PORT))
        host.start("nova-compute", "root", "nova-compute")
