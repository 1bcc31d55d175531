{{- if .Values.backup.enabled }}
{{- $name := print .Release.Name "-backup" }}
{{- $backup := .Values.backup -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
spec:
  schedule: {{ toJson $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: {{ int $backup.deadlineSeconds }}
      template:
        metadata:
          labels: { app.kubernetes.io/name: {{ $name }} }
        spec:
          {{- include "kvnode.pod" . | nindent 10 }}
          restartPolicy: Never  # a failed attempt keeps its log, and the Job starts another pod
          containers:
            - name: backup
              {{- include "kvnode.container" . | nindent 14 }}
              # Kubernetes turns $$ into $. Last week's file is replaced only by a complete snapshot.
              command: [sh, -c, "exec kvnode backup --require-snapshot --log-json /backups/$$(date +%a).jsonl.gz"]
              env:
                - { name: KVNODE_CERT, value: /etc/kvnode/certs/backup.pem }
                - { name: KVNODE_KEY, value: /etc/kvnode/certs/backup.key }
              resources: {{- toYaml $backup.resources | nindent 16 }}
              {{- include "kvnode.mounts" . | nindent 14 }}
                - { name: backups, mountPath: /backups }
          {{- include "kvnode.volumes" (dict "config" .Release.Name "secret" $name) | nindent 10 }}
            - name: backups
              {{- toYaml $backup.volume | nindent 14 }}
{{- end }}
