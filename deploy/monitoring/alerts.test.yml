# Run with: promtool test rules alerts.test.yml
# Each series has one value per minute. Each check lists all the alerts that are firing at its time.
rule_files: [alerts.yml]

tests:
  - name: transient problems fire no alert
    interval: 1m
    input_series:
      - &web {series: 'up{job="gaia-web", instance="w"}', values: 1+0x40}
      - &leader {series: 'gaia_raft_is_leader{job="gaia-node", instance="a"}', values: 1+0x40}
      - &partitions {series: 'gaia_detection_partitions{job="gaia-worker", instance="d"}', values: 16+0x40}
      - {series: 'up{job="gaia-node", instance="a"}', values: 1+0x18 0 0 1+0x20}
      - {series: 'gaia_raft_member_lag{job="gaia-node", instance="a", member="a"}', values: 0+0x17 5000+0x2 3+0x20}
      - {series: 'gaia_node_ready{job="gaia-node", instance="a"}', values: 1+0x15 0 0 1+0x22}
      - {series: 'gaia_raft_is_joining{job="gaia-node", instance="a"}', values: 1+0x4 0+0x35}
      - {series: 'gaia_raft_term{job="gaia-node", instance="a"}', values: 1+0x15 2 3 4+0x20}
      - {series: 'gaia_machine_revision{job="gaia-node", instance="a"}', values: 50+1000x40}
      - {series: 'gaia_projection_revision{job="gaia-node", instance="a"}', values: 0+1000x40}
      - {series: 'gaia_http_requests_total{job="gaia-web", status="200"}', values: 0+100x40}
      - {series: 'gaia_http_requests_total{job="gaia-web", status="503"}', values: 0+4x40}
      - {series: 'gaia_ingest_failures_total{job="gaia-web", why="unavailable"}', values: 0+0x18 3+0x20}
      - {series: 'gaia_portal_pictures_total{job="gaia-web", outcome="put_off"}', values: 0+9x40}
      - {series: 'gaia_loop_hangs{job="gaia-worker", instance="d", loop="detection"}', values: 0+0x40}
      - {series: 'gaia_detection_backlog_seconds{job="gaia-worker", instance="d"}', values: 0.3+0x18 9 9 0.3+0x20}
      - {series: 'gaia_detection_delay_seconds_count{job="gaia-worker"}', values: 0+1x40}
      - {series: 'gaia_detection_delay_seconds_bucket{job="gaia-worker", le="2.0"}', values: 0+1x9 9+1x30}
      # A worker that owns no partitions does not read the stream.
      - {series: 'gaia_detection_partitions{job="gaia-worker", instance="e"}', values: 0+0x40}
      - {series: 'gaia_detection_stream_up{job="gaia-worker", instance="e"}', values: 0+0x40}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[40m])', eval_time: 40m, exp_samples: []}

  - name: a burst of server errors that is over within two minutes fires no alert
    interval: 1m
    input_series:
      - *web
      - *leader
      - *partitions
      - {series: 'gaia_http_requests_total{job="gaia-web", status="200"}', values: 0+100x9 900+100x10}
      - {series: 'gaia_http_requests_total{job="gaia-web", status="503"}', values: 0+0x9 150 300+0x9}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[20m])', eval_time: 20m, exp_samples: []}

  - name: one clock is ahead, one is behind, and a third only seems so during slow scrapes
    interval: 1m
    input_series:
      - *web
      - *leader
      - *partitions
      - {series: 'gaia_clock_seconds{job="gaia-web", instance="w"}', values: 30+60x20}
      - {series: 'gaia_clock_seconds{job="gaia-node", instance="a"}', values: -3+60x20}
      - {series: 'gaia_clock_seconds{job="gaia-worker", instance="d"}', values: 0.1+60x14 909+60x5}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="GaiaClockWrong", instance="w"}', value: 1}
          - {labels: '{alertname="GaiaClockWrong", instance="a"}', value: 1}

  - name: no process is running
    interval: 1m
    promql_expr_test:
      - expr: &firing group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="GaiaNoWeb"}', value: 1}
          - {labels: '{alertname="GaiaNoLeader"}', value: 1}
          - {labels: '{alertname="GaiaPartitionsUnowned"}', value: 1}

  - name: a node leaves DNS and falls behind, and elections follow one another
    interval: 1m
    input_series:
      - *web
      - *leader
      - *partitions
      - {series: 'up{job="gaia-node", instance="a"}', values: 1+0x20}
      - {series: 'up{job="gaia-node", instance="b"}', values: 1+0x4 stale}
      - {series: 'gaia_raft_member_lag{job="gaia-node", instance="a", member="a"}', values: 0+0x20}
      - {series: 'gaia_raft_member_lag{job="gaia-node", instance="a", member="b"}', values: 0+0x4 600+600x15}
      - {series: 'gaia_raft_term{job="gaia-node", instance="a"}', values: 1+0x8 2+1x11}
    promql_expr_test:
      - {expr: *firing, eval_time: 8m, exp_samples: [{labels: '{alertname="GaiaNodeMissing"}', value: 1}]}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="GaiaNodeMissing"}', value: 1}
          - {labels: '{alertname="GaiaMemberBehind"}', value: 1}
          - {labels: '{alertname="GaiaLeaderChangesOften"}', value: 1}

  - name: a node of an idle cluster is cut off from its peers or has a full disk, so it answers and is not behind
    interval: 1m
    input_series:
      - *web
      - *leader
      - *partitions
      - {series: 'up{job="gaia-node", instance="a"}', values: 1+0x20}
      - {series: 'up{job="gaia-node", instance="b"}', values: 1+0x20}
      - {series: 'gaia_raft_member_lag{job="gaia-node", instance="a", member="a"}', values: 0+0x20}
      - {series: 'gaia_raft_member_lag{job="gaia-node", instance="a", member="b"}', values: 0+0x20}
      - {series: 'gaia_node_ready{job="gaia-node", instance="a"}', values: 1+0x20}
      - {series: 'gaia_node_ready{job="gaia-node", instance="b"}', values: 1+0x4 0+0x15}
    promql_expr_test:
      - {expr: *firing, eval_time: 8m, exp_samples: [{labels: '{alertname="GaiaNodeNotReady"}', value: 1}]}

  - name: a node with a new data directory follows the log, but is never readmitted
    interval: 1m
    input_series:
      - *web
      - *leader
      - *partitions
      - {series: 'gaia_raft_is_joining{job="gaia-node", instance="a"}', values: 0+0x20}
      - {series: 'gaia_raft_is_joining{job="gaia-node", instance="b"}', values: 1+0x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 11m, exp_samples: [{labels: '{alertname="GaiaNodeStillJoining"}', value: 1}]}

  - name: one node is late with its fingerprints, one runs another version, and from minute 20 on one differs
    interval: 1m
    input_series:
      - *web
      - *leader
      - *partitions
      - {series: 'gaia_machine_fingerprint{job="gaia-node", instance="a", layout="x"}', values: 1+0x9 2+0x9 3+0x9}
      - {series: 'gaia_machine_fingerprint{job="gaia-node", instance="b", layout="x"}', values: 1+0x12 2+0x6 4+0x9}
      - {series: 'gaia_machine_fingerprint{job="gaia-node", instance="c", layout="y"}', values: 5+0x9 6+0x9 7+0x9}
      - {series: 'gaia_machine_fingerprint_time_seconds{job="gaia-node", instance="a"}', values: 1+0x9 2+0x9 3+0x9}
      - {series: 'gaia_machine_fingerprint_time_seconds{job="gaia-node", instance="b"}', values: 1+0x12 2+0x6 3+0x9}
      - {series: 'gaia_machine_fingerprint_time_seconds{job="gaia-node", instance="c"}', values: 1+0x9 2+0x9 3+0x9}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing", alertname="GaiaStatesDiffer"}[19m])', eval_time: 19m, exp_samples: []}
      - {expr: *firing, eval_time: 22m, exp_samples: [{labels: '{alertname="GaiaStatesDiffer"}', value: 1}]}

  - name: PostgreSQL is down
    interval: 1m
    input_series:
      - *web
      - *leader
      - {series: 'gaia_detection_partitions{job="gaia-worker", instance="d"}', values: 16+0x4 0+0x15}
      - {series: 'gaia_machine_revision{job="gaia-node", instance="a"}', values: 0+10x20}
      - {series: 'gaia_projection_revision{job="gaia-node", instance="a"}', values: 0+10x4 40+0x15}
      - {series: 'gaia_http_requests_total{job="gaia-web", status="200"}', values: 0+100x20}
      - {series: 'gaia_http_requests_total{job="gaia-web", status="503"}', values: 0+0x4 50+50x15}
      - {series: 'gaia_ingest_failures_total{job="gaia-web", why="unavailable"}', values: 0+0x4 9+9x15}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="GaiaPartitionsUnowned"}', value: 1}
          - {labels: '{alertname="GaiaProjectionBehind"}', value: 1}
          - {labels: '{alertname="GaiaServerErrors"}', value: 1}
          - {labels: '{alertname="GaiaIngestFails"}', value: 1}

  - name: PostgreSQL's disk is full for ten minutes, and only a few requests need new space
    interval: 1m
    input_series:
      - *web
      - *leader
      - *partitions
      - {series: 'gaia_http_requests_total{job="gaia-web", status="200"}', values: 0+100x30}
      - {series: 'gaia_http_requests_total{job="gaia-web", status="503"}', values: 0+0x4 1+1x9 10+0x15}
      - {series: 'gaia_database_disk_full_total{job="gaia-web"}', values: 0+0x4 1+1x9 10+0x15}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - {expr: *firing, eval_time: 6m, exp_samples: [{labels: '{alertname="GaiaDatabaseFull"}', value: 1}]}
      - {expr: *firing, eval_time: 26m, exp_samples: []}

  - name: one agent of twenty has failed, and after an outage of their model all have
    interval: 1m
    input_series:
      - *web
      - *leader
      - *partitions
      - {series: 'gaia_machine_sessions_online{job="gaia-node", instance="a"}', values: 20+0x40}
      - {series: 'gaia_machine_sessions_failed{job="gaia-node", instance="a"}', values: 0+0x9 1+0x19 20+0x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 29m
        exp_samples:
          - {labels: '{alertname="GaiaSessionsFailed"}', value: 1}
      - expr: *firing
        eval_time: 33m
        exp_samples:
          - {labels: '{alertname="GaiaSessionsFailed"}', value: 1}
          - {labels: '{alertname="GaiaFleetFailed"}', value: 1}

  - name: web and the worker are overloaded
    interval: 1m
    input_series:
      - *web
      - *leader
      - *partitions
      - {series: 'gaia_portal_pictures_total{job="gaia-web", outcome="refused"}', values: 0+5x20}
      - {series: 'gaia_detection_backlog_seconds{job="gaia-worker", instance="d"}', values: 4+0x20}
      - {series: 'gaia_detection_delay_seconds_count{job="gaia-worker"}', values: 0+100x20}
      - {series: 'gaia_detection_delay_seconds_bucket{job="gaia-worker", le="2.0"}', values: 0+98x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="GaiaPagesRefused"}', value: 1}
          - {labels: '{alertname="GaiaDetectionBehind"}', value: 1}
          - {labels: '{alertname="GaiaAlertsLate"}', value: 1}

  - name: two alerts of a small school are late
    interval: 1m
    input_series:
      - {series: 'gaia_detection_delay_seconds_count{job="gaia-worker"}', values: 0+2x40}
      - {series: 'gaia_detection_delay_seconds_bucket{job="gaia-worker", le="2.0"}', values: 0+2x9 19+2x6 32+2x23}
    alert_rule_test:
      - {alertname: GaiaAlertsLate, eval_time: 25m}

  - name: a failover resets a worker for two minutes, and later one of its writes fails permanently
    interval: 1m
    input_series:
      - {series: 'gaia_detection_resets_total{job="gaia-worker", instance="d"}', values: 0x4 60 120x13 120+2x20}
    alert_rule_test:
      - {alertname: GaiaDetectionResets, eval_time: 7m}
      - {alertname: GaiaDetectionResets, eval_time: 11m}
      - alertname: GaiaDetectionResets
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, job: gaia-worker, instance: d}
            exp_annotations: {summary: The worker at d keeps starting over after database errors.}

  - name: an hourly job fails once, and later permanently
    interval: 1m
    input_series:
      - {series: 'gaia_detection_duty_failing{job="gaia-worker", instance="d", duty="upkeep"}', values: 1x60 0x60 1x90}
    alert_rule_test:
      - {alertname: GaiaDutyFails, eval_time: 60m}
      - alertname: GaiaDutyFails
        eval_time: 200m
        exp_alerts:
          - exp_labels: {severity: warning, job: gaia-worker, instance: d, duty: upkeep}
            exp_annotations: {summary: The background job upkeep keeps failing on the worker at d.}

  - name: a node's job fails during a short outage, and later permanently
    interval: 1m
    input_series:
      - {series: 'gaia_node_duty_failing{job="gaia-node", instance="a", duty="forget"}', values: 1x10 0x10 1x20}
    alert_rule_test:
      - {alertname: GaiaNodeDutyFails, eval_time: 10m}
      - alertname: GaiaNodeDutyFails
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, job: gaia-node, instance: a, duty: forget}
            exp_annotations: {summary: The background job forget keeps failing on the node at a.}

  - name: one worker is gone; the other has lost Redis, left out an observation, and hangs
    interval: 1m
    input_series:
      - *web
      - *leader
      - *partitions
      - {series: 'up{job="gaia-worker", instance="e"}', values: 0+0x20}
      - {series: 'gaia_detection_stream_up{job="gaia-worker", instance="d"}', values: 0+0x20}
      - {series: 'gaia_detection_left_out_total{job="gaia-worker", instance="d"}', values: 0 0 1+0x18}
      - {series: 'gaia_detection_broken_rooms_total{job="gaia-worker", instance="d"}', values: 0+0x20}
      - {series: 'gaia_detection_refused_total{job="gaia-worker", instance="d"}', values: 0+0x20}
      - {series: 'gaia_loop_hangs{job="gaia-worker", instance="d", loop="detection"}', values: 0 0 0 1+0x17}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="GaiaProcessDown"}', value: 1}
          - {labels: '{alertname="GaiaStreamDown"}', value: 1}
          - {labels: '{alertname="GaiaDetectionFails"}', value: 1}
          - {labels: '{alertname="GaiaLoopHangs"}', value: 1}
