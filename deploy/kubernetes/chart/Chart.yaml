apiVersion: v2
name: drystone
description: Drystone's CSI driver, and an operator for its storage nodes
version: 0.15.0
appVersion: 0.15.0
kubeVersion: ">=1.34.0-0"
