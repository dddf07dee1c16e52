"""The tests with real programs that CI runs: one scenario for each subject, and the contracts of the interfaces.

All others run in the release gate. The files start in this order, so the longest come first."""

from typing import Final

SCENARIOS: Final = {
    "routed datacenters": (
        "e2e/layer4/test_routed_sites.py::test_flows_of_both_families_survive_a_slow_wan_with_a_small_mtu"
    ),
    "VRRP": "e2e/layer4/test_vrrp_pair.py::test_failed_checks_and_restarts_end_no_connection_and_move_no_address",
    "Raft under faults": "faults/test_faults.py::test_short_fault_scenario_violates_no_invariants",
    "the first start": "integration/node/test_histories.py::test_empty_majority_serves_nothing_until_a_disk_returns",
    "membership": "integration/node/test_membership.py::test_leader_removes_itself_under_writes",
    "backups": "integration/node/test_restored_cluster.py::test_restore_keeps_users_and_leases",
    "snapshots": "integration/node/test_snapshots.py::test_follower_recovers_from_kill_during_snapshot_transfer",
    "TLS and tokens": (
        "integration/tls/test_secret.py::test_open_cluster_is_secured_and_its_secret_replaced_under_writes"
    ),
    "a revoked token": "integration/tls/test_revocation.py",
    "an upgrade and a rollback": "compatibility/test_rolling_upgrade.py",
    "links": (
        "compatibility/test_links_across_versions.py::test_cross_version_link_replicates_flows_keys_and_stick_tables"
    ),
    "the logs of every data format": "compatibility/test_replay.py::test_log_replays_to_recorded_state",
    "the released API and data": "compatibility/test_released.py",
    "sticky sessions": (
        "integration/agents/affinity/test_proxies.py::test_sessions_survive_loss_of_proxy_agent_backend_and_cluster"
    ),
    "HAProxy": "integration/agents/haproxy/test_haproxy.py",
    "IPVS": "integration/agents/ipvs/test_agent.py",
    "rate limits": "integration/agents/ratelimit",
    "the sniffer": "integration/agents/test_sniff_live.py",
    "the web UI": "integration/browser/test_first_view.py",
    "the tutorial": "integration/dev/test_tutorial.py::test_tutorial_commands_print_documented_output[tutorial.md]",
    "the key-value API": "integration/grpc/test_kv.py",
    "the flow API": "integration/grpc/test_flow.py",
    "the Python clients": "integration/client/test_aio_parity.py",
    "REST": "integration/rest",
    "the commands": "integration/cli/test_commands.py",
    "their usage": "integration/cli/test_usage.py",
    "their start": "integration/cli/test_imports.py",
    "their examples": "integration/cli/test_examples.py",
    "the failover status": "integration/cli/test_failover.py",
    "permissions": "integration/auth/test_required_permissions.py",
    "callers": "integration/auth/test_node.py",
    "invalid input": "fuzz/test_targets.py",
    "generated files": "golden",
    "the first pod": "integration/kubernetes/test_pod.py::test_first_pod_bootstraps_cluster_and_records_marker",
    "further pods": "integration/kubernetes/test_pod.py::test_additional_pods_join_and_become_voters",
    "the units": "e2e/packaging/test_units.py",
    "the version": "e2e/packaging/test_version.py",
    "alerts and dashboards": "e2e/packaging/test_monitoring.py::test_rules_and_dashboard_use_only_exported_metrics",
    "the test tools": "tools",
}
"""The path in tests/ for each subject."""
