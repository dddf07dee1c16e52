"""Builds a small manual with the project's mkdocs.yml."""

import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.tools import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (find_spec("mkdocs") or os.environ.get("CI")), reason="`make docs` installs MkDocs"),
]

TUTORIAL = """\
# Guide

## `GET /v1/kv` & more

1. Run:

       rocinante status

2. Read the [policy](../SECURITY.md#scope-1) and the [example](../example.yaml).

   ```text source=example.yaml
   electionMs: 1000
   ```
"""


def build_site(directory: Path, **pages: str) -> subprocess.CompletedProcess[str]:
    (directory / "docs").mkdir()
    for name, text in {"README": "# Manual\n\n## Guides\n\n- [First steps](tutorial.md)\n", **pages}.items():
        (directory / "docs" / f"{name}.md").write_text(text)
    (directory / "SECURITY.md").write_text("# Policy\n## Scope\n## Scope\n[Back](docs/tutorial.md)\n")
    (directory / "example.yaml").write_text("electionMs: 1000\n")
    config = directory / "mkdocs.yml"
    config.write_text((ROOT / "mkdocs.yml").read_text().replace("- tests/", f"- {ROOT}/tests/"))
    command = [sys.executable, "-m", "mkdocs", "build", "--config-file", str(config)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_site_renders_like_github_and_is_self_contained(tmp_path: Path) -> None:
    result = build_site(tmp_path, tutorial=TUTORIAL)
    assert result.returncode == 0, result.stderr
    page = (tmp_path / "site" / "tutorial.html").read_text()
    assert "First steps" in page
    assert "source=" not in page
    assert 'id="get-v1kv--more"' in page
    assert re.search(r"<p>Run:</p>\s*<div[^\n]*<code>rocinante status\n</code></pre></div>\s*</li>\s*<li>", page)
    assert 'href="repository/SECURITY.html#scope-1"' in page
    assert re.search(r"<code>electionMs: 1000\n+</code></pre></div>\s*</li>", page)
    assert "electionMs" in (tmp_path / "site" / "repository" / "example.yaml.html").read_text()
    resources = re.findall(r'<(?:script|link|img)\b[^>]* (?:src|href)="([^"]+)"', page)
    assert "assets/search-worker.js" in resources
    assert not [url for url in resources if not (tmp_path / "site" / url).is_file()]


def test_broken_links_and_unlisted_pages_fail_build(tmp_path: Path) -> None:
    broken = ("missing.md", "../absent.yaml", "#no-heading", "../SECURITY.md#scope-2")
    result = build_site(
        tmp_path, tutorial=TUTORIAL + "".join(f"[link]({url})\n" for url in broken), unlisted="# Page\n"
    )
    assert result.returncode == 1
    assert "Aborted with 5 warnings" in result.stdout + result.stderr
    for name in (*broken, "unlisted.md"):
        assert name.removeprefix("../") in result.stderr
