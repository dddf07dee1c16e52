# Alerts for Prometheus. RocinanteNodeDown expects the job to be called "rocinante" (scrape.example.yml), or NAMESPACE/rocinante; name, cluster and datacenter come from what each
# node says of itself (rocinante_node_info). Each alert has its section in docs/operations.md: what it means, and what to do.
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
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} has no leader: nothing is written, and only stale reads are answered'
          runbook_url: docs/operations.md#rocinantenoleader
      - alert: RocinanteOneLossFromStandstill
        expr: >-
          (rocinante_cluster_voters_connected <= floor(rocinante_cluster_voters / 2) + 1 and rocinante_cluster_voters > 2 and rocinante_raft_is_leader == 1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} loses its majority with the next node: {{ $value }} voters are connected'
          runbook_url: docs/operations.md#rocinanteonelossfromstandstill
      - alert: RocinanteNodeDown
        expr: >-
          up{job=~"(.*/)?rocinante"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} does not answer'
          runbook_url: docs/operations.md#rocinantenodedown
      - alert: RocinanteNodeWithoutLeader
        expr: >-
          (rocinante_raft_has_leader == 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} knows no leader'
          runbook_url: docs/operations.md#rocinantenodewithoutleader
      - alert: RocinanteNotReady
        expr: >-
          (rocinante_raft_role{role="not_ready"} == 1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} takes no requests'
          runbook_url: docs/operations.md#rocinantenotready
      - alert: RocinanteNodeStalled
        expr: >-
          (rocinante_stalled == 1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} has stalled: its requests fail'
          runbook_url: docs/operations.md#rocinantenodestalled
      - alert: RocinanteTwoClusters
        expr: >-
          count by (cluster, datacenter) (count by (cluster, datacenter, cluster_id) (rocinante_node_info)) > 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'under the name {{ $labels.cluster }}/{{ $labels.datacenter }} run nodes of {{ $value }} different clusters: some are from before a restore'
          runbook_url: docs/operations.md#rocinantetwoclusters
      - alert: RocinanteLeaderChangesOften
        expr: >-
          (increase(rocinante_raft_leader_changes_total[15m]) > 5) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} saw {{ $value | humanize }} changes of the leader in 15 minutes'
          runbook_url: docs/operations.md#rocinanteleaderchangesoften
      - alert: RocinanteDriverLate
        expr: >-
          (rate(rocinante_raft_ticks_skipped_total[5m]) > 1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} gets too little processor: it skips {{ $value | humanize }} ticks a second'
          runbook_url: docs/operations.md#rocinantedriverlate
      - alert: RocinanteFollowerBehind
        expr: >-
          ((rocinante_peer_lag_entries > 10000) and on (job, instance) rocinante_raft_is_leader == 1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.peer }} of {{ $labels.cluster }}/{{ $labels.datacenter }} is {{ $value }} entries behind'
          runbook_url: docs/operations.md#rocinantefollowerbehind
      - alert: RocinanteApplyBehind
        expr: >-
          ((rocinante_raft_commit_index - rocinante_raft_applied_index) > 5000) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} has {{ $value }} committed entries to apply'
          runbook_url: docs/operations.md#rocinanteapplybehind
      - alert: RocinanteDiskSlow
        expr: >-
          (histogram_quantile(0.99, sum by (job, instance, le) (rate(rocinante_storage_sync_seconds_bucket[5m]))) > 0.1) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }}: one in a hundred synced writes takes {{ $value | humanizeDuration }} or more'
          runbook_url: docs/operations.md#rocinantediskslow
      - alert: RocinanteDiskStalled
        expr: >-
          (rocinante_storage_sync_pending_seconds > 5) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }}: a sync of the log has been pending for {{ $value | humanizeDuration }}'
          runbook_url: docs/operations.md#rocinantediskstalled
      - alert: RocinanteDiskFilling
        expr: >-
          (rocinante_storage_free_bytes < 2 * rocinante_storage_reserve_bytes) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} has {{ $value | humanize1024 }}B left on its disk'
          runbook_url: docs/operations.md#rocinantediskfilling
      - alert: RocinanteDiskFull
        expr: >-
          (rocinante_storage_free_bytes < rocinante_storage_reserve_bytes or rocinante_storage_free_inodes < 1000) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} refuses writes: its disk is full (bytes or inodes left: {{ $value | humanize }})'
          runbook_url: docs/operations.md#rocinantediskfull
      - alert: RocinanteKeysNearlyFull
        expr: >-
          (rocinante_state_kv_bytes / rocinante_kv_bytes_max > 0.9) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} uses {{ $value | humanizePercentage }} of limits.keyBytes'
          runbook_url: docs/operations.md#rocinantekeysnearlyfull
      - alert: RocinanteFlowsNearlyFull
        expr: >-
          ((rocinante_flow_records / rocinante_flow_records_max > 0.9) or (rocinante_state_flow_bytes / rocinante_flow_bytes_max > 0.9)) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} uses {{ $value | humanizePercentage }} of the flow table'
          runbook_url: docs/operations.md#rocinanteflowsnearlyfull
      - alert: RocinanteWritesRefused
        expr: >-
          (rate(rocinante_room_refused_total[5m]) > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} refuses {{ $value | humanize }} writes a second for want of room'
          runbook_url: docs/operations.md#rocinantewritesrefused
      - alert: RocinanteAlarm
        expr: >-
          (rocinante_storage_alarms > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} raises {{ $value }} alarms: `rocinante status` says which'
          runbook_url: docs/operations.md#rocinantealarm
      - alert: RocinanteBackendGrown
        expr: >-
          max by (cluster, datacenter) (rocinante_backend_growth * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'a backend of {{ $labels.cluster }}/{{ $labels.datacenter }} has {{ $value | humanize }} times the flows of the hour before'
          runbook_url: docs/operations.md#rocinantebackendgrown
      - alert: RocinanteOverloaded
        expr: >-
          (rate(rocinante_ingress_refused_total[5m]) > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} refuses {{ $value | humanize }} requests a second: its buffer is full'
          runbook_url: docs/operations.md#rocinanteoverloaded
      - alert: RocinanteOutcomesUnknown
        expr: >-
          (rate(rocinante_proposals_unknown_total[5m]) > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }}: {{ $value | humanize }} writes a second end without a known outcome'
          runbook_url: docs/operations.md#rocinanteoutcomesunknown
      - alert: RocinanteWritesSlow
        expr: >-
          (histogram_quantile(0.99, sum by (job, instance, le) (rate(rocinante_grpc_request_duration_seconds_bucket{method=~"etcdserverpb.KV/Put|rocinante.v1.Flow/Put"}[5m]))) > 0.5) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }}: one in a hundred writes takes {{ $value | humanizeDuration }} or more'
          runbook_url: docs/operations.md#rocinantewritesslow
      - alert: RocinanteWatchersTooSlow
        expr: >-
          (increase(rocinante_watch_fell_behind_total[15m]) > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 1m
        labels: {severity: info}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} ended {{ $value | humanize }} watches in 15 minutes that were too slow'
          runbook_url: docs/operations.md#rocinantewatcherstooslow
      - alert: RocinanteClockOff
        expr: >-
          (abs(rocinante_cluster_clock_offset_seconds) > 5) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'the clock of {{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} is {{ $value | humanizeDuration }} away from the cluster''s time'
          runbook_url: docs/operations.md#rocinanteclockoff
      - alert: RocinantePeerRefused
        expr: >-
          (increase(rocinante_peer_refused_total[10m]) > 0) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} refuses a node that is of another cluster, was removed, or speaks another protocol'
          runbook_url: docs/operations.md#rocinantepeerrefused
      - alert: RocinanteVersionsDiffer
        expr: >-
          count by (cluster, datacenter) (count by (cluster, datacenter, version) (rocinante_node_info)) > 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} runs {{ $value }} versions: an upgrade stopped half-way'
          runbook_url: docs/operations.md#rocinanteversionsdiffer
      - alert: RocinanteFewFileDescriptors
        expr: >-
          (process_open_fds / process_max_fds > 0.7) * on (job, instance) group_left (name, cluster, datacenter) rocinante_node_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.name }} of {{ $labels.cluster }}/{{ $labels.datacenter }} has opened {{ $value | humanizePercentage }} of the files that it may'
          runbook_url: docs/operations.md#rocinantefewfiledescriptors
      # One host with a recent backup is enough. The timestamp of a host that never had one is 0, so it counts as overdue.
      - alert: RocinanteBackupOverdue
        expr: >-
          min by (cluster, datacenter) ((time() - rocinante_backup_last_success_timestamp_seconds - rocinante_backup_max_age_seconds and rocinante_backup_scheduled == 1) * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} has scheduled backups, but no recent one succeeded'
          runbook_url: docs/operations.md#rocinantebackupoverdue
      # The label datacenter of a link's metrics is the other one; here that is called link, and datacenter is who says so.
      - alert: RocinanteLinkDown
        expr: >-
          max by (cluster, datacenter, link) (label_replace(rocinante_link_mode{mode=~"down|refused"}, "link", "$1", "datacenter", "(.*)") * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} gets no flows from {{ $labels.link }}'
          runbook_url: docs/operations.md#rocinantelinkdown
      - alert: RocinanteLinkBehind
        expr: >-
          max by (cluster, datacenter, link) (label_replace(rocinante_link_lag_seconds unless on (job, instance, datacenter) rocinante_link_mode{mode=~"down|refused|paused"} == 1, "link", "$1", "datacenter", "(.*)") * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} has the flows of {{ $labels.link }} as they were {{ $value | humanizeDuration }} ago'
          runbook_url: docs/operations.md#rocinantelinkbehind
      - alert: RocinanteLinkClockSkew
        expr: >-
          max by (cluster, datacenter, link) (label_replace(abs(rocinante_link_clock_skew_seconds), "link", "$1", "datacenter", "(.*)") * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The clocks of {{ $labels.cluster }}/{{ $labels.datacenter }} and {{ $labels.link }} differ by {{ $value | humanizeDuration }}'
          runbook_url: docs/operations.md#rocinantelinkclockskew
      # A repair can finish between two scrapes, so the counter keeps the alert firing for 15 minutes.
      - alert: RocinanteLinkDiverged
        expr: >-
          max by (cluster, datacenter, link) (label_replace(rocinante_link_diverged > 0 or increase(rocinante_link_mismatches_total[15m]), "link", "$1", "datacenter", "(.*)") * on (job, instance) group_left (cluster, datacenter) rocinante_node_info) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.cluster }}/{{ $labels.datacenter }} found that its copy of the flows of {{ $labels.link }} differed from the source'
          runbook_url: docs/operations.md#rocinantelinkdiverged
