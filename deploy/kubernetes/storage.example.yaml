apiVersion: drystone.io/v1alpha1
kind: Cluster
metadata: {name: main}
spec:
  image: IMAGE
  config: {cores: 1}
  resources: {requests: {cpu: "1", memory: 4Gi}}
  serve:
    address: 10.0.0.50/24
    stores: {main: {pool: ssd}}
---
apiVersion: drystone.io/v1alpha1
kind: Node
metadata: {name: host1}
spec: {cluster: main, address: 10.0.0.1, disks: [/dev/disk/by-id/nvme-SERIAL1]}
---
apiVersion: drystone.io/v1alpha1
kind: Node
metadata: {name: host2}
spec: {cluster: main, address: 10.0.0.2, disks: [/dev/disk/by-id/nvme-SERIAL2]}
---
apiVersion: drystone.io/v1alpha1
kind: Node
metadata: {name: host3}
spec: {cluster: main, address: 10.0.0.3, disks: [/dev/disk/by-id/nvme-SERIAL3]}
---
apiVersion: drystone.io/v1alpha1
kind: Pool
metadata: {name: ssd}
spec: {cluster: main, copies: 3}
