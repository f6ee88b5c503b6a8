# Alert rules for gpulayer: see docs/operate/monitoring.md. `critical` should wake someone; `warning` can wait for the morning.
#
# Only the leader exports the series about members, services and the queue. The rules drop its `instance` and look back
# a minute, so that a change of leader does not restart their timers.
groups:
  - name: gpulayer-cluster
    rules:
      # It is based on `up`, because nodes reject the scrape's token after 10 minutes without a leader.
      - alert: GpulayerNoLeader
        expr: count by (cluster) (up{job="gpulayer"}) unless on (cluster) gpulayer_leader{job="gpulayer"} == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The cluster has no leader, or Prometheus cannot scrape it.
          action: Run `gpulayer cluster status`. Running replicas keep serving, but nothing is placed or moved.

      - alert: GpulayerNoTargets
        expr: absent(up{job="gpulayer"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus has discovered no gpulayer node.
          action: Check the discovery URL, the token and the CA file. Prometheus's log has the error.

      - alert: GpulayerQuorumAtRisk
        expr: |
          max by (cluster) (max_over_time(gpulayer_voters_responding[1m]))
            <= floor(max by (cluster) (max_over_time(gpulayer_voters[1m]) > 2) / 2) + 1
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: Only {{ $value }} voters respond. The cluster loses its quorum if another one fails.
          action: Run `gpulayer cluster status`, and start or replace the missing voters.

      - alert: GpulayerStorageFailed
        expr: max by (cluster, node) (gpulayer_storage_failed) == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.node }} cannot write its Raft log."
          action: Check the disk, and then restart the daemon.

      - alert: GpulayerSlowCommits
        expr: histogram_quantile(0.9, sum by (cluster, le) (rate(gpulayer_commit_duration_seconds_bucket[10m]))) > 0.5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A tenth of the commits take more than 0.5 s.
          action: Check the voters' disks and the network between them.

  - name: gpulayer-nodes
    rules:
      - alert: GpulayerNodeDown
        expr: |
          max by (cluster, member) (max_over_time(gpulayer_member_up[1m])) == 0
            unless on (cluster, member) max_over_time(gpulayer_member_cordoned[1m]) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The leader cannot reach the daemon on {{ $labels.member }}.
          action: Run `gpulayer node list`. Cordon a node before planned work to avoid this alert.

      - alert: GpulayerNodeFlapping
        expr: |
          max by (cluster, member) (max_over_time(gpulayer_member_flapping[1m])) == 1
            unless on (cluster, member) max_over_time(gpulayer_member_cordoned[1m]) == 1
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.member }} was lost at least 5 times in 15 minutes."
          action: Run `gpulayer node drain {{ $labels.member }}`, and check that host's network.

      - alert: GpulayerScrapeFailing
        expr: |
          max by (cluster, node) (up{job="gpulayer"}) == 0
            and on (cluster, node) label_replace(gpulayer_member_up == 1, "node", "$1", "member", "(.*)")
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} is up, but Prometheus cannot scrape it."
          action: See the error on Prometheus's targets page. Until then, no alert covers this node's GPUs or gateway.

      - alert: GpulayerDiskLow
        expr: max by (cluster, node) (gpulayer_disk_low) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The data directory's disk on {{ $labels.node }} is nearly full.
          action: Free some space. The node gets no new replicas, and as the leader it refuses new jobs.

      - alert: GpulayerGpuUnhealthy
        expr: min by (cluster, node, gpu) (gpulayer_gpu_healthy) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.gpu }} on {{ $labels.node }} is unhealthy."
          action: Run `gpulayer resources detect` on that node.

      - alert: GpulayerGpuHeldButIdle
        expr: |
          count by (cluster, node, job_name) (
            gpulayer_replica_gpu_utilization_ratio and on (cluster, node, gpu) gpulayer_gpu_idle_seconds > 3600
          ) and on (cluster) max_over_time(gpulayer_queue_jobs[1m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job_name }} has left GPUs on {{ $labels.node }} idle for an hour while other jobs wait."
          action: Cancel the job, or let it scale to zero with --min-replicas 0.

  - name: gpulayer-jobs
    rules:
      # 10 minutes is the default time for which the gateway holds a request while a model loads.
      - alert: GpulayerServiceDown
        expr: |
          max by (cluster, job_name) (max_over_time(gpulayer_service_replicas_ready[1m])) == 0
            and on (cluster, job_name) max_over_time(gpulayer_service_replicas_wanted[1m]) > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job_name }} has no ready replica."
          action: Run `gpulayer job status {{ $labels.job_name }}`.

      - alert: GpulayerServiceLost
        expr: max by (cluster, job_name) (max_over_time(gpulayer_service_lost[1m])) == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job_name }} has ended, because it has lost its node too often."
          action: Run `gpulayer status`, which prints the command that starts it again.

      - alert: GpulayerServiceDegraded
        expr: |
          (max by (cluster, job_name) (max_over_time(gpulayer_service_replicas_ready[1m])) > 0)
            < max by (cluster, job_name) (max_over_time(gpulayer_service_replicas_wanted[1m]))
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job_name }} has fewer ready replicas than it should."
          action: Run `gpulayer job status {{ $labels.job_name }}`.

      - alert: GpulayerServiceRestarting
        expr: sum by (cluster, job_name) (increase(gpulayer_restarts_total{cause!="requested"}[30m])) >= 5
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job_name }} has restarted at least 5 times in 30 minutes."
          action: Run `gpulayer job logs {{ $labels.job_name }}`.

      - alert: GpulayerQueueStuck
        expr: max by (cluster) (max_over_time(gpulayer_queue_oldest_wait_seconds[1m])) > 6 * 3600
        labels:
          severity: warning
        annotations:
          summary: A job has been in the queue for more than 6 hours.
          action: Run `gpulayer status`, which shows why each job waits.

  - name: gpulayer-gateway
    rules:
      - alert: GpulayerRequestsFailing
        expr: |
          (sum by (cluster, job_name) (increase(gpulayer_gateway_errors_total[5m])) >= 5)
            / sum by (cluster, job_name) (increase(gpulayer_gateway_requests_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: More than 5% of the requests to {{ $labels.job_name }} fail.
          action: Run `gpulayer job status {{ $labels.job_name }}`. The errors' `cause` label shows who fails.

      - alert: GpulayerGatewayProblem
        expr: |
          max by (cluster, node) (gpulayer_gateway_problems) > 0
            or sum by (cluster, node) (
              rate(gpulayer_gateway_rejected_total{reason=~"too_many_connections|gateway_overloaded"}[2m])
            ) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The gateway on {{ $labels.node }} is overloaded, or cannot use a port or its certificate.
          action: Run `gpulayer status`, and check that node's log.
