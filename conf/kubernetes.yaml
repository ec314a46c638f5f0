# Three masters and two workers on Kubernetes. docs/reference/deploy.md has the whole guide. Create the secret first:
#   jobrunner cluster certificates tls
#   jobrunner cluster init files --address=jobrunner-master-{0,1,2}.jobrunner-masters:7100 \
#       --set cluster.tls_ca=/etc/jobrunner/ca.pem --set web.listen=0.0.0.0:7180 \
#       --set={cluster,web}.tls_cert=/etc/jobrunner/cert.pem --set={cluster,web}.tls_key=/etc/jobrunner/key.pem
#   kubectl create secret generic jobrunner --from-file files --from-file=tls/{ca,cert,key}.pem
# Build the image as conf/Dockerfile describes, and put its name below.
apiVersion: v1
kind: Service
metadata: { name: jobrunner-masters }
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Masters must reach each other before a leader is elected.
  selector: { app: jobrunner-master }
  ports: [{ port: 7100 }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: jobrunner-masters }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: jobrunner-master } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: jobrunner-master }
spec:
  serviceName: jobrunner-masters
  replicas: 3
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: jobrunner-master } }
  template:
    metadata: { labels: { app: jobrunner-master } }
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      affinity:
        podAntiAffinity: # One master per node, so losing a node loses at most one master.
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: { app: jobrunner-master } } }
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: master
          image: registry.example/jobrunner:latest
          # A master writes its identity and its log beside the cluster's files, so those are linked from the secret.
          # A pod that restarts on a new volume joins the running group as a new member and receives the log.
          # `kubectl port-forward` needs --bind.
          command: [sh, -c]
          args:
            - mkdir -p -m 700 /data/cluster &&
              ln -sf /etc/jobrunner/cluster.toml /etc/jobrunner/cluster.json /etc/jobrunner/token /data/cluster/ &&
              exec jobrunner master --config /data/cluster/cluster.toml --id "${HOSTNAME##*-}" --init --bind 0.0.0.0
          ports: [{ containerPort: 7100 }, { containerPort: 7180, name: pages }]
          # Live: the disk responds. Ready: the master votes, and has the log and the jobs' data. Loss of quorum causes no restart.
          startupProbe: { httpGet: { path: /livez, port: pages, scheme: HTTPS }, failureThreshold: 60, periodSeconds: 5 }
          livenessProbe: { httpGet: { path: /livez, port: pages, scheme: HTTPS }, failureThreshold: 6, periodSeconds: 10 }
          readinessProbe: { httpGet: { path: /readyz, port: pages, scheme: HTTPS }, periodSeconds: 5 }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: secret, mountPath: /etc/jobrunner, readOnly: true }
          resources: { requests: { cpu: 500m, memory: 512Mi } }
      volumes:
        - { name: secret, secret: { secretName: jobrunner, defaultMode: 0400 } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 10Gi } } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: jobrunner-workers }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: jobrunner-worker } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: jobrunner-worker }
spec:
  serviceName: jobrunner-workers
  replicas: 2 # At least two: a pod is replaced only after it has exited, so another must take its map output.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector: { matchLabels: { app: jobrunner-worker } }
  template:
    metadata: { labels: { app: jobrunner-worker } }
    spec:
      # On SIGTERM, a worker finishes its attempts and hands its map output over. Keep this above its grace period below.
      terminationGracePeriodSeconds: 120
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: worker
          image: registry.example/jobrunner:latest
          command: [sh, -c]
          args:
            - mkdir -p -m 700 /data/cluster &&
              ln -sf /etc/jobrunner/cluster.toml /etc/jobrunner/cluster.json /etc/jobrunner/token /data/cluster/ &&
              exec jobrunner worker --config /data/cluster/cluster.toml --id "${HOSTNAME##*-}" --host "$POD_IP" --port 7200
          env:
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: HOME, value: /tmp }
            - { name: JOBRUNNER_WORKER__GRACE_MS, value: "110000" }
            # 16 GiB. The rest of ephemeral-storage is for /tmp, which holds the jobs' requirements and their own files.
            - { name: JOBRUNNER_WORKER__DISK_BYTES, value: "17179869184" }
          ports: [{ containerPort: 7200, name: shuffle }]
          readinessProbe: { tcpSocket: { port: shuffle }, periodSeconds: 5 }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
            - { name: secret, mountPath: /etc/jobrunner, readOnly: true }
          # A worker derives its slots and memory from the limits. Without them, it would use the whole node.
          resources:
            requests: { cpu: "2", memory: 2Gi, ephemeral-storage: 20Gi }
            limits: { cpu: "2", memory: 2Gi, ephemeral-storage: 20Gi }
      volumes:
        - { name: secret, secret: { secretName: jobrunner, defaultMode: 0400 } }
        - { name: data, emptyDir: {} } # Map output, which can be recomputed.
        - { name: tmp, emptyDir: {} }
