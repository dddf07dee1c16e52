"""Tests the CLI with invalid configuration files.

It must exit with status 2, name the file in every error and print no traceback. Pathological files must be handled in
bounded time."""

import json
import time
from pathlib import Path

import pytest
from hypothesis import given, settings

from rocinante.cli.main import run
from rocinante.config.constants import CONFIG_FILE_BYTES_MAX
from tests.fuzz.runs import fuzz_settings
from tests.fuzz.strategies import hostile_bytes
from tests.fuzz.targets.config import ALIAS_BOMB, SECONDS_MAX, SHORT_CONFIG, config_seeds, fuzz_config

pytestmark = pytest.mark.slow

FILL_BYTES = CONFIG_FILE_BYTES_MAX - 100
PATHOLOGICAL_FILES: dict[str, bytes] = {
    "nested lists": b"[" * FILL_BYTES,
    "nested lists on separate lines": b"[\n" * (FILL_BYTES // 2),
    "nested mappings": b"{a: " * (FILL_BYTES // 4),
    "nested block mappings": b"".join(b" " * n + b"a:\n" for n in range(700)),
    "nested aliases": ALIAS_BOMB,
    "recursive alias": b"artifact: &a\n  cluster: *a\n",
    "many anchors": b"".join(b"k%d: &a%d x\n" % (n, n) for n in range(12_000)),
    "repeated key": b"artifact: 1\n" * (FILL_BYTES // 12),
    "many keys": b"".join(b"k%d: 1\n" % n for n in range(20_000)),
    "one long word": b"artifact: " + b"x" * FILL_BYTES,
    "one long number": b"artifact: {cluster: {timers: {tickMs: " + b"9" * FILL_BYTES + b"}}}",
    "unterminated string": b'artifact: "' + b"\\x41" * (FILL_BYTES // 4),
    "explicit keys": b"? " * (FILL_BYTES // 2),
    "dashes": b"- " * (FILL_BYTES // 2),
    "tags": b"artifact: " + b"!!python/name:os.system " * (FILL_BYTES // 24),
    "comments": b"#\n" * (FILL_BYTES // 2),
    "NUL": bytes(FILL_BYTES),
    "invalid UTF-8": b"\xff\xfe" * (FILL_BYTES // 2),
    "controllers": SHORT_CONFIG + b"      - {address: 1.2.3.4, port: 1, rest: 2}\n" * 5000,
    "too large": b"#" * (CONFIG_FILE_BYTES_MAX + 1),
}


@pytest.mark.parametrize("content", PATHOLOGICAL_FILES.values(), ids=PATHOLOGICAL_FILES)
def test_pathological_file_is_handled_in_bounded_time(content: bytes) -> None:
    started_s = time.process_time()
    fuzz_config(content)
    assert time.process_time() - started_s < SECONDS_MAX


def test_config_check_reports_errors_without_traceback(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "cluster.yaml"

    @settings(fuzz_settings(40))
    @given(content=hostile_bytes(config_seeds()))
    def check(content: bytes) -> None:
        path.write_bytes(content)
        status = run(["config", "check", str(path)])
        out, err = capfd.readouterr()
        assert status in (0, 2)
        assert "Traceback" not in out + err
        if status == 2:
            assert err.startswith("rocinante: "), err
            assert str(path) in err
        assert run(["config", "check", str(path), "-o", "json"]) == status
        out, _ = capfd.readouterr()
        assert json.loads(out)["valid"] == (status == 0)

    check()


@pytest.mark.parametrize("content", [config_seeds()[3], config_seeds()[7], b"\0", b"artifact: {cluster: {name: 5}}"])
def test_node_rejects_invalid_config_file(content: bytes, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "cluster.yaml"
    path.write_bytes(content)
    assert run(["node", "--config", str(path)]) == 2
    out, err = capfd.readouterr()
    assert str(path) in err
    assert "Traceback" not in out + err
    assert [entry.name for entry in tmp_path.iterdir()] == ["cluster.yaml"]
