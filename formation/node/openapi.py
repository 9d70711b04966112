"""The API's description (OpenAPI 3.1), made of the routes that are served: their paths, names, types and docstrings.

`schemas/openapi.json` is a copy for who has no node at hand; a test compares the two. A handler's first sentence is the
summary, the rest the description, and the errors of its `Raises:` section the refusals to expect.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Annotated, Any, Literal, get_args

import msgspec

from formation import __version__
from formation.core import errors
from formation.core.event import RecordKind, Topic
from formation.node.answers import Problem
from formation.node.problem import HTTP_STATUS, MEDIA_TYPE
from formation.node.state_api import Answer, Ask, StateRoute
from formation.state.feed import Level

Flag = Literal["0", "1", "false", "true"]
_Count = Annotated[int, msgspec.Meta(ge=0)]

PARAMETERS: dict[str, tuple[Any, str]] = {
    "account": (str, "an account, by its id, or its label where one account alone has it"),
    "after": (str, "begin behind the item of this id"),
    "all": (Flag, "also what a name or a tag keeps"),
    "context": (str, "a build context that was sent before, by its id"),
    "dry_run": (Flag, "only tell what would be done"),
    "follow": (Flag, "go on with what comes"),
    "force": (Flag, "also if this node or another needs it"),
    "formfile": (str, "path of the Formfile within the context"),
    "from": (str, "where packets begin: a VM or node by its id or name"),
    "holders": (str, "ids of nodes that have it, with commas between"),
    "image": (str, "an image by its name, digest, beginning of one, or `NAME:TAG`"),
    "key": (str, "one value's key"),
    "level": (Level, "how sure it must be"),
    "limit": (Annotated[int, msgspec.Meta(ge=1, le=1000)], "items in one page; the header `Link` names the next"),
    "max_age_ms": (_Count, "how old a proof may be; 0: any age"),
    "name": (str, "a name: a DNS label, or all of a name where names are asked for"),
    "node": (str, "a node by its id, name or beginning of one"),
    "object": (str, "id of what it is about"),
    "owner": (str, "an account's or a node's id"),
    "peer": (str, "a node by its id, name or beginning of one"),
    "prefix": (str, "what a key begins with"),
    "record": (RecordKind, "kind of what it is about"),
    "reference": (str, "an image elsewhere, as after FROM in a Formfile"),
    "repair": (Flag, "fetch what is damaged"),
    "role": (str, "peers that say that they have this role"),
    "since": (str, "a duration such as `10m`, an RFC 3339 time, or for events a cursor"),
    "space": (str, "kind of claim"),
    "tail": (Annotated[int, msgspec.Meta(ge=0, le=10_000)], "how many last lines"),
    "timestamps": (Flag, "each line behind the time at which it began"),
    "to": (str, "where they shall arrive, likewise"),
    "topic": (Topic, "kind of event"),
    "trace": (str, "id of what follows from one wish"),
    "type": (str, "kind of DNS record"),
    "unpin": (Flag, "let it go again"),
}
"""What a name in a query means, wherever it is taken: type, meaning."""

_PATHS = {
    "ref": "its id, name, or an unambiguous beginning of either",
    "id": "its id",
    "name": "its name",
    "label": "a DNS label",
    "verb": "what to do: last part of the path of `/v1/images/VERB`",
    "path": "a path of that node's API",
}
_REFUSALS = {name: cls for name, cls in vars(errors).items() if inspect.isclass(cls) and issubclass(cls, errors.FormationError)}
_SHOWN = "#/components/schemas/{name}"
# In words of its own where the handler has some: a reference may say what it is here (OpenAPI 3.1, "Reference Object").
_REFUSED = {"$ref": "#/components/responses/Refused"}


class DescriptionApi:
    """Tells of the others, and of itself."""

    def __init__(self, routes: Sequence[StateRoute]) -> None:
        self._others = tuple(routes)

    def routes(self) -> tuple[StateRoute, ...]:
        """One."""
        return (StateRoute("GET", "/v1/openapi.json", self.get_description),)

    async def get_description(self, _: Ask) -> Answer:
        """This description."""
        return self._description

    @cached_property
    def _description(self) -> dict[str, Any]:
        return describe((*self._others, *self.routes()))


def check_flags(query: Sequence[tuple[str, str]]) -> None:
    """Go on only if each flag is yes or no: `dry_run=True` that counted as no would remove images.

    Raises:
      UsageError: one is something else.
    """
    for name, value in query:
        if PARAMETERS[name][0] is Flag and value not in get_args(Flag):
            raise errors.UsageError(f"{name}: {value[:20]!r} is neither yes nor no", hint="give 1 or 0, true or false")


def describe(routes: Sequence[StateRoute]) -> dict[str, Any]:
    """The OpenAPI document of these routes."""
    types = [kind for route in routes for kind in (route.body, route.answer) if _is_type(kind)]
    types += [kind for kind, _ in PARAMETERS.values()]
    _, components = msgspec.json.schema_components([*types, Problem], ref_template=_SHOWN)
    paths: dict[str, dict[str, Any]] = {}
    for route in sorted(routes, key=lambda route: (route.path, route.method)):
        paths.setdefault(re.sub(r":path}", "}", route.path), {})[route.method.lower()] = _operation(route)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Formation",
            "version": __version__.partition("+")[0],
            "description": "The API of one node: docs/api.md. Wishes are signed intents, so any node takes them.",
        },
        "servers": [{"url": "https://{host}:4701", "variables": {"host": {"default": "localhost"}}}],
        "security": [{"signature": []}, {"token": []}],
        "paths": paths,
        "components": {
            "schemas": dict(sorted(components.items())),
            "responses": {"Refused": {"description": "refused", "content": {MEDIA_TYPE: {"schema": _schema(Problem)}}}},
            "parameters": {
                **{f"path.{name}": _parameter(name, "path", str, meaning) for name, meaning in _PATHS.items()},
                **{f"query.{name}": _parameter(name, "query", *described) for name, described in PARAMETERS.items()},
            },
            "securitySchemes": {
                "signature": {
                    "type": "http",
                    "scheme": "signature",
                    "description": "HTTP Message Signatures (RFC 9421) by an account's key: docs/api.md",
                },
                "token": {"type": "http", "scheme": "bearer", "description": "`api.token` of the node's directory; GET only"},
            },
        },
    }


def _operation(route: StateRoute) -> dict[str, Any]:
    function: Callable[..., Any] = route.handle.func if isinstance(route.handle, partial) else route.handle
    summary, description, refusals = _words(inspect.getdoc(function) or "")
    names = [*route.query, *(("limit", "after") if route.listed_by else ())]
    operation: dict[str, Any] = {
        "operationId": f"{route.method.lower()}_{re.sub(r'[^a-z0-9]+', '_', route.path.removeprefix('/v1')).strip('_')}",
        "summary": summary,
        "parameters": [
            *({"$ref": f"#/components/parameters/path.{name}"} for name in re.findall(r"{(\w+)", route.path)),
            *(_query_parameter(route, name) for name in names),
        ],
        "responses": {
            str(route.status): _answer(route),
            **{str(status): {**_REFUSED, "description": text} for status, text in refusals.items()},
            "default": _REFUSED,
        },
    }
    if description:
        operation["description"] = description
    if route.for_operators:
        operation["description"] = f"{description} For this node's operators.".strip()
    if route.takes_stream:
        operation["requestBody"] = {"content": _content("application/octet-stream")}
    elif route.body is not None:
        operation["requestBody"] = {"content": _content(route.body)}
    return operation


def _words(text: str) -> tuple[str, str, dict[int, str]]:
    """Summary, description, and what is raised by status."""
    told, _, raised = text.partition("Raises:\n")
    told = " ".join(told.partition("Args:\n")[0].split())
    first, dot, rest = told.partition(". ")
    refusals: dict[int, str] = {}
    for names, why in re.findall(r"^ *((?:\w+Error(?:, )?)+): (.*(?:\n    .*)*)", raised, re.MULTILINE):
        said = " ".join(why.split()).removesuffix(".")
        for name in names.split(", "):
            status = HTTP_STATUS.get(_REFUSALS[name].code, 500)
            refusals[status] = f"{refusals[status]}; {said}" if status in refusals else said
    return first + dot.strip(), rest, dict(sorted(refusals.items()))


def _parameter(name: str, place: str, kind: Any, meaning: str) -> dict[str, Any]:
    """A part of a path, which is always there, or of a query, which never must be."""
    needed = {"required": True} if place == "path" else {}
    return {"name": name, "in": place, **needed, "description": meaning, "schema": _schema(kind)}


def _query_parameter(route: StateRoute, name: str) -> dict[str, Any]:
    if name not in route.repeated:
        return {"$ref": f"#/components/parameters/query.{name}"}
    single = _parameter(name, "query", *PARAMETERS[name])
    return single | {"schema": {"type": "array", "items": single["schema"]}}


def _answer(route: StateRoute) -> dict[str, Any]:
    shown: dict[str, Any] = {"description": "done" if route.status == 204 else "the answer"}
    if route.status != 204:
        shown["content"] = _content(route.answer)
    return shown


def _content(kind: Any) -> Mapping[str, Any]:
    return {"application/json": {"schema": _schema(kind)}} if _is_type(kind) else {kind: {}}


def _is_type(kind: Any) -> bool:
    return kind is not None and not isinstance(kind, str)


def _schema(kind: Any) -> dict[str, Any]:
    (schema,), _ = msgspec.json.schema_components([kind], ref_template=_SHOWN)
    return schema
