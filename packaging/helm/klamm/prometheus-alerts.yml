# Prometheus alert rules for Klamm. List this file under rule_files, and scrape /metrics on every node, mirror, gateway and Connect worker.
# The rules assume that each cluster has its own scrape job. docs/operate/monitoring.md has an example.
groups:
  - name: klamm-cluster
    rules:
      - alert: KlammNodeDown
        # A target counts as a Klamm node if it has reported a Klamm metric within the last day.
        expr: up == 0 and on (job, instance) last_over_time(klamm_quorum_has_leader[1d])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not respond. Check its process and its log."

      - alert: KlammNoActiveController
        expr: klamm_quorum_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows of no active controller. Start a majority of the controllers."

      - alert: KlammBrokerFenced
        expr: max by (job, broker) (klamm_broker_fenced) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Broker {{ $labels.broker }} is fenced. Start it, or unregister it if it is gone for good."

      - alert: KlammOfflinePartitions
        expr: max by (job) (klamm_offline_partitions) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Partitions without a leader: {{ $value }}. Start the brokers that hold their replicas."

      - alert: KlammUncleanElection
        expr: max by (job) (increase(klamm_unclean_elections_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "A replica that was out of sync has become a leader, so records may be lost. Each node's log names the partition."

      - alert: KlammUnderMinIsrPartitions
        expr: sum by (job) (klamm_under_min_isr_partitions) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Partitions that reject acks=all: {{ $value }}. Bring their replicas back in sync."

      - alert: KlammUnderReplicatedPartitions
        expr: sum by (job) (klamm_under_replicated_partitions) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Partitions with a replica that is out of sync: {{ $value }}. Look for a stopped or slow broker."

      - alert: KlammFollowerFallingBehind
        expr: >-
          max by (job, follower) (klamm_follower_lag_records) > 10000
          and max by (job, follower) (deriv(klamm_follower_lag_records[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Broker {{ $labels.follower }} is falling behind its leaders. Check its disk and its network."

      - alert: KlammReassignmentRunningLong
        expr: max by (job) (klamm_reassigning_partitions) > 0
        for: 12h
        labels: {severity: warning}
        annotations:
          summary: "Reassignments have been running for 12 hours. Check their throttle, and their targets' state and space."

  - name: klamm-disks
    rules:
      - alert: KlammLogDirectoryOffline
        expr: klamm_log_directory_offline > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.directory }} on {{ $labels.instance }} is offline. Check the disk, then restart the node."

      - alert: KlammLogDirectoryFull
        expr: klamm_log_directory_full > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.directory }} on {{ $labels.instance }} is full. Delete topics or records, or move partitions."

      - alert: KlammDiskSpaceLow
        expr: klamm_log_directory_free_bytes / klamm_log_directory_total_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.directory }} on {{ $labels.instance }} has less than 10% free. Lower retention or add space."

      - alert: KlammDiskFillingUp
        # A directory is left out if it will reach its cap before its disk is full.
        expr: >-
          predict_linear(klamm_log_directory_free_bytes[1h], 6 * 3600) < 0
          and klamm_log_directory_free_bytes / klamm_log_directory_total_bytes < 0.4
          unless klamm_log_directory_cap_bytes - klamm_log_directory_cap_used_bytes < klamm_log_directory_free_bytes
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.directory }} on {{ $labels.instance }} will be full within six hours. Lower retention or add space."

      - alert: KlammDiskCapEvicting
        expr: sum by (job, topic) (increase(klamm_topic_evicted_bytes_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The disk cap deletes records of {{ $labels.topic }} early. Raise the cap or lower the topic's retention."

      - alert: KlammDiskCapRejecting
        expr: increase(klamm_log_directory_cap_rejected_batches_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.directory }} on {{ $labels.instance }} is at its cap and rejects producers. The node's log says why."

      - alert: KlammCompactionFailed
        expr: klamm_cleaner_uncleanable_partitions > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot compact some partitions. The node's log names them."

  - name: klamm-conditions
    rules:
      - alert: KlammDiskStalled
        expr: klamm_conditions{kind="stalled_disk"} > 0
        labels: {severity: critical}
        annotations:
          summary: "A disk of {{ $labels.instance }} does not respond. Check or replace it."

      - alert: KlammDiskFull
        # The other two alerts need a write that has failed, and do not cover a separate metadata directory.
        expr: >-
          klamm_conditions{kind="full_disk"} > 0
          unless on (job, instance)
          (klamm_log_directory_full > 0 or increase(klamm_log_directory_cap_rejected_batches_total[5m]) > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A directory of {{ $labels.instance }} has no space for writes. Run `klamm cluster health`."

      - alert: KlammMetadataLogFailed
        expr: klamm_conditions{kind="failed_metadata"} > 0
        labels: {severity: critical}
        annotations:
          summary: "The metadata log of {{ $labels.instance }} has failed. Check the disk, then restart the node."

      - alert: KlammCoordinatorUnavailable
        expr: klamm_conditions{kind="unavailable_coordinator"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot serve some groups or transactions. Run `klamm cluster health`."

      - alert: KlammReplicaUnopened
        expr: klamm_conditions{kind="unopened_replica"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot open a replica. Run `klamm cluster health`."

      - alert: KlammReplicaCorrupt
        expr: klamm_conditions{kind="corrupt_replica"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a corrupt replica that has not been repaired. Run `klamm cluster health`."

      - alert: KlammRecordsLost
        expr: klamm_conditions{kind="lost_records"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports that a partition has lost committed records. Run `klamm cluster health`."

      - alert: KlammLimitReached
        expr: klamm_conditions{kind="limit_reached"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses new groups, producers or connections. Run `klamm cluster health`."

      - alert: KlammLimitNear
        expr: klamm_conditions{kind="limit_near"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Clients use over 80% of a limit on {{ $labels.instance }}. Run `klamm cluster health`."

      - alert: KlammClockWrong
        expr: klamm_conditions{kind="wrong_clock"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong. Synchronize it."

      - alert: KlammCompactionHeldBack
        expr: klamm_conditions{kind="compaction_held_back"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Compaction on {{ $labels.instance }} waits for an absent replica. Start or reassign that replica."

      - alert: KlammUnconfirmedRecords
        # The condition lasts for a week and needs no action, so the alert ends after an hour.
        expr: klamm_conditions{kind="unconfirmed_records"} > 0 unless klamm_conditions{kind="unconfirmed_records"} offset 1h > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has set unconfirmed records aside after a crash. Run `klamm cluster health`."

      - alert: KlammScheduleBlocked
        expr: klamm_conditions{kind="schedule_blocked"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Scheduled records on {{ $labels.instance }} are not being delivered. Run `klamm cluster health`."

      - alert: KlammQueueBlocked
        expr: klamm_conditions{kind="queue_blocked"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A queue on {{ $labels.instance }} cannot advance. Run `klamm cluster health`."

      - alert: KlammMisconfigured
        expr: klamm_conditions{kind="misconfigured"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A setting of {{ $labels.instance }} has no effect or is unsafe. Run `klamm cluster health`."

      - alert: KlammReplicaRepaired
        expr: increase(klamm_replica_repairs_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has repaired a damaged replica. Check its disk, and run `klamm cluster verify`."

  - name: klamm-remote-storage
    rules:
      - alert: KlammRemoteStorageUnavailable
        expr: klamm_remote_available == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot use remote storage, so segments stay on its disks. The node's log says why."

      - alert: KlammRemoteStorageNotOwned
        # A broker that cannot reach the store may not know who owns it.
        expr: count by (job) (klamm_remote_owned == 0 unless klamm_remote_available == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} may only read its remote storage. If no other cluster should write there, run `klamm remote take-over`."

      - alert: KlammRemoteCopyLagGrowing
        # The lag rises with each closed segment, so the rule compares each hour's lowest value with that of the hour before.
        # A topic can delay or disable its copies on purpose. The rule therefore also needs a sign that copies are attempted:
        # a rise of the remote size (a change that is not a fall), or errors on a broker that has some of the lag.
        expr: >-
          min_over_time(sum by (job, topic) (klamm_remote_copy_lag_bytes)[1h:1m])
          > min_over_time(sum by (job, topic) (klamm_remote_copy_lag_bytes)[1h:1m] offset 1h)
          and on (job, topic) (
          changes(klamm_remote_size_bytes[1h]) > resets(klamm_remote_size_bytes[1h])
          or (klamm_remote_copy_lag_bytes > 0 and on (job, instance) increase(klamm_remote_errors_total[1h]) > 0)
          )
        # When a delay has filled up and copying begins, the expression is true for two hours.
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "Copying {{ $labels.topic }} to remote storage is falling behind. Check its leaders' logs and the limit on the copy rate."

  - name: klamm-process
    rules:
      - alert: KlammFileDescriptorsLow
        expr: klamm_process_open_fds / klamm_process_max_fds > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses over 80% of its file descriptors. Raise its limit on open files."

      - alert: KlammOwnTokenExpiring
        expr: >-
          klamm_own_token_remaining_seconds < 10
          or (klamm_own_token_remaining_seconds < 3600 and ignoring (listener) increase(klamm_failed_reloads_total[3m]) > 5)
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot renew its OAuth token or Kerberos ticket for {{ $labels.listener }}. Check the identity provider or the KDC."

      - alert: KlammCertificateExpiring
        expr: klamm_certificate_remaining_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.listener }} on {{ $labels.instance }} expires within 14 days. Replace it."

  - name: klamm-mirror
    rules:
      - alert: KlammMirrorDown
        # Unlike `up == 0`, this also holds if service discovery has dropped the target.
        expr: max by (job, instance) (last_over_time(klamm_mirror_problems[1d])) unless on (job, instance) klamm_mirror_problems
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The mirror {{ $labels.instance }} is gone. Check its process and its log."

      - alert: KlammMirrorProblems
        expr: klamm_mirror_problems > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The mirror {{ $labels.instance }} has problems. Its /health and its log name them."

      - alert: KlammMirrorLagging
        expr: klamm_mirror_lag_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The copy of {{ $labels.topic }} is over five minutes behind. Run `klamm mirror status`."

      - alert: KlammMirrorGroupsLagging
        expr: klamm_mirror_group_lag_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The group offsets that {{ $labels.instance }} has copied are over five minutes old. Its log says why."

  - name: klamm-gateway
    rules:
      - alert: KlammGatewayDown
        # Gateways keep no state and get new addresses, so this counts a job and not an instance.
        expr: max by (job) (last_over_time(klamm_gateway_problems[1d])) unless on (job) klamm_gateway_problems
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No gateway of {{ $labels.job }} is left. Check their processes and their logs."

      - alert: KlammGatewayProblems
        expr: klamm_gateway_problems > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The gateway {{ $labels.instance }} has problems. Its /health and its log name them."

  - name: klamm-queues
    rules:
      - alert: KlammQueueDroppingRecords
        expr: increase(klamm_share_dropped_records_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A share group on {{ $labels.instance }} has dropped records without dead letters. The node's log names it."

  - name: klamm-connect
    rules:
      - alert: KlammConnectWorkerDown
        expr: >-
          max by (job, instance) (last_over_time(klamm_connect_worker_healthy[1d]))
          unless on (job, instance) klamm_connect_worker_healthy == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The Connect worker {{ $labels.instance }} is gone or cannot reach its cluster. Check its log."

      - alert: KlammConnectTaskFailed
        expr: klamm_connect_task_failed > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A task of {{ $labels.connector }} has failed. Run `klamm connector status`."

      - alert: KlammConnectTaskRetrying
        expr: avg_over_time(klamm_connect_task_retrying[5m]) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A task of {{ $labels.connector }} keeps retrying. Run `klamm connector status`."

      - alert: KlammConnectStaleTables
        expr: klamm_connect_task_stale_tables > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The records of {{ $labels.connector }} may not match its tables. Run `klamm connector tables`."

      - alert: KlammConnectTaskWarning
        expr: klamm_connect_task_warnings > 0 unless klamm_connect_task_stale_tables > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A task of {{ $labels.connector }} has a warning, for example about stale rows. Run `klamm connector status`."

      - alert: KlammConnectRetainingWal
        expr: klamm_connect_task_retained_wal_bytes > 2^30
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "PostgreSQL keeps over 1 GiB of WAL for {{ $labels.connector }}. Get it running, or drop its slot."
