# The gateway, for programs that use HTTP or gRPC. Requires kubernetes.yaml and the Secret "kvnode-gateway".
# Set the image in your copy; see docs/how-to/deploy-on-kubernetes.md.
# Generated from the Helm chart by scripts/deploy/generate.py (checksum 9f98320782fd17c2).
apiVersion: v1
kind: Service
metadata:
  name: kvnode-gateway
spec:
  selector: { app.kubernetes.io/name: kvnode-gateway }
  trafficDistribution: PreferClose  # a caller uses the gateways in its own zone while there is one
  ports:
    - { name: https, port: 3500 }
    - { name: grpc, port: 50001 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvnode-gateway
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: kvnode-gateway }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvnode-gateway
spec:
  replicas: 3
  strategy:
    rollingUpdate: { maxUnavailable: 0 }
  selector:
    matchLabels: { app.kubernetes.io/name: kvnode-gateway }
  template:
    metadata:
      labels: { app.kubernetes.io/name: kvnode-gateway }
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
      terminationGracePeriodSeconds: 40  # includes the preStop hook
      topologySpreadConstraints:
        # Remove this constraint if there are no zones. matchLabelKeys leaves a rolling update's old pods out of it.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: { app.kubernetes.io/name: kvnode-gateway }
        - topologyKey: kubernetes.io/hostname
          nodeTaintsPolicy: Honor
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: { app.kubernetes.io/name: kvnode-gateway }
      containers:
        - name: gateway
          image: localhost/kvnode
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          args: [gateway, --log-json]
          env:
            - { name: DAPR_API_TOKEN_FILE, value: /etc/kvnode/certs/api-token }
            - name: KVNODE_ZONE  # empty, and thus ignored, unless the pod has this label
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
          ports:
            - { name: https, containerPort: 3500 }
            - { name: grpc, containerPort: 50001 }
          lifecycle:
            # The Service sends new connections to a stopping pod until every machine has learned of its removal.
            preStop:
              exec: { command: [sleep, "10"] }
          # The gateway reconnects by itself, so an unreachable cluster is no reason to restart it.
          livenessProbe: { tcpSocket: { port: https }, initialDelaySeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
          readinessProbe:
            httpGet: { path: /v1.0/healthz, port: https, scheme: HTTPS }
            timeoutSeconds: 5
            periodSeconds: 5
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 500m
              memory: 256Mi
          volumeMounts:  # no subPath: subPath mounts do not receive updates
            - { name: config, mountPath: /etc/kvnode, readOnly: true }
            - { name: certs, mountPath: /etc/kvnode/certs, readOnly: true }
      volumes:
        - name: config
          configMap: { name: kvnode }
        - name: certs
          secret: { secretName: kvnode-gateway, defaultMode: 288 }  # 0440
