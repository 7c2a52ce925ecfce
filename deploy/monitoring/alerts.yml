# docs/monitoring.md says what to do about each alert. To test the rules: promtool test rules alerts.test.yml
groups:
  - name: gaia-processes
    rules:
      - alert: GaiaProcessDown
        expr: up{job=~"gaia-.+"} == 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.job }} at {{ $labels.instance }} does not answer."}
      - alert: GaiaLoopHangs
        expr: gaia_loop_hangs{job=~"gaia-web|gaia-worker"} == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The {{ $labels.loop }} loop at {{ $labels.instance }} hangs."}
      # A sample's timestamp is the start of its scrape by Prometheus' clock. A slow scrape adds to the difference.
      - alert: GaiaClockWrong
        expr: abs(gaia_clock_seconds{job=~"gaia-.+"} - timestamp(gaia_clock_seconds{job=~"gaia-.+"})) > 2
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The clock at {{ $labels.instance }} differs from Prometheus' by more than 2 s."}
      # Writes that fit into existing pages still succeed, so a full disk may cause too few 5xx for the error-rate alert.
      - alert: GaiaDatabaseFull
        expr: sum(increase(gaia_database_disk_full_total{job=~"gaia-.+"}[10m])) > 0
        labels: {severity: critical}
        annotations: {summary: PostgreSQL has run out of disk space.}

  - name: gaia-web
    rules:
      - alert: GaiaNoWeb
        expr: absent(up{job="gaia-web"} == 1)
        for: 1m
        labels: {severity: critical}
        annotations: {summary: No web process answers.}
      - alert: GaiaServerErrors
        expr: >-
          sum(rate(gaia_http_requests_total{job="gaia-web", status=~"5.."}[2m]))
          / sum(rate(gaia_http_requests_total{job="gaia-web"}[2m])) > 0.05
        for: 5m # well above the window, or a short burst would fire this minutes after it has ended
        labels: {severity: critical}
        annotations: {summary: More than 5 % of HTTP responses are server errors (5xx).}
      - alert: GaiaIngestFails
        expr: sum(rate(gaia_ingest_failures_total{job="gaia-web"}[2m])) > 0
        for: 3m
        labels: {severity: critical}
        annotations: {summary: Pupil metrics sent by apps cannot be stored.}
      - alert: GaiaPagesRefused
        expr: sum(rate(gaia_portal_pictures_total{job="gaia-web", outcome="refused"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: Web is overloaded and is refusing to refresh teachers' live pages.}

  - name: gaia-coordination
    rules:
      - alert: GaiaNoLeader
        expr: absent(gaia_raft_is_leader{job="gaia-node"} == 1)
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The cluster has no leader: agents cannot claim tasks or acquire locks."}
      # A stopped container disappears from DNS and so from the scrape targets. Compare with the member count instead.
      - alert: GaiaNodeMissing
        expr: sum(up{job="gaia-node"}) < max(count by (instance) (gaia_raft_member_lag{job="gaia-node"}))
        for: 2m
        labels: {severity: warning}
        annotations: {summary: Fewer nodes answer than the cluster has members.}
      # A node that is cut off or has a full disk still answers, and in a quiet cluster it hardly falls behind.
      - alert: GaiaNodeNotReady
        expr: gaia_node_ready{job="gaia-node"} == 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "The node at {{ $labels.instance }} is running but not ready. Its /readyz says why."}
      # A node that waits to be readmitted follows the log and is ready, but it does not count towards a majority.
      - alert: GaiaNodeStillJoining
        expr: gaia_raft_is_joining{job="gaia-node"} == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The node at {{ $labels.instance }} has not been admitted, so it does not vote."}
      - alert: GaiaMemberBehind
        expr: max by (member) (gaia_raft_member_lag{job="gaia-node"}) > 1000
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.member }} is more than 1,000 log entries behind the leader."}
      # Only nodes that have reached the newest fingerprint are compared. Right after a new one there may be no pair
      # to compare, hence max_over_time.
      - alert: GaiaStatesDiffer
        expr: >-
          max_over_time(count by (layout) (count_values by (layout) ("fingerprint",
            gaia_machine_fingerprint{job="gaia-node"} and on (instance)
            gaia_machine_fingerprint_time_seconds{job="gaia-node"}
            == scalar(max(gaia_machine_fingerprint_time_seconds{job="gaia-node"}))
          ))[5m:1m]) > 1
        labels: {severity: critical}
        annotations: {summary: Nodes have computed different states from the same Raft log.}
      - alert: GaiaLeaderChangesOften
        expr: max(changes(gaia_raft_term{job="gaia-node"}[15m])) > 5
        labels: {severity: warning}
        annotations: {summary: There were more than five leader elections in 15 minutes.}
      # The lag is measured in time, because the number of revisions that matters depends on the load.
      - alert: GaiaProjectionBehind
        expr: >-
          max(gaia_machine_revision{job="gaia-node"} offset 1m)
          > max(gaia_projection_revision{job="gaia-node"})
        for: 2m
        labels: {severity: critical}
        annotations: {summary: The rows in PostgreSQL are more than a minute behind the cluster.}
      - alert: GaiaNodeDutyFails
        expr: gaia_node_duty_failing{job="gaia-node"} == 1
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "The background job {{ $labels.duty }} keeps failing on the node at {{ $labels.instance }}."}
      # A failed session stays online but does not recover until it is resumed.
      - alert: GaiaSessionsFailed
        expr: max(gaia_machine_sessions_failed{job="gaia-node"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: Some agents have failed and take no tasks until they are resumed.}
      - alert: GaiaFleetFailed
        expr: >-
          max(gaia_machine_sessions_failed{job="gaia-node"})
          > max(gaia_machine_sessions_online{job="gaia-node"}) / 2
        for: 2m
        labels: {severity: critical}
        annotations: {summary: Most agents have failed and take no tasks until they are resumed.}

  - name: gaia-detection
    rules:
      - alert: GaiaPartitionsUnowned
        expr: (sum(gaia_detection_partitions{job="gaia-worker"}) or vector(0)) < 16
        for: 1m
        labels: {severity: critical}
        annotations: {summary: Some classes have no detection worker and get no alerts.}
      # Such a worker takes its partitions again within seconds, so the alert above may never fire.
      - alert: GaiaDetectionResets
        expr: increase(gaia_detection_resets_total{job="gaia-worker"}[2m]) > 0
        for: 6m # well above the window, or an unsteady failover would fire this after it has ended
        labels: {severity: critical}
        annotations: {summary: "The worker at {{ $labels.instance }} keeps starting over after database errors."}
      - alert: GaiaDetectionBehind
        expr: gaia_detection_backlog_seconds{job="gaia-worker"} > 2
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "The worker at {{ $labels.instance }} is more than 2 s behind."}
      - alert: GaiaAlertsLate
        expr: >-
          sum(rate(gaia_detection_delay_seconds_bucket{job="gaia-worker", le="2.0"}[10m]))
          / sum(rate(gaia_detection_delay_seconds_count{job="gaia-worker"}[10m])) < 0.99
          and sum(increase(gaia_detection_delay_seconds_count{job="gaia-worker"}[10m]))
          - sum(increase(gaia_detection_delay_seconds_bucket{job="gaia-worker", le="2.0"}[10m])) >= 3
        for: 15m # longer than the window, so that a single burst of late alerts does not fire this
        labels: {severity: critical}
        annotations: {summary: More than 1 % of the teachers' alerts take longer than 2 s.}
      - alert: GaiaStreamDown
        expr: gaia_detection_stream_up{job="gaia-worker"} == 0 and gaia_detection_partitions{job="gaia-worker"} > 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "The worker at {{ $labels.instance }} cannot reach a writable Redis."}
      - alert: GaiaDetectionFails
        expr: >-
          sum(increase(gaia_detection_left_out_total{job="gaia-worker"}[15m]))
          + sum(increase(gaia_detection_broken_rooms_total{job="gaia-worker"}[15m]))
          + sum(increase(gaia_detection_refused_total{job="gaia-worker"}[15m])) > 0
        labels: {severity: warning}
        annotations: {summary: "Detection skipped an observation, a class or a decision because of an error."}
      - alert: GaiaDutyFails
        expr: gaia_detection_duty_failing{job="gaia-worker"} == 1
        for: 75m # the least frequent job runs hourly, so this allows one retry
        labels: {severity: warning}
        annotations: {summary: "The background job {{ $labels.duty }} keeps failing on the worker at {{ $labels.instance }}."}
