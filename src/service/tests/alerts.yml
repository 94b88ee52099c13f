# Tests of the alerting rules. Run them with `promtool test rules`.
rule_files:
  - ../../../docs/deploy/alerts.yml
tests:
  # A healthy service.
  - interval: 1m
    input_series:
      - {series: 'up{job="stratalog"}', values: 1+0x20}
      - {series: 'stratalog_ready', values: 1+0x20}
      - {series: 'stratalog_volume_full', values: 0+0x20}
      - {series: 'stratalog_volume_bytes', values: 100+0x20}
      - {series: 'stratalog_volume_available_bytes', values: 50+0x20}
      - {series: 'stratalog_background_errors_total', values: 3+0x20}
      - {series: 'stratalog_requests_total{code="Internal"}', values: 3+0x20}
      - {series: 'stratalog_retention_unconsumed_records_total', values: 3+0x20}
      - {series: 'stratalog_cursor_lag_records{name="a"}', values: 10+0x20}
      - {series: 'stratalog_cursor_lag_records{name="stratalog.chroma.retention"}', values: 200000+0x20}
      - {series: 'stratalog_cursor_lag_seconds{name="a"}', values: 2+0x20}
      - {series: 'stratalog_cursor_lag_seconds{name="compaction"}', values: 900+0x20}
      - {series: 'stratalog_cursor_lag_seconds{name="stratalog.chroma.retention"}', values: 3600+0x20}
      - {series: 'stratalog_cursor_stopped_collections{name="a"}', values: 0+0x20}
      - {series: 'stratalog_uncompacted_age_seconds', values: 900+0x20}
      - {series: 'stratalog_abandoned_collections', values: 0+0x20}
      - {series: 'stratalog_sysdb_available', values: 1+0x20}
      - {series: 'stratalog_failed_fences_total', values: 3+0x16 4+0x3}
      - {series: 'stratalog_position_corrections_total', values: 3+0x20}
      - {series: 'stratalog_refused_collections', values: 0+0x20}
      - {series: 'stratalog_producers', values: 100+0x20}
      - {series: 'stratalog_segments', values: 1+0x20}
      - {series: 'stratalog_backend{name="standbys"}', values: 2+0x20}
      - {series: 'stratalog_certificate_expiry_seconds', values: 9000000+0x20}
      - {series: 'stratalog_dropped_messages_total', values: 3+0x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []
  # An unavailable database.
  - interval: 1m
    input_series:
      - {series: 'up{job="stratalog"}', values: 1+0x20}
      - {series: 'stratalog_ready', values: 0+0x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="StratalogNotReady"}', value: 1}
  # The system database answers questions, but registers no fence.
  - interval: 1m
    input_series:
      - {series: 'up{job="stratalog"}', values: 1+0x20}
      - {series: 'stratalog_sysdb_available', values: 1+0x20}
      - {series: 'stratalog_failed_fences_total', values: 0+1x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="StratalogSysDbUnavailable"}', value: 1}
  # The consumer of a log-wide cursor is gone while new collections fill up, until the cursor is retired.
  - interval: 1m
    input_series:
      - {series: 'stratalog_cursor_lag_records{name="indexer"}', values: 0+12000x9 120000+0x20 stale}
    alert_rule_test:
      - alertname: StratalogConsumerBehind
        eval_time: 25m
        exp_alerts:
          - exp_labels: {name: indexer, severity: warning}
            exp_annotations:
              summary: Cursor indexer is more than 100,000 records behind.
              description: >-
                Check its consumer. If that is gone for good, remove the cursor with `stratalog cursors --remove`, or with
                `--retire` if it is log-wide.
      - alertname: StratalogConsumerBehind
        eval_time: 32m
        exp_alerts: []
  # One record of a small tenant is stuck for 15 minutes. Without Chroma, `compaction` is a name like any other.
  - interval: 1m
    input_series:
      - {series: 'stratalog_cursor_lag_records{name="compaction"}', values: 1+0x15 0}
      - {series: 'stratalog_cursor_lag_seconds{name="compaction"}', values: 0+60x15 0}
    alert_rule_test:
      - alertname: StratalogConsumerStuck
        eval_time: 10m
        exp_alerts: []
      - alertname: StratalogConsumerStuck
        eval_time: 11m
        exp_alerts:
          - exp_labels: {name: compaction, severity: warning}
            exp_annotations:
              summary: A record has waited 11m 0s for cursor compaction.
              description: >-
                The status page and `stratalog cursors` name its collection. The consumer's own status has the error and the
                failing batch.
      - alertname: StratalogConsumerStuck
        eval_time: 16m
        exp_alerts: []
  # The holder of a lease has one stopped collection and no lag, until it is restarted.
  - interval: 1m
    input_series:
      - {series: 'stratalog_cursor_lag_records{name="indexer"}', values: 0+0x10}
      - {series: 'stratalog_cursor_lag_seconds{name="indexer"}', values: 0+0x10}
      - {series: 'stratalog_cursor_stopped_collections{name="indexer"}', values: 0 1+0x5 0+0x3}
    alert_rule_test:
      - alertname: StratalogCollectionsStopped
        eval_time: 2m
        exp_alerts:
          - exp_labels: {name: indexer, severity: critical}
            exp_annotations:
              summary: Errors have stopped 1 of the collections of cursor indexer.
              description: >-
                The status page and `stratalog cursors` name the process that holds the lease. Its messages and its status give
                the errors. No standby takes over, so fix the cause and restart that process.
      - alertname: StratalogCollectionsStopped
        eval_time: 7m
        exp_alerts: []
  # Retention has passed a cursor, on a backend that does not count the purged records.
  - interval: 1m
    input_series:
      - {series: 'up{job="stratalog"}', values: 1+0x20}
      - {series: 'stratalog_cursor_lost_records{name="a"}', values: 3+0x20}
      - {series: 'stratalog_cursor_lost_records{name="b"}', values: 0+0x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="StratalogRecordsDropped"}', value: 1}
  # Every other problem.
  - interval: 1m
    input_series:
      - {series: 'up{job="stratalog"}', values: 0+0x20}
      - {series: 'stratalog_ready', values: 0+0x20}
      - {series: 'stratalog_volume_full', values: 1+0x20}
      - {series: 'stratalog_volume_bytes', values: 100+0x20}
      - {series: 'stratalog_volume_available_bytes', values: 5+0x20}
      - {series: 'stratalog_background_errors_total', values: 0+1x20}
      - {series: 'stratalog_requests_total{code="Internal"}', values: 0+1x20}
      - {series: 'stratalog_retention_unconsumed_records_total', values: 0+1x20}
      - {series: 'stratalog_cursor_lag_records{name="a"}', values: 200000+0x20}
      - {series: 'stratalog_cursor_lag_seconds{name="a"}', values: 400+0x20}
      - {series: 'stratalog_uncompacted_age_seconds', values: 4000+0x20}
      - {series: 'stratalog_abandoned_collections', values: 1+0x20}
      - {series: 'stratalog_sysdb_available', values: 0+0x20}
      - {series: 'stratalog_position_corrections_total', values: 0+1x20}
      - {series: 'stratalog_refused_collections', values: 1+0x20}
      - {series: 'stratalog_producers', values: 900000+0x20}
      - {series: 'stratalog_segments', values: 1+0x20}
      - {series: 'stratalog_backend{name="standbys"}', values: 1+0x20}
      - {series: 'stratalog_certificate_expiry_seconds', values: 90000+0x20}
      - {series: 'stratalog_dropped_messages_total', values: 0+1x20}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="StratalogDown"}', value: 1}
          - {labels: '{alertname="StratalogDiskFull"}', value: 1}
          - {labels: '{alertname="StratalogDiskLow"}', value: 1}
          - {labels: '{alertname="StratalogBackgroundErrors"}', value: 1}
          - {labels: '{alertname="StratalogServerErrors"}', value: 1}
          - {labels: '{alertname="StratalogRecordsDropped"}', value: 1}
          - {labels: '{alertname="StratalogConsumerStuck"}', value: 1}
          - {labels: '{alertname="StratalogConsumerBehind"}', value: 1}
          - {labels: '{alertname="StratalogCompactionStalled"}', value: 1}
          - {labels: '{alertname="StratalogCollectionNotCompacted"}', value: 1}
          - {labels: '{alertname="StratalogCollectionRefused"}', value: 1}
          - {labels: '{alertname="StratalogSysDbUnavailable"}', value: 1}
          - {labels: '{alertname="StratalogPositionCorrected"}', value: 1}
          - {labels: '{alertname="StratalogManyProducers"}', value: 1}
          - {labels: '{alertname="StratalogLastStandby"}', value: 1}
          - {labels: '{alertname="StratalogCertificateExpiring"}', value: 1}
          - {labels: '{alertname="StratalogMessagesDropped"}', value: 1}

  # Only one table keeps growing beside few records. The others are left from a backlog, or hold one.
  - interval: 1m
    input_series:
      - {series: 'up{job="stratalog"}', values: 1+0x20}
      - {series: 'stratalog_backend{instance="growing", name="table_bytes"}', values: 150000000+1000000x20}
      - {series: 'stratalog_log_bytes{instance="growing"}', values: 0+0x20}
      - {series: 'stratalog_backend{instance="drained", name="table_bytes"}', values: 900000000+0x20}
      - {series: 'stratalog_log_bytes{instance="drained"}', values: 0+0x20}
      - {series: 'stratalog_backend{instance="backlog", name="table_bytes"}', values: 900000000+2000000x20}
      - {series: 'stratalog_log_bytes{instance="backlog"}', values: 400000000+1000000x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="StratalogTableGrowing", instance="growing"}', value: 1}

  # The last pod disappears.
  - interval: 1m
    input_series:
      - {series: 'up{job="stratalog"}', values: 1+0x5 stale}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="StratalogAbsent"}', value: 1}
  # A single server error, and a correction before the first scrape.
  - interval: 1m
    input_series:
      - {series: 'up{job="stratalog"}', values: 1+0x20}
      - {series: 'stratalog_position_corrections_total', values: _x10 1+0x10}
      - {series: 'stratalog_requests_total{code="DataLoss"}', values: _x10 1+0x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="StratalogServerErrors"}', value: 1}
          - {labels: '{alertname="StratalogPositionCorrected"}', value: 1}
