# Run with `promtool test rules alerts_test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: several nodes with one condition give one alert, and a notice gives none
    interval: 1m
    input_series:
      - {series: 'ratoon_conditions{job="ratoon", instance="a", code="no_leader", severity="critical"}', values: 1x4 0}
      - {series: 'ratoon_conditions{job="ratoon", instance="b", code="no_leader", severity="critical"}', values: 1x4 0}
      - {series: 'ratoon_conditions{job="ratoon", instance="a", code="backup_failing", severity="warning"}', values: 1x5}
      - {series: 'ratoon_conditions{job="ratoon", instance="b", code="backup_failing", severity="warning"}', values: 2x5}
      - {series: 'ratoon_conditions{job="ratoon", instance="a", code="disk_slow", severity="warning"}', values: 0x5}
      - {series: 'ratoon_conditions{job="ratoon", instance="a", code="clock_unconfirmed", severity="notice"}', values: 1x5}
    alert_rule_test:
      - {alertname: RatoonCritical, eval_time: 15s, exp_alerts: []}
      - alertname: RatoonCritical
        eval_time: 30s
        exp_alerts:
          - exp_labels: {job: ratoon, code: no_leader, severity: critical}
            exp_annotations:
              summary: "ratoon reports no_leader; `ratoon status` says what to do"
              runbook: docs/operating/alerts.md#ratooncritical
      - {alertname: RatoonCritical, eval_time: 5m, exp_alerts: []}
      - {alertname: RatoonWarning, eval_time: 45s, exp_alerts: []}
      - alertname: RatoonWarning
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: ratoon, code: backup_failing, severity: warning}
            exp_annotations:
              summary: "ratoon reports backup_failing; `ratoon status` says what to do"
              runbook: docs/operating/alerts.md#ratoonwarning

  - name: a dead node alerts after a minute, and a dead cluster alerts once
    interval: 1m
    input_series:
      - {series: 'up{job="ratoon", instance="a"}', values: 1 0x5}
      - {series: 'up{job="ratoon", instance="b"}', values: 1x5}
      - {series: 'up{job="ratoon-site", instance="c"}', values: 1 0x5}
      - {series: 'up{job="ratoon-site", instance="d"}', values: 1 0x5}
      - {series: 'up{job="other", instance="e"}', values: 0x5}
    alert_rule_test:
      - {alertname: RatoonNodeDown, eval_time: 1m45s, exp_alerts: []}
      - alertname: RatoonNodeDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: ratoon, instance: a, severity: warning}
            exp_annotations:
              summary: "a of ratoon does not answer"
              runbook: docs/operating/alerts.md#ratoonnodedown
      - alertname: RatoonClusterDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: ratoon-site, severity: critical}
            exp_annotations:
              summary: "No node of ratoon-site answers"
              runbook: docs/operating/alerts.md#ratoonclusterdown

  - name: no job scrapes ratoon
    interval: 1m
    input_series:
      - {series: 'up{job="other", instance="a"}', values: 1x10}
    alert_rule_test:
      - alertname: RatoonMetricsAbsent
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Prometheus gets no metrics of ratoon, so the other alerts cannot fire"
              runbook: docs/operating/alerts.md#ratoonmetricsabsent

  - name: a target is another program
    interval: 1m
    input_series:
      - {series: 'up{job="ratoon", instance="a"}', values: 1x10}
      - {series: 'up{job="ratoon", instance="b"}', values: 1x10}
      - {series: 'ratoon_conditions{job="ratoon", instance="b", code="disk_slow", severity="warning"}', values: 0x10}
    alert_rule_test:
      - alertname: RatoonMetricsAbsent
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: ratoon, instance: a, severity: warning}
            exp_annotations:
              summary: "Prometheus gets no metrics of ratoon, so the other alerts cannot fire"
              runbook: docs/operating/alerts.md#ratoonmetricsabsent

  - name: only failures of the cluster count
    interval: 1m
    input_series:
      - {series: 'ratoon_requests_total{job="ratoon", instance="a", code="ok"}', values: 0+80x20}
      - {series: 'ratoon_requests_total{job="ratoon", instance="a", code="unavailable"}', values: 0+10x20}
      - {series: 'ratoon_requests_total{job="ratoon", instance="a", code="record_not_found"}', values: 0+10x20}
      - {series: 'ratoon_requests_total{job="ratoon-site", instance="a", code="record_not_found"}', values: 0+10x20}
    alert_rule_test:
      - {alertname: RatoonRequestsFailing, eval_time: 5m, exp_alerts: []}
      - alertname: RatoonRequestsFailing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: ratoon, severity: warning}
            exp_annotations:
              summary: "10% of the requests to ratoon fail"
              runbook: docs/operating/alerts.md#ratoonrequestsfailing

  - name: a quarter of the requests is slow, and an idle cluster is not
    interval: 1m
    input_series:
      - {series: 'ratoon_request_duration_seconds_bucket{job="ratoon", instance="a", le="1.0"}', values: 0+75x20}
      - {series: 'ratoon_request_duration_seconds_count{job="ratoon", instance="a"}', values: 0+100x20}
      - {series: 'ratoon_request_duration_seconds_bucket{job="ratoon-site", instance="a", le="1.0"}', values: 1x20}
      - {series: 'ratoon_request_duration_seconds_count{job="ratoon-site", instance="a"}', values: 2x20}
    alert_rule_test:
      - {alertname: RatoonRequestsSlow, eval_time: 5m, exp_alerts: []}
      - alertname: RatoonRequestsSlow
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: ratoon, severity: warning}
            exp_annotations:
              summary: "25% of the requests to ratoon take more than a second"
              runbook: docs/operating/alerts.md#ratoonrequestsslow

  - name: elections alert only if they go on
    interval: 1m
    input_series:
      - {series: 'ratoon_elections_total{job="ratoon", instance="a"}', values: 1+1x10}
      - {series: 'ratoon_elections_total{job="ratoon", instance="b"}', values: 1+1x10}
    alert_rule_test:
      - {alertname: RatoonElectionsFrequent, eval_time: 3m, exp_alerts: []}
      - alertname: RatoonElectionsFrequent
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: ratoon, severity: warning}
            exp_annotations:
              summary: "The leader of ratoon has changed more than five times in an hour"
              runbook: docs/operating/alerts.md#ratoonelectionsfrequent

  - name: a repair alerts for an hour, and a restart does not
    interval: 1m
    input_series:
      - {series: 'ratoon_repairs_total{job="ratoon", instance="a"}', values: 1x70 0 1x8 2x70}
      - {series: 'ratoon_replication_repaired_ranges{job="ratoon", instance="a"}', values: 1x70 0 1x8 4x70}
    alert_rule_test:
      - {alertname: RatoonNodeRepaired, eval_time: 75m, exp_alerts: []}
      - alertname: RatoonNodeRepaired
        eval_time: 90m
        exp_alerts:
          - exp_labels: {job: ratoon, severity: warning}
            exp_annotations:
              summary: "A node of ratoon had corrupt data, and has repaired it"
              runbook: docs/operating/alerts.md#ratoonnoderepaired
      - {alertname: RatoonNodeRepaired, eval_time: 145m, exp_alerts: []}
      - {alertname: RatoonMirrorRepaired, eval_time: 75m, exp_alerts: []}
      - alertname: RatoonMirrorRepaired
        eval_time: 90m
        exp_alerts:
          - exp_labels: {job: ratoon, severity: warning}
            exp_annotations:
              summary: "A mirror in ratoon differed from its source, and was repaired"
              runbook: docs/operating/alerts.md#ratoonmirrorrepaired

  - name: a cluster has no backup
    interval: 1m
    input_series:
      - {series: 'ratoon_backups_scheduled{job="ratoon", instance="a"}', values: 0x70}
      - {series: 'ratoon_backups_scheduled{job="ratoon-site", instance="a"}', values: 1x70}
    alert_rule_test:
      - {alertname: RatoonNoBackup, eval_time: 30m, exp_alerts: []}
      - alertname: RatoonNoBackup
        eval_time: 65m
        exp_alerts:
          - exp_labels: {job: ratoon, severity: info}
            exp_annotations:
              summary: "ratoon has no scheduled backup"
              runbook: docs/operating/alerts.md#ratoonnobackup
