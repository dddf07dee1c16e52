"""Checks that links, file names, identifiers and messages in the documentation and in comments refer to things that
exist."""

import builtins
import fnmatch
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.architecture.source import ROOT
from tests.faults.registry import all_faults
from tests.support.markdown import anchors

LINK_PATTERN: Final = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
DOC_REFERENCE_PATTERN: Final = re.compile(
    r"\b((?:docs/[\w/-]+|ARCHITECTURE|DESIGN|CHANGELOG|CONTRIBUTING)\.md)(?:#([\w-]+))?"
)
PYTHON_PATH_PATTERN: Final = re.compile(r"(?<![\w/.])(?:\w+/)+\w+\.py\b")
PYTHON_FILE_NAME_PATTERN: Final = re.compile(r"(?<![\w/.])\w+\.py\b")
CODE_SPAN_PATTERN: Final = re.compile(r"^(```|~~~).*?^\1|`[^`\n]*`", re.M | re.S)
COMMENT_PATTERN: Final = re.compile(r'"""(?s:.*?)"""|(?:^| )# .*', re.M)
FOREIGN_NAMES: Final = {
    "secure_link_md5",
    "HTTPStatusFromCode", "SSLSocket.getpeercert", "V16", "V74", "WRITER", "_created", "api_key",
    "apply_on_stream_done", "auth_request", "bypass", "execve", "kvHasher", "masquerade", "maybe_commit_by_vote",
    "message_type_marketing.to_number", "out_", "pandas.NA", "recvfrom", "repair_db", "tune.bufsize", "u64", "vlan",
    "wget", "dist/", "import/", "keys/", "log/", "orders/", "snapshots/",
}  # fmt: skip
"""Quoted names that are examples, exist only at run time, or belong to other software."""


def list_tracked_files(*patterns: str) -> list[Path]:
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *patterns],
        cwd=ROOT,
        check=True,
        capture_output=True,
        text=True,
    )
    return [ROOT / name for name in listed.stdout.splitlines() if (ROOT / name).is_file()]


def check_link(page: Path, target: str) -> str:
    """Returns the reason why a link is broken, or an empty string if it is valid."""
    path, _, anchor = target.partition("#")
    target_path = (page.parent / path).resolve() if path else page
    if not target_path.exists():
        return f"{page.relative_to(ROOT)}: {target}: no such file"
    if anchor and anchor not in anchors(target_path):
        return f"{page.relative_to(ROOT)}: {target}: no such heading"
    return ""


def test_markdown_links_resolve() -> None:
    pages = list_tracked_files("*.md")
    assert ROOT / "README.md" in pages
    links = [
        (page, link) for page in pages for link in LINK_PATTERN.findall(CODE_SPAN_PATTERN.sub("", page.read_text()))
    ]
    assert not [problem for page, link in links if "://" not in link and (problem := check_link(page, link))]


def test_pages_referenced_in_sources_exist() -> None:
    sources = list_tracked_files(
        "*.py", "*.proto", "*.yaml", "*.yml", "*.[ch]", "*.pyi", "*.js", "*.json", "*.service", "*.txt", "Makefile"
    )
    references = [
        (path, reference)
        for path in sources
        for reference in DOC_REFERENCE_PATTERN.findall(path.read_text(errors="replace"))
    ]
    assert references
    missing = []
    for path, (page, anchor) in references:
        if path != Path(__file__) and (
            problem := check_link(ROOT / "README.md", f"{page}#{anchor}" if anchor else page)
        ):
            missing.append(f"{path.relative_to(ROOT)} refers to {problem.partition(': ')[2]}")
    assert not missing


def list_linked_files(page: Path) -> set[Path]:
    return {(page.parent / link.partition("#")[0]).resolve() for link in LINK_PATTERN.findall(page.read_text())}


