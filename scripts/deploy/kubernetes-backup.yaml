# A daily backup. Requires kubernetes.yaml, the Secret "kvnode-backup" and the volume claim "kvnode-backups".
# Set the image in your copy; see docs/how-to/deploy-on-kubernetes.md.
# Generated from the Helm chart by scripts/deploy/generate.py (checksum c825c9a7d0143007).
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
              command:  # Kubernetes turns $$ into $
                - sh
                - -c
                - |
                  # Write today's backup without replacing that of another release, such as the one that this release was restored from.
                  # The top of the volume belongs to the release that .owner names. Any other release has the directory NAME.NAMESPACE.
                  set -eu
                  volume=$1 release=$2
                  may_own() { # An old backup does not name its cluster, but the nodes record when their last one was completed.
                      newest=$$(ls -t "$volume" | grep -m 1 '^...\.jsonl\.gz$') || return 0
                      written_s=$$(date -r "$volume/$newest" +%s) || exit
                      reports=$$(kvnode status --json | grep -o '"last_backup_ms":[0-9]*') || {
                          echo "no node has reported the time of its last backup; see kvnode status" >&2
                          exit 1
                      }
                      for report in $reports; do
                          apart_s=$$((${report#*:} / 1000 - written_s))
                          if [ "${apart_s#-}" -le 30 ]; then return 0; fi
                      done
                      echo "$newest is not this cluster's last backup, so this release uses the directory $release" >&2
                      return 1
                  }
                  directory=$volume/$release
                  if [ ! -d "$directory" ]; then
                      if [ ! -s "$volume/.owner" ] && may_own; then
                          echo "$release" >> "$volume/.owner" # if two releases append at once, the first line counts
                      fi
                      if [ -s "$volume/.owner" ]; then read -r owner < "$volume/.owner"; fi
                      if [ "${owner:-}" = "$release" ]; then directory=$volume; else mkdir "$directory"; fi
                  fi
                  # Last week's file is replaced only by a complete snapshot.
                  exec kvnode backup --require-snapshot --log-json "$directory/$$(date +%a).jsonl.gz"
              args: [back-up, /backups, kvnode.$(POD_NAMESPACE)]
              env:
                - name: POD_NAMESPACE
                  valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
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
