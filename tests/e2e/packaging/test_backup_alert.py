"""Tests that RocinanteBackupOverdue fires per datacenter, based on its most recent scheduled backup."""

from pathlib import Path
from typing import Final

import yaml

from tests.e2e.packaging.alert_rules import load_alerts, run_promtool
from tests.support.tools import requires

ALERT: Final = "RocinanteBackupOverdue"
RECENT: Final = "0+60x90"
DATACENTERS: Final = {
    # (scheduled, last success) of each host
    "never": [(1, "0x90"), (1, "0x90")],
    "old": [(1, "60x90"), (0, "0x90")],
    "one-host-fails": [(1, "0x90"), (1, RECENT)],
    "unscheduled": [(0, "0x90"), (0, "60x90")],
}


@requires("promtool")
def test_backup_alert_fires_per_datacenter(tmp_path: Path) -> None:
    series = []
    for datacenter, hosts in DATACENTERS.items():
        for number, (scheduled, last_success) in enumerate(hosts):
            target = f'job="rocinante",instance="{datacenter}{number}"'
            series += [
                (f'rocinante_node_info{{{target},cluster="test",datacenter="{datacenter}"}}', "1x90"),
                (f"rocinante_backup_scheduled{{{target}}}", f"{scheduled}x90"),
                (f"rocinante_backup_last_success_timestamp_seconds{{{target}}}", last_success),
                (f"rocinante_backup_max_age_seconds{{{target}}}", "300x90"),
            ]
    firing = {
        "expr": 'count by (datacenter) (ALERTS{alertstate="firing"})',
        "eval_time": "75m",
        "exp_samples": [{"labels": f'{{datacenter="{name}"}}', "value": 1} for name in ("never", "old")],
    }
    inputs = [{"series": name, "values": values} for name, values in series]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [firing]}
    rules, file = tmp_path / "rules.yml", tmp_path / "test.yml"
    rules.write_text(yaml.safe_dump({"groups": [{"name": "one", "rules": [load_alerts()[ALERT]]}]}))
    file.write_text(yaml.safe_dump({"rule_files": [str(rules)], "evaluation_interval": "1m", "tests": [test]}))
    status, output = run_promtool("test", "rules", str(file))
    assert status == 0, output
