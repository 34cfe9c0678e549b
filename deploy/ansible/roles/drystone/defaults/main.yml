# Disks to use; blank ones are prepared. Taking one off the list does not take it from its node.
drystone_disks: []
# Whether every blank drive in /dev/disk/by-id is used, too. Those below 1 GiB, removable ones and those that come over a network are not.
drystone_all_blank_disks: false
# Further disks, by the SSD that is to be in front of them: {/dev/nvme0n1: [/dev/sdb, /dev/sdc]}. And the share of each, if not the usual.
drystone_fast: {}
drystone_fast_size: ""
# Classes and weights of this host's disks: {/dev/sdb: {class: hdd, weight: 0.5}}.
drystone_disk_settings: {}
# Where this host stands. Left empty, that stays as it is. A label that looks like a number, or like null, needs quotes.
drystone_rack: ""
drystone_room: ""
drystone_site: ""
# Pools, the same for all hosts: name, and any of copies, ec, min_copies, class, primary_class, failure_domain, per_domain and pgs.
# `ec` counts only for a new pool. A `pgs` above the pool's number splits it. Taking a pool off the list does not remove it.
drystone_pools: []
# The deb or the rpm on the controlling machine (`make package`); hosts may differ. Without one, drystone_binary and the unit are copied.
drystone_package: ""
drystone_binary: ../../target/release/drystone

# Left empty, these are chosen by `drystone cluster create` and `join`, and stay as they are on a node that exists.
# The cluster's identity: 32 hexadecimal digits.
drystone_cluster_id: ""
# This host's number, unique in the cluster.
drystone_node_id: 0
# The address at which others reach this host.
drystone_address: ""
# Slices of a new disk: a power of two, at least the cores that the host may ever give it. Left empty, it follows from the host's disks.
drystone_slices: ""

# Set on 1, 3, 5 or 7 hosts, it names those that keep the metadata. Set on none, the cluster chooses three.
drystone_voter: false
# Name of the host as a failure domain.
drystone_host: "{{ inventory_hostname }}"
# A second network for replication and recovery, such as 10.1.0.0/24. Left empty, there is none.
drystone_cluster_network: ""
drystone_control_port: 7700
# Each data core takes one port. From 7710 they step over 7780 to 7899, so keep the other services' ports in that range.
drystone_data_port: 7710
drystone_http_port: 7780
# All further lines of the [node] table of node.toml, such as `cores = 4`.
drystone_node_extra: ""

# Whether nobody gets in without a key. Left empty, a new cluster is closed, and one that exists stays as it is. With true, an open
# cluster is closed while it serves. False founds an open one, and opens none.
drystone_closed: ""
# Whether a closed cluster encrypts data connections, too. Left empty, a new cluster does, and one that exists stays as it is.
drystone_encrypt: ""
# What /metrics asks for: 16 characters or more; keep it in a vault. Left empty, it asks for nothing.
drystone_metrics_token: ""
# In a closed cluster each host of the groups drystone_clients and drystone_hypervisors gets a key in /etc/drystone/client.key, unless it
# is a node. Those hosts may have:
#   drystone_key_rights   flags of `drystone key create`, such as "--pool ssd --image 'vm*'", or "--all-images"
#   drystone_key_name     by default the host's name

# Whether this node also runs `drystone serve`, for file systems, NFS and S3. Set it on two hosts or more; false stops none.
drystone_serve: false
# Where that service has its /metrics, on the node's address and with the node's token.
drystone_serve_http_port: 7782
# Whether that service answers S3, at the port of each store.
drystone_s3: true
# For S3 over TLS: the text of the certificate with its chain, and of its key, in PEM; keep the key in a vault. New ones restart nothing.
drystone_s3_cert: ""
drystone_s3_key: ""
# For encrypted objects: the text of the file that `drystone s3 master-key create` has written. It replaces the file on the hosts.
drystone_s3_master_key: ""
# Where that service answers the HTTP API and its page, as IP:PORT or none. Left empty, that is 127.0.0.1:7790.
drystone_api: ""
# Beyond loopback it needs TLS: the text of a certificate and of its key, as for S3, and the names by which clients call the host.
drystone_api_cert: ""
drystone_api_key: ""
drystone_api_hosts: []
# All further lines of its serve.env, such as DRYSTONE_SERVE_PORTMAP=none.
drystone_serve_extra: ""
# The address that moves between those services, such as 10.0.0.100/24, or none. Left empty, it stays as it is.
drystone_service_address: ""

# For the group drystone_hypervisors: all further lines of attach.env, such as DRYSTONE_RDMA_DEVICE=mlx5_0.
drystone_attach_extra: ""
# The users that run QEMU. Those that exist may use the attach service, and so all images that the host's key allows.
drystone_attach_users: [libvirt-qemu, qemu]
# Whether the attach service is restarted when its program or settings have changed. Guests see a pause.
drystone_attach_restart: true
# Whether the host gets the packages and settings for RDMA. Left empty, a hypervisor with an RDMA card does.
drystone_rdma: ""

# For the group drystone_removed: how long to wait until a host's data has moved. The drain continues after that, for a later run.
drystone_drain_wait: 1d

# Whether a host that is not a node yet erases what is on its disks. For -e and --limit, not for the inventory.
drystone_wipe_disks: false
# The pools whose protection this run may lower, by fewer copies, a lower minimum or smaller failure domains. For -e, not for the inventory.
drystone_lower_protection: []
# Whether a node is restarted although the quorum or a last copy needs it, so that clients wait. For -e, not for the inventory.
drystone_risk_outage: false
# Whether all copies and voters must be there before and after a serving node is restarted.
drystone_wait_clean: true
# How long to wait for each of these, and for a node to serve or to get further with opening its disks.
drystone_wait_seconds: 600

# Where to write the nodes' addresses for Prometheus' file_sd_configs, and on which host.
drystone_prometheus_targets: ""
drystone_prometheus_host: localhost
# The same for the hosts with drystone_serve.
drystone_prometheus_serve_targets: ""
