{{- /*
Runs files/check_change.py before an upgrade, a rollback or a sync of Argo CD, which fails if the script does.

The script compares the files when it runs, because a rollback uses the hooks that were rendered for its target, and
`lookup` finds nothing in `helm template`. An upgrade that is known to keep the cluster file needs no Job.
*/ -}}
{{- $cluster := include "kvnode.name" . }}
{{- $file := include "kvnode.clusterFile" . | trim }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace $cluster | dig "data" "cluster.toml" "" | trim }}
{{- $events := eq $file $installed | ternary "pre-rollback" "pre-upgrade,pre-rollback" }}
{{- $name := print $cluster "-plan" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  cluster.toml: |
    {{- $file | nindent 4 }}
  check_change.py: |
    {{- .Files.Get "files/check_change.py" | trim | nindent 4 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: {{ $events }}
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 600  # Argo CD would wait forever for a pod that cannot start
  ttlSecondsAfterFinished: 86400  # until then, its log shows the plan or the refusal
  template:
    metadata:
      {{- include "kvnode.podMetadata" (dict "name" $name "Values" .Values) | nindent 6 }}
    spec:
      {{- include "kvnode.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: plan
          {{- include "kvnode.container" . | nindent 10 }}
          command: [python, check_change.py, cluster.toml, /installed/cluster.toml]
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            limits: { memory: 512Mi }
          {{- include "kvnode.mounts" . | nindent 10 }}
            - { name: installed, mountPath: /installed, readOnly: true }
      {{- /* The Job acts as the admin, so it gets none of the nodes' keys. */}}
      {{- $items := list }}
      {{- range list "ca.pem" "admin.pem" "admin.key" }}{{ $items = append $items (dict "key" . "path" .) }}{{ end }}
      {{- /* Argo CD also runs the Job before the first installation, when the optional objects may not exist. */}}
      {{- include "kvnode.volumes" (dict "config" $name "secret" (print $cluster "-certs") "optional" true "items" $items) | nindent 6 }}
        - name: installed
          configMap: { name: {{ $cluster }}, optional: true }
