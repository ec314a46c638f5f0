"""Generation of the OpenAPI 3.1 document from the route table.

`python -m jobrunner.cluster.web.api.rest FILE` writes it. A test compares the file with the table, so that every API
change is visible.
"""

import inspect
from typing import Any

import msgspec

from jobrunner.cluster.web.api.routes import API, Route, RouteTable
from jobrunner.protocol.values import Message

_REF = "#/components/schemas/{name}"
_PROBLEMS = {
    400: "Invalid parameter. `detail` names it and lists the allowed values.",
    401: "Missing or invalid token.",
    403: "The caller's role does not permit this operation.",
    404: "Not found, or no longer retained by the masters.",
    409: "The request conflicts with the cluster's current state.",
    503: "Temporarily unavailable. Retry after `Retry-After` seconds.",
}


class ProblemView(msgspec.Struct, frozen=True):
    """An error (RFC 9457). `kind` is its class in jobrunner.support.errors, and `detail` explains how to fix it."""

    title: str
    status: int
    detail: str
    kind: str


def document(table: RouteTable) -> bytes:
    responses = [route.response for route in table.routes if not isinstance(route.response, str)]
    parameter_types = [route.parameters for route in table.routes]
    _, schemas = msgspec.json.schema_components(parameter_types, ref_template=_REF)
    inputs = {struct: schemas.pop(struct.__name__) for struct in {*parameter_types}}
    _, response_schemas = msgspec.json.schema_components([ProblemView, *responses], ref_template=_REF)
    for name, schema in response_schemas.items():
        schemas[name] = _as_response(schema)

    paths: dict[str, dict[str, Any]] = {}
    for route in table.routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, inputs[route.parameters])

    return msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {
                "title": "jobrunner",
                "version": "1",
                "description": "Manage a cluster's jobs, workers, masters and locks. Any master serves this API.",
            },
            "servers": [{"url": f"..{API}"}],
            "security": [{"token": []}],
            "paths": paths,
            "components": {
                "schemas": schemas,
                "responses": {f"Problem{status}": _problem(text) for status, text in _PROBLEMS.items()},
                "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            },
        }
    )


def _as_response(schema: dict[str, Any]) -> dict[str, Any]:
    """Adapt the schema of a struct to its JSON in responses, which has no type tag and omits no field."""
    if "properties" not in schema:
        return schema
    # Responses may gain fields at any time.
    schema.pop("additionalProperties", None)
    fields = schema["properties"]
    fields.pop(Message.__struct_config__.tag_field, None)
    for field in fields.values():
        field.pop("default", None)
    return {**schema, "required": list(fields)}


def _problem(text: str) -> dict[str, Any]:
    schema = {"$ref": _REF.format(name=ProblemView.__name__)}
    return {"description": text, "content": {"application/problem+json": {"schema": schema}}}


def _operation(route: Route, inputs: dict[str, Any]) -> dict[str, Any]:
    title, _, details = inspect.cleandoc(route.handler.__doc__ or "").partition("\n")
    operation: dict[str, Any] = {
        "operationId": route.handler.__name__,
        "summary": title.rstrip("."),
        "description": f"{details.strip()}\n\nRequired role: {route.role.name.lower()}.".strip(),
    }

    required = inputs.get("required", [])
    fields = {name: schema for name, schema in inputs["properties"].items() if name not in route.path_names}
    operation["parameters"] = [
        _parameter("path", name, inputs["properties"][name], required=True) for name in route.path_names
    ]
    if route.method == "GET":
        for name, field in fields.items():
            operation["parameters"].append(_parameter("query", name, field, required=name in required))
    else:
        needed = [name for name in required if name in fields]
        body = {"type": "object", "properties": fields, "required": needed, "additionalProperties": False}
        operation["requestBody"] = {"required": bool(needed), "content": {"application/json": {"schema": body}}}

    if isinstance(route.response, str):
        media_type = route.response
        schema = {}
    else:
        media_type = "application/json"
        schema = {"$ref": _REF.format(name=route.response.__name__)}
    response = {"description": "Success.", "content": {media_type: {"schema": schema}}}
    problems = {str(status): {"$ref": f"#/components/responses/Problem{status}"} for status in _PROBLEMS}
    operation["responses"] = {"200": response, **problems}
    return operation


def _parameter(location: str, name: str, schema: dict[str, Any], *, required: bool) -> dict[str, Any]:
    schema = dict(schema)
    description = schema.pop("description", "")
    parameter = {"name": name, "in": location, "required": required, "schema": schema}
    if description:
        return {**parameter, "description": description}
    return parameter
