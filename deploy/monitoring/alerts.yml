# Alerts of Prometheus. They expect that the nodes are scraped as the job nsync.
groups:
  - name: nsync
    rules:
      - alert: NsyncNodeDown
        expr: up{job="nsync"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} does not run, so nothing is shared there.
          description: Start it, and read the end of its log. 'nsync doctor' finds what keeps it from starting.

      # Prometheus forgets a target whose pod is gone. So 'up' is not 0 then: there is none.
      - alert: NsyncNodeAbsent
        expr: >-
          (group by (namespace, service) (last_over_time(up{job="nsync"}[1d]))
          unless group by (namespace, service) (up{job="nsync"}))
          or on () absent(up{job="nsync"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus finds no node{{ with $labels.service }} of the service {{ . }}{{ end }}.
          description: Its pod may be pending, or scaled to 0. If it runs, let Prometheus scrape it as the job nsync.

      # A node reports no nsync_problems while its checks fail.
      - alert: NsyncNodeNotReady
        expr: >-
          group by (instance) (nsync_problems{code=~"outdated-tables|stalled|rolled-back|unknown-schema|clock"} > 0)
          or group by (instance) (up{job="nsync"} == 1 unless on (instance) nsync_problems)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The node {{ $labels.instance }} runs, and cannot do all its work.
          description: "'nsync doctor' has the reason, and what to do."

      - alert: NsyncOutage
        expr: nsync_problems{code=~"clone|not-captured|closed-key|restored|server-down|storage-down"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Readers or publishing are down at {{ $labels.instance }}: {{ $labels.code }}."
          description: "'nsync status' says what to do."

      # The node itself waits for 15 minutes before it calls a silent peer a problem.
      - alert: NsyncPeerSilent
        expr: nsync_problems{code="peer-silent"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not reached a peer for 15 minutes."
          description: >-
            Nothing is lost, but suspended data can stay public meanwhile. 'nsync status' has the peer and the reason. If it
            is at the other side, notify its operator.

      - alert: NsyncDataParked
        expr: nsync_problems{code="parked"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} entries of other instances do not fit into the Rucio of {{ $labels.instance }}."
          description: >-
            'nsync conflict list' has the reasons. Remove the causes, or accept a part with 'nsync conflict accept'.

      - alert: NsyncDataIncomplete
        expr: nsync_problems{code=~"incomplete|withheld|outside-prefixes|too-many"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Public data are incomplete at {{ $labels.instance }}: {{ $labels.code }}."
          description: "'nsync status' names them, with the cause and what to do."

      # New data have one copy until a mirror has fetched them, so this alert waits longer.
      - alert: NsyncTooFewCopies
        expr: nsync_problems{code="few-copies"} > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "Public datasets of {{ $labels.instance }} with fewer copies than copies_min: {{ $value }}."
          description: >-
            {{ range printf "nsync_dataset_copies{instance=%q}" $labels.instance | query | sortByLabel "did"
            }}{{ .Labels.did }} has {{ .Value }}. {{ end }}'nsync status' says what to do, and
            'nsync copies --own' lists all.

      - alert: NsyncTransactionsFail
        expr: increase(nsync_failed_transactions_total[10m]) > 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The database refuses again and again what {{ $labels.instance }} writes.
          description: The log of the node has the error. 'nsync doctor' says whether the database is as it should be.

      # All problems that have no alert above, such as damaged files, stalled mirrors and branched logs.
      - alert: NsyncProblem
        expr: >-
          nsync_problems{code!~"outdated-tables|stalled|rolled-back|unknown-schema|clock|peer-silent|parked",
          code!~"clone|not-captured|closed-key|restored|server-down|storage-down",
          code!~"incomplete|withheld|outside-prefixes|too-many|few-copies"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has the problem {{ $labels.code }}."
          description: "'nsync status' says what to do."

  # For rucio-nsync-follow, under any job name. Without a follower, none of them fires.
  - name: nsync-follow
    rules:
      - alert: NsyncFollowerStopped
        expr: time() - max by (vo) (last_over_time(daemons_nsync_follow_last_round_time[1d])) > 600
        labels: {severity: critical}
        annotations:
          summary: The follower of the VO {{ $labels.vo }} has ended no round for ten minutes.
          description: Run 'rucio-nsync-follow --status'. If a daemon runs, read its log, and look for a lock in Rucio.

      # A daemon that has begun to stand by still reports its last values, so only the latest one counts.
      - alert: NsyncFollowerBehind
        expr: >-
          group by (vo) ((daemons_nsync_follow_lag_seconds > 3600 or daemons_nsync_follow_sidecar_running == 0)
          and on (instance, vo) topk by (vo) (1, daemons_nsync_follow_last_round_time))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Changes of other members do not reach the VO {{ $labels.vo }}.
          description: "'rucio-nsync-follow --status' says why."

      - alert: NsyncFollowerKeepsWithdrawn
        expr: >-
          group by (vo) (daemons_nsync_follow_misfits{code=~"withdrawn|locked"} > 0
          and on (instance, vo) topk by (vo) (1, daemons_nsync_follow_last_round_time))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The VO {{ $labels.vo }} still has data that their home has taken back.
          description: "'rucio-nsync-follow --status' says what to do."

      - alert: NsyncFollowerIncomplete
        expr: >-
          group by (vo) (daemons_nsync_follow_misfits{code!~"withdrawn|locked|not-chosen|suspended-here"} > 0
          and on (instance, vo) topk by (vo) (1, daemons_nsync_follow_last_round_time))
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Some data of other members do not fit into the VO {{ $labels.vo }}.
          description: "'rucio-nsync-follow --status' says what to do."
