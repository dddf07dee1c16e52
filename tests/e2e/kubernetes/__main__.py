"""`make kubernetes`: compares a Kubernetes control plane on Rocinante with one on etcd, and tests the manifests on real
kubelets."""

from __future__ import annotations

import argparse
import shutil
import tempfile
from pathlib import Path
from typing import Final

from tests.e2e.kubernetes import control_plane, manifests

MANIFESTS: Final = "manifests"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="directory with kube-apiserver and the other Kubernetes binaries")
    parts = (*control_plane.PARTS, MANIFESTS)
    parser.add_argument("--only", choices=parts, action="append", help="run only this scenario; may be repeated")
    parser.add_argument(
        "--store", choices=control_plane.SYSTEMS, action="append", help="run the control plane only on this store; may be repeated"
    )
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="rocinante-kubernetes-"))
    print(f"logs are in {directory}", flush=True)
    chosen = options.only or parts
    failed = []
    if compared := [part for part in chosen if part != MANIFESTS]:
        stores = options.store or control_plane.SYSTEMS
        failed += control_plane.run(options.programs / "kube-apiserver", directory, compared, stores)
    if MANIFESTS in chosen and manifests.run_in_hub(options.programs, directory):
        failed.append(MANIFESTS)
    if not failed:
        shutil.rmtree(directory)
    print(f"failed: {', '.join(failed)}" if failed else "all scenarios passed")
    return bool(failed)


if __name__ == "__main__":
    raise SystemExit(main())
