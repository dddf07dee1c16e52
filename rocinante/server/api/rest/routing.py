"""Declares a route beside its function, with everything that the OpenAPI document says about it.

    ORIGIN = text("origin", "Only this datacenter's record")
    routes = Routes("flows")

    @routes("GET /v1/flows/{id}", READ_FLOWS, FLOW, ORIGIN, TIMEOUT, gives=answer("The flow", "Flow"), errors=(404,))
    def get_flow(ask: Ask) -> Reply:
        \"\"\"One flow; of several origins the newest.\"\"\"
        origin = ask[ORIGIN]

The first paragraph of the docstring is the summary in the document, the function's name its `operationId` (getFlow). A
parameter is declared once, too: it reads its value from a request, and describes itself in the document.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from typing import Any, Final, Generic, TypeVar

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.server.api.rest.context import Ask
from rocinante.server.api.rest.http import Json, JsonObject, Reply, decode_cursor, json_reply, parse_json
from rocinante.server.api.rest.openapi.builders import ref
from rocinante.server.api.rest.openapi.schemas import SCHEMAS
from rocinante.server.auth.permissions import EVERYBODY, Need

Spec = dict[str, Any]
T_co = TypeVar("T_co", covariant=True)

STRING: Final[Spec] = {"type": "string"}
_FLAG: Final[Spec] = {
    "anyOf": [{"type": "boolean"}, {"type": "string", "enum": ["", "1", "yes", "0", "no"]}],
    "default": False,
    "description": "The bare name, `?name`, is true",
}
ANYTHING: Final = r"[\s\S]*"
"""A part of a path that may hold slashes and line ends, and need not be UTF-8."""


class Parameter(Generic[T_co]):
    def __init__(self, read: Callable[[Ask], T_co], *specs: Spec, pattern: str = "") -> None:
        """`specs`: the parameter as OpenAPI describes it; several if the value is read from several parameters.
        `pattern`: for a part of the path that may hold more than the text between two slashes."""
        self.read, self.specs, self.pattern = read, specs, pattern


def spec(name: str, where: str, schema: Spec, description: str) -> Spec:
    return {"name": name, "in": where, "schema": schema, "description": description, "required": where == "path"}


def text(name: str, description: str, default: str = "", **schema: Any) -> Parameter[str]:
    said = STRING | schema | ({"default": default} if default else {})
    return Parameter(lambda ask: ask.query.text(name, default), spec(name, "query", said, description))


def optional(name: str, description: str, schema: Spec = STRING) -> Parameter[str | None]:
    """A text parameter. None: it was not given, which is not the same as empty."""
    return Parameter(lambda ask: ask.query.optional(name), spec(name, "query", schema, description))


def integer(name: str, least: int, most: int, otherwise: int, description: str) -> Parameter[int]:
    """`otherwise`: the value if the parameter is not given. If it is out of the range, no caller can give it."""
    said = {"type": "integer", "minimum": least, "maximum": most}
    return Parameter(
        lambda ask: ask.query.integer(name, otherwise, least=least, most=most),
        spec(name, "query", said | ({"default": otherwise} if least <= otherwise <= most else {}), description),
    )


def flag(name: str, description: str) -> Parameter[bool]:
    return Parameter(lambda ask: ask.query.flag(name), spec(name, "query", _FLAG, description))


def choice(name: str, choices: Sequence[str], default: str, description: str) -> Parameter[str]:
    said = STRING | {"enum": list(choices), "default": default}
    return Parameter(
        lambda ask: ask.query.choice(name, tuple(choices), default), spec(name, "query", said, description)
    )


def several(name: str, items: Spec, description: str) -> Parameter[list[str]]:
    """A parameter that may be repeated, or hold several values that are separated by commas."""
    said = spec(name, "query", {"type": "array", "items": items}, description) | {"style": "form", "explode": True}
    return Parameter(lambda ask: ask.query.many(name), said)


def in_path(name: str, description: str, schema: Spec = STRING, pattern: str = "") -> Parameter[str]:
    return Parameter(lambda ask: ask.arguments[name], spec(name, "path", schema, description), pattern=pattern)


def headers(*described: tuple[str, Spec, str]) -> Parameter[None]:
    """Headers that `Ask` reads: name, schema, description."""
    return Parameter(lambda _ask: None, *(spec(name, "header", *rest) for name, *rest in described))  # type: ignore[arg-type]


def all_specs(parameters: Iterable[Parameter[Any]]) -> list[Spec]:
    return [each for parameter in parameters for each in parameter.specs]


# --- parameters of many routes

CURSOR: Final = Parameter(
    lambda ask: decode_cursor(ask.query.text("cursor")), spec("cursor", "query", STRING, "From the last page")
)
_TIMEOUT_MS: Final = {"minimum": 1, "maximum": int(limits.REQUEST_TIMEOUT_S_MAX * 1000)}
_TIMEOUT: Final = (
    "Rocinante-Timeout-Ms",
    {"type": "integer", **_TIMEOUT_MS, "default": int(limits.REQUEST_TIMEOUT_S * 1000)},
    "How long to wait for consensus",
)
SESSION_ID: Final[Spec] = {"type": "string", "pattern": "^[0-9a-fA-F]{1,16}$", "description": "Hex; not 0"}
_U64: Final = {"type": "integer", "minimum": 0, "maximum": 2**64 - 1}
TIMEOUT: Final = headers(_TIMEOUT)
"""The header of a route that waits for consensus."""
_CONSISTENCY: Final = choice(
    "consistency",
    ("linearizable", "stale"),
    "linearizable",
    "stale: from this node's own table; `Rocinante-Age-Ms` says how old that may be",
)
LINEARIZABLE: Final = Parameter(
    lambda ask: _CONSISTENCY.read(ask) == "linearizable", *_CONSISTENCY.specs, *TIMEOUT.specs
)
"""Whether a read waits for consensus, with the header for how long it may."""
SESSION: Final = headers(
    ("Rocinante-Session", SESSION_ID, "A session of POST /v1/sessions: the same Rocinante-Seq applies once"),
    ("Rocinante-Seq", _U64 | {"minimum": 1}, "The number of this write in its session"),
    ("Rocinante-Ack", _U64, "The answers of all lower numbers were received"),
    _TIMEOUT,
)
"""The headers of a write that may be sent again."""


def page(most: int, default: int) -> Parameter[int]:
    return integer("limit", 1, most, default, "Most to answer with")


# --- routes

JSON: Final = "application/json"
BINARY: Final[Spec] = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
_TYPES: Final[dict[str, tuple[type, str]]] = {
    "string": (str, "a string"),
    "integer": (int, "an integer"),
    "boolean": (bool, "true or false"),
}
_HEADERS: Final[Spec] = {
    "Rocinante-Index": {"description": "The log index that the answer stands for", "schema": {"type": "integer"}},
    "Rocinante-Leader": {"description": "IP:PORT of the leader, where known", "schema": STRING},
}
_ERRORS: Final = {
    400: "BadRequest",
    401: "Unauthenticated",
    403: "Forbidden",
    404: "NotFound",
    405: "MethodNotAllowed",
    409: "Conflict",
    413: "TooLarge",
    429: "Busy",
    500: "Internal",
    503: "Unavailable",
}
_CONSENSUS: Final = (409, 429, 503)
Answers = dict[int, Spec]
Handler = Callable[[Ask], Reply | JsonObject]
"""The function of a route. A JSON object that it returns gets the status of the declared answer."""
H = TypeVar("H", bound=Handler)


def answer(description: str, schema: str = "", *, status: int = 200, content: Spec | None = None) -> Answers:
    """A good answer: a schema's name, or other content by its type."""
    body = content or {JSON: {"schema": ref(schema)}}
    return {status: {"description": description, "headers": _HEADERS, "content": body}}


