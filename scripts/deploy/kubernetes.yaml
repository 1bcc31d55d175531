# A three-node cluster. Requires your image, the ConfigMap "kvnode" and the Secret "kvnode-certs".
# Set the image in your copy; see docs/how-to/deploy-on-kubernetes.md.
# Generated from the Helm chart by scripts/deploy/generate.py (checksum 0592517dcd2a6dd3).
apiVersion: v1
kind: Service
metadata:
  name: kvnode
  labels: { app.kubernetes.io/name: kvnode }
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # a node becomes ready only after connecting to its peers
  selector: { app.kubernetes.io/name: kvnode }
  ports:
    - { name: kvnode, port: 7401 }
    - { name: metrics, port: 9401 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvnode
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: kvnode }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvnode
spec:
  serviceName: kvnode
  replicas: 3
  podManagementPolicy: Parallel  # a node is not ready without a quorum, so OrderedReady would never start the second
  # With Parallel, a rolling update can stop a pod while another is down, and it ignores the disruption budget
  # (https://github.com/kubernetes/kubernetes/issues/96218). Apply changes with restart-pods.sh instead.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: { app.kubernetes.io/name: kvnode }
  template:
    metadata:
      labels: { app.kubernetes.io/name: kvnode }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        # Strict, because a volume stays in the zone of its first pod. Remove this constraint if there are no zones.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: { app.kubernetes.io/name: kvnode }
        - topologyKey: kubernetes.io/hostname
          nodeTaintsPolicy: Honor
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: { app.kubernetes.io/name: kvnode }
      containers:
        - name: kvnode
          image: localhost/kvnode
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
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
          startupProbe: { httpGet: { path: /livez, port: metrics }, periodSeconds: 2, failureThreshold: 300 }
          livenessProbe: { httpGet: { path: /livez, port: metrics }, timeoutSeconds: 5, failureThreshold: 6 }
          readinessProbe: { httpGet: { path: /readyz, port: metrics }, timeoutSeconds: 5, periodSeconds: 5 }
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
              memory: 1Gi
          volumeMounts:  # no subPath: subPath mounts do not receive updates
            - { name: config, mountPath: /etc/kvnode, readOnly: true }
            - { name: certs, mountPath: /etc/kvnode/certs, readOnly: true }
            - { name: data, mountPath: /var/lib/kvnode }
      volumes:
        - name: config
          configMap: { name: kvnode }
        - name: certs
          secret: { secretName: kvnode-certs, defaultMode: 288 }  # 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
