# An application whose Dapr sidecar keeps its state, actors and workflows in kvnode. Requires Dapr, kubernetes.yaml and
# the Secret "kvnode-gateway". See docs/how-to/deploy-on-kubernetes.md.
apiVersion: dapr.io/v1alpha1
kind: Component
metadata:
  name: statestore
spec:
  type: state.kvnode
  version: v1
  metadata:
    - { name: store, value: statestore }
    - { name: actorStateStore, value: "true" }
scopes: [app]  # a sidecar without the kvnode container could not load the component
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  replicas: 3
  selector:
    matchLabels: { app.kubernetes.io/name: app }
  template:
    metadata:
      labels: { app.kubernetes.io/name: app }
      annotations:
        dapr.io/enabled: "true"
        dapr.io/app-id: app
        dapr.io/app-port: "8000"
        dapr.io/pluggable-components: kvnode  # Dapr mounts its folder of sockets into this container
    spec:
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        fsGroup: 10001  # lets the sidecar, which runs as another user, open the component's socket
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        # Remove this constraint if there are no zones. matchLabelKeys leaves a rolling update's old pods out of it.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: { app.kubernetes.io/name: app }
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: { app.kubernetes.io/name: app }
      containers:
        - name: app
          image: localhost/app  # replace with your application
          imagePullPolicy: IfNotPresent
          ports:
            - { name: http, containerPort: 8000 }
        - name: kvnode
          image: localhost/kvnode  # replace with the image in your registry
          imagePullPolicy: IfNotPresent
          args: [component, --log-json]
          env:
            - name: KVNODE_ZONE  # empty, and thus ignored, unless the pod has this label
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
          lifecycle:
            # The sidecar looks for sockets only once. It is the pod's last container, so it starts after this hook.
            postStart:
              exec: { command: [sh, -c, "until test -S /tmp/dapr-components-sockets/kvnode.sock; do sleep 0.1; done"] }
            # All containers of a pod are stopped at once, and the sidecar still saves state while it shuts down.
            preStop:
              exec: { command: [sleep, "10"] }
          resources:
            requests: { cpu: 250m, memory: 256Mi }
            limits: { memory: 1Gi }
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/kvnode, readOnly: true }
            - { name: certs, mountPath: /etc/kvnode/certs, readOnly: true }
            - { name: memory, mountPath: /var/lib/kvnode }
      volumes:
        - name: config
          configMap: { name: kvnode }
        - name: certs
          secret:
            secretName: kvnode-gateway
            defaultMode: 288  # 0440
            items:
              - { key: ca.pem, path: ca.pem }
              - { key: gateway.pem, path: gateway.pem }
              - { key: gateway.key, path: gateway.key }
        - name: memory  # keeps the sidecar's settings if only this container restarts
          emptyDir: {}
