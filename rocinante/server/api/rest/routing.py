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

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from typing import Any, Final

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.http import Json, JsonObject, RestResponse, decode_cursor, json_response, parse_json
from rocinante.server.api.rest.openapi.builders import schema_ref
from rocinante.server.api.rest.openapi.schemas import SCHEMAS
from rocinante.server.auth.permissions import PUBLIC, RequiredPermission

OpenApiSpec = dict[str, Any]

STRING: Final[OpenApiSpec] = {"type": "string"}
_FLAG_SCHEMA: Final[OpenApiSpec] = {
    "anyOf": [{"type": "boolean"}, {"type": "string", "enum": ["", "1", "yes", "0", "no"]}],
    "default": False,
    "description": "The name without a value, `?name`, means true",
}
_CONFIRMATION_SCHEMA: Final[OpenApiSpec] = {
    "anyOf": [{"type": "boolean"}, {"type": "string", "enum": ["1", "yes", "0", "no"]}],
    "default": False,
}
ANY_PATH_PATTERN: Final = r"[\s\S]*"
"""The pattern for a path parameter that can contain slashes and line breaks and need not be UTF-8."""


class RouteParameter[T]:
    """A request parameter: a function that reads its value, and its OpenAPI description."""

    def __init__(self, read: Callable[[RestContext], T], *specs: OpenApiSpec, pattern: str = "") -> None:
        """Initializes the parameter. `specs` are its OpenAPI descriptions; there are several if the value is derived
        from several HTTP parameters. `pattern` is the regular expression for a path parameter that can span more than
        one segment."""
        self.read = read
        self.specs = specs
        self.pattern = pattern


def build_param_spec(name: str, location: str, schema: OpenApiSpec, description: str) -> OpenApiSpec:
    return {"name": name, "in": location, "schema": schema, "description": description, "required": location == "path"}


def text_param(name: str, description: str, default: str = "", **schema: Any) -> RouteParameter[str]:
    full_schema = STRING | schema | ({"default": default} if default else {})
    return RouteParameter(
        lambda ctx: ctx.query.get_text(name, default), build_param_spec(name, "query", full_schema, description)
    )


def optional_param(name: str, description: str, schema: OpenApiSpec = STRING) -> RouteParameter[str | None]:
    """Declares a string query parameter whose value is None if it is absent, as distinct from empty."""
    return RouteParameter(
        lambda ctx: ctx.query.get_optional(name), build_param_spec(name, "query", schema, description)
    )


def int_param(name: str, minimum: int, maximum: int, default: int, description: str) -> RouteParameter[int]:
    """Declares an integer query parameter. `default` applies if it is absent, and can be out of range so that no client
    can send it."""
    schema = {"type": "integer", "minimum": minimum, "maximum": maximum}
    return RouteParameter(
        lambda ctx: ctx.query.get_int(name, default, minimum=minimum, maximum=maximum),
        build_param_spec(
            name, "query", schema | ({"default": default} if minimum <= default <= maximum else {}), description
        ),
    )


def flag_param(name: str, description: str) -> RouteParameter[bool]:
    return RouteParameter(
        lambda ctx: ctx.query.get_flag(name), build_param_spec(name, "query", _FLAG_SCHEMA, description)
    )


def confirmation_param(name: str, description: str) -> RouteParameter[bool]:
    """Declares a flag that confirms a destructive request."""
    description += f". `?{name}` means true, but `?{name}=` is an error"
    return RouteParameter(
        lambda ctx: ctx.query.get_confirmation(name), build_param_spec(name, "query", _CONFIRMATION_SCHEMA, description)
    )


def choice_param(name: str, choices: Sequence[str], default: str, description: str) -> RouteParameter[str]:
    schema = STRING | {"enum": list(choices), "default": default}
    return RouteParameter(
        lambda ctx: ctx.query.get_choice(name, tuple(choices), default),
        build_param_spec(name, "query", schema, description),
    )


