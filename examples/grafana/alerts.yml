# Prometheus alerts for the metrics in docs/how-to/monitoring.md. Adjust the thresholds to suit your users.
groups:
  - name: taskd
    rules:
      - alert: TaskdHasNotOneLeader
        expr: sum by (job) (taskd_is_leader) != 1 or absent(taskd_is_leader)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: There is no leader, or the network is partitioned
          description: "`taskd cluster status` shows the reason."

      - alert: TaskdHasProblem
        expr: max by (job, kind, node) (taskd_problems) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "taskd has a problem: {{ $labels.kind }} {{ $labels.node }}"
          description: "`taskd status` shows what to do."

      - alert: TaskdIsOnOneDisk
        # A scheduler that has disappeared still counts for a day.
        expr: taskd_durability == 0 and on (job) count by (job) (last_over_time(taskd_in_sync[1d])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: New tasks are on one disk only
          description: "`taskd cluster status` shows which scheduler has no replica."

      - alert: TaskdLosesAttempts
        # The second clause catches the first loss, when there is no earlier sample to compare with.
        expr: >-
          increase(taskd_attempts_lost_total[10m]) > 0
          or (taskd_attempts_lost_total unless taskd_attempts_lost_total offset 10m)
        labels: { severity: warning }
        annotations:
          summary: Workers are crashing or disconnecting
          description: "Cause: {{ $labels.cause }}. `taskd node list` shows which workers are lost."

      - alert: TaskdTasksWaitLong
        expr: taskd_queue_oldest_age_seconds > 3600
        labels: { severity: warning }
        annotations:
          summary: A task in queue {{ $labels.queue }} has been waiting for {{ $value | humanizeDuration }}
          description: "There are too few workers for it. `taskd status` shows why tasks are waiting."

      - alert: TaskdDiskIsSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(taskd_commit_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The disk of scheduler {{ $labels.instance }} is slow

      - alert: TaskdMachineIsOverloaded
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(taskd_event_loop_lag_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: taskd is starved of CPU time on {{ $labels.instance }}

      - alert: TaskdClocksDiffer
        expr: abs(taskd_clock_offset_seconds) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clocks of {{ $labels.instance }} and {{ $labels.node }} differ by {{ $value | humanizeDuration }}
          description: NTP is not working on one of them.

      - alert: TaskdDatabaseGrows
        # The minimum over the last day exceeds the maximum of the day before yesterday.
        expr: >-
          min_over_time(taskd_store_bytes[1d]) > 1.1 * max_over_time(taskd_store_bytes[1d] offset 2d)
          and taskd_store_bytes > 1e9
        labels: { severity: warning }
        annotations:
          summary: The database of {{ $labels.instance }} has been growing for days
          description: Lower `finished_age_max` on the schedulers.