def test_each_example_is_linked_by_a_page_and_used_by_a_test() -> None:
    linked = {path for page in list_tracked_files("docs/*.md") for path in list_linked_files(page)}
    tests = "".join(path.read_text() for path in list_tracked_files("tests/*.py"))
    tutorials = "".join(path.read_text() for path in list_tracked_files("docs/tutorial*.md"))  # tests run these too
    used = set(re.findall(r'"(?:docs/examples/)?([\w./-]+)"', tests))
    used.update(re.findall(r"docs/examples/(\S+)", tutorials))
    examples = {path: path.relative_to(ROOT / "docs/examples") for path in list_tracked_files("docs/examples")}
    assert examples
    assert [name for path, name in examples.items() if path not in linked] == []
    assert [name for name in examples.values() if str(name) not in used] == []


def test_pages_link_to_the_files_that_they_show() -> None:
    """The source of a code block is invisible, so a reader who wants the file needs a link."""
    examples = [
        (page, name)
        for page in list_tracked_files("docs/*.md")
        for name in re.findall(r"^ *```\w+ source=(.+)$", page.read_text(), re.M)
    ]
    assert examples
    assert [(page, name) for page, name in examples if ROOT / name not in list_linked_files(page)] == []


def test_node_package_docstring_lists_all_subpackages() -> None:
    package = ROOT / "rocinante" / "server" / "node"
    listed = re.findall(r"^    (\w+)  ", (package / "__init__.py").read_text(), re.M)
    subpackages = [path.parent.name for path in package.glob("*/__init__.py")]
    assert sorted(listed) == sorted(subpackages), "rocinante/server/node/__init__.py must list each subpackage"


def test_faults_listed_in_testing_page_exist() -> None:
    text = " ".join((ROOT / "docs" / "internals" / "testing.md").read_text().split())
    lists = re.findall(r"faults ((?:`[\w*-]+`(?:, )?)+)", text)
    references = {name for fault_list in lists for name in re.findall(r"`([\w*-]+)`", fault_list)}
    known_faults = all_faults()
    assert references
    assert not {name for name in references if not fnmatch.filter(known_faults, name)}


def test_tests_named_in_testing_page_exist() -> None:
    names = re.findall(r"`(test_\w+)`", (ROOT / "docs" / "internals" / "testing.md").read_text())
    sources = "".join(path.read_text() for path in list_tracked_files("tests/**/test_*.py"))
    assert names
    assert [name for name in names if f"def {name}(" not in sources] == []


def test_definitions_referenced_in_architecture_page_exist() -> None:
    """Checks each reference such as `server/node/consensus/driver.py: Driver._process_ready`, which names a file under
    rocinante/ and a definition in it."""
    references = re.findall(r"`([\w/]+\.py): ([\w.]+)`", (ROOT / "ARCHITECTURE.md").read_text())
    assert references
    sources = {
        path: (ROOT / "rocinante" / path).read_text() for path, _ in references if (ROOT / "rocinante" / path).exists()
    }
    missing = [
        f"{path}: {name}"
        for path, name in references
        for part in name.split(".")
        if not re.search(rf"^ *(?:class|def|async def) {part}\b", sources.get(path, ""), re.M)
    ]
    assert not missing, f"ARCHITECTURE.md refers to definitions that do not exist: {missing}"


def test_files_referenced_in_decisions_page_exist() -> None:
    """A path is relative to rocinante/ (`tables/rows.py`) or to the repository root (`tests/...`). A bare file name
    must be in agents/ or pods/."""
    references = set(re.findall(r"`([\w/]+\.(?:py|c))`", (ROOT / "docs" / "internals" / "decisions.md").read_text()))
    assert references
    bare_names = {
        path.name for package in ("agents", "kubernetes") for path in (ROOT / "rocinante" / package).rglob("*.py")
    }
    assert not {
        name
        for name in references
        if not ((ROOT / "rocinante" / name).exists() or (ROOT / name).exists() or name in bare_names)
    }


