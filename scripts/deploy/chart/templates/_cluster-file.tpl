{{/* The name of the cluster and its objects. It is in every data directory and certificate, so it cannot change. */}}
{{- define "kvnode.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* The cluster file. A JSON string, number or array of strings is also valid TOML. */}}
{{- define "kvnode.clusterFile" -}}
{{- include "kvnode.checkValues" . }}
{{- $name := include "kvnode.name" . -}}
[cluster]
name = "{{ $name }}"
data_dir = "/var/lib/kvnode/data"
{{- include "kvnode.keys" .Values.cluster }}
{{- range $number := until (int .Values.nodes) }}

[[nodes]]
id = "{{ $name }}-{{ $number }}"
host = "{{ $name }}-{{ $number }}.{{ $name }}.{{ $.Release.Namespace }}.svc"
port = 7401
listen = "0.0.0.0"
{{- with $.Values.zones }}
zone = {{ index . $number | toJson }}
{{- end }}
{{- end }}

[metrics]
port = 9401

[security]
clients = "users"
certs = "certs"
{{- $settings := .Values.gateway.settings }}
{{- $service := printf "%s-gateway" $name }}
{{- $inNamespace := printf "%s.%s" $service .Release.Namespace }}
{{- $hosts := list $service $inNamespace (print $inNamespace ".svc") (print $inNamespace ".svc.cluster.local") }}

[gateway]
host = "0.0.0.0"
tls = "on"
allowed_hosts = {{ concat $hosts ($settings.allowed_hosts | default list) | toJson }}
{{- include "kvnode.keys" (omit $settings "allowed_hosts") }}
{{- with .Values.limits }}

[limits]
{{- include "kvnode.keys" . }}
{{- end }}
{{- range $store, $table := .Values.stores }}

[stores.{{ toJson $store }}]
{{- include "kvnode.keys" $table }}
{{- end }}
{{- range $user, $table := .Values.users }}

[users.{{ toJson $user }}]
{{- include "kvnode.keys" (omit $table "may") }}
may = [
{{- range $table.may }}
  { {{ include "kvnode.keys" . | trim | replace "\n" ", " }} },
{{- end }}
]
{{- end }}
{{ end }}

{{- define "kvnode.keys" }}
{{- range $key, $value := . }}
{{ regexMatch "^\\w+$" $key | ternary $key (toJson $key) }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{/* Refuses the values that a schema cannot judge, or for which its message would not name the remedy. */}}
{{- define "kvnode.checkValues" }}
{{- $nodes := int .Values.nodes }}
{{- if and .Values.zones (ne (len .Values.zones) $nodes) }}
{{- fail (printf "zones has %d entries, but nodes is %d; list the zone of each node, or set zones to []" (len .Values.zones) $nodes) }}
{{- end }}
{{- range keys (pick .Values.cluster "name" "data_dir") }}
{{- fail (printf "cluster.%s is set by the chart; remove it from the values" .) }}
{{- end }}
{{- range keys (pick .Values.gateway.settings "host" "http_port" "grpc_port" "user" "tls" "cert" "key") }}
{{- fail (printf "gateway.settings.%s is set by the chart; remove it from the values" .) }}
{{- end }}
{{- if and .Values.backup.enabled (not .Values.backup.volume) }}
{{- fail "backups have no destination; set backup.volume, for example to {persistentVolumeClaim: {claimName: kvnode-backups}}" }}
{{- end }}
{{- with .Values.continuousBackup }}
{{- if and .enabled (not .volume) }}
{{- fail "the continuous backup has no destination; set continuousBackup.volume, for example to {persistentVolumeClaim: {claimName: kvnode-continuous}}" }}
{{- end }}
{{- end }}
{{- if ne (empty .Values.restore.file) (empty .Values.restore.volume) }}
{{- fail "only one of restore.file and restore.volume is set; set both, or neither" }}
{{- end }}
{{- if eq (toString .Values.enabled) "false" }}
{{- fail "enabled is false, but only a parent chart can omit this one; add `condition: kvnode.enabled` to its dependency" }}
{{- end }}
{{- if hasKey (.Values.podLabels | default dict) "app.kubernetes.io/name" }}
{{- fail "the pod label app.kubernetes.io/name is set by the chart; remove it from podLabels" }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvnode.name" .) }}
{{- if lt $nodes (sub .spec.replicas 1) }}
{{- fail (printf "nodes would fall from %d to %d, which can lose a quorum; run `kvnode leave` for the last node, and lower nodes by one" (int .spec.replicas) $nodes) }}
{{- end }}
{{- end }}
{{- end }}
