"""`make kubernetes`: compares a Kubernetes control plane on Rocinante with one on etcd, and tests the manifests on real
kubelets."""

import argparse
import shutil
import tempfile
from pathlib import Path
from typing import Final

from tests.e2e.kubernetes import control_plane, manifests, rollout, upgrade

ROLLOUT: Final = "rollout"
UPGRADE: Final = "upgrade"
KUBELET_SCENARIOS: Final = ("manifests", UPGRADE, ROLLOUT)
"""The modules that each start a cluster with real kubelets."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="directory with kube-apiserver and the other Kubernetes binaries")
    scenarios = (*control_plane.SCENARIOS, *KUBELET_SCENARIOS)
    parser.add_argument("--only", choices=scenarios, action="append", help="run only this scenario; may be repeated")
    parser.add_argument(
        "--store",
        choices=control_plane.SYSTEMS,
        action="append",
        help="run the control plane only on this store; may be repeated",
    )
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="rocinante-kubernetes-"))
    print(f"logs are in {directory}", flush=True)
    selected = options.only or scenarios
    failed = []
    if store_scenarios := [scenario for scenario in selected if scenario not in KUBELET_SCENARIOS]:
        stores = options.store or control_plane.SYSTEMS
        failed += control_plane.run_scenarios(options.programs / "kube-apiserver", directory, store_scenarios, stores)
    if ROLLOUT in selected:
        rollout.build_nginx_image()  # outside the hub, which cannot reach Debian's mirror
    if UPGRADE in selected:
        upgrade.build_previous_image()
    for scenario in KUBELET_SCENARIOS:
        if scenario in selected and manifests.run_in_hub(scenario, options.programs, directory / scenario):
            failed.append(scenario)
    if not failed:
        shutil.rmtree(directory)
    print(f"failed: {', '.join(failed)}" if failed else "all scenarios passed")
    return bool(failed)


if __name__ == "__main__":
    raise SystemExit(main())
