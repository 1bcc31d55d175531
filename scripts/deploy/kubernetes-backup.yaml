# A daily backup. Requires kubernetes.yaml, the Secret "kvnode-backup" and the volume claim "kvnode-backups".
# Set the image in your copy; see docs/how-to/deploy-on-kubernetes.md.
# Generated from the Helm chart by scripts/deploy/generate.py (checksum c4b09d60941f21bb).
apiVersion: batch/v1
kind: CronJob
metadata:
  name: kvnode-backup
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 43200
      template:
        metadata:
          labels: { app.kubernetes.io/name: kvnode-backup }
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
          restartPolicy: Never  # a failed attempt keeps its log, and the Job starts another pod
          containers:
            - name: backup
              image: localhost/kvnode
              imagePullPolicy: IfNotPresent
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              # Kubernetes turns $$ into $. Last week's file is replaced only by a complete snapshot.
              command: [sh, -c, "exec kvnode backup --require-snapshot --log-json /backups/$$(date +%a).jsonl.gz"]
              env:
                - { name: KVNODE_CERT, value: /etc/kvnode/certs/backup.pem }
                - { name: KVNODE_KEY, value: /etc/kvnode/certs/backup.key }
              resources:
                limits:
                  memory: 1Gi
                requests:
                  cpu: 250m
                  memory: 256Mi
              volumeMounts:  # no subPath: subPath mounts do not receive updates
                - { name: config, mountPath: /etc/kvnode, readOnly: true }
                - { name: certs, mountPath: /etc/kvnode/certs, readOnly: true }
                - { name: backups, mountPath: /backups }
          volumes:
            - name: config
              configMap: { name: kvnode }
            - name: certs
              secret: { secretName: kvnode-backup, defaultMode: 288 }  # 0440
            - name: backups
              persistentVolumeClaim:
                claimName: kvnode-backups
