apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: clusters.drystone.io}
spec:
  group: drystone.io
  scope: Namespaced
  names: {kind: Cluster, plural: clusters, shortNames: [dscluster], categories: [drystone]}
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
          description: A storage cluster. Deleting it stops its nodes and erases nothing.
          type: object
          required: [spec]
          properties:
            metadata: {type: object, properties: {name: {type: string, maxLength: 63}}}
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}
            spec:
              type: object
              required: [image]
              properties:
                image: {description: Changing it restarts one node at a time., type: string, minLength: 1}
                voters:
                  description: How many nodes keep the metadata.
                  type: integer
                  enum: [1, 3, 5, 7]
                  default: 3
                  x-kubernetes-validations: [{rule: self == oldSelf, message: cannot be changed}]
                closed:
                  description: >-
                    Lets nobody in without a key, and keeps the driver's in the Secret NAME-keys. Unset, a new cluster is closed, and one
                    that exists stays as it is. False founds an open one, and opens none.
                  type: boolean
                encrypt:
                  description: False founds a closed cluster that does not encrypt data connections, for a trusted network.
                  type: boolean
                config: {description: Further keys of node.toml., type: object, default: {}, x-kubernetes-preserve-unknown-fields: true}
                resources:
                  description: Of each node's pod. A node keeps within its limit of memory, or without one within its request.
                  type: object
                  default: {requests: {cpu: "1", memory: 512Mi}}
                  x-kubernetes-preserve-unknown-fields: true
                tolerations:
                  description: Further ones. Pods always tolerate hosts that are not ready, unreachable or under pressure.
                  type: array
                  default: []
                  items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                imagePullSecrets:
                  description: Secrets of this namespace for pulling the image. Changing them restarts one node at a time.
                  type: array
                  items: {type: object, required: [name], properties: {name: {type: string}}}
                serve:
                  description: Runs `drystone serve` on the nodes' hosts, for shared file systems, S3 and the console.
                  type: object
                  properties:
                    address:
                      description: The service address, such as 10.0.0.50/24, which shared file systems need. Unsetting it removes nothing.
                      type: string
                      maxLength: 49
                      pattern: ^[0-9A-Fa-f.:]+/[0-9]+$
                    stores:
                      description: S3 stores by name. Those that are missing are created, and none is changed or removed.
                      type: object
                      default: {}
                      additionalProperties: {type: object, required: [pool], properties: {pool: {type: string, minLength: 1}}}
                    s3CertificateSecret: {description: A TLS Secret. S3 is then spoken only over TLS., type: string, minLength: 1}
                    s3MasterKeySecret: {description: A Secret whose entry `key` is the master key of server-side encryption., type: string, minLength: 1}
                    consoleCertificateSecret: {description: A TLS Secret. With it the console and the API listen on all addresses., type: string, minLength: 1}
                    args: {description: Further flags of `drystone serve`., type: array, default: [], items: {type: string}}
                    resources:
                      description: Of each service's pod.
                      type: object
                      default: {requests: {cpu: 250m, memory: 512Mi}}
                      x-kubernetes-preserve-unknown-fields: true
                    capabilities:
                      description: For ports below 1024, for adding and announcing the address, and for mounts on the service's own host.
                      type: array
                      default: [NET_BIND_SERVICE, NET_ADMIN, NET_RAW, SYS_RESOURCE]
                      items: {type: string}
