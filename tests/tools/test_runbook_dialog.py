"""Renders pages of the manual with the web UI's runbook dialog, in Node.js."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.tools import ROOT, requires

pytestmark = [pytest.mark.slow, requires("node")]

PROGRAM = """
const showDialog = null;
const h = (tag, attributes, ...children) => ({ tag, children });
const findCode = (node) => node?.tag === "pre" ? node.children : (node?.children ?? []).flatMap(findCode);
%s
const blocks = render(findSection(process.argv[2], process.argv[3]).lines, "page.md", null);
console.log(JSON.stringify(blocks.flatMap(findCode)));
"""


@pytest.mark.parametrize(
    ("page", "anchor", "example"),
    [
        ("conntrack.md", "set-up-two-gateways", "gateway/keepalived.conf"),  # in a list
        ("sessions.md", "configure-nginx", "nginx/site.conf"),  # begins with a comment
    ],
)
def test_dialog_shows_example_as_code(page: str, anchor: str, example: str, tmp_path: Path) -> None:
    program = tmp_path / "runbook.mjs"
    program.write_text(PROGRAM % re.sub(r"(?m)^import .*$", "", (ROOT / "www/js/runbook.js").read_text()))
    output = subprocess.check_output(["node", program, (ROOT / "docs" / page).read_text(), anchor])
    assert (ROOT / "docs/examples" / example).read_text().rstrip("\n") in json.loads(output)
