"""The MkDocs hooks that mkdocs.yml loads."""

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.plugins import event_priority
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

from tests.tools.docs_site.commonmark import CommonMarkExtension, parse
from tests.tools.docs_site.linked_files import LinkedFiles

_INDEX: Final = "README.md"
_STYLE: Final = "assets/manual.css"
_WORKER_LOADER: Final = "assets/search-worker.js"
_WORKER_LOADER_TEMPLATE: Final = """\
// Browsers do not load a worker from a file: URL, so the search worker is created from its text.
if (location.protocol === "file:") {
  const url = URL.createObjectURL(new Blob([%s], { type: "text/javascript" }));
  window.Worker = class extends Worker { constructor() { super(url); } };
}
"""
_BACKGROUND_PAGES: Final = (
    "internals/",
    "repository/CHANGELOG.md",
    "repository/ansible/CHANGELOG.md",
    "reference/grpc.md",
    "reference/python.md",
    "reference/rest.md",
)
"""The pages that rank lower in search results, because their many headings would displace the guides."""

_commonmark: Final = CommonMarkExtension()
_linked_files: LinkedFiles


@event_priority(-100)  # after the offline plugin, which adds a script from a CDN
def on_config(config: MkDocsConfig) -> None:
    global _linked_files
    _linked_files = LinkedFiles(Path(config.docs_dir))
    config.markdown_extensions.append(_commonmark)
    config.extra["polyfills"] = [_WORKER_LOADER]
    config.extra_css.append(_STYLE)
    config.nav = [{"Contents": _INDEX}, *_read_navigation(Path(config.docs_dir, _INDEX))]


def _read_navigation(index: Path) -> Iterator[dict[str, Any]]:
    """Yields a section for each second-level heading of the index. The first link of each list item is a page."""
    sections: dict[str, list[dict[str, str]]] = {}
    pages: list[dict[str, str]] = []
    for element in parse(index.read_text()).iter():
        if element.tag == "h2":
            pages = sections.setdefault("".join(element.itertext()), [])
        elif element.tag in ("li", "tr") and (link := element.find(".//a")) is not None:
            pages.append({"".join(link.itertext()): _linked_files.rewrite_link(_INDEX, link.attrib["href"])})
    return ({title: pages} for title, pages in sections.items() if pages)


def on_files(files: Files, config: MkDocsConfig) -> None:
    (worker,) = (file for file in files if Path(file.src_uri).match("workers/search.*.js"))
    contents = dict(_linked_files.collect())
    contents[_WORKER_LOADER] = _WORKER_LOADER_TEMPLATE % json.dumps(worker.content_string)
    contents[_STYLE] = Path(__file__).with_name("manual.css").read_text()
    for path, content in contents.items():
        if files.get_file_from_path(path) is None:
            files.append(File.generated(config, path, content=content, inclusion=InclusionLevel.NOT_IN_NAV))


def on_page_markdown(_markdown: str, page: Page, **_: Any) -> None:
    _commonmark.rewrite_link = partial(_linked_files.rewrite_link, page.file.src_uri)
    if page.file.src_uri.startswith(_BACKGROUND_PAGES):
        page.meta["search"] = {"boost": 0.3}
