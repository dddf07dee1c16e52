"""`make containers`: runs the manifests in packaging/kubernetes in real containers, using a fake StatefulSet
controller.

Requires root, podman with the image `rocinante:latest` (`make image`), kubectl and haproxy. Everything runs in
dedicated network and mount namespaces and is removed afterwards."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests.e2e.containers.network import create_hub, delete_namespace
from tests.e2e.kubernetes import kustomize

REQUIRED_TOOLS: Final = ("podman", "runc", "haproxy", "ip", "nsenter", "unshare")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--keep", action="store_true", help="keep the pods' volumes and logs")
    options = parser.parse_args()
    missing = [f"{name} is not installed" for name in REQUIRED_TOOLS if not shutil.which(name)]
    if (
        reason := "running containers requires root"
        if os.geteuid()
        else ", ".join(missing) or kustomize.unavailable_reason()
    ):
        print(reason, file=sys.stderr)
        return 1
    directory = Path(tempfile.mkdtemp(prefix="rocinante-containers-"))
    hub = create_hub()
    print(f"logs are in {directory}", flush=True)
    try:
        command = ["unshare", "--mount", "--propagation", "slave", "nsenter", f"--net=/run/netns/{hub}"]
        command += [sys.executable, "-m", "tests.e2e.containers.scenario", hub, str(directory)]
        status = subprocess.run(command, check=False).returncode
    finally:
        delete_namespace(hub)
    if options.keep or status:
        print(f"kept volumes and logs in {directory}", flush=True)
    else:
        shutil.rmtree(directory)
    return status


if __name__ == "__main__":
    raise SystemExit(main())
