# Cases for 'promtool test rules'. Each value of a series is one minute.
rule_files: [../../deploy/monitoring/alerts.yml]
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

  - name: one node is down, one has a wrong clock, one has no database, and one has only a conflict
    interval: 1m
    input_series:
      - {series: 'up{job="nsync", instance="down"}', values: 0+0x10}
      - {series: 'up{job="nsync", instance="clock"}', values: 1+0x10}
      - {series: 'nsync_problems{code="clock", instance="clock"}', values: 1+0x10}
      - {series: 'up{job="nsync", instance="database"}', values: 1+0x10}
      - {series: 'up{job="nsync", instance="well"}', values: 1+0x10}
      - {series: 'nsync_problems{code="conflict", instance="well"}', values: 1+0x10}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="NsyncNodeDown", instance="down"}', value: 1}
          - {labels: '{alertname="NsyncNodeNotReady", instance="clock"}', value: 1}
          - {labels: '{alertname="NsyncNodeNotReady", instance="database"}', value: 1}
