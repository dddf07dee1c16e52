"""Tests how the test suite finds external programs, and how it reports the missing ones."""

import shutil

import pytest

from tests.support import tools


@tools.requires("nginx")
def test_program_in_sbin_is_found_with_path_of_ordinary_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/usr/local/bin:/usr/bin:/bin")
    tools.add_system_directories_to_path()
    assert shutil.which("nginx")


def test_summary_counts_reasons_and_ends_with_one_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    reasons = [tools.describe_missing.__wrapped__(name) for name in ("etcdctl", "nginx", "nginx")]
    lines = [line.strip() for line in tools.summarize_skips([*reasons, "requires root"])]
    assert lines[0] == "2  nginx is missing (package nginx-light)"
    assert "1  requires root" in lines
    assert lines[-1] == "packaging/bootstrap.sh apt etcd-client nginx-light"
