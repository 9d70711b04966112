"""The node that an image operation runs on, and the progress that it reports."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, cast

from formation.api import Operation, Response
from formation.api.image_jobs import ImageJob, Result
from formation.api.node import GET_STATUS, LIST_NODES, ShownNode
from formation.client.images.platforms import Choice, Needs, choose, offer_of
from formation.client.intents import optional_permit
from formation.client.keystore import Signer
from formation.client.node import Client, segment
from formation.core.errors import NotFoundError, UnavailableError, UsageError, error_from_code
from formation.core.units import format_size

# Required to manage a node's images through another node.
_PERMIT_VERB = "image.work"


@dataclass(frozen=True, slots=True)
class ProgressLine:
    """A progress message. Its text comes from a builder, a registry or a node, and may contain control characters."""

    step: str
    """`log` (a command's output), `step` (a Formfile step), `warning`, `note`, `bytes` (a transfer), `sent`, or a stage."""
    text: str
    done_bytes: int = 0
    total_bytes: int = 0

    def __str__(self) -> str:
        if self.step == "bytes":
            return f"{self.text}, {format_size(self.done_bytes)} of {format_size(self.total_bytes)}"
        return self.text if self.step in ("log", "step", "sent") else f"{self.step}: {self.text}"


OnLine = Callable[[ProgressLine], None]


def ignore_line(_: ProgressLine) -> None:
    """Discard a progress message."""


@dataclass(frozen=True, slots=True)
class ImageSession:
    """A node and an account, for image operations."""

    api: Client
    find_signer: Callable[[], Signer]
    node_id: str = ""
    """The node that does the work; empty: the connected node."""
    builder: str = ""
    """The program that builds Dockerfiles; empty: as `client.builder` says."""
    account_id: str = ""
    """The signer's account, if it is known without unlocking the key."""
    needs: Needs = field(default_factory=Needs)
    """Decides the architecture of the images that are made or looked up."""

    def needing(self, needs: Needs) -> ImageSession:
        """Return the session with other needs."""
        return replace(self, needs=needs)

    def only(self, architecture: str) -> ImageSession:
        """Return the session for exactly one architecture."""
        return self.needing(replace(self.needs, allowed=(architecture,)))

    def nodes(self) -> list[ShownNode]:
        """Return the API's records of the nodes."""
        return self.api.fetch(LIST_NODES)

    def working_node(self) -> str:
        """Return the id of the node that does the work."""
        return self.node_id or self.api.fetch(GET_STATUS)["node"]["id"]

    def choice(self) -> Choice:
        """Return the architectures that suit its needs."""
        nodes = self.nodes()
        return choose(nodes, self.working_node() if len(set(map(offer_of, nodes))) > 1 else "", self.needs)

    def stream(self, verb: str, query: Mapping[str, str], body: Iterable[bytes] = ()) -> Iterator[dict[str, Any]]:
        """Run an image operation, yielding its messages and raising its error."""
        path, permit = f"/v1/images/{verb}", b""
        if self.node_id:
            path = f"/v1/nodes/{segment(self.node_id)}/images/{verb}"
            permit = optional_permit(self.api, self.find_signer, _PERMIT_VERB, self.node_id)
        for line in self.api.post_stream(path, query, body, permit=permit):
            if isinstance(error := line.get("error"), dict):
                raise error_from_code(str(error.get("code", "")), str(error.get("message", "")), str(error.get("hint", "")))
            yield line

    def lines(self, operation: Operation[Response], query: Mapping[str, str], body: Iterable[bytes] = ()) -> Iterator[Response]:
        """Like `stream`, for an operation of `formation.api.image_jobs`."""
        return cast("Iterator[Response]", self.stream(verb_of(operation), query, body))

    def run(self, operation: Operation[ImageJob[Result]], query: Mapping[str, str], on_bytes: OnLine = ignore_line) -> Result:
        """Run an image operation that has no request body, report its transfer, and return its result."""
        last: ImageJob[Result] = {}
        for last in self.lines(operation, query):
            if "total_bytes" in last:
                on_bytes(ProgressLine("bytes", "", last["done_bytes"], last["total_bytes"]))
        if "result" not in last:
            message = f"the node ended the image {verb_of(operation)} without a result"
            raise UnavailableError(message, hint="see formation node logs, then try again")
        return last["result"]

    def account_query(self) -> dict[str, str]:
        """Return the query parameter that selects the account's builds and tags; empty without a usable key."""
        try:
            return {"account": self.account_id or self.find_signer().account_id}
        except (NotFoundError, UsageError):
            return {}


def verb_of(operation: Operation[Response]) -> str:
    """Return the last segment of an image operation's path."""
    return operation.path.rpartition("/")[2]
