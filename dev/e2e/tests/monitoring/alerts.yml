# Unit tests of the alert rules, for `promtool test rules`. Each test checks one time at which its alert is silent
# and one at which it fires. The series have one sample per minute.
rule_files: [../../../../packaging/prometheus-alerts.yml]
tests:
  - name: KlammNodeDown fires only for a target that was a Klamm node
    interval: 1m
    input_series:
      - {series: 'up{job="k",instance="a"}', values: 1 0x20}
      - {series: 'klamm_quorum_has_leader{job="k",instance="a"}', values: 1 stale}
      - {series: 'up{job="k",instance="other"}', values: 0x20}
    alert_rule_test:
      - {alertname: KlammNodeDown, eval_time: 4m}
      - alertname: KlammNodeDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a}
            exp_annotations:
              summary: "a does not respond. Check its process and its log."

  - name: KlammNoActiveController fires not for a short election
    interval: 1m
    input_series:
      - {series: 'klamm_quorum_has_leader{job="k",instance="a"}', values: 1 0 1 0x5}
    alert_rule_test:
      - {alertname: KlammNoActiveController, eval_time: 2m}
      - alertname: KlammNoActiveController
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a}
            exp_annotations:
              summary: "a knows of no active controller. Start a majority of the controllers."

  - name: KlammBrokerFenced fires once, although every node reports it
    interval: 1m
    input_series:
      - {series: 'klamm_broker_fenced{job="k",instance="a",broker="3"}', values: 1x10}
      - {series: 'klamm_broker_fenced{job="k",instance="b",broker="3"}', values: 1x10}
      - {series: 'klamm_broker_fenced{job="k",instance="a",broker="2"}', values: 0x10}
    alert_rule_test:
      - {alertname: KlammBrokerFenced, eval_time: 4m}
      - alertname: KlammBrokerFenced
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, broker: "3"}
            exp_annotations:
              summary: "Broker 3 is fenced. Start it, or unregister it if it is gone for good."

  - name: KlammUncleanElection fires once, although every node counts the election
    interval: 1m
    input_series:
      - {series: 'klamm_unclean_elections_total{job="k",instance="a"}', values: 0x3 1x5}
      - {series: 'klamm_unclean_elections_total{job="k",instance="b"}', values: 0x3 1x5}
    alert_rule_test:
      - {alertname: KlammUncleanElection, eval_time: 3m}
      - alertname: KlammUncleanElection
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: k}
            exp_annotations:
              summary: "A replica that was out of sync has become a leader, so records may be lost. Each node's log names the partition."

  - name: KlammOfflinePartitions fires without adding up the nodes
    interval: 1m
    input_series:
      - {series: 'klamm_offline_partitions{job="k",instance="a"}', values: 0 0 2x5}
      - {series: 'klamm_offline_partitions{job="k",instance="b"}', values: 0 0 2x5}
    alert_rule_test:
      - {alertname: KlammOfflinePartitions, eval_time: 2m}
      - alertname: KlammOfflinePartitions
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: k}
            exp_annotations:
              summary: "Partitions without a leader: 2. Start the brokers that hold their replicas."

  - name: KlammUnderMinIsrPartitions fires with the sum over all leaders
    interval: 1m
    input_series:
      - {series: 'klamm_under_min_isr_partitions{job="k",instance="a"}', values: 0 0 2x5}
      - {series: 'klamm_under_min_isr_partitions{job="k",instance="b"}', values: 0 0 1x5}
    alert_rule_test:
      - {alertname: KlammUnderMinIsrPartitions, eval_time: 2m}
      - alertname: KlammUnderMinIsrPartitions
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, job: k}
            exp_annotations:
              summary: "Partitions that reject acks=all: 3. Bring their replicas back in sync."

  - name: KlammUnderReplicatedPartitions fires not during a restart
    interval: 1m
    input_series:
      - {series: 'klamm_under_replicated_partitions{job="k",instance="a"}', values: 4x5 0 4x15}
    alert_rule_test:
      - {alertname: KlammUnderReplicatedPartitions, eval_time: 12m}
      - alertname: KlammUnderReplicatedPartitions
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, job: k}
            exp_annotations:
              summary: "Partitions with a replica that is out of sync: 4. Look for a stopped or slow broker."

  - name: KlammFollowerFallingBehind fires not for a follower that is catching up or close
    interval: 1m
    input_series:
      - {series: 'klamm_follower_lag_records{job="k",instance="a",follower="2"}', values: 20000+1000x30}
      - {series: 'klamm_follower_lag_records{job="k",instance="a",follower="3"}', values: 900000-1000x30}
      - {series: 'klamm_follower_lag_records{job="k",instance="a",follower="4"}', values: 0+10x30}
    alert_rule_test:
      - {alertname: KlammFollowerFallingBehind, eval_time: 10m}
      - alertname: KlammFollowerFallingBehind
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, follower: "2"}
            exp_annotations:
              summary: "Broker 2 is falling behind its leaders. Check its disk and its network."

  - name: KlammReassignmentRunningLong fires after half a day
    interval: 1m
    input_series:
      - {series: 'klamm_reassigning_partitions{job="k",instance="a"}', values: 1x730}
    alert_rule_test:
      - {alertname: KlammReassignmentRunningLong, eval_time: 11h}
      - alertname: KlammReassignmentRunningLong
        eval_time: 12h5m
        exp_alerts:
          - exp_labels: {severity: warning, job: k}
            exp_annotations:
              summary: "Reassignments have been running for 12 hours. Check their throttle, and their targets' state and space."

  - name: KlammLogDirectoryOffline fires immediately
    interval: 1m
    input_series:
      - {series: 'klamm_log_directory_offline{job="k",instance="a",directory="/d"}', values: 0 1}
    alert_rule_test:
      - {alertname: KlammLogDirectoryOffline, eval_time: 0m}
      - alertname: KlammLogDirectoryOffline
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, directory: /d}
            exp_annotations:
              summary: "/d on a is offline. Check the disk, then restart the node."

  - name: KlammLogDirectoryFull fires immediately
    interval: 1m
    input_series:
      - {series: 'klamm_log_directory_full{job="k",instance="a",directory="/d"}', values: 0 1}
    alert_rule_test:
      - {alertname: KlammLogDirectoryFull, eval_time: 0m}
      - alertname: KlammLogDirectoryFull
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, directory: /d}
            exp_annotations:
              summary: "/d on a is full. Delete topics or records, or move partitions."

  - name: KlammDiskSpaceLow fires below a tenth
    interval: 1m
    input_series:
      - {series: 'klamm_log_directory_free_bytes{job="k",instance="a",directory="/d"}', values: 11x10 9x10}
      - {series: 'klamm_log_directory_total_bytes{job="k",instance="a",directory="/d"}', values: 100x21}
    alert_rule_test:
      - {alertname: KlammDiskSpaceLow, eval_time: 10m}
      - alertname: KlammDiskSpaceLow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, directory: /d}
            exp_annotations:
              summary: "/d on a has less than 10% free. Lower retention or add space."

  - name: KlammDiskFillingUp fires unless a cap stops the growth
    interval: 1m
    input_series:
      - {series: 'klamm_log_directory_free_bytes{job="k",instance="a",directory="/d"}', values: 390-2x60}
      - {series: 'klamm_log_directory_total_bytes{job="k",instance="a",directory="/d"}', values: 1000x60}
      - {series: 'klamm_log_directory_free_bytes{job="k",instance="a",directory="/capped"}', values: 390-2x60}
      - {series: 'klamm_log_directory_total_bytes{job="k",instance="a",directory="/capped"}', values: 1000x60}
      - {series: 'klamm_log_directory_cap_bytes{job="k",instance="a",directory="/capped"}', values: 800x60}
      - {series: 'klamm_log_directory_cap_used_bytes{job="k",instance="a",directory="/capped"}', values: 610+2x60}
    alert_rule_test:
      - {alertname: KlammDiskFillingUp, eval_time: 10m}
      - alertname: KlammDiskFillingUp
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, directory: /d}
            exp_annotations:
              summary: "/d on a will be full within six hours. Lower retention or add space."

  - name: KlammDiskCapEvicting fires for the topic that loses records
    interval: 1m
    input_series:
      - {series: 'klamm_topic_evicted_bytes_total{job="k",instance="a",topic="clicks"}', values: 0x5 900x5}
      - {series: 'klamm_topic_evicted_bytes_total{job="k",instance="a",topic="quiet"}', values: 0x10}
    alert_rule_test:
      - {alertname: KlammDiskCapEvicting, eval_time: 5m}
      - alertname: KlammDiskCapEvicting
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, topic: clicks}
            exp_annotations:
              summary: "The disk cap deletes records of clicks early. Raise the cap or lower the topic's retention."

  - name: KlammDiskCapRejecting fires only while batches are rejected
    interval: 1m
    input_series:
      - {series: 'klamm_log_directory_cap_rejected_batches_total{job="k",instance="a",directory="/d"}', values: 0 0 7x15}
    alert_rule_test:
      - {alertname: KlammDiskCapRejecting, eval_time: 15m}
      - alertname: KlammDiskCapRejecting
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, directory: /d}
            exp_annotations:
              summary: "/d on a is at its cap and rejects producers. The node's log says why."

  - name: KlammCompactionFailed fires not while a retry may succeed
    interval: 1m
    input_series:
      - {series: 'klamm_cleaner_uncleanable_partitions{job="k",instance="a"}', values: 1x20}
    alert_rule_test:
      - {alertname: KlammCompactionFailed, eval_time: 10m}
      - alertname: KlammCompactionFailed
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a}
            exp_annotations:
              summary: "a cannot compact some partitions. The node's log names them."

  - name: KlammFileDescriptorsLow fires above four fifths
    interval: 1m
    input_series:
      - {series: 'klamm_process_open_fds{job="k",instance="a"}', values: 79x10 81x10}
      - {series: 'klamm_process_max_fds{job="k",instance="a"}', values: 100x21}
    alert_rule_test:
      - {alertname: KlammFileDescriptorsLow, eval_time: 10m}
      - alertname: KlammFileDescriptorsLow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a}
            exp_annotations:
              summary: "a uses over 80% of its file descriptors. Raise its limit on open files."

  - name: KlammCertificateExpiring fires two weeks ahead
    interval: 1m
    input_series:
      - {series: 'klamm_certificate_remaining_seconds{job="k",instance="a",listener="SSL"}', values: 1209700-60x5}
    alert_rule_test:
      - {alertname: KlammCertificateExpiring, eval_time: 1m}
      - alertname: KlammCertificateExpiring
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, listener: SSL}
            exp_annotations:
              summary: "The certificate of SSL on a expires within 14 days. Replace it."

  - name: KlammDiskStalled fires at once
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="stalled_disk"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammDiskStalled, eval_time: 1m}
      - alertname: KlammDiskStalled
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, kind: stalled_disk}
            exp_annotations:
              summary: "A disk of a does not respond. Check or replace it."

  - name: KlammDiskFull fires unless another alert covers the directory
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="full_disk"}', values: 0 0 1x20}
      - {series: 'klamm_conditions{job="k",instance="b",kind="full_disk"}', values: 0 0 1x20}
      - {series: 'klamm_log_directory_full{job="k",instance="b",directory="/data"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammDiskFull, eval_time: 2m}
      - alertname: KlammDiskFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, kind: full_disk}
            exp_annotations:
              summary: "A directory of a has no space for writes. Run `klamm cluster health`."

  - name: KlammMetadataLogFailed fires at once
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="failed_metadata"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammMetadataLogFailed, eval_time: 1m}
      - alertname: KlammMetadataLogFailed
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, kind: failed_metadata}
            exp_annotations:
              summary: "The metadata log of a has failed. Check the disk, then restart the node."

  - name: KlammCoordinatorUnavailable fires once the condition lasts
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="unavailable_coordinator"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammCoordinatorUnavailable, eval_time: 2m}
      - alertname: KlammCoordinatorUnavailable
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, kind: unavailable_coordinator}
            exp_annotations:
              summary: "a cannot serve some groups or transactions. Run `klamm cluster health`."

  - name: KlammReplicaUnopened fires once the condition lasts
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="unopened_replica"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammReplicaUnopened, eval_time: 6m}
      - alertname: KlammReplicaUnopened
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, kind: unopened_replica}
            exp_annotations:
              summary: "a cannot open a replica. Run `klamm cluster health`."

  - name: KlammReplicaCorrupt fires once the condition lasts
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="corrupt_replica"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammReplicaCorrupt, eval_time: 6m}
      - alertname: KlammReplicaCorrupt
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, kind: corrupt_replica}
            exp_annotations:
              summary: "a has a corrupt replica that has not been repaired. Run `klamm cluster health`."

  - name: KlammRecordsLost fires at once
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="lost_records"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammRecordsLost, eval_time: 1m}
      - alertname: KlammRecordsLost
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, kind: lost_records}
            exp_annotations:
              summary: "a reports that a partition has lost committed records. Run `klamm cluster health`."

  - name: KlammLimitReached fires once the condition lasts
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="limit_reached"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammLimitReached, eval_time: 6m}
      - alertname: KlammLimitReached
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, kind: limit_reached}
            exp_annotations:
              summary: "a refuses new groups, producers or connections. Run `klamm cluster health`."

  - name: KlammLimitNear fires once the condition lasts
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="limit_near"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammLimitNear, eval_time: 16m}
      - alertname: KlammLimitNear
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, kind: limit_near}
            exp_annotations:
              summary: "Clients use over 80% of a limit on a. Run `klamm cluster health`."

  - name: KlammClockWrong fires once the condition lasts
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="wrong_clock"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammClockWrong, eval_time: 6m}
      - alertname: KlammClockWrong
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, kind: wrong_clock}
            exp_annotations:
              summary: "The clock of a is wrong. Synchronize it."

  - name: KlammCompactionHeldBack fires once the condition lasts
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="compaction_held_back"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammCompactionHeldBack, eval_time: 16m}
      - alertname: KlammCompactionHeldBack
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, kind: compaction_held_back}
            exp_annotations:
              summary: "Compaction on a waits for an absent replica. Start or reassign that replica."

  - name: KlammUnconfirmedRecords fires for the first hour
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="unconfirmed_records"}', values: 0 0 1x70}
    alert_rule_test:
      - {alertname: KlammUnconfirmedRecords, eval_time: 1m}
      - {alertname: KlammUnconfirmedRecords, eval_time: 65m}
      - alertname: KlammUnconfirmedRecords
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, kind: unconfirmed_records}
            exp_annotations:
              summary: "a has set unconfirmed records aside after a crash. Run `klamm cluster health`."

  - name: KlammOwnTokenExpiring fires once renewals fail
    interval: 1m
    input_series:
      - {series: 'klamm_own_token_remaining_seconds{job="k",instance="a",listener="L"}', values: 1000-60x10}
      - {series: 'klamm_failed_reloads_total{job="k",instance="a"}', values: 0x4 6+6x5}
    alert_rule_test:
      - {alertname: KlammOwnTokenExpiring, eval_time: 4m}
      - alertname: KlammOwnTokenExpiring
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, listener: L}
            exp_annotations:
              summary: "a cannot renew its OAuth token or Kerberos ticket for L. Check the identity provider or the KDC."

  - name: KlammScheduleBlocked fires once the condition lasts
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="schedule_blocked"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammScheduleBlocked, eval_time: 3m}
      - alertname: KlammScheduleBlocked
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, kind: schedule_blocked}
            exp_annotations:
              summary: "Scheduled records on a are not being delivered. Run `klamm cluster health`."

  - name: KlammQueueBlocked fires once the condition lasts
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="queue_blocked"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammQueueBlocked, eval_time: 3m}
      - alertname: KlammQueueBlocked
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, kind: queue_blocked}
            exp_annotations:
              summary: "A queue on a cannot advance. Run `klamm cluster health`."

  - name: KlammMisconfigured fires once the condition lasts
    interval: 1m
    input_series:
      - {series: 'klamm_conditions{job="k",instance="a",kind="misconfigured"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammMisconfigured, eval_time: 16m}
      - alertname: KlammMisconfigured
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, kind: misconfigured}
            exp_annotations:
              summary: "A setting of a has no effect or is unsafe. Run `klamm cluster health`."

  - name: KlammReplicaRepaired fires at once
    interval: 1m
    input_series:
      - {series: 'klamm_replica_repairs_total{job="k",instance="a"}', values: 0 0 1x20}
    alert_rule_test:
      - {alertname: KlammReplicaRepaired, eval_time: 1m}
      - alertname: KlammReplicaRepaired
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a}
            exp_annotations:
              summary: "a has repaired a damaged replica. Check its disk, and run `klamm cluster verify`."

  - name: KlammRemoteStorageUnavailable ignores a short outage
    interval: 1m
    input_series:
      - {series: 'klamm_remote_available{job="k",instance="a"}', values: 1 0 0 1 0x10}
    alert_rule_test:
      - {alertname: KlammRemoteStorageUnavailable, eval_time: 7m}
      - alertname: KlammRemoteStorageUnavailable
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a}
            exp_annotations:
              summary: "a cannot use remote storage, so segments stay on its disks. The node's log says why."

  - name: KlammRemoteStorageNotOwned fires once for a cluster, and not in an outage
    interval: 1m
    input_series:
      - {series: 'klamm_remote_owned{job="k",instance="a"}', values: 1 0x10}
      - {series: 'klamm_remote_available{job="k",instance="a"}', values: 1x11}
      - {series: 'klamm_remote_owned{job="k",instance="b"}', values: 1 0x10}
      - {series: 'klamm_remote_available{job="k",instance="b"}', values: 1x11}
      - {series: 'klamm_remote_owned{job="down",instance="c"}', values: 0x11}
      - {series: 'klamm_remote_available{job="down",instance="c"}', values: 0x11}
    alert_rule_test:
      - {alertname: KlammRemoteStorageNotOwned, eval_time: 4m}
      - alertname: KlammRemoteStorageNotOwned
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, job: k}
            exp_annotations:
              summary: "k may only read its remote storage. If no other cluster should write there, run `klamm remote take-over`."

  - name: KlammRemoteCopyLagGrowing fires for slow and failing copies, and not for an intended lag
    interval: 1m
    input_series:
      - {series: 'klamm_remote_errors_total{job="k",instance="a"}', values: 0x300}
      - {series: 'klamm_remote_errors_total{job="k",instance="b"}', values: 0+1x300}
      - {series: 'klamm_remote_copy_lag_bytes{job="k",instance="a",topic="slow"}', values: 0+10x300}
      - {series: 'klamm_remote_size_bytes{job="k",instance="a",topic="slow"}', values: 0+5x300}
      - {series: 'klamm_remote_copy_lag_bytes{job="k",instance="b",topic="failing"}', values: 0+10x300}
      - {series: 'klamm_remote_size_bytes{job="k",instance="b",topic="failing"}', values: 50x300}
      - {series: 'klamm_remote_copy_lag_bytes{job="k",instance="a",topic="disabled"}', values: 0+10x300}
      - {series: 'klamm_remote_size_bytes{job="k",instance="a",topic="disabled"}', values: 900-1x300}
      - {series: 'klamm_remote_copy_lag_bytes{job="k",instance="a",topic="long-delay"}', values: 0+10x300}
      - {series: 'klamm_remote_size_bytes{job="k",instance="a",topic="long-delay"}', values: 0x300}
      - {series: 'klamm_remote_copy_lag_bytes{job="k",instance="a",topic="filled-delay"}', values: 0+10x140 1400x160}
      - {series: 'klamm_remote_size_bytes{job="k",instance="a",topic="filled-delay"}', values: 0x140 0+10x160}
      - {series: 'klamm_remote_copy_lag_bytes{job="k",instance="a",topic="catching-up"}', values: 3000-10x300}
      - {series: 'klamm_remote_size_bytes{job="k",instance="a",topic="catching-up"}', values: 0+20x300}
    alert_rule_test:
      - {alertname: KlammRemoteCopyLagGrowing, eval_time: 230m}
      - alertname: KlammRemoteCopyLagGrowing
        eval_time: 250m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, topic: slow}
            exp_annotations:
              summary: "Copying slow to remote storage is falling behind. Check its leaders' logs and the limit on the copy rate."
          - exp_labels: {severity: warning, job: k, topic: failing}
            exp_annotations:
              summary: "Copying failing to remote storage is falling behind. Check its leaders' logs and the limit on the copy rate."

  - name: KlammMirrorDown fires for a mirror that has vanished, but not for a replaced pod
    interval: 1m
    input_series:
      - {series: 'klamm_mirror_problems{job="k",instance="a"}', values: 0 stale}
      - {series: 'klamm_mirror_problems{job="k",instance="b",pod="old"}', values: 0 stale}
      - {series: 'klamm_mirror_problems{job="k",instance="b",pod="new"}', values: _ _ 0x20}
    alert_rule_test:
      - {alertname: KlammMirrorDown, eval_time: 4m}
      - alertname: KlammMirrorDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a}
            exp_annotations:
              summary: "The mirror a is gone. Check its process and its log."

  - name: KlammMirrorProblems fires only for a lasting problem
    interval: 1m
    input_series:
      - {series: 'klamm_mirror_problems{job="k",instance="a"}', values: 1 1 0 2x20}
    alert_rule_test:
      - {alertname: KlammMirrorProblems, eval_time: 6m}
      - alertname: KlammMirrorProblems
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a}
            exp_annotations:
              summary: "The mirror a has problems. Its /health and its log name them."

  - name: KlammGatewayDown fires only if no gateway of a job is left
    interval: 1m
    input_series:
      - {series: 'klamm_gateway_problems{job="k",instance="a"}', values: 0 stale}
      - {series: 'klamm_gateway_problems{job="l",instance="old"}', values: 0 stale}
      - {series: 'klamm_gateway_problems{job="l",instance="new"}', values: _ _ 0x20}
    alert_rule_test:
      - {alertname: KlammGatewayDown, eval_time: 4m}
      - alertname: KlammGatewayDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, job: k}
            exp_annotations:
              summary: "No gateway of k is left. Check their processes and their logs."

  - name: KlammGatewayProblems fires only for a lasting problem
    interval: 1m
    input_series:
      - {series: 'klamm_gateway_problems{job="k",instance="a"}', values: 1 1 0 2x20}
    alert_rule_test:
      - {alertname: KlammGatewayProblems, eval_time: 6m}
      - alertname: KlammGatewayProblems
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a}
            exp_annotations:
              summary: "The gateway a has problems. Its /health and its log name them."

  - name: KlammMirrorLagging fires only for the topic that is behind
    interval: 1m
    input_series:
      - {series: 'klamm_mirror_lag_seconds{job="k",instance="a",topic="orders"}', values: 0+60x20}
      - {series: 'klamm_mirror_lag_seconds{job="k",instance="a",topic="clicks"}', values: 1x20}
    alert_rule_test:
      - {alertname: KlammMirrorLagging, eval_time: 10m}
      - alertname: KlammMirrorLagging
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, topic: orders}
            exp_annotations:
              summary: "The copy of orders is over five minutes behind. Run `klamm mirror status`."

  - name: KlammMirrorGroupsLagging fires when the copied offsets stay old
    interval: 1m
    input_series:
      - {series: 'klamm_mirror_group_lag_seconds{job="k",instance="a"}', values: 0+60x20}
    alert_rule_test:
      - {alertname: KlammMirrorGroupsLagging, eval_time: 10m}
      - alertname: KlammMirrorGroupsLagging
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a}
            exp_annotations:
              summary: "The group offsets that a has copied are over five minutes old. Its log says why."

  - name: KlammQueueDroppingRecords fires after the first dropped record
    interval: 1m
    input_series:
      - {series: 'klamm_share_dropped_records_total{job="k",instance="a"}', values: 0x9 3x20}
    alert_rule_test:
      - {alertname: KlammQueueDroppingRecords, eval_time: 8m}
      - alertname: KlammQueueDroppingRecords
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a}
            exp_annotations:
              summary: "A share group on a has dropped records without dead letters. The node's log names it."

  - name: KlammConnectWorkerDown fires for a worker that is unhealthy and then gone
    interval: 1m
    input_series:
      - {series: 'klamm_connect_worker_healthy{job="k",instance="a"}', values: 1x5 0x3 stale}
    alert_rule_test:
      - {alertname: KlammConnectWorkerDown, eval_time: 8m}
      - alertname: KlammConnectWorkerDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a}
            exp_annotations:
              summary: "The Connect worker a is gone or cannot reach its cluster. Check its log."

  - name: KlammConnectTaskFailed fires for a failed task
    interval: 1m
    input_series:
      - {series: 'klamm_connect_task_failed{job="k",instance="a",connector="shop"}', values: 0x9 1x20}
    alert_rule_test:
      - {alertname: KlammConnectTaskFailed, eval_time: 8m}
      - alertname: KlammConnectTaskFailed
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: k, instance: a, connector: shop}
            exp_annotations:
              summary: "A task of shop has failed. Run `klamm connector status`."

  - name: KlammConnectTaskRetrying fires although a single attempt hides the error
    interval: 1m
    input_series:
      - {series: 'klamm_connect_task_retrying{job="k",instance="a",connector="shop"}', values: 1x9 0 1x20}
    alert_rule_test:
      - {alertname: KlammConnectTaskRetrying, eval_time: 8m}
      - alertname: KlammConnectTaskRetrying
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, connector: shop}
            exp_annotations:
              summary: "A task of shop keeps retrying. Run `klamm connector status`."

  - name: KlammConnectStaleTables fires only if a table stays stale
    interval: 1m
    input_series:
      - {series: 'klamm_connect_task_stale_tables{job="k",instance="a",connector="shop"}', values: 1x30}
    alert_rule_test:
      - {alertname: KlammConnectStaleTables, eval_time: 8m}
      - alertname: KlammConnectStaleTables
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, connector: shop}
            exp_annotations:
              summary: "The records of shop may not match its tables. Run `klamm connector tables`."

  - name: KlammConnectTaskWarning fires only for a lasting warning
    interval: 1m
    input_series:
      - {series: 'klamm_connect_task_warnings{job="k",instance="a",connector="shop"}', values: 1x30}
    alert_rule_test:
      - {alertname: KlammConnectTaskWarning, eval_time: 8m}
      - alertname: KlammConnectTaskWarning
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, connector: shop}
            exp_annotations:
              summary: "A task of shop has a warning, for example about stale rows. Run `klamm connector status`."

  - name: KlammConnectRetainingWal fires when the WAL keeps growing
    interval: 1m
    input_series:
      - {series: 'klamm_connect_task_retained_wal_bytes{job="k",instance="a",connector="shop"}', values: 0+1000000000x30}
    alert_rule_test:
      - {alertname: KlammConnectRetainingWal, eval_time: 8m}
      - alertname: KlammConnectRetainingWal
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: k, instance: a, connector: shop}
            exp_annotations:
              summary: "PostgreSQL keeps over 1 GiB of WAL for shop. Get it running, or drop its slot."