def list_param(name: str, items: OpenApiSpec, description: str) -> RouteParameter[list[str]]:
    """Declares a query parameter that can be repeated or contain comma-separated values."""
    list_spec = build_param_spec(name, "query", {"type": "array", "items": items}, description) | {
        "style": "form",
        "explode": True,
    }
    return RouteParameter(lambda ctx: ctx.query.get_list(name), list_spec)


def path_param(name: str, description: str, schema: OpenApiSpec = STRING, pattern: str = "") -> RouteParameter[str]:
    return RouteParameter(
        lambda ctx: ctx.path_args[name], build_param_spec(name, "path", schema, description), pattern=pattern
    )


def header_params(*declarations: tuple[str, OpenApiSpec, str]) -> RouteParameter[None]:
    """Declares headers that `RestContext` reads itself, each as a tuple of name, schema and description."""
    return RouteParameter(lambda _ctx: None, *(build_param_spec(name, "header", *rest) for name, *rest in declarations))  # type: ignore[arg-type]


def collect_param_specs(parameters: Iterable[RouteParameter[Any]]) -> list[OpenApiSpec]:
    return [item for parameter in parameters for item in parameter.specs]


# --- parameters shared by many routes

CURSOR: Final = RouteParameter(
    lambda ctx: decode_cursor(ctx.query.get_text("cursor")),
    build_param_spec("cursor", "query", STRING, "The cursor from the previous response"),
)
_TIMEOUT_MS_RANGE: Final = {"minimum": 1, "maximum": int(limits.REQUEST_TIMEOUT_S_MAX * 1000)}
_TIMEOUT_HEADER: Final = (
    "Rocinante-Timeout-Ms",
    {"type": "integer", **_TIMEOUT_MS_RANGE, "default": int(limits.REQUEST_TIMEOUT_S * 1000)},
    "Maximum time to wait for consensus, in milliseconds",
)
SESSION_ID: Final[OpenApiSpec] = {
    "type": "string",
    "pattern": "^[0-9a-fA-F]{1,16}$",
    "description": "A nonzero hexadecimal ID",
}
_U64: Final = {"type": "integer", "minimum": 0, "maximum": 2**64 - 1}
TIMEOUT: Final = header_params(_TIMEOUT_HEADER)
"""The timeout header of a route that waits for consensus."""
_CONSISTENCY: Final = choice_param(
    "consistency",
    ("linearizable", "stale"),
    "linearizable",
    "`stale` reads this node's local table; `Rocinante-Age-Ms` gives the maximum age of the result",
)
LINEARIZABLE: Final = RouteParameter(
    lambda ctx: _CONSISTENCY.read(ctx) == "linearizable", *_CONSISTENCY.specs, *TIMEOUT.specs
)
"""The parameter that selects a linearizable read, which waits for consensus, together with the timeout header."""
SESSION: Final = header_params(
    (
        "Rocinante-Session",
        SESSION_ID,
        "A session ID from POST /v1/sessions; writes with the same Rocinante-Seq are applied only once",
    ),
    ("Rocinante-Seq", _U64 | {"minimum": 1}, "The sequence number of this write in its session"),
    ("Rocinante-Ack", _U64, "Acknowledges the responses to all lower sequence numbers"),
    _TIMEOUT_HEADER,
)
"""The session headers of a write that can be retried safely."""


def limit_param(maximum: int, default: int) -> RouteParameter[int]:
    return int_param("limit", 1, maximum, default, "Maximum number of items to return")


# --- routes

