"""Routes that serve the static files of the web UI and the OpenAPI document.

The web UI is searched for in this order: the configured `wwwroot`, the source tree, the location where a wheel installs
it, and the package itself. A missing `wwwroot` therefore causes a warning, but the web UI still works."""

import functools
import json
import logging
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import bottle
from markdown_it import MarkdownIt

from rocinante import error_fragments
from rocinante.errors import NotFound
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.http import RestResponse
from rocinante.server.api.rest.openapi import build_document
from rocinante.server.api.rest.routing import JSON, STRING, RouteGroup, path_param, response_spec
from rocinante.server.auth.permissions import ANY_PERMISSION

logger = logging.getLogger(__name__)
routes = RouteGroup("page")
INDEX_FILE: Final = "index.html"
MANUAL_DIR: Final = "docs/"
_MANUAL_PAGE: Final = re.compile(re.escape(MANUAL_DIR) + r"(?:[a-z-]+/)?(?:[a-z-]+|README)\.md")
_EXCLUDE_API_PATHS: Final = r"(?!(?:v1|v3|livez|readyz|health|version|metrics|openapi\.json)(?:/|$)|login/[^/]+$)"
FILE: Final = path_param("file", "The file path", pattern=_EXCLUDE_API_PATHS + r"[\s\S]+")
FILE_RESPONSES: Final = response_spec("The file content", content={"*/*": {"schema": STRING}}) | {
    304: {"description": "The client's cached copy is current"}
}
REPOSITORY: Final = Path(__file__).resolve().parents[4]


def _candidate_wwwroots() -> Iterator[Path]:
    yield REPOSITORY / "www"
    yield Path(sys.prefix) / "share" / "rocinante" / "www"
    yield REPOSITORY / "rocinante" / "www"  # an installed package


def find_login_root(wwwroot: Path | None) -> Path | None:
    """Returns the directory that contains the login page, or None. A custom `wwwroot` can provide its own."""
    roots = (wwwroot, *_candidate_wwwroots())
    return next((path.resolve() for path in roots if path is not None and (path / "login.html").is_file()), None)


def find_wwwroot(configured: Path | None) -> Path | None:
    """Returns the directory that contains the web UI, or None if there is none. Logs a warning if the configured
    directory cannot be used."""
    if configured is not None and (configured / INDEX_FILE).is_file():
        return configured.resolve()
    fallback = next((path.resolve() for path in _candidate_wwwroots() if (path / INDEX_FILE).is_file()), None)
    if configured is not None:
        logger.warning(
            "wwwroot %s does not contain %s; %s",
            configured,
            INDEX_FILE,
            f"serving {fallback} instead" if fallback else "the web UI is unavailable",
        )
    return fallback


@routes(
    "GET /openapi.json",
    ANY_PERMISSION,
    responses=response_spec("The OpenAPI document", content={JSON: {"schema": {"type": "object"}}}),
)
def openapi(_ctx: RestContext) -> RestResponse:
    """Returns the OpenAPI document of this API."""
    return RestResponse(_encode_openapi_document())


@functools.cache
def _encode_openapi_document() -> bytes:
    return json.dumps(build_document(), ensure_ascii=False, indent=1).encode() + b"\n"


@routes(
    "GET /",
    ANY_PERMISSION,
    responses=response_spec("The HTML page", content={"text/html": {"schema": STRING}}),
    errors=(404,),
    allows_unknown_params=True,
)
def index(ctx: RestContext) -> RestResponse:
    """Serves the main page of the web UI."""
    return _serve_ui_file(ctx, INDEX_FILE)


@routes("GET /{file}", ANY_PERMISSION, FILE, responses=FILE_RESPONSES, errors=(404,), allows_unknown_params=True)
def file(ctx: RestContext) -> RestResponse:
    """Serves a static file of the web UI."""
    return _serve_ui_file(ctx, ctx[FILE])


def _serve_ui_file(ctx: RestContext, name: str) -> RestResponse:
    """Serves a file from the web UI's directory. A path that escapes the directory, through `..` or a symlink, raises
    NotFound."""
    root = ctx.server.wwwroot
    if _MANUAL_PAGE.fullmatch(name):
        return _serve_manual_page(root, name, as_html=ctx.query.get_flag("html"))
    if root is None:
        raise NotFound("the web UI is not installed on this node; the REST API is under /v1 (see /openapi.json)")
    try:
        path = (root / name).resolve()
        is_inside = (
            path.is_relative_to(root)
            and path.is_file()
            and not any(part.startswith(".") for part in path.parts[len(root.parts) :])
        )
    except OSError, ValueError:
        is_inside = False
    if not is_inside:
        raise NotFound(f"{error_fragments.NO_SUCH_PATH}/{name[:200]}")
    return file_response(root, str(path.relative_to(root)))


def _serve_manual_page(wwwroot: Path | None, file: str, *, as_html: bool) -> RestResponse:
    """Serves a page of the manual as text, or as HTML for the web UI, so that runbooks need no internet access."""
    name = file.removeprefix(MANUAL_DIR)
    preferred_root = wwwroot / MANUAL_DIR if wwwroot is not None else REPOSITORY / MANUAL_DIR
    root = preferred_root if preferred_root.is_dir() else REPOSITORY / MANUAL_DIR
    if not (root / name).is_file():
        raise NotFound(f"{error_fragments.NO_SUCH_PATH}/{file[:200]}")
    if as_html:
        html = MarkdownIt("js-default").render((root / name).read_text("utf-8"))  # this preset escapes raw HTML
        return RestResponse(html.encode(), content_type="text/html; charset=utf-8")
    response = file_response(root, name)
    response.content_type = "text/plain; charset=utf-8"
    return response


def _file_etag(path: Path) -> str | None:
    """Returns the ETag of a file, or None if the file does not exist. Unlike Bottle's own ETags, it is quoted."""
    try:
        stat = path.stat()
    except OSError, ValueError:
        return None
    return f'"{stat.st_mtime_ns:x}-{stat.st_size:x}"'


def file_response(root: Path | None, name: str) -> RestResponse:
    """Builds the response for a static file that the caller may read. Bottle handles conditional and range requests,
    and its headers are preserved."""
    if root is None:
        raise NotFound("this page is not installed on this node")
    bottle_response: Any = bottle.static_file(name, root=str(root), etag=_file_etag(root / name))
    headers = {name: value for name, value in bottle_response.headerlist if name.lower() not in {"content-type"}}
    headers["Cache-Control"] = "no-cache"
    return RestResponse(
        bottle_response.body,
        bottle_response.status_code,
        bottle_response.get_header("Content-Type", "application/octet-stream"),
        headers,
    )
