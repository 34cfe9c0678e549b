apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.drystone.io}
spec: {attachRequired: true, storageCapacity: true, fsGroupPolicy: File, seLinuxMount: {{ .Values.node.seLinuxMount | default false }} }
{{- range $name, $class := .Values.storageClasses }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ $name }}
  annotations: {storageclass.kubernetes.io/is-default-class: {{ $class.default | default false | quote }}}
provisioner: csi.drystone.io
allowVolumeExpansion: true
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" }}
mountOptions: {{ $class.mountOptions | default list | toJson }}
parameters:
  pool: {{ required "each storage class needs a pool" $class.pool | quote }}
  {{- with $class.cluster }}
  {{- if not (hasKey ($.Values.clusters | default dict) .) }}
  {{- fail (printf "the storage class %s names the cluster %s, which is not in clusters" $name .) }}
  {{- end }}
  cluster: {{ quote . }}
  {{- end }}
  {{- if hasKey $class "passphraseSecret" }}
  {{- if $class.networks }}
  {{- fail (printf "the storage class %s makes shared file systems, which cannot be encrypted" $name) }}
  {{- end }}
  encrypted: "true"
  csi.storage.k8s.io/node-stage-secret-name: {{ required "passphraseSecret needs a name" $class.passphraseSecret.name | quote }}
  csi.storage.k8s.io/node-stage-secret-namespace: {{ $class.passphraseSecret.namespace | default $.Release.Namespace | quote }}
  {{- else if hasKey $class "encrypted" }}
  {{- fail (printf "the storage class %s has the key encrypted: give it a passphraseSecret instead" $name) }}
  {{- end }}
  {{- if $class.networks }}
  networks: {{ join "," $class.networks | quote }}
  {{- end }}
  csi.storage.k8s.io/fstype: {{ $class.fsType | default (ternary "ext4" "nfs" (empty $class.networks)) }}
  {{- include "drystone.limits" $class.limits }}
{{- end }}
{{- range $name, $limits := .Values.attributesClasses }}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: {{ $name }}}
driverName: csi.drystone.io
parameters:
  {{- include "drystone.limits" (merge (deepCopy $limits) (dict "iops" "0" "bandwidth" "0" "burst" "1")) }}
{{- end }}
{{- if .Values.snapshots }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: drystone}
driver: csi.drystone.io
deletionPolicy: Delete
{{- end }}
{{- if .Values.groupSnapshots }}
{{- $served := .Capabilities.APIVersions }}
{{- $older := or ($served.Has "groupsnapshot.storage.k8s.io/v1beta1") ($served.Has "groupsnapshot.storage.k8s.io/v1beta2") }}
{{- if and $older (not ($served.Has "groupsnapshot.storage.k8s.io/v1")) }}
{{- fail "groupSnapshots needs external-snapshotter 8.6 or later, with the feature gate CSIVolumeGroupSnapshot" }}
{{- end }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata: {name: drystone}
driver: csi.drystone.io
deletionPolicy: Delete
{{- end }}
