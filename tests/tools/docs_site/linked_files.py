"""Adds the files that the manual links to, so that a reader needs only the site.

Files outside docs/ appear below `repository/`. A source file becomes a page that shows its text, and a directory
becomes a page that lists its files."""

import posixpath
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from tests.tools.docs_site.commonmark import parse

_NOT_SEARCHED: Final = "---\nsearch: {exclude: true}\n---\n"


def _is_asset(source: Path) -> bool:
    """Returns whether a file is an image or binary, and is therefore copied unchanged."""
    return source.suffix == ".svg" or (source.suffix != ".md" and source.is_file() and b"\0" in source.read_bytes())


class LinkedFiles:
    def __init__(self, docs_dir: Path) -> None:
        self._docs_dir = docs_dir.resolve()
        self._root = self._docs_dir.parent
        self._sources = {self._site_path(page): page for page in sorted(self._docs_dir.rglob("*.md"))}
        """The file or directory from which each file of the site is built, by its path in the site."""

    def collect(self) -> Iterator[tuple[str, str | bytes]]:
        """Yields the site path and the content of each page of the manual, and of all that it links to, recursively."""
        pending = list(self._sources.values())
        for source in pending:
            if _is_asset(source):
                yield self._site_path(source), source.read_bytes()
                continue
            text = self._render(source)
            yield self._site_path(source), text
            for element in parse(text).iter():
                target = self._resolve(source, element.get("href") or element.get("src") or "")
                if target is not None and self._site_path(target) not in self._sources:
                    self._sources[self._site_path(target)] = target
                    pending.append(target)

    def rewrite_link(self, page: str, url: str) -> str:
        """Converts a link between files of the repository to a link in the site. A broken link stays unchanged, so
        MkDocs reports it."""
        target = self._resolve(self._sources[page], url)
        if target is None:
            return url
        path = posixpath.relpath(self._site_path(target), posixpath.dirname(page) or ".")
        return urlsplit(url)._replace(path=path).geturl()

    def _resolve(self, source: Path, url: str) -> Path | None:
        parts = urlsplit(url)
        if parts.scheme or not parts.path:
            return None
        target = (source.parent / unquote(parts.path)).resolve()
        if (target / "README.md").exists():
            target /= "README.md"
        return target if target.exists() and target.is_relative_to(self._root) else None

    def _site_path(self, source: Path) -> str:
        if source.is_relative_to(self._docs_dir):
            path = str(source.relative_to(self._docs_dir))
        else:
            path = f"repository/{source.relative_to(self._root)}"
        return path if source.suffix == ".md" or _is_asset(source) else f"{path}.md"

    def _render(self, source: Path) -> str:
        if source.suffix == ".md":
            return source.read_text()
        heading = f"{_NOT_SEARCHED}# `{source.relative_to(self._root)}`\n\n"
        if source.is_file():
            # The manual links to over a hundred tests, and highlighting them would dominate the build time.
            language = "text" if source.is_relative_to(self._root / "tests") else source.suffix[1:]
            return f"{heading}``````{language.replace('yml', 'yaml')}\n{source.read_text()}\n``````\n"
        # Untracked files, such as certificates, must not be published.
        names = subprocess.run(["git", "ls-files"], cwd=source, check=True, capture_output=True, text=True).stdout
        return heading + "".join(f"- [`{name}`](<{source.name}/{name}>)\n" for name in names.splitlines())
