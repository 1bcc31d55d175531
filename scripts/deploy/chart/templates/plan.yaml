{{- /*
Runs `kvnode plan` before an upgrade changes the cluster file. A file that is invalid, or that the cluster would refuse,
then fails the upgrade and reaches no node.

Other upgrades omit the check, so that they can repair a cluster that is down. So do those that add nodes, because
`plan` needs the new nodes to be running; create-secrets.sh, which issues their certificates, validates that file.
*/ -}}
{{- $file := include "kvnode.clusterFile" . | trim }}
{{- $config := lookup "v1" "ConfigMap" .Release.Namespace .Release.Name }}
{{- $pods := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | dig "spec" "replicas" 0 }}
{{- if and (ne $file (dig "data" "cluster.toml" "" $config | trim)) (le (int .Values.nodes) (int $pods)) }}
{{- $name := print .Release.Name "-plan" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  cluster.toml: |
    {{- $file | nindent 4 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: pre-upgrade
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400  # until then, its log shows the plan or the refusal
  template:
    metadata:
      labels: { app.kubernetes.io/name: {{ $name }} }
    spec:
      {{- include "kvnode.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: plan
          {{- include "kvnode.container" . | nindent 10 }}
          args: [plan, --unchanged-ok]
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            limits: { memory: 512Mi }
          {{- include "kvnode.mounts" . | nindent 10 }}
      {{- include "kvnode.volumes" (dict "config" $name "secret" (print .Release.Name "-certs")) | nindent 6 }}
{{- end }}
