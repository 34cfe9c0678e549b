apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: nodes.drystone.io}
spec:
  group: drystone.io
  scope: Namespaced
  names: {kind: Node, plural: nodes, shortNames: [dsnode], categories: [drystone]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Ready, type: string, jsonPath: ".status.conditions[0].status"}
        - {name: Message, type: string, jsonPath: ".status.conditions[0].message"}
      schema:
        openAPIV3Schema:
          description: A storage node on the Kubernetes node of the same name. Deleting it moves its copies away first.
          type: object
          required: [spec]
          properties:
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}
            spec:
              type: object
              required: [cluster, address]
              properties:
                cluster: {type: string, x-kubernetes-validations: [&fixed {rule: self == oldSelf, message: cannot be changed}]}
                address:
                  description: The host's address in the storage network.
                  type: string
                  maxLength: 45
                  x-kubernetes-validations: [*fixed, {rule: isIP(self), message: must be an IP address}]
                dataDir: {type: string, pattern: ^/., default: /var/lib/drystone, x-kubernetes-validations: [*fixed]}
                disks:
                  description: Blank devices of the host, which make the pod privileged, or files in dataDir.
                  type: array
                  default: []
                  x-kubernetes-list-type: set
                  items: {type: string, pattern: ^/.}
                fast:
                  description: Further disks, by the SSD that is to be in front of them.
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [ssd]
                  items:
                    type: object
                    required: [ssd, disks]
                    properties:
                      ssd: {type: string, pattern: ^/.}
                      disks: {type: array, minItems: 1, x-kubernetes-list-type: set, items: {type: string, pattern: ^/.}}
                      size: {description: The share of each disk such as 100G. Without it the usual one., type: string}
                diskSettings:
                  description: Classes and weights by path. That of a claim is /disks/CLAIM.
                  type: object
                  additionalProperties:
                    type: object
                    properties:
                      class: {type: string, minLength: 1}
                      weight: {type: number, minimum: 0, exclusiveMinimum: true}
                claims:
                  description: PersistentVolumeClaims of blank local disks with volumeMode Block.
                  type: array
                  default: []
                  x-kubernetes-list-type: set
                  items: {type: string, minLength: 1}
                config: {description: Overrides keys of the Cluster's., type: object, default: {}, x-kubernetes-preserve-unknown-fields: true}
                serve: {description: With false this host runs no service although the Cluster has some., type: boolean}
