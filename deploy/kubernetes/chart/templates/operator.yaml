{{- if .Values.operator }}
apiVersion: apps/v1
kind: Deployment
metadata: {name: drystone-operator}
spec:
  strategy: {type: Recreate}
  {{- include "drystone.pod" (list . "operator" .Values.controller) | nindent 2 }}
      serviceAccountName: drystone-operator
      priorityClassName: system-cluster-critical
      securityContext: {runAsUser: 65534, runAsGroup: 65534}
      containers:
        - name: operator
          command: [drystone-kube, operator]
          {{- include "drystone.container" (list . "operator" "") | nindent 10 }}
          {{- include "drystone.unprivileged" . | nindent 10 }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: drystone-operator}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: drystone-operator}
rules:
  - {apiGroups: [drystone.io], resources: [clusters, nodes, pools, clusters/status, nodes/status, pools/status], verbs: [list, patch]}
  - {apiGroups: [""], resources: [pods], verbs: [list, create, patch, delete]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], verbs: [get, create, patch]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [create, patch]}
---
{{ include "drystone.binding" (list . "Role" "drystone-operator") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: drystone-operator}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
{{ include "drystone.binding" (list . "ClusterRole" "drystone-operator") }}
{{- end }}
