{{- $name := include "kvnode.name" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: { app.kubernetes.io/name: {{ $name }} }
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # a node becomes ready only after connecting to its peers
  selector: { app.kubernetes.io/name: {{ $name }} }
  ports:
    - { name: kvnode, port: 7401 }
    - { name: metrics, port: 9401 }
---
{{ include "kvnode.disruptionBudget" $name }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  serviceName: {{ $name }}
  replicas: {{ int .Values.nodes }}
  podManagementPolicy: Parallel  # a node is not ready without a quorum, so OrderedReady would never start the second
  # With Parallel, a rolling update can stop a pod while another is down, and it ignores the disruption budget
  # (https://github.com/kubernetes/kubernetes/issues/96218). Apply changes with restart-pods.sh instead.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: { app.kubernetes.io/name: {{ $name }} }
  template:
    metadata:
      {{- include "kvnode.podMetadata" (dict "name" $name "Values" .Values) | nindent 6 }}
    spec:
      {{- include "kvnode.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 30
      {{- include "kvnode.spread" (dict "name" $name "zones" .Values.zones) | nindent 6 }}
      containers:
        - name: kvnode
          {{- include "kvnode.container" . | nindent 10 }}
          {{- with .Values.restore.file }}
          {{- /* A bare file name is in the release's own directory, if it has one (see files/back-up.sh). */}}
          {{- $own := contains "/" . | ternary "" (printf "/%s.%s" $name $.Release.Namespace) }}
          command:
            - sh
            - -c
            - from=$1; [ -d "$from" ] || from=$2; file=$from/$3; shift 3; exec kvnode "$@" --restore "$file"
            - restore
            - {{ print "/restore" $own | toJson }}
            - /restore
            - {{ toJson . }}
          {{- end }}
          args: [node, $(POD_NAME), --reload-on-change, --log-json]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: KVNODE_MACHINE
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: KVNODE_MACHINE_ZONE  # empty before Kubernetes 1.35, which copies this label from the machine
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            - { name: KVNODE_STAY_AFTER_LEAVE, value: "1" }  # a StatefulSet restarts every container that exits
          ports:
            - { name: kvnode, containerPort: 7401 }
            - { name: metrics, containerPort: 9401 }
          {{- /* A restore that is stopped begins again, so it gets a day instead of ten minutes. */}}
          {{- $attempts := empty .Values.restore.file | ternary 300 43200 }}
          startupProbe: { httpGet: { path: /livez, port: metrics }, periodSeconds: 2, failureThreshold: {{ $attempts }} }
          livenessProbe: { httpGet: { path: /livez, port: metrics }, timeoutSeconds: 5, failureThreshold: 6 }
          readinessProbe: { httpGet: { path: /readyz, port: metrics }, timeoutSeconds: 5, periodSeconds: 5 }
          resources: {{- toYaml .Values.resources | nindent 12 }}
          {{- include "kvnode.mounts" . | nindent 10 }}
            - { name: data, mountPath: /var/lib/kvnode }
            {{- if .Values.restore.file }}
            - { name: restore, mountPath: /restore, readOnly: true }
            {{- end }}
      {{- include "kvnode.volumes" (dict "config" $name "secret" (print $name "-certs")) | nindent 6 }}
        {{- with .Values.restore.volume }}
        - name: restore
          {{- toYaml . | nindent 10 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ toJson . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
