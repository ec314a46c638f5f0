# promtool unit tests: series with one sample per minute, and the alerts that they raise.
rule_files: [RULES]
evaluation_interval: 1m
tests:
  - name: a master that hangs, a full disk, a worker that comes and goes, a stalled job
    interval: 1m
    input_series:
      - {series: 'jobrunner_master_is_leader{cluster="c",instance="a"}', values: "1x60"}
      - {series: 'jobrunner_raft_applied_index{cluster="c",instance="a"}', values: "0+1000x60"}
      - {series: 'jobrunner_raft_applied_index{cluster="c",instance="b"}', values: "0+900x60"}
      - {series: 'jobrunner_raft_applied_index{cluster="c",instance="d"}', values: "0+100x60"}
      - {series: 'jobrunner_worker_disk_free_bytes{cluster="c",worker="3"}', values: "5x60"}
      - {series: 'jobrunner_worker_disk_size_bytes{cluster="c",worker="3"}', values: "100x60"}
      - {series: 'jobrunner_worker_session_start_time_seconds{cluster="c",worker="4"}', values: "1x10 2x10 3x10 4x30"}
      - {series: 'jobrunner_worker_session_start_time_seconds{cluster="c",worker="5"}', values: "1x30 2x30"}
      - {series: 'jobrunner_jobs_stalled{cluster="c",instance="a"}', values: "0x30 2x30"}
    promql_expr_test:
      - expr: count by (alertname, instance, worker) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="JobrunnerMasterBehind", instance="d"}', value: 1}
          - {labels: '{alertname="JobrunnerDiskLow", worker="3"}', value: 1}
          - {labels: '{alertname="JobrunnerWorkerUnstable", worker="4"}', value: 1}
          - {labels: '{alertname="JobrunnerJobStalled"}', value: 1}

  - name: a daily job that did not come, told by another leader than before; a name that was used once
    interval: 1h
    input_series:
      - {series: 'jobrunner_job_last_end_timestamp_seconds{cluster="c",instance="a",name="daily",state="committed"}', values: "0x10"}
      - {series: 'jobrunner_job_last_end_timestamp_seconds{cluster="c",instance="b",name="daily",state="committed"}', values: "_x10 0x30"}
      - {series: 'jobrunner_job_runs_total{cluster="c",instance="b",name="daily",state="committed"}', values: "_x10 9x30"}
      - {series: 'jobrunner_job_last_end_timestamp_seconds{cluster="c",instance="b",name="once",state="committed"}', values: "0x40"}
      - {series: 'jobrunner_job_runs_total{cluster="c",instance="b",name="once",state="committed"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS)
        eval_time: 25h
        exp_samples: []
      - expr: count by (alertname, name) (ALERTS)
        eval_time: 28h
        exp_samples:
          - {labels: '{alertname="JobrunnerJobMissing", name="daily"}', value: 1}
