# Prometheus alerting rules. Load them with rule_files: [prometheus-rules.yaml]. See docs/reference/monitoring.md.
# The labels `cluster` and `worker` come from the masters' service discovery endpoint.
groups:
  - name: jobrunner
    rules:
      - alert: JobrunnerNoLeader
        # Masters without a leader refuse access tokens, so their own metrics may be absent.
        expr: count by (cluster) (up{master!=""}) unless on (cluster) jobrunner_master_is_leader == 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader
          description: No job can make progress. Restart the masters that are down to restore an election quorum.

      - alert: JobrunnerMasterBehind
        expr: >-
          max by (cluster) (jobrunner_raft_applied_index)
          - on (cluster) group_right () jobrunner_raft_applied_index > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Master {{ $labels.instance }} is {{ $value }} log entries behind"
          description: If another master is lost now, this one may have to catch up first. Check its disk and network.

      - alert: JobrunnerJobMissing
        # Applies to job names that have committed at least twice. Use name=~"..." to select or exclude names.
        expr: >-
          (time() - max by (cluster, name) (jobrunner_job_last_end_timestamp_seconds{state="committed"}) > 26 * 3600)
          and on (cluster, name) (max by (cluster, name) (jobrunner_job_runs_total{state="committed",name!="other"}) > 1)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }} has not committed for {{ $value | humanizeDuration }}"
          description: The job is expected to commit daily. Check its runs with `jobrunner jobs --name NAME`.

      - alert: JobrunnerJobStalled
        expr: sum by (cluster) (jobrunner_jobs_stalled) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} running jobs are stalled"
          description: "`jobrunner jobs --state running` shows each job's wait reason."

      - alert: JobrunnerDiskLow
        expr: jobrunner_worker_disk_free_bytes / jobrunner_worker_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.worker }} has {{ $value | humanizePercentage }} free disk space"
          description: Map output stays on the disk until its job finishes. Attempts fail when the disk is full.

      - alert: JobrunnerWorkerUnstable
        expr: changes(jobrunner_worker_session_start_time_seconds[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "Worker {{ $labels.worker }} was lost {{ $value }} times in an hour"
          description: Its attempts are restarted each time. `jobrunner cluster status` shows why it was lost.

      - alert: JobrunnerNotificationFailed
        expr: sum by (cluster, sink) (increase(jobrunner_notifications_failed_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A job notification to {{ $labels.sink }} could not be delivered"
          description: The job's event history shows the sink's response.
