# Prometheus alert rules. List this file under `rule_files`. The rules select the job `weft`; the Helm chart replaces that
# selector with the pods of its release.
groups:
  - name: weft
    rules:
      - alert: WeftRegistryWithoutLeader
        expr: max(weft_cluster_registry_led{job="weft"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "The registry has no leader, so topics, groups and services cannot be created. Run `weft cluster status`."}
      - alert: WeftShardsWithoutOwner
        expr: max(weft_cluster_shards{job="weft"} - weft_cluster_shards_owned{job="weft"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} shards have no leader, so their partitions are unavailable."}
      - alert: WeftNoFurtherFailure
        expr: >-
          max(weft_cluster_nodes{job="weft"}) > 2 and
          (min(weft_cluster_registry_failures_max{job="weft"}) == 0 or min(weft_cluster_shards_failures_max{job="weft"}) == 0)
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "One more node failure would make part of the cluster unavailable. Run `weft check`."}
      - alert: WeftShardsUnderreplicated
        expr: max(weft_cluster_shards_underreplicated{job="weft"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} shards have too few healthy replicas."}
      - alert: WeftZoneToleranceLost
        expr: max(weft_cluster_shards_zone_dependent{job="weft"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} shards would not survive the loss of a zone. Run `weft cluster status`."}
      - alert: WeftMovesBlocked
        expr: max(weft_cluster_moves_blocked{job="weft"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations: {summary: "No node can take a new replica of {{ $value }} shards. Add a node or disk space."}
      - alert: WeftReplicasBehind
        expr: max(weft_cluster_replicas_behind{job="weft"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} replicas are not in sync with their leaders. Run `weft cluster status`."}
      - alert: WeftBackupTooOld
        # For daily backups. A cluster that has never been backed up reports 0.
        expr: time() - max(weft_cluster_last_backup_timestamp_seconds{job="weft"} > 0) > 26 * 3600
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The last full backup ended {{ $value | humanizeDuration }} ago. Check the job that runs `weft backup create`."}
      - alert: WeftMirrorStopped
        expr: max(weft_cluster_mirrors_stopped{job="weft"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "A mirror is not running, so this standby falls behind. Run `weft mirror status`."}
      - alert: WeftMirrorLagging
        expr: max(weft_cluster_mirror_lag_seconds{job="weft"}) > 60
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A promotion of this standby would lose the last {{ $value }} seconds. Run `weft mirror status`."}
      - alert: WeftReadOnly
        expr: max(weft_cluster_read_only{job="weft"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A switch has made this cluster read-only. If it was interrupted, repeat it or run `weft mirror cancel`."}
      - alert: WeftNodeNotReady
        expr: weft_node_ready{job="weft"} == 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is running but not ready. Run `weft health` on it."}
      - alert: WeftLimitReached
        expr: max(weft_cluster_limits_reached{job="weft"}) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} capacity limits were reached in the last 10 minutes. Run `weft check`."}
      - alert: WeftNodeAway
        expr: max by (peer) (weft_link_verdict{job="weft"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.peer }} is unreachable from other nodes."}
      - alert: WeftDiskNearlyFull
        expr: weft_storage_full{job="weft"} > 0 or weft_raft_paused_groups{job="weft"} > 0
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} is rejecting publishes because its disk is nearly full. Free space; do not restart it."}
      - alert: WeftDiskRots
        expr: increase(weft_storage_segments_damaged_total{job="weft"}[1h]) > 0 or weft_raft_fenced_groups{job="weft"} > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} found corrupt data. Weft rebuilds the replicas automatically; inspect the disk."}
      - alert: WeftClientsPushedBack
        expr: rate(weft_events_overloaded_total{job="weft"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is overloaded and rejecting publishes."}
      - alert: WeftGroupLags
        expr: max by (topic, group) (weft_shard_group_oldest_seconds{job="weft"}) > 600
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Group {{ $labels.group }} is more than 10 minutes behind on topic {{ $labels.topic }}."}
      - alert: WeftKafkaGroupLags
        # Kafka clients commit periodically, so a healthy group has some lag too. Its lag rises and falls.
        expr: >-
          max by (topic, group) (weft_kafka_group_lag{job="weft"}) > 0 and
          min_over_time(max by (topic, group) (weft_kafka_group_lag{job="weft"})[5m:30s])
          >= max_over_time(max by (topic, group) (weft_kafka_group_lag{job="weft"})[5m:30s] offset 10m)
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Kafka group {{ $labels.group }} has a lag of {{ $value }} on topic {{ $labels.topic }}, and is not catching up."}
      - alert: WeftEventsParked
        expr: sum by (topic, group) (increase(weft_shard_group_parked_total{job="weft"}[10m])) > 0
        labels: {severity: warning}
        annotations: {summary: "Group {{ $labels.group }} is dead-lettering events of topic {{ $labels.topic }}. Run `weft group parked list`."}
      - alert: WeftServiceFails
        expr: >-
          sum by (service) (rate(weft_calls_seconds_count{job="weft", code!~"OK|CANCELLED|HTTP_4XX|NOT_FOUND|INVALID_ARGUMENT"}[5m]))
          / sum by (service) (rate(weft_calls_seconds_count{job="weft"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $value | humanizePercentage }} of calls to {{ $labels.service }} are failing."}
      - alert: WeftInstanceEjected
        expr: max by (service) (max_over_time(weft_calls_instances_ejected{job="weft"}[2m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Instances of {{ $labels.service }} keep being ejected. Run `weft service describe {{ $labels.service }}`."}
      - alert: WeftCircuitOpen
        expr: max by (service) (weft_calls_circuits_open{job="weft"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "A circuit breaker is rejecting calls to {{ $labels.service }}. Run `weft why {{ $labels.service }}`."}
      - alert: WeftNodeRefused
        expr: increase(weft_link_refused_total{job="weft"}[10m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} and a peer reject each other because of a CA, name or cluster mismatch."}
      - alert: WeftCertificateEnds
        expr: weft_link_certificate_days_left{job="weft"} < 30
        labels: {severity: critical}
        annotations: {summary: "The node certificate of {{ $labels.instance }} expires within 30 days. On Kubernetes, delete the pod to renew it."}
      - alert: WeftPortCertificateEnds
        # A port without TLS reports 0.
        expr: (weft_api_certificate_days_left{job="weft"} != 0) < 14 or weft_api_certificate_refused{job="weft"} > 0
        for: 15m
        labels: {severity: critical}
        annotations: {summary: "The client port certificate of {{ $labels.instance }} expires within 14 days, or its files are invalid."}
      - alert: WeftClockWrong
        expr: increase(weft_link_clock_refused_total{job="weft"}[10m]) > 0
        labels: {severity: warning}
        annotations: {summary: "The clock of {{ $labels.instance }} differs from its peers' clocks. Check NTP."}
      - alert: WeftVersionsMixed
        expr: count(count by (version) (weft_build_info{job="weft"})) > 1
        for: 1d
        labels: {severity: warning}
        annotations: {summary: "Nodes have been running {{ $value }} different versions for more than a day. Complete the upgrade."}
