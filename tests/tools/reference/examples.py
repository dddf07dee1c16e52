"""Copies example files into the manual.

A code block names its file after the language, as in "```yaml source=docs/examples/cluster/access.yaml". GitHub, the
built site and the web UI do not show that part of the line. The path is relative to the repository's root."""

import re
import textwrap
from pathlib import Path
from typing import Final

_BLOCK: Final = re.compile(
    r"^(?P<opening>(?P<indent> *)```\w+ source=(?P<path>\S+)\n).*?^(?P<closing> *```)$", re.M | re.S
)


def copy_examples(page: str, root: Path) -> str:
    """Returns the text of a page in which each code block with a source has the current content of that file."""

    def fill(block: re.Match[str]) -> str:
        example = (root / block["path"]).read_text().rstrip("\n") + "\n"
        return block["opening"] + textwrap.indent(example, block["indent"]) + block["closing"]

    return _BLOCK.sub(fill, page)
