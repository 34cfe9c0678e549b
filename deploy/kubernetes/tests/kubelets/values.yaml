image: localhost/drystone:first
cluster: [10.0.0.1, 10.0.0.2, 10.0.0.3]
keySecret: main-keys
operator: true
snapshots: true
# The same cluster again, which its class reaches through services of its own.
clusters:
  second: {addresses: [10.0.0.2, 10.0.0.3], keySecret: main-keys}
storageClasses:
  secure: {pool: ssd, cluster: second, passphraseSecret: {name: luks}}
  shared: {pool: ssd, networks: [10.0.0.11/32, 10.0.0.12/32]}
# The stand-ins elect no leader.
controller: {replicas: 1, nodeSelector: {role: storage}}
node: {nodeSelector: {role: worker}, attachImage: "localhost/drystone:first"}
# A guest has one processor, and pods to run beside these.
resources: {exclusive: {requests: {cpu: 200m}}}
sidecars:
  repository: localhost
  tags: {provisioner: test, attacher: test, resizer: test, snapshotter: test, external-health-monitor-controller: test, node-driver-registrar: test}