@dataclass(frozen=True, slots=True)
class Body:
    """A JSON object that a request must have: a schema's name, and an example."""

    schema: str
    example: Json

    def read(self, ask: Ask) -> dict[str, Json]:
        """Read the body. It has exactly the fields of the schema, each of its type; optional ones may be absent. Only
        `application/json` is taken. Raises InvalidArgument."""
        value, schema = parse_json(ask.json_body()), SCHEMAS[self.schema]
        if not isinstance(value, dict):
            raise InvalidArgument("body", "must be a JSON object")
        for name, content in value.items():
            if name not in schema["properties"]:
                known = ", ".join(schema["properties"]) or "none"
                raise InvalidArgument(str(name), f"is not a field of this request; there is {known}")
            wanted, described = _TYPES[schema["properties"][name]["type"]]
            if not isinstance(content, wanted) or (isinstance(content, bool) and wanted is int):
                raise InvalidArgument(name, f"must be {described}")
        for name in schema["required"]:
            if name not in value:
                raise InvalidArgument(name, "is missing")
        return value

    @property
    def spec(self) -> Spec:
        return {"required": True, "content": {JSON: {"schema": ref(self.schema), "example": self.example}}}


EMPTY: Final = Body("Empty", {})
"""The body of a change that needs no fields. It is required all the same, because no page of another site can send
it."""


