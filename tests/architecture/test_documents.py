"""Checks that links, file names, identifiers and messages in the documentation and in comments refer to things that
exist."""

from __future__ import annotations

import fnmatch
import re
import subprocess
from pathlib import Path
from typing import Final

from tests.architecture.source import ROOT
from tests.faults.registry import all_faults
from tests.support.markdown import anchors

LINK: Final = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
NAMED: Final = re.compile(r"\b((?:docs/[\w/-]+|ARCHITECTURE|DESIGN|CHANGELOG|CONTRIBUTING)\.md)(?:#([\w-]+))?")
PYTHON: Final = re.compile(r"(?<![\w/.])(?:\w+/)+\w+\.py\b")
BARE_PYTHON: Final = re.compile(r"(?<![\w/.])\w+\.py\b")
CODE: Final = re.compile(r"^(```|~~~).*?^\1|`[^`\n]*`", re.M | re.S)


def tracked(*patterns: str) -> list[Path]:
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *patterns],
        cwd=ROOT,
        check=True,
        capture_output=True,
        text=True,
    )
    return [ROOT / name for name in listed.stdout.splitlines() if (ROOT / name).is_file()]


def wrong(page: Path, target: str) -> str:
    """Returns the reason why a link is broken, or an empty string if it is valid."""
    path, _, anchor = target.partition("#")
    there = (page.parent / path).resolve() if path else page
    if not there.exists():
        return f"{page.relative_to(ROOT)}: {target}: no such file"
    if anchor and anchor not in anchors(there):
        return f"{page.relative_to(ROOT)}: {target}: no such heading"
    return ""


def test_each_link_of_a_page_leads_somewhere() -> None:
    pages = tracked("*.md")
    assert ROOT / "README.md" in pages
    links = [(page, link) for page in pages for link in LINK.findall(CODE.sub("", page.read_text()))]
    assert not [why for page, link in links if "://" not in link and (why := wrong(page, link))]


def test_each_page_that_a_source_names_is_there() -> None:
    sources = tracked(
        "*.py", "*.proto", "*.yaml", "*.yml", "*.[ch]", "*.pyi", "*.js", "*.json", "*.service", "*.txt", "Makefile"
    )
    named = [(path, found) for path in sources for found in NAMED.findall(path.read_text(errors="replace"))]
    assert named
    missing = []
    for path, (page, anchor) in named:
        if path != Path(__file__) and (why := wrong(ROOT / "README.md", f"{page}#{anchor}" if anchor else page)):
            missing.append(f"{path.relative_to(ROOT)} refers to {why.partition(': ')[2]}")
    assert not missing


def test_the_daemon_says_what_its_files_are() -> None:
    package = ROOT / "rocinante" / "node"
    named = re.findall(r"^    (\w+)  ", (package / "__init__.py").read_text(), re.M)
    there = [path.stem for path in package.glob("*.py") if path.stem != "__init__"]
    assert sorted(named) == sorted(there), "rocinante/server/node/__init__.py must list each module of the package"


def test_the_faults_that_the_promises_name_exist() -> None:
    text = " ".join((ROOT / "docs" / "internals" / "testing.md").read_text().split())
    lists = re.findall(r"faults ((?:`[\w*-]+`(?:, )?)+)", text)
    named = {name for each in lists for name in re.findall(r"`([\w*-]+)`", each)}
    there = all_faults()
    assert named
    assert not {name for name in named if not fnmatch.filter(there, name)}


def test_what_the_guided_tour_names_exists() -> None:
    """Checks each reference such as `server/node/consensus/driver.py: Driver._ready`, which names a file under
    rocinante/ and a definition in it."""
    stops = re.findall(r"`([\w/]+\.py): ([\w.]+)`", (ROOT / "ARCHITECTURE.md").read_text())
    assert stops
    sources = {
        path: (ROOT / "rocinante" / path).read_text() for path, _ in stops if (ROOT / "rocinante" / path).exists()
    }
    gone = [
        f"{path}: {name}"
        for path, name in stops
        for part in name.split(".")
        if not re.search(rf"^ *(?:class|def|async def) {part}\b", sources.get(path, ""), re.M)
    ]
    assert not gone, f"ARCHITECTURE.md refers to definitions that do not exist: {gone}"


def test_the_files_that_the_decisions_name_exist() -> None:
    """A path is relative to rocinante/ (`tables/rows.py`) or to the repository root (`tests/...`). A bare file name
    must be in agents/ or pods/."""
    named = set(re.findall(r"`([\w/]+\.(?:py|c))`", (ROOT / "docs" / "internals" / "decisions.md").read_text()))
    assert named
    alone = {path.name for room in ("agents", "pods") for path in (ROOT / "rocinante" / room).rglob("*.py")}
    assert not {
        name for name in named if not ((ROOT / "rocinante" / name).exists() or (ROOT / name).exists() or name in alone)
    }


def test_the_files_that_comments_name_exist() -> None:
    """A path such as `tables/rows.py` is relative to the repository root, to rocinante/, or to the directory of the
    file that mentions it."""
    sources = tracked("rocinante/*.py", "rocinante/*.pyi", "rocinante/*.c", "rocinante/*.h")
    named = [(path, name) for path in sources for name in PYTHON.findall(path.read_text())]
    assert named
    assert not [
        f"{path.relative_to(ROOT)}: {name}"
        for path, name in named
        if not any((root / name).exists() for root in (ROOT, ROOT / "rocinante", path.parent))
    ]


def test_bare_file_names_in_comments_exist() -> None:
    """A file name without a directory must match a file in the package or in the repository root."""
    sources = tracked("rocinante/*.py", "rocinante/*.pyi", "rocinante/*.c", "rocinante/*.h")
    existing = {path.name for path in (*sources, *ROOT.glob("*.py"))}
    named = [(path, name) for path in sources for name in BARE_PYTHON.findall(path.read_text())]
    assert named
    assert not [f"{path.relative_to(ROOT)}: {name}" for path, name in named if name not in existing]


def test_each_message_of_the_troubleshooting_page_exists() -> None:
    """`…` stands for the variable part of a message. The rows must be sorted, so that readers can find a message
    without searching."""
    page = (ROOT / "docs" / "troubleshooting.md").read_text()
    cells = [line.split(" | ")[0] for line in page.splitlines() if line.startswith("| ") and "`" in line]
    rows = [re.findall(r"`([^`]+)`", cell) for cell in cells if not cell.endswith("(a link)")]
    assert len(rows) > 50
    texts = [re.sub(r'"\s*\n\s*f?"', "", path.read_text()) for path in tracked("rocinante/*.py")]
    gone = [
        message
        for message in (each for row in rows for each in row)
        if not any(all(part.strip() in text for part in message.split("…")) for text in texts)
    ]
    assert not gone, f"docs/troubleshooting.md lists messages that are not in the source: {gone}"
    first = [re.sub(r"[^a-z0-9 ]", "", re.findall(r"`([^`]+)`", cell)[0].lower()).split() for cell in cells]
    assert first == sorted(first)
