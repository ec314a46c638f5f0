# A shared volume, and a job that runs every night on the cluster of kubernetes.yaml. See docs/reference/deploy.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: jobrunner-shared }
spec: { accessModes: [ReadWriteMany], resources: { requests: { storage: 100Gi } } }
---
apiVersion: batch/v1
kind: CronJob
metadata: { name: nightly }
spec:
  schedule: "0 2 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      podFailurePolicy: { rules: [{ action: Ignore, onPodConditions: [{ type: DisruptionTarget }] }] } # As in a drain.
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 1000
            fsGroup: 1000
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: submitter
              image: registry.example/jobrunner:latest
              command: [jobrunner, run, /shared/wordcount.py, /shared/books, --output, /shared/counts/$(NIGHT)]
              # All pods of one night have the same id, so a replacement waits for the job, or finds it committed.
              args: [--job-id, $(NIGHT), --resume, --dir, /etc/jobrunner]
              env:
                - { name: NIGHT, valueFrom: { fieldRef: { fieldPath: "metadata.labels['batch.kubernetes.io/job-name']" } } }
                - { name: HOME, value: /tmp }
              securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
              volumeMounts:
                - { name: shared, mountPath: /shared }
                - { name: tmp, mountPath: /tmp }
                - { name: secret, mountPath: /etc/jobrunner, readOnly: true }
              resources: { requests: { cpu: 250m, memory: 512Mi } }
          volumes:
            - { name: shared, persistentVolumeClaim: { claimName: jobrunner-shared } }
            - { name: tmp, emptyDir: {} }
            - { name: secret, secret: { secretName: jobrunner, defaultMode: 0400 } }
