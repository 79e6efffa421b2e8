# Prometheus rules for ratoon. docs/operating/alerts.md explains them.
#
# They expect one scrape job for each cluster, with a name that begins with `ratoon`.
groups:
  # The nodes judge their health themselves, so a new kind of condition needs no new rule. Notices never alert.
  - name: ratoon-conditions
    rules:
      - alert: RatoonCritical
        expr: max by (job, code) (ratoon_conditions{severity="critical"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} reports {{ $labels.code }}; `ratoon status` says what to do"
          runbook: docs/operating/alerts.md#ratooncritical

      - alert: RatoonWarning
        expr: max by (job, code) (ratoon_conditions{severity="warning"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} reports {{ $labels.code }}; `ratoon status` says what to do"
          runbook: docs/operating/alerts.md#ratoonwarning

  # What no node can report.
  - name: ratoon-scrapes
    rules:
      - alert: RatoonClusterDown
        expr: max by (job) (up{job=~"ratoon.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} answers"
          runbook: docs/operating/alerts.md#ratoonclusterdown

      - alert: RatoonNodeDown
        expr: up{job=~"ratoon.*"} == 0 and on (job) up == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} does not answer"
          runbook: docs/operating/alerts.md#ratoonnodedown

      - alert: RatoonMetricsAbsent
        expr: absent(up{job=~"ratoon.*"}) or (up{job=~"ratoon.*"} == 1 unless on (job, instance) ratoon_conditions)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus gets no metrics of ratoon, so the other alerts cannot fire"
          runbook: docs/operating/alerts.md#ratoonmetricsabsent

  # Adjust these limits to your applications.
  - name: ratoon-service
    rules:
      # The codes are those for which the cluster is responsible, and not its client.
      - alert: RatoonRequestsFailing
        expr: |
          sum by (job) (rate(ratoon_requests_total{code=~"corrupt|disk_full|internal|local_fault|no_quorum|not_ready|outcome_unknown|overloaded|shutting_down|store_failed|unavailable"}[5m]))
            / sum by (job) (rate(ratoon_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} fail"
          runbook: docs/operating/alerts.md#ratoonrequestsfailing

      - alert: RatoonRequestsSlow
        expr: |
          1 - sum by (job) (rate(ratoon_request_duration_seconds_bucket{le="1.0"}[5m]))
            / sum by (job) (rate(ratoon_request_duration_seconds_count[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} take more than a second"
          runbook: docs/operating/alerts.md#ratoonrequestsslow

      # A restart of three nodes, one after the other, stays below this limit.
      - alert: RatoonElectionsFrequent
        expr: max by (job) (increase(ratoon_elections_total[1h])) > 5
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} has changed more than five times in an hour"
          runbook: docs/operating/alerts.md#ratoonelectionsfrequent

  - name: ratoon-data
    rules:
      # A repair can end before its condition has raised an alert. Every node has the count of the whole cluster, and
      # reports 0 while it has no state, so the rule compares maxima instead of using increase().
      - alert: RatoonNodeRepaired
        expr: max by (job) (ratoon_repairs_total) > max by (job) (max_over_time(ratoon_repairs_total[1h] offset 1h))
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.job }} had corrupt data, and has repaired it"
          runbook: docs/operating/alerts.md#ratoonnoderepaired

      - alert: RatoonMirrorRepaired
        expr: max by (job) (ratoon_replication_repaired_ranges) > max by (job) (max_over_time(ratoon_replication_repaired_ranges[1h] offset 1h))
        labels: {severity: warning}
        annotations:
          summary: "A mirror in {{ $labels.job }} differed from its source, and was repaired"
          runbook: docs/operating/alerts.md#ratoonmirrorrepaired

      - alert: RatoonNoBackup
        expr: max by (job) (ratoon_backups_scheduled) == 0
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.job }} has no scheduled backup"
          runbook: docs/operating/alerts.md#ratoonnobackup
