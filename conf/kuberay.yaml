# A Ray cluster on Kubernetes that scales from zero, for the KubeRay operator. See docs/reference/ray.md.
#   docker build -f conf/Dockerfile --target ray -t registry.example/jobrunner-ray:latest .
#   export RAY_AUTH_MODE=token RAY_AUTH_TOKEN=$(openssl rand -hex 32)
#   kubectl create secret generic jobrunner-ray --from-literal=auth_token=$RAY_AUTH_TOKEN
#   kubectl apply -f conf/kuberay.yaml
#   kubectl port-forward service/jobrunner-head-svc 8265 &
#   ray job submit --address http://127.0.0.1:8265 --working-dir . -- python program.py     # with ray=True
# Add your jobs' dependencies to the image as conf/Dockerfile describes. Map output is stored in each pod's /var/tmp.
# Input, output and `output.temporary_url` need a bucket, or a volume that all pods mount.
# For `jobrunner cluster up --ray`, set minReplicas of the group cpu to 3, so that each master has its own pod.
apiVersion: ray.io/v1
kind: RayCluster
metadata: { name: jobrunner }
spec:
  rayVersion: "2.61.0" # The version in uv.lock.
  enableInTreeAutoscaling: true
  autoscalerOptions:
    idleTimeoutSeconds: 60
    env: &environment
      - &mode { name: RAY_AUTH_MODE, value: token }
      - &token
        name: RAY_AUTH_TOKEN
        valueFrom: { secretKeyRef: { name: jobrunner-ray, key: auth_token } }
      # How long nodes survive without the head.
      - &patience { name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "3600" }
    securityContext: &container-security
      { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
    volumeMounts: &mounts
      - { name: scratch, mountPath: /home/jobrunner, subPath: home }
      - { name: scratch, mountPath: /tmp, subPath: tmp }
      - { name: scratch, mountPath: /var/tmp, subPath: var }
  headGroupSpec:
    rayStartParams: { num-cpus: "0" } # It runs the drivers and their masters, but no tasks. Keep it off spot nodes.
    template:
      spec:
        securityContext: &pod-security { runAsNonRoot: true, runAsUser: 1000, seccompProfile: { type: RuntimeDefault } }
        volumes: &volumes [{ name: scratch, emptyDir: {} }]
        initContainers: &init
          # Every user can write to an emptyDir, so jobrunner refuses to keep its token and code directly in one.
          - name: private-directories
            image: registry.example/jobrunner-ray:latest
            command: [mkdir, -p, -m, "700", /scratch/home, /scratch/tmp, /scratch/var]
            securityContext: *container-security
            volumeMounts: [{ name: scratch, mountPath: /scratch }]
        containers:
          - name: ray-head
            image: registry.example/jobrunner-ray:latest
            env: *environment
            securityContext: *container-security
            volumeMounts: *mounts
            resources:
              limits: { cpu: "2", memory: 8Gi }
  workerGroupSpecs:
    - groupName: cpu
      replicas: 0
      minReplicas: 0
      maxReplicas: 8
      rayStartParams: {}
      template:
        spec:
          terminationGracePeriodSeconds: 120
          securityContext: *pod-security
          volumes: *volumes
          initContainers: *init
          containers:
            - name: ray-worker
              image: registry.example/jobrunner-ray:latest
              env: &worker-environment
                - *mode
                - *token
                - *patience
                # How long a deleted pod may finish its tasks and hand over their output. Keep it below the grace period.
                - { name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "110" }
              securityContext: *container-security
              volumeMounts: *mounts
              resources:
                limits: { cpu: "8", memory: 32Gi }
    - groupName: gpu
      replicas: 0
      minReplicas: 0
      maxReplicas: 4
      rayStartParams: {}
      template:
        spec:
          terminationGracePeriodSeconds: 120
          securityContext: *pod-security
          volumes: *volumes
          initContainers: *init
          containers:
            - name: ray-worker
              image: registry.example/jobrunner-ray:latest
              env: *worker-environment
              securityContext: *container-security
              volumeMounts: *mounts
              resources:
                limits: { cpu: "4", memory: 16Gi, nvidia.com/gpu: 1 }
          tolerations: [{ key: nvidia.com/gpu, operator: Exists, effect: NoSchedule }]
