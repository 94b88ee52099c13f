# Prometheus alerting rules for stratalogd. They assume a scrape job named "stratalog".
groups:
  - name: stratalog
    rules:
      - alert: StratalogDown
        expr: up{job="stratalog"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The service cannot be scraped. Check its process and logs.

      - alert: StratalogAbsent
        # Service discovery drops the target of a pod that is gone, so `up` is never 0 for it.
        expr: absent(up{job="stratalog"})
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No instance of the service is left. Check its pods and their events.

      - alert: StratalogNotReady
        expr: stratalog_ready == 0 unless stratalog_volume_full == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The backend is not accepting writes. The logs give the cause.

      - alert: StratalogDiskFull
        expr: stratalog_volume_full == 1
        labels:
          severity: critical
        annotations:
          summary: The disk is full. Purge or delete collections, or enlarge the volume or max_disk_bytes.
          description: >-
            `stratalog cursors` lists the cursors that hold back purges. A log-wide one does so in every collection.
            If a consumer is gone for good, remove its cursor with `--remove`, or with `--retire` if it is log-wide.

      - alert: StratalogDiskLow
        expr: stratalog_volume_available_bytes / stratalog_volume_bytes < 0.2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Less than 20% of the volume is free. Check the retention settings and the cursor lag.
          description: >-
            `stratalog cursors` lists the cursors that hold back purges. A log-wide one does so in every collection.
            If a consumer is gone for good, remove its cursor with `--remove`, or with `--retire` if it is log-wide.

      - alert: StratalogBackgroundErrors
        expr: increase(stratalog_background_errors_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: A background task has failed. The logs give the cause.

      - alert: StratalogServerErrors
        # A series starts with its first error, which `rate` does not count.
        expr: >-
          rate(stratalog_requests_total{code=~"Internal|DataLoss"}[5m]) > 0
          or stratalog_requests_total{code=~"Internal|DataLoss"} unless stratalog_requests_total offset 5m
        labels:
          severity: warning
        annotations:
          summary: Requests are failing with server errors. The logs give the cause.

      - alert: StratalogRecordsDropped
        expr: increase(stratalog_retention_unconsumed_records_total[10m]) > 0 or stratalog_cursor_lost_records > 0
        labels:
          severity: critical
        annotations:
          summary: Retention has purged records that a consumer had not processed.
          description: Unless it skips purged records, the consumer has stopped. `stratalog stat` says how to resume it.

      # Chroma's compactor lets small backlogs wait, so StratalogCompactionStalled covers its cursor instead.
      - alert: StratalogConsumerStuck
        expr: >-
          stratalog_cursor_lag_seconds{name!="stratalog.chroma.retention"} > 300
          unless (stratalog_cursor_lag_seconds{name="compaction"} and ignoring (name) stratalog_sysdb_available)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A record has waited {{ $value | humanizeDuration }} for cursor {{ $labels.name }}.
          description: >-
            The status page and `stratalog cursors` name its collection. The consumer's own status has the error and the
            failing batch.

      # A collection can stop without any lag.
      - alert: StratalogCollectionsStopped
        expr: stratalog_cursor_stopped_collections > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Errors have stopped {{ $value }} of the collections of cursor {{ $labels.name }}.
          description: >-
            The status page and `stratalog cursors` name the process that holds the lease. Its messages and its status give
            the errors. No standby takes over, so fix the cause and restart that process.

      - alert: StratalogConsumerBehind
        expr: stratalog_cursor_lag_records{name!="stratalog.chroma.retention"} > 100000
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Cursor {{ $labels.name }} is more than 100,000 records behind.
          description: >-
            Check its consumer. If that is gone for good, remove the cursor with `stratalog cursors --remove`, or with
            `--retire` if it is log-wide.

      - alert: StratalogCompactionStalled
        expr: stratalog_uncompacted_age_seconds > 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Records have been awaiting Chroma's compactor for an hour.

      - alert: StratalogCollectionNotCompacted
        expr: stratalog_abandoned_collections > 0
        labels:
          severity: warning
        annotations:
          summary: Chroma has given up on compacting a collection. Reset its compaction_failure_count.

      - alert: StratalogSysDbUnavailable
        expr: avg_over_time(stratalog_sysdb_available[2m]) < 0.5 or increase(stratalog_failed_fences_total[5m]) >= 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Chroma's system database does not answer, or fails fences, so some collections reject pushes. The logs give the cause.

      - alert: StratalogCollectionRefused
        expr: stratalog_refused_collections > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A collection does not fit Chroma's position, and refuses pushes. The logs say what to do.

      - alert: StratalogPositionCorrected
        # Most corrections happen at startup, before the first scrape.
        expr: >-
          increase(stratalog_position_corrections_total[10m]) > 0
          or stratalog_position_corrections_total > 0 unless stratalog_position_corrections_total offset 10m
        labels:
          severity: warning
        annotations:
          summary: The log and Chroma's positions disagreed. If nobody restored or migrated either, find out why.

      - alert: StratalogManyProducers
        expr: stratalog_producers > 800000 and stratalog_segments
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The producer table is nearly full. Reuse explicit producer IDs.

      - alert: StratalogLastStandby
        expr: stratalog_backend{name="standbys"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: PostgreSQL has only one standby. Writes stop if it fails.

      - alert: StratalogTableGrowing
        # A healthy table reaches about four times the size of its records, and does not shrink after a backlog.
        expr: >-
          stratalog_backend{name="table_bytes"} > ignoring (name) (5 * stratalog_log_bytes + 128e6)
          and ignoring (name) delta(stratalog_backend{name="table_bytes"}[10m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: PostgreSQL's table of batches keeps growing far beyond its records, so vacuum frees too little.
          description: >-
            Look for a long transaction in pg_stat_activity, a stale slot in pg_replication_slots, and a lock on the table
            in pg_locks. The service's logs report the vacuums that fail.

      - alert: StratalogCertificateExpiring
        expr: stratalog_certificate_expiry_seconds - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: A TLS certificate expires within two weeks. Replace its file.

      - alert: StratalogMessagesDropped
        expr: increase(stratalog_dropped_messages_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: The service cannot write its log messages. Check the program or file that receives them.
