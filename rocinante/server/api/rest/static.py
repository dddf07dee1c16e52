"""Routes that serve the static files of the web UI and the OpenAPI document.

The web UI is searched for in this order: the configured `wwwroot`, the source tree, the location where a wheel installs
it, and the package itself. A missing `wwwroot` therefore causes a warning, but the web UI still works."""

from __future__ import annotations

import functools
import importlib.resources
import json
import logging
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import bottle

from rocinante import protocol_texts
from rocinante.errors import NotFound
from rocinante.server.api.rest.context import Ask
from rocinante.server.api.rest.http import Reply
from rocinante.server.api.rest.openapi import build_document
from rocinante.server.api.rest.routing import JSON, STRING, Routes, answer, in_path
from rocinante.server.auth.permissions import KNOWN

logger = logging.getLogger(__name__)
routes = Routes("page")
INDEX: Final = "index.html"
MANUAL: Final = "docs/"
_MANUAL_PAGE: Final = re.compile(re.escape(MANUAL) + r"(?:[a-z-]+/)?[a-z-]+\.md")
_NOT_PAGE: Final = r"(?!(?:v1|v3|livez|readyz|health|version|metrics|openapi\.json)(?:/|$)|login/[^/]+$)"
FILE: Final = in_path("file", "The file path", pattern=_NOT_PAGE + r"[\s\S]+")
FILE_ANSWER: Final = answer("The file content", content={"*/*": {"schema": STRING}}) | {304: {"description": "The client's cached copy is current"}}
REPOSITORY: Final = Path(__file__).resolve().parents[4]


def _candidates() -> Iterator[Path]:
    yield REPOSITORY / "www"
    yield Path(sys.prefix) / "share" / "rocinante" / "www"
    packaged = importlib.resources.files("rocinante") / "www"
    if isinstance(packaged, Path):
        yield packaged


def find_loginroot(wwwroot: Path | None) -> Path | None:
    """Returns the directory that contains the login page, or None. A custom `wwwroot` can provide its own."""
    roots = (wwwroot, *_candidates())
    return next((path.resolve() for path in roots if path is not None and (path / "login.html").is_file()), None)


def find_wwwroot(configured: Path | None) -> Path | None:
    """Returns the directory that contains the web UI, or None if there is none. Logs a warning if the configured
    directory cannot be used."""
    if configured is not None and (configured / INDEX).is_file():
        return configured.resolve()
    found = next((path.resolve() for path in _candidates() if (path / INDEX).is_file()), None)
    if configured is not None:
        logger.warning(
            "wwwroot %s does not contain %s; %s", configured, INDEX, f"serving {found} instead" if found else "the web UI is unavailable"
        )
    return found


@routes("GET /openapi.json", KNOWN, gives=answer("The OpenAPI document", content={JSON: {"schema": {"type": "object"}}}))
def openapi(_ask: Ask) -> Reply:
    """Returns the OpenAPI document of this API."""
    return Reply(_document_bytes())


@functools.cache
def _document_bytes() -> bytes:
    return json.dumps(build_document(), ensure_ascii=False, indent=1).encode() + b"\n"


@routes(
    "GET /", KNOWN, gives=answer("The HTML page", content={"text/html": {"schema": STRING}}), errors=(404,), takes_any_query=True
)
def index(ask: Ask) -> Reply:
    """Serves the main page of the web UI."""
    return _file(ask, INDEX)


@routes("GET /{file}", KNOWN, FILE, gives=FILE_ANSWER, errors=(404,), takes_any_query=True)
def file(ask: Ask) -> Reply:
    """Serves a static file of the web UI."""
    return _file(ask, ask[FILE])


def _file(ask: Ask, name: str) -> Reply:
    """Serves a file from the web UI's directory. A path that escapes the directory, through `..` or a symlink, raises
    NotFound."""
    root = ask.context.wwwroot
    if _MANUAL_PAGE.fullmatch(name):
        return _manual_page(root, name)
    if root is None:
        raise NotFound("the web UI is not installed on this node; the REST API is under /v1 (see /openapi.json)")
    try:
        path = (root / name).resolve()
        is_inside = (
            path.is_relative_to(root)
            and path.is_file()
            and not any(part.startswith(".") for part in path.parts[len(root.parts) :])
        )
    except (OSError, ValueError):
        is_inside = False
    if not is_inside:
        raise NotFound(f"{protocol_texts.NO_SUCH_PATH}/{name[:200]}")
    return file_reply(root, str(path.relative_to(root)))


def _manual_page(wwwroot: Path | None, file: str) -> Reply:
    """Serves a page of the manual as plain text, so that the web UI can show runbooks without internet access."""
    name = file.removeprefix(MANUAL)
    beside = wwwroot / MANUAL if wwwroot is not None else REPOSITORY / MANUAL
    root = beside if beside.is_dir() else REPOSITORY / MANUAL
    if not (root / name).is_file():
        raise NotFound(f"{protocol_texts.NO_SUCH_PATH}/{file[:200]}")
    reply = file_reply(root, name)
    reply.content_type = "text/plain; charset=utf-8"
    return reply


def _tag(path: Path) -> str | None:
    """Returns the ETag of a file, or None if the file does not exist. Unlike Bottle's own ETags, it is quoted."""
    try:
        found = path.stat()
    except (OSError, ValueError):
        return None
    return f'"{found.st_mtime_ns:x}-{found.st_size:x}"'


def file_reply(root: Path | None, name: str) -> Reply:
    """Builds the response for a static file that the caller may read. Bottle handles conditional and range requests,
    and its headers are preserved."""
    if root is None:
        raise NotFound("this page is not installed on this node")
    answer: Any = bottle.static_file(name, root=str(root), etag=_tag(root / name))
    headers = {name: value for name, value in answer.headerlist if name.lower() not in {"content-type"}}
    headers["Cache-Control"] = "no-cache"
    return Reply(
        answer.body, answer.status_code, answer.get_header("Content-Type", "application/octet-stream"), headers
    )
