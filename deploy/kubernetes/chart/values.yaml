# Required: the image that `make package` builds, in your registry.
image: ""
imagePullSecrets: []
# Required: addresses of some storage nodes, as HOST or HOST:PORT.
cluster: []
# For a closed cluster: a Secret of this namespace with the keys `controller` and `worker`. The operator makes CLUSTER-keys.
keySecret: ""
# Further clusters or keys for storage classes, like `far: {addresses: [10.1.0.1, 10.1.0.2], keySecret: far-keys}`. Volumes keep the
# name, which has up to 16 small letters, digits and hyphens: never change or remove it while they exist.
clusters: {}

# StorageClasses by name. Keys: pool, and optionally cluster, fsType, default, reclaimPolicy, mountOptions, limits.
# With a Secret that has the entry `passphrase` a class encrypts, like `secure: {pool: ssd, passphraseSecret: {name: luks}}`.
# Its `namespace` defaults to the chart's.
# With the workers' networks a class makes shared file systems, like `shared: {pool: ssd, networks: [10.0.0.0/24]}`.
storageClasses:
  drystone:
    pool: ssd

# VolumeAttributesClasses by name, like `slow: {iops: 500, bandwidth: 50Mi, burst: 10}`.
attributesClasses: {}

# Both need the CRDs and the snapshot controller of kubernetes-csi/external-snapshotter. Groups need its release 8.6 or later,
# and the controller's flag --feature-gates=CSIVolumeGroupSnapshot=true.
snapshots: false
groupSnapshots: false

# Runs storage nodes in this namespace, as its Cluster, Node and Pool resources describe.
operator: false

controller:
  replicas: 2
  nodeSelector: {}
  tolerations: []

# The hosts that use volumes.
node:
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  kubeletDir: /var/lib/kubelet
  # They run drystone-attach.service and drystone-map.service themselves.
  hostServices: false
  # Map volumes that one host writes by ublk, which is faster than NBD, on those workers whose kernels can grow such devices.
  ublk: true
  # The image of the drystone-attach pods, which carry the I/O; empty: `image`. Set it, so that upgrades can leave them alone.
  attachImage: ""
  # How long the I/O of a volume waits for an attach pod before it fails, like 30m. With `none` it waits without a limit.
  reconnectTimeout: none
  # Ports of the host at which the containers of drystone-attach serve metrics. They must be free. With null there are no metrics.
  # A node's default data ports step over 7780 to 7899.
  metricsPorts: {exclusive: 7781, shared: 7783, read-only: 7784}
  # Label volumes for SELinux by a mount option, not file by file. Every worker must have /etc/selinux.
  seLinuxMount: false

# Of Drystone's containers: exclusive, shared, read-only and map in drystone-attach; node, controller and operator.
# The others request 10m and 64Mi. On a busy worker the request is the share of the processors that its volumes' I/O gets.
resources:
  exclusive: {requests: {cpu: 500m, memory: 256Mi}}
  shared: {requests: {cpu: 100m, memory: 128Mi}}
  read-only: {requests: {cpu: 100m, memory: 128Mi}}
  map: {requests: {cpu: 100m, memory: 64Mi}}
  node: {requests: {cpu: 100m, memory: 64Mi}}

sidecars:
  # Required: the prefix of the images of Kubernetes' SIG Storage, or of your mirror.
  repository: ""
  tags:
    provisioner: v6.3.0
    attacher: v4.12.0
    resizer: v2.2.1
    snapshotter: v8.6.0
    external-health-monitor-controller: v0.18.0
    node-driver-registrar: v2.17.0
