# Prometheus alert rules. RocinanteNodeDown expects the job name "rocinante" (scrape.example.yml) or
# NAMESPACE/rocinante. The labels name, cluster and datacenter come from rocinante_node_info. Each alert has a runbook
# section in docs/alerts.md.
# `promtool check rules` and unit tests of each alert are in tests/e2e/packaging/test_monitoring.py.
groups:
  - name: rocinante
    rules:
      - alert: RocinanteNoLeader
        expr: >-
          max by (cluster, datacenter) (rocinante_raft_has_leader * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} has no leader: writes fail, and only stale reads are served'
          runbook_url: docs/alerts.md#rocinantenoleader
      - alert: RocinanteOneLossFromStandstill
        expr: >-
          (rocinante_cluster_voters_connected <= floor(rocinante_cluster_voters / 2) + 1 and rocinante_cluster_voters > 2 and rocinante_raft_is_leader == 1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} will lose its quorum if one more node fails: {{ $value }} voters are connected'
          runbook_url: docs/alerts.md#rocinanteonelossfromstandstill
      - alert: RocinanteNodeDown
        expr: >-
          up{job=~"(.*/)?rocinante"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is not responding'
          runbook_url: docs/alerts.md#rocinantenodedown
      - alert: RocinanteNodeWithoutLeader
        expr: >-
          (rocinante_raft_has_leader == 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} has no leader'
          runbook_url: docs/alerts.md#rocinantenodewithoutleader
      - alert: RocinanteNotReady
        expr: >-
          (rocinante_raft_role{role="not_ready"} == 1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} is not ready and rejects requests'
          runbook_url: docs/alerts.md#rocinantenotready
      - alert: RocinanteNodeStalled
        expr: >-
          (rocinante_stalled == 1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} has stalled: its requests fail'
          runbook_url: docs/alerts.md#rocinantenodestalled
      - alert: RocinanteTwoClusters
        expr: >-
          count by (cluster, datacenter) (count by (cluster, datacenter, cluster_id) (rocinante_node_info)) > 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} has nodes with {{ $value }} different cluster IDs: some predate a restore'
          runbook_url: docs/alerts.md#rocinantetwoclusters
      - alert: RocinanteLeaderChangesOften
        expr: >-
          (increase(rocinante_raft_leader_changes_total[15m]) > 5) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} saw {{ $value | humanize }} leader changes in 15 minutes'
          runbook_url: docs/alerts.md#rocinanteleaderchangesoften
      - alert: RocinanteDriverLate
        expr: >-
          (rate(rocinante_raft_ticks_skipped_total[5m]) > 1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} is starved of CPU: it skips {{ $value | humanize }} ticks per second'
          runbook_url: docs/alerts.md#rocinantedriverlate
      - alert: RocinanteFollowerBehind
        expr: >-
          ((rocinante_peer_lag_entries > 10000) and on (job, instance) rocinante_raft_is_leader == 1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.peer }} of {{ $labels.cluster }}/{{ $labels.datacenter }} is {{ $value }} entries behind'
          runbook_url: docs/alerts.md#rocinantefollowerbehind
      - alert: RocinanteApplyBehind
        expr: >-
          ((rocinante_raft_commit_index - rocinante_raft_applied_index) > 5000) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} has {{ $value }} committed entries to apply'
          runbook_url: docs/alerts.md#rocinanteapplybehind
      - alert: RocinanteDiskSlow
        expr: >-
          (histogram_quantile(0.99, sum by (job, instance, le) (rate(rocinante_storage_sync_seconds_bucket[5m]))) > 0.1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }}: WAL sync latency (p99) is {{ $value | humanizeDuration }}'
          runbook_url: docs/alerts.md#rocinantediskslow
      - alert: RocinanteDiskStalled
        expr: >-
          (rocinante_storage_sync_pending_seconds > 5) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }}: a WAL sync has been pending for {{ $value | humanizeDuration }}'
          runbook_url: docs/alerts.md#rocinantediskstalled
      - alert: RocinanteDiskFilling
        expr: >-
          (rocinante_storage_free_bytes < 2 * rocinante_storage_reserve_bytes) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} has {{ $value | humanize1024 }}B of free disk space'
          runbook_url: docs/alerts.md#rocinantediskfilling
      - alert: RocinanteDiskFull
        expr: >-
          (rocinante_storage_free_bytes < rocinante_storage_reserve_bytes or rocinante_storage_free_inodes < 1000) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} is below its disk reserve (free bytes or inodes: {{ $value | humanize }})'
          runbook_url: docs/alerts.md#rocinantediskfull
      - alert: RocinanteKeysNearlyFull
        expr: >-
          (rocinante_state_kv_bytes / rocinante_kv_bytes_max > 0.9) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} uses {{ $value | humanizePercentage }} of limits.keyBytes'
          runbook_url: docs/alerts.md#rocinantekeysnearlyfull
      - alert: RocinanteFlowsNearlyFull
        expr: >-
          ((rocinante_flow_records / rocinante_flow_records_max > 0.9) or (rocinante_state_flow_bytes / rocinante_flow_bytes_max > 0.9)) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} uses {{ $value | humanizePercentage }} of the flow table'
          runbook_url: docs/alerts.md#rocinanteflowsnearlyfull
      - alert: RocinanteWritesRefused
        expr: >-
          (rate(rocinante_room_refused_total[5m]) > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} rejects {{ $value | humanize }} writes per second for lack of capacity'
          runbook_url: docs/alerts.md#rocinantewritesrefused
      - alert: RocinanteAlarm
        expr: >-
          (rocinante_storage_alarms > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} has {{ $value }} active alarms: see `rocinante status`'
          runbook_url: docs/alerts.md#rocinantealarm
      - alert: RocinanteBackendGrown
        expr: >-
          max by (cluster, datacenter) (rocinante_backend_growth * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'a backend of {{ $labels.cluster }}/{{ $labels.datacenter }} has {{ $value | humanize }} times as many flows as in the previous hour'
          runbook_url: docs/alerts.md#rocinantebackendgrown
      - alert: RocinanteOverloaded
        expr: >-
          (rate(rocinante_ingress_refused_total[5m]) > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} rejects {{ $value | humanize }} requests per second: its ingress buffer is full'
          runbook_url: docs/alerts.md#rocinanteoverloaded
      - alert: RocinanteOutcomesUnknown
        expr: >-
          (rate(rocinante_proposals_unknown_total[5m]) > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }}: {{ $value | humanize }} writes per second have an unknown outcome'
          runbook_url: docs/alerts.md#rocinanteoutcomesunknown
      - alert: RocinanteWritesSlow
        expr: >-
          (histogram_quantile(0.99, sum by (job, instance, le) (rate(rocinante_grpc_request_duration_seconds_bucket{method=~"etcdserverpb.KV/Put|rocinante.v1.Flow/Put"}[5m]))) > 0.5) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }}: write latency (p99) is {{ $value | humanizeDuration }}'
          runbook_url: docs/alerts.md#rocinantewritesslow
      - alert: RocinanteWatchersTooSlow
        expr: >-
          (increase(rocinante_watch_fell_behind_total[15m]) > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: info}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} canceled {{ $value | humanize }} slow watches in 15 minutes'
          runbook_url: docs/alerts.md#rocinantewatcherstooslow
      - alert: RocinanteBackendDown
        expr: >-
          max by (cluster, datacenter, service, backend) (rocinante_backend_down{state="enabled"} * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Backend {{ $labels.backend }} of {{ $labels.service }} is down, as seen from {{ $labels.cluster }}/{{ $labels.datacenter }}'
          runbook_url: docs/alerts.md#rocinantebackenddown
      - alert: RocinanteDrainsBlocked
        expr: >-
          max by (cluster, datacenter, service) (rocinante_backend_drains_blocked * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Drains of {{ $labels.service }} will wait for a silent or stopped agent, as seen from {{ $labels.cluster }}/{{ $labels.datacenter }}'
          runbook_url: docs/alerts.md#rocinantedrainsblocked
      - alert: RocinanteFailoverAtRisk
        expr: >-
          max by (cluster, datacenter, service) (rocinante_failover_at_risk * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'A failover of {{ $labels.service }} may not succeed, as seen from {{ $labels.cluster }}/{{ $labels.datacenter }}'
          runbook_url: docs/alerts.md#rocinantefailoveratrisk
      - alert: RocinanteGatewayNearLimit
        expr: >-
          max by (cluster, datacenter, service) (rocinante_gateways_near_limit * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'A gateway of {{ $labels.service }} is short of conntrack entries or ports, as seen from {{ $labels.cluster }}/{{ $labels.datacenter }}'
          runbook_url: docs/alerts.md#rocinantegatewaynearlimit
      - alert: RocinanteLastBackendDeadline
        expr: >-
          max by (cluster, datacenter, service) (rocinante_backend_last_has_deadline * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'A deadline will disable the last working backend of {{ $labels.service }}, as seen from {{ $labels.cluster }}/{{ $labels.datacenter }}'
          runbook_url: docs/alerts.md#rocinantelastbackenddeadline
      - alert: RocinanteBalancersDisagree
        expr: >-
          max by (cluster, datacenter, group) (rocinante_balancer_recent_conflicts * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Balancers {{ $labels.group }} of {{ $labels.cluster }}/{{ $labels.datacenter }} disagreed about {{ $value | humanize }} flows in 5 minutes'
          runbook_url: docs/alerts.md#rocinantebalancersdisagree
      - alert: RocinanteBalancersNotReady
        expr: >-
          max by (cluster, datacenter, group, state) (rocinante_balancers{state!="ready"} * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} balancers {{ $labels.group }} of {{ $labels.cluster }}/{{ $labels.datacenter }} are {{ $labels.state }}'
          runbook_url: docs/alerts.md#rocinantebalancersnotready
      - alert: RocinanteClockOff
        expr: >-
          (abs(rocinante_cluster_clock_offset_seconds) > 5) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'the clock of {{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} differs from the cluster time by {{ $value | humanizeDuration }}'
          runbook_url: docs/alerts.md#rocinanteclockoff
      - alert: RocinantePeerRefused
        expr: >-
          (increase(rocinante_peer_refused_total[10m]) > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} rejects a peer that belongs to another cluster, was removed, or uses an incompatible protocol'
          runbook_url: docs/alerts.md#rocinantepeerrefused
      - alert: RocinanteVersionsDiffer
        expr: >-
          count by (cluster, datacenter) (count by (cluster, datacenter, version) (rocinante_node_info)) > 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} runs {{ $value }} versions: an upgrade is incomplete'
          runbook_url: docs/alerts.md#rocinanteversionsdiffer
      - alert: RocinanteFewFileDescriptors
        expr: >-
          (process_open_fds / process_max_fds > 0.7) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} uses {{ $value | humanizePercentage }} of its file descriptor limit'
          runbook_url: docs/alerts.md#rocinantefewfiledescriptors
      # One host with a recent backup is enough. The timestamp of a host that never had one is 0, so it counts as overdue.
      - alert: RocinanteBackupOverdue
        expr: >-
          min by (cluster, datacenter) ((time() - rocinante_backup_last_success_timestamp_seconds - rocinante_backup_max_age_seconds and rocinante_backup_scheduled == 1) * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} has scheduled backups, but no recent one succeeded'
          runbook_url: docs/alerts.md#rocinantebackupoverdue
      # In link metrics, the datacenter label is the remote one. These rules rename it to link, and set datacenter to
      # the reporting one.
      - alert: RocinanteLinkDown
        expr: >-
          max by (cluster, datacenter, link) (label_replace(rocinante_link_mode{mode=~"down|refused"}, "link", "$1", "datacenter", "(.*)") * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} receives no flows from {{ $labels.link }}'
          runbook_url: docs/alerts.md#rocinantelinkdown
      - alert: RocinanteLinkBehind
        expr: >-
          max by (cluster, datacenter, link) (label_replace(rocinante_link_lag_seconds unless on (job, instance, datacenter) rocinante_link_mode{mode=~"down|refused|paused"} == 1, "link", "$1", "datacenter", "(.*)") * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} lags behind the flows of {{ $labels.link }} by {{ $value | humanizeDuration }}'
          runbook_url: docs/alerts.md#rocinantelinkbehind
      - alert: RocinanteLinkClockSkew
        expr: >-
          max by (cluster, datacenter, link) (label_replace(abs(rocinante_link_clock_skew_seconds), "link", "$1", "datacenter", "(.*)") * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The clocks of {{ $labels.cluster }}/{{ $labels.datacenter }} and {{ $labels.link }} differ by {{ $value | humanizeDuration }}'
          runbook_url: docs/alerts.md#rocinantelinkclockskew
      # A repair can finish between two scrapes, so the counter keeps the alert firing for 15 minutes.
      - alert: RocinanteLinkDiverged
        expr: >-
          max by (cluster, datacenter, link) (label_replace(rocinante_link_diverged > 0 or increase(rocinante_link_mismatches_total[15m]), "link", "$1", "datacenter", "(.*)") * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} found that its replica of the flows of {{ $labels.link }} differed from the source'
          runbook_url: docs/alerts.md#rocinantelinkdiverged
      - alert: RocinanteLinkDuplicated
        expr: >-
          max by (cluster, datacenter, link) (label_replace(rocinante_link_duplicated, "link", "$1", "datacenter", "(.*)") * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} is linked with two running clusters that claim to be {{ $labels.link }}'
          runbook_url: docs/alerts.md#rocinantelinkduplicated
