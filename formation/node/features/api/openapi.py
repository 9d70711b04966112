"""Generates the OpenAPI 3.1 document from the routes. A test checks that `schemas/openapi.json` matches it.

The first sentence of a handler's docstring becomes the summary, the rest the description, and `Raises:` the error responses.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from types import UnionType
from typing import Annotated, Any, Literal, get_args

import msgspec

from formation import __version__
from formation.core import errors
from formation.core.event import RecordKind, Topic
from formation.node.http.problem import HTTP_STATUS, MEDIA_TYPE
from formation.node.http.responses import JSON_SUFFIX, RECORDS, Problem
from formation.node.http.route import JSON_LINES, ApiRoute, RouteRequest, RouteResponse
from formation.state.change_feed import Level

Flag = Literal["0", "1", "false", "true"]
_Count = Annotated[int, msgspec.Meta(ge=0)]

PARAMETERS: dict[str, tuple[Any, str]] = {
    "account": (str, "Account id, or a label that only one account has."),
    "after": (str, "Return the items after the one with this id."),
    "all": (Flag, "Also remove named and tagged images that another node has."),
    "app": (str, "Name of one of the account's apps."),
    "base": (str, "Digest of the image to build on."),
    "context": (str, "Id of a build context that was uploaded earlier."),
    "digest": (str, "The registry's digest that the tag is taken to mean."),
    "dry_run": (Flag, "Report what would be done, without doing it."),
    "follow": (Flag, "Keep the response open and stream new items."),
    "force": (Flag, "Remove the image even if this or another node needs it."),
    "disk": (str, "Id of the retained disks that the VM would start from."),
    "formfile": (str, "Path of the Formfile in the build context."),
    "from": (str, "Source VM or node, by id or name."),
    "holders": (str, "Comma-separated ids of nodes that have the image."),
    "image": (str, "Image name, digest, digest prefix or `NAME:TAG`."),
    "key": (str, "Key of a single value."),
    "known_as": (str, "Comma-separated digests that an uploaded image has in registries. Only an admin's are recorded."),
    "level": (Level, "Consistency level."),
    "limit": (Annotated[int, msgspec.Meta(ge=1, le=1000)], "Page size. The `Link` header points to the next page."),
    "max_age_ms": (_Count, "Maximum age of the proof; 0 accepts any age."),
    "name": (str, "Image name (a DNS label), or the full name in a DNS query."),
    "no_image": (Flag, "Omit the VM's image."),
    "whole": (Flag, "Include the other services of the app VM."),
    "node": (str, "Node id, name or unique prefix."),
    "object": (str, "Id of the object that the event concerns."),
    "offset": (Annotated[int, msgspec.Meta(ge=0)], "Position in the output, in bytes."),
    "nodes": (str, "Node ids, separated by commas."),
    "owner": (str, "Account id or node id."),
    "orphans_of": (str, "Only this account's disks whose VM or volume the cluster has forgotten."),
    "peer": (str, "Node id, name or unique prefix."),
    "port": (str, "A port of the destination VM, such as `5432` or `53/udp`."),
    "prefix": (str, "Key prefix."),
    "record": (RecordKind, "Kind of record that the event concerns."),
    "reference": (str, "External image reference, in the syntax of a Formfile's FROM."),
    "repair": (Flag, "Fetch damaged parts again."),
    "role": (str, "Return only peers that advertise this role."),
    "run": (Annotated[int, msgspec.Meta(ge=1)], "Number of a job's run."),
    "since": (str, "A duration such as `10m`, an RFC 3339 time, or (for events) a cursor."),
    "platform": (str, "`linux/amd64` or `linux/arm64`."),
    "space": (str, "Kind of claim."),
    "streams": (Flag, "Prefix each line of a container with its timestamp, and `stdout` or `stderr`."),
    "release": (int, "The number of one of the app's releases."),
    "tail": (Annotated[int, msgspec.Meta(ge=0, le=10_000)], "Number of lines to return from the end of the log."),
    "timestamps": (Flag, "Prefix each line with its timestamp."),
    "to": (str, "Destination VM or node, by id or name."),
    "topic": (Topic, "Event topic."),
    "trace": (str, "Trace id, shared by all events that one intent caused."),
    "type": (str, "DNS record type."),
    "unpin": (Flag, "Remove the pin."),
}
"""The type and description of each query parameter, shared by all routes."""

_PATHS = {
    "ref": "Id, name, or a unique prefix of either.",
    "id": "Id of the resource.",
    "node": "Id of a node.",
    "name": "Name of the resource.",
    "label": "A DNS label.",
    "number": "Number of a backup point.",
    "verb": "Image operation: the last segment of `/v1/images/VERB`.",
    "path": "Path in the other node's API.",
}
_ERROR_CLASSES = {
    name: cls for name, cls in vars(errors).items() if inspect.isclass(cls) and issubclass(cls, errors.FormationError)
}
_SCHEMA_REF = "#/components/schemas/{name}"
# An operation may override the description next to this reference (OpenAPI 3.1, "Reference Object").
_ERROR_RESPONSE = {"$ref": "#/components/responses/Refused"}


def description_route(others: Sequence[ApiRoute]) -> ApiRoute:
    """Return the route that serves the OpenAPI document of itself and of the other routes."""
    document = cache(lambda: describe((*others, route)))

    async def get_description(_: RouteRequest) -> RouteResponse:
        """Get this OpenAPI document."""
        return document()

    route: ApiRoute = ApiRoute("GET", "/v1/openapi.json", get_description, answer=dict[str, Any])
    return route


def check_flags(query: Sequence[tuple[str, str]]) -> None:
    """Raise `UsageError` for an invalid boolean. Treating `dry_run=True` as false would delete images."""
    for name, value in query:
        if PARAMETERS[name][0] is Flag and value not in get_args(Flag):
            raise errors.UsageError(f"{name}: {value[:20]!r} is not a boolean", hint="use 1, 0, true or false")


def describe(routes: Sequence[ApiRoute]) -> dict[str, Any]:
    """Build the OpenAPI document for these routes."""
    types: list[Any] = []
    for route in routes:
        types += filter(_is_type, (route.body, *_alternatives(route.answer)))
    types += [kind for kind, _ in PARAMETERS.values()]
    _, components = _schemas([*types, *RECORDS, Problem])
    paths: dict[str, dict[str, Any]] = {}
    for route in sorted(routes, key=lambda route: (route.path, route.method)):
        paths.setdefault(re.sub(r":path}", "}", route.path), {})[route.method.lower()] = _operation(route)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Formation",
            "version": __version__.partition("+")[0],
            "description": "A node's HTTP API; see docs/reference/api.md. Writes are signed intents, which any node accepts.",
        },
        "servers": [{"url": "https://{host}:4701", "variables": {"host": {"default": "localhost"}}}],
        "security": [{"signature": []}, {"token": []}],
        "paths": paths,
        "components": {
            "schemas": dict(sorted(components.items())),
            "responses": {"Refused": {"description": "Error", "content": {MEDIA_TYPE: {"schema": _schema(Problem)}}}},
            "parameters": {
                **{f"path.{name}": _parameter(name, "path", str, meaning) for name, meaning in _PATHS.items()},
                **{f"query.{name}": _parameter(name, "query", *described) for name, described in PARAMETERS.items()},
            },
            "securitySchemes": {
                "signature": {
                    "type": "http",
                    "scheme": "signature",
                    "description": "HTTP Message Signatures (RFC 9421) with an account key; see docs/reference/api.md.",
                },
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "The token in `api.token` in the data directory. GET only.",
                },
            },
        },
    }


def _operation(route: ApiRoute) -> dict[str, Any]:
    function: Callable[..., Any] = route.handle.func if isinstance(route.handle, partial) else route.handle
    summary, description, errors_by_status = _parse_docstring(inspect.getdoc(function) or "")
    names = [*route.query, *(("limit", "after") if route.listed_by else ())]
    path_parameters = [{"$ref": f"#/components/parameters/path.{name}"} for name in re.findall(r"{(\w+)", route.path)]
    query_parameters = [_query_parameter(route, name) for name in names]
    errors = {str(status): {**_ERROR_RESPONSE, "description": text} for status, text in errors_by_status.items()}
    operation: dict[str, Any] = {
        "operationId": f"{route.method.lower()}_{re.sub(r'[^a-z0-9]+', '_', route.path.removeprefix('/v1')).strip('_')}",
        "summary": summary,
        "parameters": [*path_parameters, *query_parameters],
        "responses": {str(route.status): _success_response(route), **errors, "default": _ERROR_RESPONSE},
    }
    if description:
        operation["description"] = description
    if route.for_operators:
        operation["description"] = f"{description} Restricted to this node's operators.".strip()
    if route.takes_stream:
        operation["requestBody"] = {"content": _content("application/octet-stream")}
    elif route.body is not None:
        operation["requestBody"] = {"content": _content(route.body)}
    return operation


def _parse_docstring(text: str) -> tuple[str, str, dict[int, str]]:
    """Split a docstring into summary, description, and error descriptions by HTTP status."""
    prose, _, raised = text.partition("Raises:\n")
    prose = " ".join(prose.partition("Args:\n")[0].split())
    first, dot, rest = prose.partition(". ")
    errors_by_status: dict[int, str] = {}
    for names, why in re.findall(r"^ *((?:\w+Error(?:, )?)+): (.*(?:\n    .*)*)", raised, re.MULTILINE):
        reason = " ".join(why.split()).removesuffix(".")
        for name in names.split(", "):
            status = HTTP_STATUS.get(_ERROR_CLASSES[name].code, 500)
            errors_by_status[status] = f"{errors_by_status[status]}; {reason}" if status in errors_by_status else reason
    return first + dot.strip(), rest, dict(sorted(errors_by_status.items()))


def _parameter(name: str, place: str, kind: Any, meaning: str) -> dict[str, Any]:
    """Describe a parameter. Path parameters are required, and query parameters optional."""
    needed = {"required": True} if place == "path" else {}
    return {"name": name, "in": place, **needed, "description": meaning, "schema": _schema(kind)}


def _query_parameter(route: ApiRoute, name: str) -> dict[str, Any]:
    if name not in route.repeated:
        return {"$ref": f"#/components/parameters/query.{name}"}
    single = _parameter(name, "query", *PARAMETERS[name])
    return single | {"schema": {"type": "array", "items": single["schema"]}}


def _success_response(route: ApiRoute) -> dict[str, Any]:
    shown: dict[str, Any] = {"description": "Success"}
    if route.is_job:
        shown["content"] = {JSON_LINES: {"schema": _schema(route.answer)}}
    elif route.answer is not None:
        shown["content"] = _content(route.answer)
    return shown


def _content(kind: Any) -> Mapping[str, Any]:
    return {"application/json": {"schema": _schema(kind)}} if _is_type(kind) else {kind: {}}


def _is_type(kind: Any) -> bool:
    return kind is not None and not isinstance(kind, str)


def _alternatives(kind: Any) -> tuple[Any, ...]:
    """Split a union, because msgspec rejects one with two TypedDicts."""
    return get_args(kind) if isinstance(kind, UnionType) else (kind,)


def _schema(kind: Any) -> dict[str, Any]:
    schemas = _schemas(_alternatives(kind))[0]
    return schemas[0] if len(schemas) == 1 else {"anyOf": schemas}


def _schemas(kinds: Sequence[Any]) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Return the schema of each type, and their components. A record's JSON form is replaced by the record, which says more."""
    found = json.dumps(msgspec.json.schema_components(kinds, ref_template=_SCHEMA_REF))
    schemas, components = json.loads(re.sub(rf'(/schemas/\w+){JSON_SUFFIX}"', r'\1"', found))
    return schemas, {name: each for name, each in components.items() if not name.endswith(JSON_SUFFIX)}
