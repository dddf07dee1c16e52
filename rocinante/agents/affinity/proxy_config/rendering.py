"""Renders the templates. Only the commands that print a configuration import this module, and with it Jinja2.

A line with only a statement or a comment leaves nothing in the output. An expression loses its last newline, so a macro
can stand on a line of its own. A template's first comment explains its design."""

import json
import re
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Final

import jinja2

from rocinante.agents.affinity.browsers import list_marker_attributes
from rocinante.agents.affinity.constants import POOLED_CONNECTION_S
from rocinante.agents.affinity.logouts import ends_by_delete
from rocinante.agents.affinity.proxy_config import cookie_routes, options

_DIRECTORY: Final = Path(__file__).parent
_SHARED_FUNCTIONS: Final = (
    cookie_routes.list_cookie_patterns,
    cookie_routes.list_cookie_routes,
    ends_by_delete,
    list_marker_attributes,
    options.compute_fingerprint,
    options.get_request_header,
    options.get_response_header,
    options.list_fallback_backends,
)


def render_template(name: str, functions: Iterable[Callable[..., object]] = (), **values: object) -> str:
    """Renders a file of `templates`, which can call `functions` by their names. Raises InvalidArgument if they do."""
    callables = {function.__name__: function for function in (*_SHARED_FUNCTIONS, read_script, *functions)}
    return create_environment().get_template(name).render(callables | values)


def read_script(name: str) -> str:
    """Returns a file of `scripts`."""
    return read_source(f"scripts/{name}")


def read_source(path: str) -> str:
    return (_DIRECTORY / path).read_text(encoding="utf-8")


@cache
def create_environment() -> jinja2.Environment:
    environment = jinja2.Environment(
        loader=jinja2.FunctionLoader(lambda name: read_source(f"templates/{name}")),
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
        finalize=lambda value: value.removesuffix("\n") if isinstance(value, str) else value,
    )
    environment.filters["json"] = json.dumps  # Jinja's own filter sorts keys, and escapes for HTML
    environment.globals.update(
        escape_regex=lambda value: re.escape(str(value)),
        FINGERPRINT_HEADER=options.FINGERPRINT_HEADER,
        POOLED_CONNECTION_S=POOLED_CONNECTION_S,
        SHARED_CACHE_HEADERS=options.SHARED_CACHE_HEADERS,
    )
    return environment
