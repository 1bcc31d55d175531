{{- $name := include "kvnode.name" . }}
{{- if .Values.prometheus.monitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ .Values.prometheus.labels | default dict | toJson }}
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: {{ $name }} }
  endpoints:
    - port: metrics
      scheme: https
      tlsConfig:
        ca:
          secret: { name: {{ $name }}-monitor, key: ca.pem }
        cert:
          secret: { name: {{ $name }}-monitor, key: monitor.pem }
        keySecret: { name: {{ $name }}-monitor, key: monitor.key }
      relabelings:
        # A node's certificate has its host name, and not its pod's address.
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: __address__
          replacement: ${1}.{{ $name }}.{{ .Release.Namespace }}.svc:9401
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
{{- end }}
{{- if .Values.prometheus.rules }}
{{- /* One Prometheus may scrape several releases, so each series in a rule is restricted to this one. */}}
{{- $own := printf "job=%q, namespace=%q" $name .Release.Namespace }}
{{- $alerts := .Files.Get "alerts.yaml" | fromYaml }}
{{- range $group := $alerts.groups }}
{{- range .rules }}
{{- $expr := replace "job=\"kvnode\"" $own .expr }}
{{- $expr = regexReplaceAll "(kvnode_\\w+)\\{" $expr (printf "${1}{%s, " $own) }}
{{- $expr = regexReplaceAll "(kvnode_\\w+)([^\\w{]|$)" $expr (printf "${1}{%s}${2}" $own) }}
{{- if eq .alert "KvnodeBackupStale" }}
{{- $hours := int $.Values.backup.alertAfterHours }}
{{- $expr = replace "26 * 3600" (printf "%d * 3600" $hours) $expr }}
{{- if $.Values.backup.enabled }}
{{- /* Only the chart knows that backups are scheduled, so that a cluster without any is at fault. */}}
{{- $missing := dict "alert" "KvnodeBackupMissing" "for" (printf "%dh" $hours) "labels" .labels }}
{{- $_ := set $missing "expr" (printf "max by (job) (kvnode_last_backup_timestamp_seconds{%s}) == 0" $own) }}
{{- $_ := set $missing "annotations" (merge (dict "summary" "No scheduled backup has ever completed") .annotations) }}
{{- $_ := set $group "rules" (append $group.rules $missing) }}
{{- end }}
{{- end }}
{{- if and (eq .alert "KvnodeContinuousBackupStale") ($.Values.continuousBackup | default dict).enabled }}
{{- $missing := dict "alert" "KvnodeContinuousBackupMissing" "for" "1h" "labels" .labels }}
{{- $_ := set $missing "expr" (printf "max by (job) (kvnode_last_point_timestamp_seconds{%s}) == 0" $own) }}
{{- $_ := set $missing "annotations" (merge (dict "summary" "The continuous backup has never stored a point") .annotations) }}
{{- $_ := set $group "rules" (append $group.rules $missing) }}
{{- end }}
{{- $_ := set . "expr" $expr }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ .Values.prometheus.labels | default dict | toJson }}
spec: {{- toYaml $alerts | nindent 2 }}
{{- end }}
