"""Makes MkDocs parse pages as GitHub does.

Python-Markdown has its own rules for nested lists, code in lists and tables. This extension replaces its parser with
markdown-it, which implements CommonMark. MkDocs then resolves and validates the links of the resulting tree."""

import re
from collections import Counter
from collections.abc import Callable
from typing import Final
from xml.etree import ElementTree

from markdown import Extension, Markdown
from markdown.extensions.codehilite import CodeHilite
from markdown.preprocessors import Preprocessor
from markdown.treeprocessors import Treeprocessor
from markdown_it import MarkdownIt
from mkdocs.exceptions import PluginError

from tests.support.markdown import slugify

_PARSER: Final = MarkdownIt("commonmark").enable(["table", "strikethrough"])
_HEADINGS: Final = {f"h{level}" for level in range(1, 7)}
_FIRST: Final = 1_000
"""A priority above those of Python-Markdown's own processors."""


def parse(text: str) -> ElementTree.Element:
    # Unlike HTML, XML does not allow two hyphens in a comment.
    html = re.sub(r"<!--.*?-->", "", f"<div>{_PARSER.render(text)}</div>", flags=re.S)
    try:
        return ElementTree.fromstring(html)
    except ElementTree.ParseError as error:
        line = html.split("\n")[error.position[0] - 1]
        raise PluginError(f"unclosed HTML tag (put placeholders in backticks) in or before: {line}") from None


class CommonMarkExtension(Extension):
    def __init__(self) -> None:
        super().__init__()
        self.source = ""
        self.rewrite_link: Callable[[str], str] = str
        """Converts the target of a link on the current page."""

    def extendMarkdown(self, md: Markdown) -> None:
        md.preprocessors.register(_SourceReader(md, self), "commonmark", _FIRST)
        md.treeprocessors.register(_TreeBuilder(md, self), "commonmark", _FIRST)
        md.treeprocessors.deregister("inline")


class _SourceReader(Preprocessor):
    """Takes the source, and leaves nothing for Python-Markdown's parser."""

    def __init__(self, md: Markdown, extension: CommonMarkExtension) -> None:
        super().__init__(md)
        self._extension = extension

    def run(self, lines: list[str]) -> list[str]:
        self._extension.source = "\n".join(lines)
        return []


class _TreeBuilder(Treeprocessor):
    def __init__(self, md: Markdown, extension: CommonMarkExtension) -> None:
        super().__init__(md)
        self._extension = extension

    def run(self, root: ElementTree.Element) -> None:
        root.extend(parse(self._extension.source))
        slugs: Counter[str] = Counter()
        for element in list(root.iter()):
            if element.tag in _HEADINGS:
                slug = slugify("".join(element.itertext()))
                element.set("id", f"{slug}-{slugs[slug]}" if slugs[slug] else slug)
                slugs[slug] += 1
            elif element.tag == "pre":
                self._highlight(element)
            elif attribute := {"a": "href", "img": "src"}.get(element.tag):
                element.set(attribute, self._extension.rewrite_link(element.get(attribute, "")))

    def _highlight(self, block: ElementTree.Element) -> None:
        (code,) = block
        language = code.get("class", "text").removeprefix("language-")
        html = CodeHilite(code.text or "", lang=language, guess_lang=False, css_class="highlight").hilite(shebang=False)
        block.remove(code)
        block.tag = "p"  # Python-Markdown replaces a paragraph that contains only a placeholder
        block.text = self.md.htmlStash.store(html)
