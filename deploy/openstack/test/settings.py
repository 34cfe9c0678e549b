"""The configuration files of the tests' OpenStack. One administrator is the user of every service."""

from __future__ import annotations

from debian import ADDRESSES

CONTROLLER = ADDRESSES["controller"]
USER = PASSWORD = PROJECT = "admin"
REGION = "RegionOne"
PORTS = {"identity": 5000, "compute": 8774, "volumev3": 8776, "placement": 8778, "image": 9292, "network": 9696}
PATHS = {"identity": "/v3", "compute": "/v2.1", "volumev3": "/v3"}
URLS = {kind: f"http://{CONTROLLER}:{port}{PATHS.get(kind, '')}" for kind, port in PORTS.items()}

LOGIN = f"""auth_type = password
auth_url = {URLS["identity"]}
username = {USER}
password = {PASSWORD}
project_name = {PROJECT}
user_domain_id = default
project_domain_id = default
region_name = {REGION}"""

# The timeouts allow for a busy machine.
BUS = """transport_url = rabbit://guest:guest@127.0.0.1
rpc_response_timeout = 240
service_down_time = 600"""


def _database(name: str) -> str:
    return f"connection = mysql+pymysql://root@127.0.0.1/{name}"


def _common(name: str) -> str:
    return f"""[keystone_authtoken]
{LOGIN}
interface = public
service_token_roles_required = true
token_cache_time = 3600
[oslo_concurrency]
lock_path = /var/lib/{name}
[oslo_messaging_rabbit]
heartbeat_timeout_threshold = 0"""


KEYSTONE = f"""[database]
{_database("keystone")}
[identity]
password_hash_rounds = 4
[token]
expiration = 86400
[cache]
enabled = true
backend = dogpile.cache.null
"""

PLACEMENT = f"""[placement_database]
{_database("placement")}
sync_on_startup = true
{_common("placement")}
"""

GLANCE = f"""[DEFAULT]
bind_host = {CONTROLLER}
workers = 0
enabled_backends = drystone:cinder
show_multiple_locations = true
[database]
{_database("glance")}
[paste_deploy]
flavor = keystone
config_file = /usr/share/glance-common/glance-api-paste.ini
[glance_store]
default_backend = drystone
[drystone]
cinder_volume_type = shared
cinder_store_auth_address = {URLS["identity"]}
cinder_store_user_name = {USER}
cinder_store_password = {PASSWORD}
cinder_store_project_name = {PROJECT}
[os_glance_staging_store]
filesystem_store_datadir = /var/lib/glance/staging
[os_glance_tasks_store]
filesystem_store_datadir = /var/lib/glance/tasks
{_common("glance")}
"""


def cinder(host: str, cluster: str) -> str:
    """All services run on the controller, so the default file locks are shared as a lock service's would be."""
    return f"""[DEFAULT]
{BUS}
host = {host}
cluster = both
my_ip = {CONTROLLER}
osapi_volume_listen = {CONTROLLER}
osapi_volume_workers = 1
api_paste_config = /usr/share/cinder-common/api-paste.ini
state_path = /var/lib/cinder
glance_api_servers = {URLS["image"]}
allowed_direct_url_schemes = cinder
enabled_backends = drystone
backup_driver = cinder.backup.drivers.posix.PosixBackupDriver
backup_file_size = 67108864
backup_compression_algorithm = zstd
[database]
{_database("cinder")}
[nova]
{LOGIN}
[drystone]
volume_driver = drystone_cinder.DrystoneDriver
drystone_pool = ssd
drystone_cluster = gone.invalid:7700,{cluster}
drystone_allowed_hosts = controller,compute?
{_common("cinder")}
"""


def nova(host: str) -> str:
    return f"""[DEFAULT]
{BUS}
host = {host}
my_ip = {ADDRESSES[host]}
enabled_apis = osapi_compute
osapi_compute_listen = {CONTROLLER}
osapi_compute_workers = 1
state_path = /var/lib/nova
compute_driver = libvirt.LibvirtDriver
[wsgi]
api_paste_config = /usr/share/nova-common/api-paste.ini
[api_database]
{_database("nova_api") if host == "controller" else ""}
[database]
{_database("nova")}
[conductor]
workers = 1
[scheduler]
workers = 1
[libvirt]
virt_type = qemu
cpu_mode = none
live_migration_inbound_addr = {ADDRESSES[host]}
[vnc]
enabled = false
[placement]
{LOGIN}
[neutron]
{LOGIN}
[cinder]
{LOGIN}
[service_user]
send_service_user_token = true
{LOGIN}
{_common("nova")}
"""


def libvirtd(host: str, host_uuid: str) -> str:
    """Migrations use plain TCP, which does not leave the tests' network namespace."""
    return f"""listen_tls = 0
listen_tcp = 1
listen_addr = "{ADDRESSES[host]}"
auth_tcp = "none"
auth_unix_ro = "none"
auth_unix_rw = "none"
host_uuid = "{host_uuid}"
keepalive_interval = -1
"""


QEMU = """user = "root"
group = "root"
security_driver = "none"
remember_owner = 0
cgroup_controllers = []
namespaces = []
max_core = 0
keepalive_interval = -1
"""