JSON: Final = "application/json"
BINARY: Final[OpenApiSpec] = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
_JSON_TYPES: Final[dict[str, tuple[type, str]]] = {
    "string": (str, "a string"),
    "integer": (int, "an integer"),
    "boolean": (bool, "true or false"),
    "array": (list, "a list"),
}
_RESPONSE_HEADERS: Final[OpenApiSpec] = {
    "Rocinante-Index": {"description": "The log index that the response reflects", "schema": {"type": "integer"}},
    "Rocinante-Leader": {"description": "IP:PORT of the leader, if known", "schema": STRING},
}
_ERROR_RESPONSE_NAMES: Final = {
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
_CONSENSUS_STATUSES: Final = (409, 429, 503)
ResponseSpecs = dict[int, OpenApiSpec]
RouteHandler = Callable[[RestContext], RestResponse | JsonObject]
"""The type of a route handler. If it returns a JSON object, the response has the first declared status."""


def response_spec(
    description: str, schema: str = "", *, status: int = 200, content: OpenApiSpec | None = None
) -> ResponseSpecs:
    """Builds the OpenAPI description of a response, from either a JSON schema name or `content` by media type."""
    body = content or {JSON: {"schema": schema_ref(schema)}}
    return {status: {"description": description, "headers": _RESPONSE_HEADERS, "content": body}}


@dataclass(frozen=True, slots=True)
class JsonBody:
    """The declaration of a required JSON request body: a schema name and an example."""

    schema: str
    example: Json

    def read(self, ctx: RestContext) -> dict[str, Json]:
        """Parses the request body and validates it against the schema: no unknown fields, correct types, and all
        required fields present. Accepts only `application/json`. Raises InvalidArgument."""
        value, schema = parse_json(ctx.json_body()), SCHEMAS[self.schema]
        if not isinstance(value, dict):
            raise InvalidArgument("body", "must be a JSON object")
        for name, content in value.items():
            if name not in schema["properties"]:
                valid_fields = ", ".join(schema["properties"]) or "none"
                raise InvalidArgument(str(name), f"is not a field of this request; valid fields: {valid_fields}")
            expected_type, type_name = _JSON_TYPES[schema["properties"][name]["type"]]
            if not isinstance(content, expected_type) or (isinstance(content, bool) and expected_type is int):
                raise InvalidArgument(name, f"must be {type_name}")
        for name in schema["required"]:
            if name not in value:
                raise InvalidArgument(name, "is missing")
        return value

    @property
    def spec(self) -> OpenApiSpec:
        return {"required": True, "content": {JSON: {"schema": schema_ref(self.schema), "example": self.example}}}


EMPTY_BODY: Final = JsonBody("Empty", {})
"""The body of a write that takes no fields. It is still required, because a cross-site page cannot send a JSON body."""


@dataclass(frozen=True, slots=True)
class RestRoute:
    """A REST route: its method, path, required permission, handler and OpenAPI description."""

    method: str
    path: str
    """The path template in OpenAPI syntax."""
    required_permission: RequiredPermission
    """The permission that a caller must have."""
    handler: RouteHandler
    parameters: tuple[RouteParameter[Any], ...]
    body: JsonBody | OpenApiSpec | None
    """A JSON body declaration, or the OpenAPI description of another type of body that the handler reads itself."""
    spec: OpenApiSpec
    """The route's operation object in the OpenAPI document."""
    checks_host: bool = True
    """Whether the `Host` header must name this node. Routes for load balancers and monitoring skip the check, because
    those clients use arbitrary names and the responses are not secret."""
    allows_unknown_params: bool = False
    """Whether unknown query parameters are ignored instead of rejected. Links to the web UI may carry extra
    parameters."""
    body_bytes_max: int = constants.REST_JSON_BYTES_MAX

    def run_handler(self, ctx: RestContext) -> RestResponse:
        result = self.handler(ctx)
        return json_response(result, int(next(iter(self.spec["responses"])))) if isinstance(result, dict) else result

    @property
    def pattern(self) -> str:
        """The path template in Bottle syntax."""
        patterns = {spec["name"]: item.pattern for item in self.parameters for spec in item.specs}
        return re.sub(
            r"\{(\w+)\}",
            lambda part: f"<{part[1]}:re:{patterns[part[1]]}>" if patterns[part[1]] else f"<{part[1]}>",
            self.path,
        )

    @property
    def query_param_names(self) -> frozenset[str]:
        """The names of the query parameters that the route accepts."""
        return frozenset(spec["name"] for spec in collect_param_specs(self.parameters) if spec["in"] == "query")


_ROUTES: Final[list[RestRoute]] = []
"""The routes registered by the modules imported so far."""


class RouteGroup:
    """A decorator factory that registers routes under one OpenAPI tag."""

    def __init__(self, tag: str) -> None:
        self._tag = tag

    def __call__[H: RouteHandler](
        self,
        method_and_path: str,
        required_permission: RequiredPermission,
        *parameters: RouteParameter[Any],
        responses: ResponseSpecs,
        errors: tuple[int, ...] = (),
        body: JsonBody | OpenApiSpec | None = None,
        body_bytes_max: int = constants.REST_JSON_BYTES_MAX,
        checks_host: bool = True,
        allows_unknown_params: bool = False,
        handler_authorizes: bool = False,
    ) -> Callable[[H], H]:
        """Returns a decorator that registers a route handler.

        `errors` lists the error statuses specific to this route. The statuses common to all routes are added, as are
        those implied by its permission, its body and a wait for consensus. `handler_authorizes` means that the handler
        checks the caller's permissions itself."""
        method, path = method_and_path.split()
        statuses = {400, 405, 500, *errors} | ({413} if body else set())
        if any(spec["name"] == TIMEOUT.specs[0]["name"] for spec in collect_param_specs(parameters)):
            statuses |= {*_CONSENSUS_STATUSES}
        if required_permission is not PUBLIC:
            statuses |= {401, 403}

        def register_route(handler: H) -> H:
            all_responses = {str(status): description for status, description in responses.items()}
            for status in sorted(statuses):
                all_responses.setdefault(
                    str(status), {"$ref": f"#/components/responses/{_ERROR_RESPONSE_NAMES[status]}"}
                )
            first, *rest = handler.__name__.split("_")
            spec: OpenApiSpec = {
                "tags": [self._tag],
                "operationId": first + "".join(map(str.title, rest)),
                "summary": " ".join((handler.__doc__ or "").partition("\n\n")[0].split()).removesuffix("."),
                "responses": all_responses,
            }
            if parameters:
                spec["parameters"] = collect_param_specs(parameters)
            if body:
                spec["requestBody"] = body.spec if isinstance(body, JsonBody) else body
            if required_permission is PUBLIC and not handler_authorizes:
                spec["security"] = []
            _ROUTES.append(
                RestRoute(
                    method,
                    path,
                    required_permission,
                    handler,
                    parameters,
                    body,
                    spec,
                    checks_host,
                    allows_unknown_params,
                    body_bytes_max,
                )
            )
            return handler

        return register_route


_ROUTE_MODULES: Final = [
    "health",
    "etcd_gateway",
    "metrics",
    "login",
    "static",
    "cluster",
    "kv",
    "flows",
    "backends",
    "stick_tables",
    "events",
]
"""The modules that define routes, in the order of the OpenAPI document."""


@cache
def all_routes() -> Sequence[RestRoute]:
    names = [import_module(f"rocinante.server.api.rest.{module}").__name__ for module in _ROUTE_MODULES]
    return sorted(_ROUTES, key=lambda route: names.index(route.handler.__module__))


def find_body_limit(method: str, path: str) -> int:
    """Returns the body size that a request's route accepts. The listener needs it before Bottle sees the request."""
    for route, pattern in _routes_with_own_body_limit():
        if route.method == method and pattern.fullmatch(path):
            return route.body_bytes_max
    return constants.REST_JSON_BYTES_MAX


@cache
def _routes_with_own_body_limit() -> list[tuple[RestRoute, re.Pattern[str]]]:
    return [
        (route, re.compile(re.sub(r"\{\w+\}", ".*", route.path), re.DOTALL))
        for route in all_routes()
        if route.body_bytes_max != constants.REST_JSON_BYTES_MAX
    ]