@pytest.mark.slow
def test_file_paths_in_comments_exist() -> None:
    """A path such as `tables/rows.py` is relative to the repository root, to rocinante/, or to the directory of the
    file that mentions it."""
    sources = list_tracked_files("rocinante/*.py")
    references = [(path, name) for path in sources for name in PYTHON_PATH_PATTERN.findall(path.read_text())]
    assert references
    assert not [
        f"{path.relative_to(ROOT)}: {name}"
        for path, name in references
        if not any((root / name).exists() for root in (ROOT, ROOT / "rocinante", path.parent))
    ]


def test_bare_file_names_in_comments_exist() -> None:
    """A file name without a directory must match a file in the package or in the repository root."""
    sources = list_tracked_files("rocinante/*.py")
    existing = {path.name for path in (*sources, *ROOT.glob("*.py"))}
    references = [(path, name) for path in sources for name in PYTHON_FILE_NAME_PATTERN.findall(path.read_text())]
    assert references
    assert not [f"{path.relative_to(ROOT)}: {name}" for path, name in references if name not in existing]


def list_quoted_names(pattern: str, *pages: str) -> list[tuple[Path, str]]:
    """Returns the code spans that match `pattern` in the package's comments and docstrings, and in `pages`."""
    texts = {path: path.read_text() for path in list_tracked_files(*pages)}
    for path in list_tracked_files("rocinante/*.py", "rocinante/*.pyi"):
        texts[path] = "\n".join(COMMENT_PATTERN.findall(path.read_text()))
    spans = [(path, name) for path, text in texts.items() for name in re.findall(rf"(?<!\w)`({pattern})`", text)]
    assert spans
    return [(path.relative_to(ROOT), name) for path, name in spans if name not in FOREIGN_NAMES]


@pytest.mark.slow
def test_quoted_identifiers_exist() -> None:
    """Each part of a name must occur in the package outside comments, so that a rename cannot leave it behind."""
    words = {*dir(builtins), *sys.stdlib_module_names}
    for path in list_tracked_files("rocinante/*.py", "rocinante/*.pyi", "rocinante/*.pxd"):
        words.update(re.findall(r"\w+", f"{path.relative_to(ROOT)} {COMMENT_PATTERN.sub('', path.read_text())}"))
    pages = ("ARCHITECTURE.md", *(f"docs/internals/{name}.md" for name in ("decisions", "links", "threads")))
    quoted = list_quoted_names(r"[A-Za-z_][\w.]*(?:\(\))?", *pages)
    assert not [f"{path}: {name}" for path, name in quoted if not words.issuperset(re.findall(r"\w+", name))]


@pytest.mark.slow
def test_quoted_directories_and_paths_exist() -> None:
    """A path may omit its leading directories."""
    paths = "\n".join(f"/{path.relative_to(ROOT)}" for path in list_tracked_files())
    quoted = list_quoted_names(
        r"(?:\w+/)+(?:[\w-]+\.(?:py|js|proto))?", "ARCHITECTURE.md", "CONTRIBUTING.md", "docs/internals/*.md"
    )
    assert not [f"{path}: {name}" for path, name in quoted if f"/{name}" not in paths]


def test_troubleshooting_messages_exist_in_source() -> None:
    """`…` stands for the variable part of a message. The rows must be sorted, so that readers can find a message
    without searching."""
    page = (ROOT / "docs" / "troubleshooting.md").read_text()
    cells = [line.split(" | ")[0] for line in page.splitlines() if line.startswith("| ") and "`" in line]
    rows = [re.findall(r"`([^`]+)`", cell) for cell in cells if not cell.endswith("(a link)")]
    assert rows
    texts = [re.sub(r'"\s*\n\s*f?"', "", path.read_text()) for path in list_tracked_files("rocinante/*.py")]
    missing = [
        message
        for message in (text_pattern for row in rows for text_pattern in row)
        if not any(all(part.strip() in text for part in message.split("…")) for text in texts)
    ]
    assert not missing, f"docs/troubleshooting.md lists messages that are not in the source: {missing}"
    sort_keys = [re.sub(r"[^a-z0-9 ]", "", re.findall(r"`([^`]+)`", cell)[0].lower()).split() for cell in cells]
    assert sort_keys == sorted(sort_keys)
