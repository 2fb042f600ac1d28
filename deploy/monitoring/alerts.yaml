# Rules for Prometheus; see docs/operate/monitoring.md.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastBackupOverdue
        expr: time() - holdfast_source_last_success_timestamp_seconds > holdfast_source_overdue_seconds
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.source }} has an overdue backup"
          description: "Its last backup is {{ $value | humanizeDuration }} old. See: holdfastctl get schedule {{ $labels.source }}"
      - alert: HoldfastProblem
        expr: holdfast_problems > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "Backup problems that need attention: {{ $value }}"
          description: "See: holdfastctl status"
      - alert: HoldfastStreamStopped
        expr: holdfast_source_stream_up == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The stream of {{ $labels.source }} has stopped or is behind"
          description: "New data may not be recoverable. See: holdfastctl status"
      - alert: HoldfastSlotRetainsWal
        expr: holdfast_source_stream_retained_bytes > 4 * 1024 * 1024 * 1024
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The replication slot of {{ $labels.source }} retains over 4 GiB of WAL"
          description: "It may fill the server's disk. See: holdfastctl check {{ $labels.source }}"
      - alert: HoldfastStoreFillsUp
        expr: predict_linear(holdfast_store_free_bytes[3d], 14 * 86400) < holdfast_store_reserve_bytes
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "Store {{ $labels.store }} will refuse new data within two weeks"
          description: "Add storage or shorten retention."
      - alert: HoldfastControllerGone
        expr: absent(holdfast_catalog_has_leader == 1)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "No controller is responding"
          description: "No backups run until a controller is available. On its host, run: systemctl status holdfast-controller"
      - alert: HoldfastMemberNotInSync
        expr: holdfast_member_in_sync == 0 and on (instance) holdfast_catalog_has_leader == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Controller {{ $labels.member }} is unreachable or lacks data"
          description: "The cluster tolerates one failure fewer. See: holdfastctl cluster members"
      - alert: HoldfastFailureToleranceLow
        expr: holdfast_failure_tolerance < holdfast_failure_tolerance_design
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster tolerates fewer controller failures than it is designed for"
          description: "See: holdfastctl cluster status"
      - alert: HoldfastBackupTooLong
        expr: holdfast_source_backup_running_seconds > 2 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.source }} has been running for over two hours"
          description: "See its progress with: holdfastctl get jobs"
      - alert: HoldfastSourceUntested
        expr: holdfast_source_tested == 0
        for: 2d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.source }} has not passed a test restore"
          description: "See the reason with: holdfastctl status -o wide"
      - alert: HoldfastStoreLowOnSpace
        expr: holdfast_store_free_bytes / holdfast_store_size_bytes < 0.1 or holdfast_copy_free_bytes / holdfast_copy_size_bytes < 0.1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Store {{ $labels.store }} has less than 10% free space"
          description: "Add storage or shorten retention."
