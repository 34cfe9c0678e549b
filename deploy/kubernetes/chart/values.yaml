# Required: the image built from ../Containerfile.
image: ""
imagePullSecrets: []
# Required: addresses of some storage nodes, as HOST or HOST:PORT.
cluster: []

# StorageClasses by name. Keys: pool, and optionally fsType, default, reclaimPolicy, mountOptions, limits.
storageClasses:
  drystone:
    pool: ssd

# VolumeAttributesClasses by name, like `slow: {iops: 500, bandwidth: 50Mi, burst: 10}`.
attributesClasses: {}

# Both need the CRDs and the snapshot controller of kubernetes-csi/external-snapshotter.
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
