# promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 5m
tests:
  # Nightly backups that stop after the first night, and a source whose backups continue.
  - interval: 5m
    input_series:
      - {series: 'holdfast_catalog_has_leader', values: '1x600'}
      - {series: 'holdfast_source_last_success_timestamp_seconds{source="web1/data"}', values: '7200x600'}
      - {series: 'holdfast_source_overdue_seconds{source="web1/data"}', values: '108000x600'}
      - {series: 'holdfast_source_last_success_timestamp_seconds{source="web2/data"}', values: '0+300x600'}
      - {series: 'holdfast_source_overdue_seconds{source="web2/data"}', values: '108000x600'}
    alert_rule_test:
      - {eval_time: 31h, alertname: HoldfastBackupOverdue}
      - eval_time: 33h
        alertname: HoldfastBackupOverdue
        exp_alerts:
          - exp_labels: {severity: critical, source: web1/data}
            exp_annotations:
              summary: "web1/data has an overdue backup"
              description: "Its last backup is 1d 7h 0m 0s old. See: holdfastctl get schedule web1/data"
      - {eval_time: 33h, alertname: HoldfastControllerGone}
  # A store that loses 10 GiB a day, and a controller that stops.
  - interval: 5m
    input_series:
      - {series: 'holdfast_catalog_has_leader', values: '1x1200 _x600'}
      - {series: 'holdfast_store_free_bytes{store="/store"}', values: '214748364800-37282702x1800'}
      - {series: 'holdfast_store_reserve_bytes{store="/store"}', values: '10737418240x1800'}
      - {series: 'holdfast_problems', values: '0x600 2x1200'}
    alert_rule_test:
      - {eval_time: 20h, alertname: HoldfastStoreFillsUp}
      - eval_time: 135h
        alertname: HoldfastStoreFillsUp
        exp_alerts:
          - exp_labels: {severity: warning, store: /store}
            exp_annotations:
              summary: "Store /store will refuse new data within two weeks"
              description: "Add storage or shorten retention."
      - {eval_time: 98h, alertname: HoldfastControllerGone}
      - eval_time: 101h
        alertname: HoldfastControllerGone
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "No controller is responding"
              description: "No backups run until a controller is available. On its host, run: systemctl status holdfast-controller"
      - eval_time: 60h
        alertname: HoldfastProblem
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "Backup problems that need attention: 2", description: "See: holdfastctl status"}
  # One of the members stops. Only the leader's view counts.
  - interval: 5m
    input_series:
      - {series: 'holdfast_catalog_has_leader{instance="a"}', values: '1x24'}
      - {series: 'holdfast_member_in_sync{instance="a", member="ctl3"}', values: '1x12 0x12'}
      - {series: 'holdfast_member_in_sync{instance="b", member="ctl3"}', values: '1x12 0x12'}
    alert_rule_test:
      - {eval_time: 70m, alertname: HoldfastMemberNotInSync}
      - eval_time: 90m
        alertname: HoldfastMemberNotInSync
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, member: ctl3}
            exp_annotations:
              summary: "Controller ctl3 is unreachable or lacks data"
              description: "The cluster tolerates one failure fewer. See: holdfastctl cluster members"
  # The followers lose contact with each other after an hour.
  - interval: 5m
    input_series:
      - {series: 'holdfast_failure_tolerance', values: '1x12 0x12'}
      - {series: 'holdfast_failure_tolerance_design', values: '1x24'}
    alert_rule_test:
      - {eval_time: 70m, alertname: HoldfastFailureToleranceLow}
      - eval_time: 90m
        alertname: HoldfastFailureToleranceLow
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "The cluster tolerates fewer controller failures than it is designed for"
              description: "See: holdfastctl cluster status"
  # A stream stops after an hour, and its slot then retains 1 GiB more every five minutes.
  - interval: 5m
    input_series:
      - {series: 'holdfast_source_stream_up{source="db1/main"}', values: '1x12 0x12'}
      - {series: 'holdfast_source_stream_retained_bytes{source="db1/main"}', values: '0x12 0+1073741824x12'}
    alert_rule_test:
      - {eval_time: 60m, alertname: HoldfastStreamStopped}
      - eval_time: 80m
        alertname: HoldfastStreamStopped
        exp_alerts:
          - exp_labels: {severity: critical, source: db1/main}
            exp_annotations:
              summary: "The stream of db1/main has stopped or is behind"
              description: "New data may not be recoverable. See: holdfastctl status"
      - {eval_time: 80m, alertname: HoldfastSlotRetainsWal}
      - eval_time: 120m
        alertname: HoldfastSlotRetainsWal
        exp_alerts:
          - exp_labels: {severity: warning, source: db1/main}
            exp_annotations:
              summary: "The replication slot of db1/main retains over 4 GiB of WAL"
              description: "It may fill the server's disk. See: holdfastctl check db1/main"
  # One backup runs for three hours and another for one. One source is tested after a day, and another never.
  - interval: 5m
    input_series:
      - {series: 'holdfast_source_backup_running_seconds{source="db1/main"}', values: '0+300x36 0x12'}
      - {series: 'holdfast_source_backup_running_seconds{source="web1/data"}', values: '0+300x12 0x36'}
      - {series: 'holdfast_source_tested{source="db1/main"}', values: '0x600'}
      - {series: 'holdfast_source_tested{source="web1/data"}', values: '0x288 1x312'}
    alert_rule_test:
      - {eval_time: 2h, alertname: HoldfastBackupTooLong}
      - eval_time: 150m
        alertname: HoldfastBackupTooLong
        exp_alerts:
          - exp_labels: {severity: warning, source: db1/main}
            exp_annotations:
              summary: "The backup of db1/main has been running for over two hours"
              description: "See its progress with: holdfastctl get jobs"
      - {eval_time: 200m, alertname: HoldfastBackupTooLong}
      - {eval_time: 47h, alertname: HoldfastSourceUntested}
      - eval_time: 49h
        alertname: HoldfastSourceUntested
        exp_alerts:
          - exp_labels: {severity: warning, source: db1/main}
            exp_annotations:
              summary: "db1/main has not passed a test restore"
              description: "See the reason with: holdfastctl status -o wide"
  # A secondary store falls below 10% after an hour, and the primary store after two.
  - interval: 5m
    input_series:
      - {series: 'holdfast_store_free_bytes{store="/store"}', values: '50x24 9x12'}
      - {series: 'holdfast_store_size_bytes{store="/store"}', values: '100x37'}
      - {series: 'holdfast_copy_free_bytes{store="nas"}', values: '50x12 9x24'}
      - {series: 'holdfast_copy_size_bytes{store="nas"}', values: '100x37'}
    alert_rule_test:
      - {eval_time: 70m, alertname: HoldfastStoreLowOnSpace}
      - eval_time: 3h
        alertname: HoldfastStoreLowOnSpace
        exp_alerts:
          - exp_labels: {severity: warning, store: /store}
            exp_annotations: {summary: "Store /store has less than 10% free space", description: "Add storage or shorten retention."}
          - exp_labels: {severity: warning, store: nas}
            exp_annotations: {summary: "Store nas has less than 10% free space", description: "Add storage or shorten retention."}
