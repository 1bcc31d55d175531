{{- $follower := .Values.continuousBackup | default dict }}{{/* with --reuse-values, Helm ignores the defaults of a newer chart */}}
{{- if $follower.enabled }}
{{- $cluster := include "kvnode.name" . }}
{{- $name := print $cluster "-follower" -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
spec:
  replicas: 1
  strategy: { type: Recreate }  # two followers cannot write one file
  selector:
    matchLabels: { app.kubernetes.io/name: {{ $name }} }
  template:
    metadata:
      {{- include "kvnode.podMetadata" (dict "name" $name "Values" .Values) | nindent 6 }}
    spec:
      {{- include "kvnode.pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:  # the backup should survive the machines of the nodes
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app.kubernetes.io/name: {{ $cluster }} }
      containers:
        - name: follower
          {{- include "kvnode.container" . | nindent 10 }}
          command: [kvnode, backup, --follow, --log-json]
          args:
            - {{ print "/continuous/" ($follower.file | default (printf "%s.%s.db" $cluster .Release.Namespace)) | toJson }}
            {{- range $option := list "every" "keep" }}
            {{- with get $follower $option }}
            - {{ printf "--%s=%s" $option . | toJson }}
            {{- end }}
            {{- end }}
          env:
            - { name: KVNODE_CERT, value: /etc/kvnode/certs/backup.pem }
            - { name: KVNODE_KEY, value: /etc/kvnode/certs/backup.key }
            - { name: TMPDIR, value: /tmp }  # the image's own is not writable in this pod
          resources: {{ $follower.resources | default dict | toJson }}
          {{- include "kvnode.mounts" . | nindent 10 }}
            - { name: continuous, mountPath: /continuous }
            - { name: scratch, mountPath: /tmp }
      {{- include "kvnode.volumes" (dict "config" $cluster "secret" (print $cluster "-backup")) | nindent 6 }}
        - name: continuous
          {{- toYaml $follower.volume | nindent 10 }}
        - name: scratch  # a restore sorts its keys there
          emptyDir: {}
{{- end }}
