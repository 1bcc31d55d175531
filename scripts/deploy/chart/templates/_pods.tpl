{{/* Takes the pods' `name`, the `Values`, and optionally more `annotations`. */}}
{{- define "kvnode.podMetadata" -}}
labels: { app.kubernetes.io/name: {{ .name }}
  {{- range $key, $value := .Values.podLabels }}, {{ toJson $key }}: {{ toJson $value }}{{ end }} }
{{- with merge dict (.annotations | default dict) (.Values.podAnnotations | default dict) }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The settings that all pods share. */}}
{{- define "kvnode.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- $id := .Values.userId | default 10001 }}{{/* with --reuse-values, Helm ignores the defaults of a newer chart */}}
  {{- if ne (toString $id) "auto" }}
  runAsUser: {{ int $id }}
  runAsGroup: {{ int $id }}
  fsGroup: {{ int $id }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings that all containers share. */}}
{{- define "kvnode.container" -}}
image: {{ toYaml .Values.image }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{- define "kvnode.mounts" -}}
volumeMounts:  # no subPath: subPath mounts do not receive updates
  - { name: config, mountPath: /etc/kvnode, readOnly: true }
  - { name: certs, mountPath: /etc/kvnode/certs, readOnly: true }
{{- end }}

{{/* Takes the names of the ConfigMap and the Secret, whether the Secret is `optional`, and which `items` to mount, if not all. */}}
{{- define "kvnode.volumes" -}}
volumes:
  - name: config
    configMap: { name: {{ .config }} }
  - name: certs
    secret: { secretName: {{ .secret }}, defaultMode: 288{{ if .optional }}, optional: true{{ end }}
      {{- with .items }}, items: {{ toJson . }}{{ end }} }  # 0440
{{- end }}

{{/* Takes the pods' `name`, the `zones`, and whether a rolling update `surges` beyond the number of replicas. */}}
{{- define "kvnode.spread" -}}
topologySpreadConstraints:
  {{- if .zones }}
  {{- if .surges }}
  # Remove this constraint if there are no zones. matchLabelKeys leaves a rolling update's old pods out of it.
  {{- else }}
  # Strict, because a volume stays in the zone of its first pod. Remove this constraint if there are no zones.
  {{- end }}
  - topologyKey: topology.kubernetes.io/zone
    {{- include "kvnode.evenly" . | nindent 4 }}
  {{- end }}
  - topologyKey: kubernetes.io/hostname
    nodeTaintsPolicy: Honor
    {{- include "kvnode.evenly" . | nindent 4 }}
{{- end }}

{{- define "kvnode.evenly" -}}
maxSkew: 1
whenUnsatisfiable: DoNotSchedule
{{- if .surges }}
matchLabelKeys: [pod-template-hash]
{{- end }}
labelSelector:
  matchLabels: { app.kubernetes.io/name: {{ .name }} }
{{- end }}

{{/* Takes the pods' name. */}}
{{- define "kvnode.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: {{ . }} }
{{- end }}
