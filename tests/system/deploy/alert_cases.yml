# Cases for 'promtool test rules'. Each value of a series is one minute.
rule_files: [../../../deploy/monitoring/alerts.yml]
tests:
  - name: a node that was never scraped is absent
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="NsyncNodeAbsent"}', value: 1}]

  - name: of two services, one loses its pod, and the other gets a new one
    interval: 1m
    input_series:
      - {series: 'up{job="nsync", service="ska", instance="a"}', values: 1 1 stale}
      - {series: 'up{job="nsync", service="dune", instance="b"}', values: 1 1 stale}
      - {series: 'up{job="nsync", service="dune", instance="c"}', values: _ _ _ 1+0x20}
      - {series: 'nsync_problems{code="clock", instance="c"}', values: _ _ _ 0+0x20}
    promql_expr_test:
      - expr: count by (alertname, service) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="NsyncNodeAbsent", service="ska"}', value: 1}]

  - name: one node is down, one has a wrong clock, one has no database, one no checks, and one has only a conflict
    interval: 1m
    input_series:
      - {series: 'up{job="nsync", instance="down"}', values: 0+0x10}
      - {series: 'up{job="nsync", instance="clock"}', values: 1+0x10}
      - {series: 'nsync_problems{code="clock", instance="clock"}', values: 1+0x10}
      - {series: 'up{job="nsync", instance="database"}', values: 1+0x10}
      - {series: 'nsync_problems{code="stalled", instance="database"}', values: 1+0x10}
      - {series: 'up{job="nsync", instance="unchecked"}', values: 1+0x10}
      - {series: 'up{job="nsync", instance="well"}', values: 1+0x10}
      - {series: 'nsync_problems{code="conflict", instance="well"}', values: 1+0x10}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="NsyncNodeDown", instance="down"}', value: 1}
          - {labels: '{alertname="NsyncNodeNotReady", instance="clock"}', value: 1}
          - {labels: '{alertname="NsyncNodeNotReady", instance="database"}', value: 1}
          - {labels: '{alertname="NsyncNodeNotReady", instance="unchecked"}', value: 1}

  - name: too few copies are named after six hours, but not those that a mirror has fetched by then
    interval: 1m
    input_series:
      - {series: 'nsync_problems{code="few-copies", instance="a"}', values: 7+0x400}
      - {series: 'nsync_dataset_copies{did="atlas.open:run2", instance="a"}', values: 1+0x400}
      - {series: 'nsync_dataset_copies{did="atlas.open:run1", instance="a"}', values: 0+0x400}
      - {series: 'nsync_problems{code="few-copies", instance="b"}', values: 1+0x300 0+0x99}
      - {series: 'nsync_dataset_copies{did="cms.open:new", instance="b"}', values: 1+0x400}
    alert_rule_test:
      - {alertname: NsyncTooFewCopies, eval_time: 5h}
      - alertname: NsyncTooFewCopies
        eval_time: 6h5m
        exp_alerts:
          - exp_labels: {severity: warning, code: few-copies, instance: a}
            exp_annotations:
              summary: "Public datasets of a with fewer copies than copies_min: 7."
              description: >-
                atlas.open:run1 has 0. atlas.open:run2 has 1. 'nsync status' says what to do, and
                'nsync copies --own' lists all.

  - name: a problem without an alert of its own
    interval: 1m
    input_series:
      - {series: 'nsync_problems{instance="cms", code="mirror-stuck"}', values: 1x20}
      - {series: 'nsync_problems{instance="cms", code="few-copies"}', values: 1x20}
      - {series: 'nsync_problems{instance="cms", code="bad-file"}', values: 0x20}
    alert_rule_test:
      - eval_time: 16m
        alertname: NsyncProblem
        exp_alerts:
          - exp_labels: {severity: warning, instance: cms, code: mirror-stuck}
            exp_annotations:
              summary: cms has the problem mirror-stuck.
              description: "'nsync status' says what to do."

  - name: one follower has gone, one has trouble, and one has taken over from a daemon with old values
    interval: 1m
    input_series:
      - {series: 'daemons_nsync_follow_last_round_time{instance="a", vo="ali"}', values: 0+60x3}
      - {series: 'daemons_nsync_follow_last_round_time{instance="b", vo="cms"}', values: 0+60x70}
      - {series: 'daemons_nsync_follow_sidecar_running{instance="b", vo="cms"}', values: 0x70}
      - {series: 'daemons_nsync_follow_misfits{instance="b", vo="cms", code="withdrawn"}', values: 1x70}
      - {series: 'daemons_nsync_follow_misfits{instance="b", vo="cms", code="bad-name"}', values: 1x70}
      - {series: 'daemons_nsync_follow_last_round_time{instance="c", vo="ska"}', values: 0x70}
      - {series: 'daemons_nsync_follow_misfits{instance="c", vo="ska", code="withdrawn"}', values: 1x70}
      - {series: 'daemons_nsync_follow_last_round_time{instance="d", vo="ska"}', values: 1+60x70}
      - {series: 'daemons_nsync_follow_misfits{instance="d", vo="ska", code="not-chosen"}', values: 1x70}
    promql_expr_test:
      - expr: count by (alertname, vo) (ALERTS{alertstate="firing", vo!=""})
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="NsyncFollowerStopped", vo="ali"}', value: 1}
          - {labels: '{alertname="NsyncFollowerBehind", vo="cms"}', value: 1}
          - {labels: '{alertname="NsyncFollowerKeepsWithdrawn", vo="cms"}', value: 1}
          - {labels: '{alertname="NsyncFollowerIncomplete", vo="cms"}', value: 1}
