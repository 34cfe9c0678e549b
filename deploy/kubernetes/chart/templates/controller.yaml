{{- $sidecars := dict "attacher" (list "--max-entries=500") "external-health-monitor-controller" list "resizer" (list "--handle-volume-inuse-error=false") }}
{{- $_ := set $sidecars "provisioner" (list "--default-fstype=ext4" "--extra-create-metadata" "--enable-capacity" "--capacity-ownerref-level=2") }}
{{- if or .Values.snapshots .Values.groupSnapshots }}
{{- $_ := set $sidecars "snapshotter" (list (printf "--feature-gates=CSIVolumeGroupSnapshot=%t" .Values.groupSnapshots)) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata: {name: drystone-controller}
spec:
  replicas: {{ .Values.controller.replicas }}
  {{- include "drystone.pod" (list . "controller" .Values.controller) | nindent 2 }}
      serviceAccountName: drystone-controller
      priorityClassName: system-cluster-critical
      # One on each host, as long as there are hosts.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {matchLabels: {app.kubernetes.io/name: drystone, app.kubernetes.io/component: controller}}
          matchLabelKeys: [pod-template-hash]
      securityContext: {runAsUser: 65534, runAsGroup: 65534}
      volumes:
        - {name: socket, emptyDir: {}}
        {{- include "drystone.key" (list . "controller") | nindent 8 }}
        {{- include "drystone.namedKeys" (list . "controller") | nindent 8 }}
      containers:
        - name: driver
          command: [drystone-kube, csi, --socket=/csi/csi.sock{{ include "drystone.namedClusters" . }}]
          volumeMounts:
            - {name: socket, mountPath: /csi}
            {{- include "drystone.keyMount" . | nindent 12 }}
            {{- include "drystone.namedKeysMount" . | nindent 12 }}
          {{- include "drystone.container" (list . "controller" "") | nindent 10 }}
          {{- include "drystone.unprivileged" . | nindent 10 }}
        {{- range $name, $args := $sidecars }}
        - args: {{ concat (list "--csi-address=/csi/csi.sock" "--leader-election" "--timeout=2m") $args | toJson }}
          {{- include "drystone.sidecar" (list $ $name) | nindent 10 }}
          volumeMounts: [{name: socket, mountPath: /csi}]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        {{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: drystone-controller}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: drystone-controller}
rules:
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims, persistentvolumeclaims/status], verbs: [get, list, watch, update, patch]}
  - {apiGroups: ["", events.k8s.io], resources: [events], verbs: [get, list, watch, create, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments, volumeattachments/status], verbs: [get, list, watch, patch]}
  - apiGroups: [snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
    resources: [volumesnapshotclasses, volumegroupsnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
    resources:
      [volumesnapshots, volumesnapshotcontents, volumesnapshotcontents/status, volumegroupsnapshotcontents, volumegroupsnapshotcontents/status]
    verbs: [get, list, watch, update, patch]
---
{{ include "drystone.binding" (list . "ClusterRole" "drystone-controller") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: drystone-controller}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
  - {apiGroups: [storage.k8s.io], resources: [csistoragecapacities], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [apps], resources: [replicasets], verbs: [get]}
---
{{ include "drystone.binding" (list . "Role" "drystone-controller") }}
