"""Generates the REST reference from the OpenAPI document and the permissions of the routes."""

import json
from collections.abc import Iterator
from typing import Any, Final

from rocinante.server.api.rest.openapi import build_document
from rocinante.server.api.rest.routing import RestRoute, all_routes
from tests.tools.reference.markdown import (
    Row,
    code_block,
    code_list,
    escape,
    find_common_rows,
    link,
    prose,
    sentence,
    table,
)

Spec = dict[str, Any]
_PARAMETER_HEADER: Final = ("Parameter", "In", "Type", "Description")
_DISPLAYED_BOUND_MAX: Final = 2**53
"""A larger maximum is only the limit of the integer type, and is omitted."""


def render() -> Iterator[str]:
    document = build_document()
    tags = {tag["name"]: tag["description"] for tag in document["tags"]}
    # Routes are registered in import order, which depends on what the process imported before.
    routes = sorted(all_routes(), key=lambda route: (list(tags).index(route.spec["tags"][0]), route.path, route.method))
    yield "# REST API"
    yield "A node serves these routes on its REST port and its gRPC port. `/openapi.json` has them as OpenAPI 3.1."
    yield prose(document["info"]["description"].strip())
    yield "## Routes"
    yield table(("Route", "Purpose"), ((link(_title(route)), escape(route.spec["summary"])) for route in routes))
    yield "## Common parameters"
    yield "Several routes have these parameters and headers. Each of them names the ones that it accepts."
    common = find_common_rows(row for route in routes for row in _list_parameters(route) if row[1] != "path")
    yield table(_PARAMETER_HEADER, common)
    responses = [item for route in routes for item in route.spec["responses"].items()]
    headers = {name: spec for _, response in responses for name, spec in response.get("headers", {}).items()}
    yield table(("Response header", "Description"), ((f"`{name}`", _describe(spec)) for name, spec in headers.items()))
    yield "## Errors"
    shared = document["components"]["responses"]
    errors = {status: _describe(shared[_target(spec)]) for status, spec in responses if "$ref" in spec}
    universal = {status for status in errors if all(status in route.spec["responses"] for route in routes)}
    yield f"Every route can return these statuses: {', '.join(sorted(universal))}. Each lists its other errors."
    yield table(("Status", "Meaning"), sorted(errors.items()))
    for tag, description in tags.items():
        yield f"## {tag}"
        yield sentence(description)
        for route in routes:
            if tag in route.spec["tags"]:
                yield from _render_route(route, common, universal)
    yield "## Schemas"
    for name, schema in sorted(document["components"]["schemas"].items()):
        yield f"### {name} object"
        yield _describe(schema)
        yield table(("Field", "Type", "Description"), _list_fields(schema)) or f"Type: {_format_type(schema)}."


def _title(route: RestRoute) -> str:
    return f"`{route.method} {route.path}`"


def _target(reference: Spec) -> str:
    return reference["$ref"].rpartition("/")[2]


def _describe(spec: Spec) -> str:
    return sentence(escape(spec.get("description", "")))


def _render_route(route: RestRoute, common: list[Row], universal_errors: set[str]) -> Iterator[str]:
    spec = route.spec
    permission = {"": "none", "any": "any"}.get(route.required_permission.text, f"`{route.required_permission.text}`")
    if alternative := route.required_permission.alternative:
        permission += f" or `{alternative} SERVICE`"
    yield f"### {_title(route)}"
    yield sentence(escape(spec["summary"]))
    yield prose(spec.get("description", ""))
    yield f"[Permission](../access.md): {permission}. Operation ID: `{spec['operationId']}`."
    parameters = list(_list_parameters(route))
    yield table(_PARAMETER_HEADER, (row for row in parameters if row not in common))
    if shared := [row[0] for row in parameters if row in common]:
        yield f"{link('Common parameters')}: {', '.join(shared)}."
    if body := spec.get("requestBody"):
        yield f"Request body: {_format_content(body)}. {_describe(body)}".strip()
        if example := body["content"].get("application/json", {}).get("example"):
            yield code_block("json", json.dumps(example))
    responses = spec["responses"].items()
    for status, item in responses:
        if "$ref" not in item:
            yield f"Response {status}: " + " ".join(filter(None, (sentence(_format_content(item)), _describe(item))))
    if errors := [status for status, item in responses if "$ref" in item and status not in universal_errors]:
        yield f"{link('Errors')}: {', '.join(errors)}."


def _list_parameters(route: RestRoute) -> Iterator[Row]:
    for spec in route.spec.get("parameters", []):
        location = f"{spec['in']}, required" if spec.get("required") and spec["in"] != "path" else spec["in"]
        yield f"`{spec['name']}`", location, _format_type(spec["schema"]), _describe(spec)


def _format_content(spec: Spec) -> str:
    return " or ".join(
        _format_type(content.get("schema", {})) if media_type == "application/json" else f"`{media_type}`"
        for media_type, content in spec.get("content", {}).items()
    )


def _list_fields(schema: Spec, prefix: str = "") -> Iterator[tuple[str, str, str]]:
    """Yields a row for each field of an object, and of the anonymous objects in it."""
    for name, field in schema.get("properties", {}).items():
        path = f"{prefix}.{name}" if prefix else name
        optional = "" if name in schema.get("required", ()) else ", optional"
        yield f"`{path}`", _format_type(field) + optional, _describe(field)
        yield from _list_fields(field, path)
    if "items" in schema:
        yield from _list_fields(schema["items"], f"{prefix}[]")
    if isinstance(schema.get("additionalProperties"), dict):
        yield from _list_fields(schema["additionalProperties"], f"{prefix}.*")
    for alternative in schema.get("anyOf", ()):
        yield from _list_fields(alternative, prefix)


def _format_type(schema: Spec) -> str:
    if "$ref" in schema:
        return link(_target(schema), f"{_target(schema)} object")
    if "anyOf" in schema:
        text = " or ".join(map(_format_type, schema["anyOf"]))
    elif "enum" in schema:
        text = code_list(map(_format_value, schema["enum"]))
    elif "const" in schema:
        text = f"`{_format_value(schema['const'])}`"
    else:
        types = schema.get("type", "any")
        text = " or ".join(_format_basic_type(name, schema) for name in ([types] if isinstance(types, str) else types))
    return f"{text}; default `{_format_value(schema['default'])}`" if "default" in schema else text


def _format_basic_type(name: str, schema: Spec) -> str:
    if name == "array":
        return f"array of {_format_type(schema.get('items', {}))}"
    if name == "object" and isinstance(schema.get("additionalProperties"), dict):
        return f"map of {_format_type(schema['additionalProperties'])}"
    if name != "null" and "minimum" in schema and schema.get("maximum", _DISPLAYED_BOUND_MAX) < _DISPLAYED_BOUND_MAX:
        return f"{name} ({schema['minimum']} to {schema['maximum']})"
    return name


def _format_value(value: object) -> str:
    return value if isinstance(value, str) and value else json.dumps(value)