@dataclass(frozen=True, slots=True)
class Route:
    method: str
    path: str
    """The path as OpenAPI writes it."""
    need: Need
    """The right that a caller must have."""
    handler: Handler
    parameters: tuple[Parameter[Any], ...]
    body: Body | Spec | None
    """A JSON body, or the description of another one, which the function reads itself."""
    spec: Spec
    """The operation in the OpenAPI document."""
    needs_name: bool = True
    """Whether `Host` must be a name of this node. Load balancers and monitoring use any name, and their answers are no
    secret."""
    takes_any_query: bool = False
    """Whether unknown parameters are ignored, as a link to the page may have some. Elsewhere they are refused."""

    def answer(self, ask: Ask) -> Reply:
        reply = self.handler(ask)
        return json_reply(reply, int(next(iter(self.spec["responses"])))) if isinstance(reply, dict) else reply

    @property
    def pattern(self) -> str:
        """The path as Bottle writes it."""
        patterns = {spec["name"]: each.pattern for each in self.parameters for spec in each.specs}
        return re.sub(
            r"\{(\w+)\}",
            lambda part: f"<{part[1]}:re:{patterns[part[1]]}>" if patterns[part[1]] else f"<{part[1]}>",
            self.path,
        )

    @property
    def query(self) -> frozenset[str]:
        """The names that a query may have."""
        return frozenset(spec["name"] for spec in all_specs(self.parameters) if spec["in"] == "query")


_ROUTES: Final[list[Route]] = []
"""The routes of the modules that were imported."""


class Routes:
    """Declares routes under one heading of the document."""

    def __init__(self, tag: str) -> None:
        self._tag = tag

    def __call__(
        self,
        place: str,
        need: Need,
        *parameters: Parameter[Any],
        gives: Answers,
        errors: tuple[int, ...] = (),
        body: Body | Spec | None = None,
        needs_name: bool = True,
        takes_any_query: bool = False,
        asks_itself: bool = False,
    ) -> Callable[[H], H]:
        """`errors`: the statuses of the operation's own errors. Those that every route may have are added, and those
        that follow from its right, its body, and a wait for consensus. `asks_itself`: the function checks the caller's
        right itself."""
        method, path = place.split()
        statuses = {400, 405, 500, *errors} | ({413} if body else set())
        if any(spec["name"] == TIMEOUT.specs[0]["name"] for spec in all_specs(parameters)):
            statuses |= {*_CONSENSUS}
        if need is not EVERYBODY:
            statuses |= {401, 403}

        def add(handler: H) -> H:
            responses = {str(status): said for status, said in gives.items()}
            for status in sorted(statuses):
                responses.setdefault(str(status), {"$ref": f"#/components/responses/{_ERRORS[status]}"})
            first, *rest = handler.__name__.split("_")
            spec: Spec = {
                "tags": [self._tag],
                "operationId": first + "".join(map(str.title, rest)),
                "summary": " ".join((handler.__doc__ or "").partition("\n\n")[0].split()).removesuffix("."),
                "responses": responses,
            }
            if parameters:
                spec["parameters"] = all_specs(parameters)
            if body:
                spec["requestBody"] = body.spec if isinstance(body, Body) else body
            if need is EVERYBODY and not asks_itself:
                spec["security"] = []
            _ROUTES.append(Route(method, path, need, handler, parameters, body, spec, needs_name, takes_any_query))
            return handler

        return add


_MODULES: Final = ["health", "etcd_gateway", "metrics", "login", "static", "cluster", "kv", "flows", "sticks", "events"]
"""The modules with routes, in the order of the document."""


@cache
def all_routes() -> Sequence[Route]:
    names = [import_module(f"rocinante.server.api.rest.{module}").__name__ for module in _MODULES]
    return sorted(_ROUTES, key=lambda route: names.index(route.handler.__module__))
