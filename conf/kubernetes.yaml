# Three masters and two workers on Kubernetes. Before it:
#   jobrunner cluster certificates tls
#   printf '[cluster]\ntls_ca = "/etc/jobrunner/ca.pem"\ntls_cert = "/etc/jobrunner/cert.pem"\ntls_key = "/etc/jobrunner/key.pem"\n' > k8s.toml
#   printf '[web]\nlisten = "0.0.0.0:7180"\ntls_cert = "/etc/jobrunner/cert.pem"\ntls_key = "/etc/jobrunner/key.pem"\n' >> k8s.toml
#   jobrunner cluster init files --config k8s.toml \
#     --address jobrunner-master-0.jobrunner-masters:7100 --address jobrunner-master-1.jobrunner-masters:7100 \
#     --address jobrunner-master-2.jobrunner-masters:7100
#   kubectl create secret generic jobrunner --from-file files/cluster.toml --from-file files/cluster.json \
#     --from-file files/token --from-file tls/ca.pem --from-file tls/cert.pem --from-file tls/key.pem
# The image needs jobrunner and the packages of your jobs. Input and output must be where every worker reaches them: an
# object store, or a volume that is mounted at one path everywhere.
apiVersion: v1
kind: Service
metadata: { name: jobrunner-masters }
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Masters find each other before any of them leads.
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
        podAntiAffinity: # One master a node: the loss of a node is then the loss of one.
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: { app: jobrunner-master } } }
      containers:
        - name: master
          image: registry.example/jobrunner:latest
          # The directory of a master is its identity: it is on the pod's own volume, beside copies of the files. A pod
          # that comes back on a new volume joins the group that runs as a new member, and gets the log.
          command: [sh, -c]
          args:
            - cp -n /secret/cluster.toml /secret/cluster.json /secret/token /data/ &&
              exec jobrunner master --config /data/cluster.toml --id "${HOSTNAME##*-}" --init
          ports: [{ containerPort: 7100 }, { containerPort: 7180, name: pages }]
          # Alive: the disk answers. Ready: it knows the leader and has caught up. A lost majority is no reason to restart.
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
      containers:
        - name: worker
          image: registry.example/jobrunner:latest
          command: [sh, -c]
          args:
            - cp -n /secret/cluster.toml /secret/cluster.json /secret/token /data/ &&
              exec jobrunner worker --config /data/cluster.toml --id "${HOSTNAME##*-}" --host "$POD_IP"
          env:
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: secret, mountPath: /secret, readOnly: true }
            - { name: secret, mountPath: /etc/jobrunner, readOnly: true }
          # A worker takes its slots and its memory from the limits. Without them it would use the whole node.
          resources: { requests: { cpu: "2", memory: 2Gi }, limits: { cpu: "2", memory: 2Gi } }
      volumes:
        - { name: secret, secret: { secretName: jobrunner, defaultMode: 0400 } }
        - { name: data, emptyDir: {} } # Map output; it can be made again.
