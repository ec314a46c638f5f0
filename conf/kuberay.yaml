# A Ray cluster on Kubernetes that scales from zero, for the KubeRay operator. This file has never been applied; the
# tests run the same commands on Ray nodes on a single machine.
#   docker build -f conf/Dockerfile --target ray -t registry.example/jobrunner-ray:latest .
#   export RAY_AUTH_MODE=token RAY_AUTH_TOKEN=$(openssl rand -hex 32)
#   kubectl create secret generic jobrunner-ray --from-literal=auth_token=$RAY_AUTH_TOKEN
#   kubectl apply -f conf/kuberay.yaml
#   kubectl port-forward service/jobrunner-head-svc 8265 &
#   ray job submit --address http://127.0.0.1:8265 --working-dir . -- python program.py     # with ray=True
# Add your jobs' dependencies to the image as conf/Dockerfile describes. Map output is stored in each pod's /var/tmp.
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
      - { name: RAY_AUTH_MODE, value: token }
      - name: RAY_AUTH_TOKEN
        valueFrom: { secretKeyRef: { name: jobrunner-ray, key: auth_token } }
      # How long nodes survive without the head.
      - { name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "3600" }
  headGroupSpec:
    rayStartParams: { num-cpus: "0" } # It runs the drivers and their masters, but no tasks. Keep it off spot nodes.
    template:
      spec:
        containers:
          - name: ray-head
            image: registry.example/jobrunner-ray:latest
            env: *environment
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
          containers:
            - name: ray-worker
              image: registry.example/jobrunner-ray:latest
              env: *environment
              resources:
                limits: { cpu: "8", memory: 32Gi }
    - groupName: gpu
      replicas: 0
      minReplicas: 0
      maxReplicas: 4
      rayStartParams: {}
      template:
        spec:
          containers:
            - name: ray-worker
              image: registry.example/jobrunner-ray:latest
              env: *environment
              resources:
                limits: { cpu: "4", memory: 16Gi, nvidia.com/gpu: 1 }
          tolerations: [{ key: nvidia.com/gpu, operator: Exists, effect: NoSchedule }]
