{{- define "drystone.host" -}}
priorityClassName: system-node-critical
automountServiceAccountToken: false
# The kernel's NBD client listens in the host's network, and an image's holder is known by host name and process number.
hostNetwork: true
hostPID: true
dnsPolicy: ClusterFirstWithHostNet
volumes:
  - {name: dev, hostPath: {path: /dev}}
  - {name: modules, hostPath: {path: /lib/modules}}
  - {name: run, hostPath: {path: /run/drystone, type: DirectoryOrCreate}}
  {{- include "drystone.key" (list . "worker") | nindent 2 }}
{{- end }}
{{- define "drystone.privileged" -}}
{{ include "drystone.container" . }}
securityContext: {privileged: true}
volumeMounts:
  - {name: dev, mountPath: /dev}
  - {name: modules, mountPath: /lib/modules, readOnly: true}
  - {name: run, mountPath: /run/drystone}
  {{- include "drystone.keyMount" (first .) | nindent 2 }}
{{- end }}
{{- $kubelet := .Values.node.kubeletDir }}
{{- $services := dict }}
{{- range list "shared" "read-only" }}
{{- $_ := set $services . (list "attach" (print "--" .) (printf "--socket=/run/drystone/%s.sock" .)) }}
{{- end }}
{{- if not .Values.node.hostServices }}
{{- $_ := merge $services (dict "exclusive" (list "attach") "map" (list "map" "watch")) }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: drystone-attach}
spec:
  # These processes carry the I/O: replacing them pauses every volume of the host.
  updateStrategy: {type: OnDelete}
  {{- include "drystone.pod" (list . "attach" .Values.node) | nindent 2 }}
      {{- include "drystone.host" . | nindent 6 }}
      containers:
        {{- range $name, $args := $services }}
        - name: {{ $name }}
          {{- with get ($.Values.node.metricsPorts | default dict) $name }}
          {{- $args = append $args (printf "--metrics=$(HOST_IP):%d" (int .)) }}
          ports: [{name: {{ $name }}, containerPort: {{ . }}}]
          readinessProbe: {httpGet: {path: /healthz, port: {{ . }}}, timeoutSeconds: 5}
          {{- end }}
          {{- if eq $name "map" }}
          # Ready while every device serves.
          readinessProbe:
            exec:
              command:
                - sh
                - -c
                - |
                  all=$(drystone --json map ls --no-users) && ! echo "$all" | grep '"problem": *"'
            periodSeconds: 60
            timeoutSeconds: 30
            failureThreshold: 1
          {{- end }}
          {{- $command := prepend $args "drystone" }}
          {{- if eq $name "shared" }}
          # Cluster file systems need --at-most-once.
          {{- $command = append $command "--at-most-once" }}
          {{- end }}
          command: {{ toJson $command }}
          {{- include "drystone.privileged" (list $ $name $.Values.node.attachImage) | nindent 10 }}
        {{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: drystone-node}
spec:
  {{- include "drystone.pod" (list . "node" .Values.node) | nindent 2 }}
      {{- include "drystone.host" . | nindent 6 }}
        {{- include "drystone.namedKeys" (list . "worker") | nindent 8 }}
        - {name: kubelet, hostPath: {path: {{ $kubelet }}}}
        - {name: socket, hostPath: {path: {{ $kubelet }}/plugins/csi.drystone.io, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: {{ $kubelet }}/plugins_registry}}
        # The host's systemd learns from a file there which mounts need the network.
        - {name: mount-options, hostPath: {path: /run/mount, type: DirectoryOrCreate}}
        {{- if .Values.node.seLinuxMount }}
        # Without these `mount` drops the option `context` and says nothing.
        - {name: selinux, hostPath: {path: /etc/selinux}}
        - {name: sys, hostPath: {path: /sys}}
        {{- end }}
      containers:
        - name: driver
          command: [drystone-kube, csi, --socket=/csi/csi.sock, --node=$(NODE){{ include "drystone.namedClusters" . }}]
          {{- include "drystone.privileged" (list . "node" "") | nindent 10 }}
            {{- include "drystone.namedKeysMount" . | nindent 12 }}
            - {name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional}
            - {name: socket, mountPath: /csi}
            - {name: mount-options, mountPath: /run/mount}
            {{- if .Values.node.seLinuxMount }}
            - {name: selinux, mountPath: /etc/selinux, readOnly: true}
            - {name: sys, mountPath: /sys}
            {{- end }}
        - args: [--csi-address=/csi/csi.sock, --kubelet-registration-path={{ $kubelet }}/plugins/csi.drystone.io/csi.sock]
          {{- include "drystone.sidecar" (list . "node-driver-registrar") | nindent 10 }}
          # SELinux keeps other containers from the socket of a privileged one.
          securityContext: {privileged: true}
          volumeMounts: [{name: socket, mountPath: /csi}, {name: registration, mountPath: /registration}]
        {{- if and .Values.node.attachImage (ne .Values.node.attachImage .Values.image) }}
        # Has each worker pull that image before an attach pod is deleted for it. If it cannot, this rollout stops, and the driver runs on.
        - name: attach-image
          image: {{ quote .Values.node.attachImage }}
          command: [sleep, infinity]
          resources: {requests: {cpu: 1m, memory: 4Mi}}
          securityContext: {runAsUser: 65534, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
        {{- end }}
