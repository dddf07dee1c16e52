"""Decorators and parameter types that declare a REST route together with its OpenAPI description.

    ORIGIN = text_param("origin", "Return only the record owned by this datacenter")
    routes = RouteGroup("flows")

    @routes("GET /v1/flows/{id}", READ_FLOWS, FLOW, ORIGIN, responses=response_spec("The flow", "Flow"))
    def get_flow(ctx: RestContext) -> RestResponse:
        '''Returns one flow.'''
        origin = ctx[ORIGIN]

The first paragraph of the handler's docstring becomes the OpenAPI summary, and its name becomes the `operationId`
(getFlow). Each parameter is also declared only once: the same object reads the value from a request and describes it in
the document."""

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
    "description": "The name without a value, `?name`, means true",
}
ANYTHING: Final = r"[\s\S]*"
"""The pattern for a path parameter that can contain slashes and line breaks and need not be UTF-8."""


class Parameter(Generic[T_co]):
    """A request parameter: a function that reads its value, and its OpenAPI description."""
    def __init__(self, read: Callable[[Ask], T_co], *specs: Spec, pattern: str = "") -> None:
        """Initializes the parameter. `specs` are its OpenAPI descriptions; there are several if the value is derived
        from several HTTP parameters. `pattern` is the regular expression for a path parameter that can span more than
        one segment."""
        self.read, self.specs, self.pattern = read, specs, pattern


def spec(name: str, where: str, schema: Spec, description: str) -> Spec:
    return {"name": name, "in": where, "schema": schema, "description": description, "required": where == "path"}


def text(name: str, description: str, default: str = "", **schema: Any) -> Parameter[str]:
    said = STRING | schema | ({"default": default} if default else {})
    return Parameter(lambda ask: ask.query.text(name, default), spec(name, "query", said, description))


def optional(name: str, description: str, schema: Spec = STRING) -> Parameter[str | None]:
    """Declares a string query parameter whose value is None if it is absent, as distinct from empty."""
    return Parameter(lambda ask: ask.query.optional(name), spec(name, "query", schema, description))


def integer(name: str, least: int, most: int, otherwise: int, description: str) -> Parameter[int]:
    """Declares an integer query parameter. `default` applies if it is absent, and can be out of range so that no client
    can send it."""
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
    """Declares a query parameter that can be repeated or contain comma-separated values."""
    said = spec(name, "query", {"type": "array", "items": items}, description) | {"style": "form", "explode": True}
    return Parameter(lambda ask: ask.query.many(name), said)


def in_path(name: str, description: str, schema: Spec = STRING, pattern: str = "") -> Parameter[str]:
    return Parameter(lambda ask: ask.arguments[name], spec(name, "path", schema, description), pattern=pattern)


def headers(*described: tuple[str, Spec, str]) -> Parameter[None]:
    """Declares headers that `RestContext` reads itself, each as a tuple of name, schema and description."""
    return Parameter(lambda _ask: None, *(spec(name, "header", *rest) for name, *rest in described))  # type: ignore[arg-type]


def all_specs(parameters: Iterable[Parameter[Any]]) -> list[Spec]:
    return [each for parameter in parameters for each in parameter.specs]


# --- parameters shared by many routes

CURSOR: Final = Parameter(
    lambda ask: decode_cursor(ask.query.text("cursor")), spec("cursor", "query", STRING, "The cursor from the previous response")
)
_TIMEOUT_MS: Final = {"minimum": 1, "maximum": int(limits.REQUEST_TIMEOUT_S_MAX * 1000)}
_TIMEOUT: Final = (
    "Rocinante-Timeout-Ms",
    {"type": "integer", **_TIMEOUT_MS, "default": int(limits.REQUEST_TIMEOUT_S * 1000)},
    "Maximum time to wait for consensus, in milliseconds",
)
SESSION_ID: Final[Spec] = {"type": "string", "pattern": "^[0-9a-fA-F]{1,16}$", "description": "A nonzero hexadecimal ID"}
_U64: Final = {"type": "integer", "minimum": 0, "maximum": 2**64 - 1}
TIMEOUT: Final = headers(_TIMEOUT)
"""The timeout header of a route that waits for consensus."""
_CONSISTENCY: Final = choice(
    "consistency",
    ("linearizable", "stale"),
    "linearizable",
    "`stale` reads this node's local table; `Rocinante-Age-Ms` gives the maximum age of the result",
)
LINEARIZABLE: Final = Parameter(
    lambda ask: _CONSISTENCY.read(ask) == "linearizable", *_CONSISTENCY.specs, *TIMEOUT.specs
)
"""The parameter that selects a linearizable read, which waits for consensus, together with the timeout header."""
SESSION: Final = headers(
    ("Rocinante-Session", SESSION_ID, "A session ID from POST /v1/sessions; writes with the same Rocinante-Seq are applied only once"),
    ("Rocinante-Seq", _U64 | {"minimum": 1}, "The sequence number of this write in its session"),
    ("Rocinante-Ack", _U64, "Acknowledges the responses to all lower sequence numbers"),
    _TIMEOUT,
)
"""The session headers of a write that can be retried safely."""


