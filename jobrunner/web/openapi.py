"""Makes the OpenAPI 3.1 document from the table of routes.

`python -m jobrunner.web.rest FILE` writes it. A test compares the file with the table, so that every change of the
contract is seen.
"""

import re
from typing import Any

import msgspec

from jobrunner.web.routes import API, Route, Table

_REF = "#/components/schemas/{name}"
_PROBLEMS = {
    400: "A parameter is wrong. `detail` names it, and says what is allowed.",
    401: "The request has no token, or a wrong one.",
    403: "The caller's role does not allow this.",
    404: "There is no such thing, or the masters have forgotten it.",
    409: "The state of the cluster forbids this.",
    503: "Try again after `Retry-After` seconds.",
}


class ProblemView(msgspec.Struct, frozen=True):
    """An error (RFC 9457). `kind` is its class in jobrunner.errors, and `detail` says what to do."""

    title: str
    status: int
    detail: str
    kind: str


def document(table: Table) -> bytes:
    """Return the document as JSON."""
    answers = [route.answer for route in table.routes if not isinstance(route.answer, str)]
    kinds = [route.parameters for route in table.routes]
    _, schemas = msgspec.json.schema_components([ProblemView, *answers, *kinds], ref_template=_REF)
    asked = {kind: schemas.pop(kind.__name__) for kind in {*kinds}}
    for schema in schemas.values():
        schema.pop("additionalProperties", None)  # An answer may get new fields at any time.
    paths: dict[str, dict[str, Any]] = {}
    for route in table.routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(table, route, asked[route.parameters])
    return msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {
                "title": "jobrunner",
                "version": "1",
                "description": "Jobs, workers, masters and locks of a cluster. Any master answers.",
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


def _problem(text: str) -> dict[str, Any]:
    schema = {"$ref": _REF.format(name=ProblemView.__name__)}
    return {"description": text, "content": {"application/problem+json": {"schema": schema}}}


def _operation(table: Table, route: Route, asked: dict[str, Any]) -> dict[str, Any]:
    title, _, more = _text(route.handler.__doc__).partition("\n")
    operation: dict[str, Any] = {
        "operationId": route.handler.__name__,
        "summary": title.rstrip("."),
        "description": f"{more.strip()}\n\nNeeds the role {route.role.name.lower()}.".strip(),
    }
    required = asked.get("required", [])
    own = {name: schema for name, schema in asked["properties"].items() if name not in route.path_names}
    operation["parameters"] = [
        _parameter("path", name, asked["properties"][name], required=True) for name in route.path_names
    ]
    if route.method == "GET":
        operation["parameters"] += [_parameter("query", name, own[name], required=name in required) for name in own]
    else:
        needed = [name for name in required if name in own]
        body = {"type": "object", "properties": own, "required": needed, "additionalProperties": False}
        operation["requestBody"] = {"required": bool(needed), "content": {"application/json": {"schema": body}}}
    kind = "application/json" if not isinstance(route.answer, str) else route.answer
    schema = {"$ref": _REF.format(name=route.answer.__name__)} if not isinstance(route.answer, str) else {}
    answer = {"description": "Done.", "content": {kind: {"schema": schema}}}
    if route.created:
        answer["headers"] = {
            "Location": {"schema": {"type": "string"}, "description": "Where it is found from now on."}
        }
    operation["responses"] = {"201" if route.created else "200": answer} | {
        str(status): {"$ref": f"#/components/responses/Problem{status}"} for status in _PROBLEMS
    }
    return operation


def _parameter(place: str, name: str, schema: dict[str, Any], *, required: bool) -> dict[str, Any]:
    schema = dict(schema)
    description = schema.pop("description", "")
    found = {"name": name, "in": place, "required": required, "schema": schema}
    return {**found, "description": description} if description else found


def _text(docstring: str | None) -> str:
    """Return a docstring without the indentation of its lines."""
    return re.sub(r"\n +", "\n", docstring or "").strip()
