"""Tests docs/upgrades.md on the previous release: an upgrade, a rollback and a second upgrade, while clients write.

`__main__` runs this module inside the hub namespace, like `manifests`."""

import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from rocinante.client import Client
from rocinante.tools.bench.worker_pool import wait_until
from tests.compatibility.released import COMMITS
from tests.e2e.containers.network import run_command
from tests.e2e.containers.scenario import timed_step
from tests.e2e.containers.writers import BackgroundWriters, assert_no_lost_writes
from tests.e2e.hosts import packages
from tests.e2e.kubernetes.manifests import IMAGE, READY_TIMEOUT_S, LifecycleScenario, follow_manual, main
from tests.support.doc_examples import ROOT

PREVIOUS: Final = list(COMMITS)[-1]
PREVIOUS_MANIFESTS: Final = "packaging/kubernetes/base"
"""Their path in the operator's directory."""


def build_previous_image() -> None:
    """Replaces the program in the current image with that of the previous release's package."""
    packages.build_previous()
    with tempfile.TemporaryDirectory() as context:
        run_command("dpkg-deb", "--extract", packages.PACKAGE_DIR / "rocinante_previous.deb", Path(context, "root"))
        Path(context, "Containerfile").write_text(
            "FROM rocinante:latest\nUSER 0\nRUN rm -r /opt/rocinante\nCOPY root/opt/ /opt/\n"
            "RUN apt-get update && apt-get install --yes --no-install-recommends python3\n"  # 0.11 bundles none
            "RUN /opt/rocinante/bin/python3 -m compileall -q /opt/rocinante/lib/python3 /opt/rocinante/lib/python3.11\n"
            "USER 10001:10001\n"
        )
        run_command("podman", "build", "--quiet", "--network=host", "--tag", f"{IMAGE}:{PREVIOUS}", context)


@contextmanager
def keep_writing(connect_client: Callable[[], Client], phase: str) -> Iterator[None]:
    writers = BackgroundWriters(connect_client)
    try:
        wait_until(lambda: writers.count > 100, "clients write", timeout_s=READY_TIMEOUT_S)
        with timed_step(phase):
            yield
    finally:
        writers.stop()
    assert_no_lost_writes(writers, phase)
    assert not writers.failed


class UpgradeScenario(LifecycleScenario):
    def roll_back(self) -> None:
        self.write_kustomization(PREVIOUS, 3, PREVIOUS_MANIFESTS)
        self._kubernetes.kubectl("apply", "-k", str(self._overlay_dir))
        self.wait_ready(3)

    def run_steps(self) -> None:
        archive = self._overlay_dir / "previous.tar"
        run_command("git", "-C", ROOT, "archive", f"--output={archive}", COMMITS[PREVIOUS], "packaging/kubernetes")
        shutil.unpack_archive(archive, self._overlay_dir)
        self.write_kustomization(PREVIOUS, 3, PREVIOUS_MANIFESTS)
        follow_manual(self._kubernetes, "deploy the cluster")
        self.read_token()
        with keep_writing(self.connect, "upgrade"):
            self.apply("1", 3)
        with keep_writing(self.connect, "roll back"):
            self.roll_back()
        with keep_writing(self.connect, "upgrade again, and finalize"):
            self.apply("1", 3)
            self.kubectl("exec", "rocinante-0", "--", "rocinante", "upgrade", "finalize", "--yes")
        self.assert_closed(3)


if __name__ == "__main__":
    raise SystemExit(main(UpgradeScenario, (PREVIOUS, "1")))
