# Three masters and two workers on Kubernetes. Create the secret first:
#   jobrunner cluster certificates tls
#   printf '[cluster]\ntls_ca = "/etc/jobrunner/ca.pem"\ntls_cert = "/etc/jobrunner/cert.pem"\ntls_key = "/etc/jobrunner/key.pem"\n' > k8s.toml
#   printf '[web]\nlisten = "0.0.0.0:7180"\ntls_cert = "/etc/jobrunner/cert.pem"\ntls_key = "/etc/jobrunner/key.pem"\n' >> k8s.toml
#   jobrunner cluster init files --config k8s.toml \
#     --address jobrunner-master-0.jobrunner-masters:7100 --address jobrunner-master-1.jobrunner-masters:7100 \
#     --address jobrunner-master-2.jobrunner-masters:7100
#   kubectl create secret generic jobrunner --from-file files/cluster.toml --from-file files/cluster.json \
#     --from-file files/token --from-file tls/ca.pem --from-file tls/cert.pem --from-file tls/key.pem
# Build the image in the repository root, and add your jobs' dependencies as conf/Dockerfile describes:
#   docker build -f conf/Dockerfile -t registry.example/jobrunner:latest .
# Input and output must be accessible to every worker: use an
# object store, or a volume that is mounted at the same path in every pod.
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
      affinity:
        podAntiAffinity: # One master per node, so losing a node loses at most one master.
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: { app: jobrunner-master } } }
      securityContext: { runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch }
      containers:
        - name: master
          image: registry.example/jobrunner:latest
          # A master's directory holds its identity. It is on the pod's own volume, next to copies of the cluster files.
          # A pod that restarts on a new volume joins the running group as a new member and receives the log.
          command: [sh, -c]
          args:
            - mkdir -p -m 700 /data/cluster &&
              cp -n /secret/cluster.toml /secret/cluster.json /secret/token /data/cluster/ &&
              exec jobrunner master --config /data/cluster/cluster.toml --id "${HOSTNAME##*-}" --init
          ports: [{ containerPort: 7100 }, { containerPort: 7180, name: pages }]
          # Live: the disk responds. Ready: the master votes, and has the log and the jobs' data. Loss of quorum causes no restart.
          startupProbe: { httpGet: { path: /livez, port: pages, scheme: HTTPS }, failureThreshold: 60, periodSeconds: 5 }
          livenessProbe: { httpGet: { path: /livez, port: pages, scheme: HTTPS }, failureThreshold: 6, periodSeconds: 10 }
          readinessProbe: { httpGet: { path: /readyz, port: pages, scheme: HTTPS }, periodSeconds: 5 }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: secret, mountPath: /secret, readOnly: true }
            - { name: secret, mountPath: /etc/jobrunner, readOnly: true }
          resources: { requests: { cpu: 500m, memory: 512Mi } }
      volumes:
        - { name: secret, secret: { secretName: jobrunner, defaultMode: 0400 } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 10Gi } } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: jobrunner-worker }
spec:
  serviceName: jobrunner-workers
  replicas: 2
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: jobrunner-worker } }
  template:
    metadata: { labels: { app: jobrunner-worker } }
    spec:
      # On SIGTERM, a worker finishes its attempts and hands its map output over. Keep this above its grace period below.
      terminationGracePeriodSeconds: 120
      securityContext: { runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch }
      containers:
        - name: worker
          image: registry.example/jobrunner:latest
          command: [sh, -c]
          args:
            - mkdir -p -m 700 /data/cluster &&
              cp -n /secret/cluster.toml /secret/cluster.json /secret/token /data/cluster/ &&
              exec jobrunner worker --config /data/cluster/cluster.toml --id "${HOSTNAME##*-}" --host "$POD_IP"
          env:
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: JOBRUNNER_WORKER__GRACE_MS, value: "110000" }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: secret, mountPath: /secret, readOnly: true }
            - { name: secret, mountPath: /etc/jobrunner, readOnly: true }
          # A worker derives its slots and memory from the limits. Without them, it would use the whole node.
          resources: { requests: { cpu: "2", memory: 2Gi }, limits: { cpu: "2", memory: 2Gi } }
      volumes:
        - { name: secret, secret: { secretName: jobrunner, defaultMode: 0400 } }
        - { name: data, emptyDir: {} } # Map output, which can be recomputed.
