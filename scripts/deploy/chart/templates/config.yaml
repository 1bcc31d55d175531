apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  cluster.toml: |
    {{- include "kvnode.clusterFile" . | trim | nindent 4 }}
