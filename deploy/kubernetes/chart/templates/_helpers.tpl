{{/* Takes the root, the container's key in `resources`, and its image if that is not the usual one. */}}
{{- define "drystone.container" -}}
{{- $values := (first .).Values -}}
{{- $small := dict "requests" (dict "cpu" "10m" "memory" "64Mi") -}}
image: {{ index . 2 | default $values.image | required "set image to the name of Drystone's image in your registry" | quote }}
resources: {{ get ($values.resources | default dict) (index . 1) | default $small | toJson }}
env:
  - name: DRYSTONE_CLUSTER
    value: {{ join "," $values.cluster | required "set cluster to the addresses of storage nodes" | quote }}
  - name: NODE
    valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
  {{- if has (index . 1) (list "node" "map") }}
  - {name: DRYSTONE_MAP_RECONNECT_TIMEOUT, value: {{ $values.node.reconnectTimeout | default "none" | quote }}}
  {{- end }}
  {{- if hasKey ($values.node.metricsPorts | default dict) (index . 1) }}
  - name: HOST_IP
    valueFrom: {fieldRef: {fieldPath: status.hostIP}}
  {{- end }}
  {{- if and (eq (index . 1) "node") (eq (toString $values.node.ublk) "false") }}
  - {name: DRYSTONE_MAP_DRIVER, value: nbd}
  {{- end }}
{{- end }}

{{/*
An item of `volumes`, and one of `volumeMounts`. The first takes the root and the Secret's entry. The file is where drystone looks
by itself, so a pod continues without a key until there is one. With a subPath it would never change.
*/}}
{{- define "drystone.key" -}}
{{- with (first .).Values.keySecret -}}
- {name: key, secret: {secretName: {{ quote . }}, optional: true, items: [{key: {{ last $ }}, path: client.key}]}}
{{- end }}
{{- end }}
{{- define "drystone.keyMount" -}}
{{- if .Values.keySecret -}}
- {name: key, mountPath: /etc/drystone, readOnly: true}
{{- end }}
{{- end }}

{{/* The flags, the item of `volumes` and that of `volumeMounts` for `clusters`. The second takes the root and the Secrets' entry. */}}
{{- define "drystone.namedClusters" -}}
{{- range $name, $cluster := .Values.clusters }}
{{- if not (regexMatch "^[a-z0-9-]{1,16}$" $name) }}
{{- fail (printf "clusters: the name %q must have up to 16 small letters, digits and hyphens" $name) }}
{{- end }}
{{- $addresses := join "," $cluster.addresses | required (printf "clusters.%s needs addresses" $name) -}}
, {{ printf "--named-cluster=%s=%s" $name $addresses | quote }}
{{- end }}
{{- end }}
{{- define "drystone.namedKeys" -}}
{{- $sources := list }}
{{- range $name, $cluster := (first .).Values.clusters }}
{{- with $cluster.keySecret }}
{{- $items := list (dict "key" (last $) "path" (print $name ".key")) }}
{{- $sources = append $sources (dict "secret" (dict "name" . "optional" true "items" $items)) }}
{{- end }}
{{- end }}
{{- if (first .).Values.clusters -}}
- {name: named-keys, projected: {sources: {{ toJson $sources }}}}
{{- end }}
{{- end }}
{{- define "drystone.namedKeysMount" -}}
{{- if .Values.clusters -}}
- {name: named-keys, mountPath: /etc/drystone-clusters, readOnly: true}
{{- end }}
{{- end }}

{{- define "drystone.unprivileged" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  # The runtimes' default profiles forbid io_uring.
  seccompProfile: {type: Unconfined}
{{- end }}

{{/* Takes the root and the sidecar's name. */}}
{{- define "drystone.sidecar" -}}
{{- $sidecars := (first .).Values.sidecars -}}
name: {{ last . }}
image: {{ required "set sidecars.repository to where the CSI sidecars' images are" $sidecars.repository }}/csi-{{ last . }}:{{ get $sidecars.tags (last .) }}
resources: {requests: {cpu: 10m, memory: 32Mi}}
{{- end }}

{{/* A workload's selector and the start of its pod. Takes the root, the component and its values. */}}
{{- define "drystone.pod" -}}
{{- $labels := dict "app.kubernetes.io/name" "drystone" "app.kubernetes.io/component" (index . 1) | toJson -}}
selector: {matchLabels: {{ $labels }}}
template:
  metadata: {labels: {{ $labels }}}
  spec:
    imagePullSecrets: {{ toJson (first .).Values.imagePullSecrets }}
    nodeSelector: {{ toJson (last .).nodeSelector }}
    tolerations: {{ toJson (last .).tolerations }}
    enableServiceLinks: false
{{- end }}

{{/* Binds a role to the account of the same name. Takes the root, the role's kind and the name. */}}
{{- define "drystone.binding" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ index . 1 }}Binding
metadata: {name: {{ last . }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ index . 1 }}, name: {{ last . }}}
subjects: [{kind: ServiceAccount, name: {{ last . }}, namespace: {{ (first .).Release.Namespace }}}]
{{- end }}

{{/* Parameters are strings, and Helm would print large numbers with exponents. */}}
{{- define "drystone.limits" -}}
{{- range $key, $value := . }}
  {{ $key }}: {{ kindIs "string" $value | ternary $value (int64 $value) | quote }}
{{- end }}
{{- end }}