def page(most: int, default: int) -> Parameter[int]:
    return integer("limit", 1, most, default, "Maximum number of items to return")


# --- routes

JSON: Final = "application/json"
BINARY: Final[Spec] = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
_TYPES: Final[dict[str, tuple[type, str]]] = {
    "string": (str, "a string"),
    "integer": (int, "an integer"),
    "boolean": (bool, "true or false"),
}
_HEADERS: Final[Spec] = {
    "Rocinante-Index": {"description": "The log index that the response reflects", "schema": {"type": "integer"}},
    "Rocinante-Leader": {"description": "IP:PORT of the leader, if known", "schema": STRING},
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
"""The type of a route handler. If it returns a JSON object, the response has the first declared status."""
H = TypeVar("H", bound=Handler)


def answer(description: str, schema: str = "", *, status: int = 200, content: Spec | None = None) -> Answers:
    """Builds the OpenAPI description of a response, from either a JSON schema name or `content` by media type."""
    body = content or {JSON: {"schema": ref(schema)}}
    return {status: {"description": description, "headers": _HEADERS, "content": body}}


@dataclass(frozen=True, slots=True)
class Body:
    """The declaration of a required JSON request body: a schema name and an example."""

    schema: str
    example: Json

    def read(self, ask: Ask) -> dict[str, Json]:
        """Parses the request body and validates it against the schema: no unknown fields, correct types, and all
        required fields present. Accepts only `application/json`. Raises InvalidArgument."""
        value, schema = parse_json(ask.json_body()), SCHEMAS[self.schema]
        if not isinstance(value, dict):
            raise InvalidArgument("body", "must be a JSON object")
        for name, content in value.items():
            if name not in schema["properties"]:
                known = ", ".join(schema["properties"]) or "none"
                raise InvalidArgument(str(name), f"is not a field of this request; valid fields: {known}")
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
"""The body of a write that takes no fields. It is still required, because a cross-site page cannot send a JSON body."""


@dataclass(frozen=True, slots=True)
class Route:
    """A REST route: its method, path, required permission, handler and OpenAPI description."""
    method: str
    path: str
    """The path template in OpenAPI syntax."""
    need: Need
    """The permission that a caller must have."""
    handler: Handler
    parameters: tuple[Parameter[Any], ...]
    body: Body | Spec | None
    """A JSON body declaration, or the OpenAPI description of another type of body that the handler reads itself."""
    spec: Spec
    """The route's operation object in the OpenAPI document."""
    needs_name: bool = True
    """Whether the `Host` header must name this node. Routes for load balancers and monitoring skip the check, because
    those clients use arbitrary names and the responses are not secret."""
    takes_any_query: bool = False
    """Whether unknown query parameters are ignored instead of rejected. Links to the web UI may carry extra
    parameters."""

    def answer(self, ask: Ask) -> Reply:
        reply = self.handler(ask)
        return json_reply(reply, int(next(iter(self.spec["responses"])))) if isinstance(reply, dict) else reply

    @property
    def pattern(self) -> str:
        """The path template in Bottle syntax."""
        patterns = {spec["name"]: each.pattern for each in self.parameters for spec in each.specs}
        return re.sub(
            r"\{(\w+)\}",
            lambda part: f"<{part[1]}:re:{patterns[part[1]]}>" if patterns[part[1]] else f"<{part[1]}>",
            self.path,
        )

    @property
    def query(self) -> frozenset[str]:
        """The names of the query parameters that the route accepts."""
        return frozenset(spec["name"] for spec in all_specs(self.parameters) if spec["in"] == "query")


_ROUTES: Final[list[Route]] = []
"""The routes registered by the modules imported so far."""


class Routes:
    """A decorator factory that registers routes under one OpenAPI tag."""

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
        """Returns a decorator that registers a route handler.

        `errors` lists the error statuses specific to this route. The statuses common to all routes are added, as are
        those implied by its permission, its body and a wait for consensus. `handler_authorizes` means that the handler
        checks the caller's permissions itself."""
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
"""The modules that define routes, in the order of the OpenAPI document."""


@cache
def all_routes() -> Sequence[Route]:
    names = [import_module(f"rocinante.server.api.rest.{module}").__name__ for module in _MODULES]
    return sorted(_ROUTES, key=lambda route: names.index(route.handler.__module__))
