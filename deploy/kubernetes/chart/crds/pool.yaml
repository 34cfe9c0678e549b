apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: pools.drystone.io}
spec:
  group: drystone.io
  scope: Namespaced
  names: {kind: Pool, plural: pools, shortNames: [dspool], categories: [drystone]}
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
          description: A pool of the same name. Deleting it waits until it has no images.
          type: object
          required: [spec]
          properties:
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}
            spec:
              type: object
              required: [cluster]
              x-kubernetes-validations:
                - {rule: "!has(self.minCopies) || has(self.code) || self.minCopies <= self.copies", message: minCopies exceeds copies}
                - {rule: "has(self.code) == has(oldSelf.code)", message: code cannot be changed}
              properties:
                cluster: {type: string, x-kubernetes-validations: [&fixed {rule: self == oldSelf, message: cannot be changed}]}
                copies: {type: integer, minimum: 1, maximum: 255, default: 3}
                code: {description: An erasure code such as 4+2. Then copies does not count., type: string, maxLength: 3, pattern: "^[2-8][+][1-4]$", x-kubernetes-validations: [*fixed]}
                minCopies: {description: Without it a majority of copies or the usual minimum of shards., type: integer, minimum: 1}
                failureDomain: {type: string, enum: [host, disk, rack, room, site], default: host}
                perDomain: {description: Most copies or shards in one failure domain., type: integer, minimum: 1, maximum: 255}
                classes: {description: Of the disks that it takes., type: array, x-kubernetes-list-type: set, items: {type: string, minLength: 1}}
                primaryClass: {description: Primaries are on disks of this class where they can be., type: string, minLength: 1}
                pgs:
                  description: Without it chosen by the disks. A whole multiple of the present number splits them.
                  type: integer
                  minimum: 1
                  maximum: 131072
                  x-kubernetes-validations: [{rule: self >= oldSelf, message: cannot be made smaller}]
