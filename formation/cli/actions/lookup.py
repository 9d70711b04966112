"""Finds VMs, accounts and images by the names that users type."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from formation.cli.framework.context import Cli
from formation.core.errors import ConflictError, FormationError, NotFoundError, UsageError
from formation.core.model.images.origin import is_own, origin_of, origin_text

if TYPE_CHECKING:
    from formation.cli.framework.context import Cli


def report_builder(cli: Cli, image: dict[str, Any]) -> dict[str, Any]:
    """Show the builder and digest of another account's image on stderr, even with -q. Returns the image."""
    if image.get("newer"):
        cli.out.remark(f"Using your own {image['name']}. Another builder's is newer: {str(image['newer'])[:19]}")
    elif not is_own(image):  # type: ignore[arg-type]
        out = replace(cli, quiet=False).out
        if image.get("is_explicit"):
            out.remark(f"The {origin_text(image)}")  # type: ignore[arg-type]
        else:
            out.warn(f"you have no image of this name; {origin_text(image)}")  # type: ignore[arg-type]
    return image


def look_up_image(cli: Cli, reference: str) -> dict[str, Any]:
    """Look up an image by digest, digest prefix or `[ACCOUNT/]NAME[:TAG]`. Raises unless exactly one matches."""
    from formation.client.node import segment

    owner, _, name = reference.rpartition("/")
    path = f"{segment(find_account(cli, owner))}/{segment(name)}" if owner else segment(name)
    try:
        image = cli.client.get(f"/v1/images/{path}", own_account(cli))
    except NotFoundError as exc:
        raise NotFoundError(
            f"no image matches {reference!r}", hint="see formation image list, or build one: formation image build DIRECTORY"
        ) from exc
    return image if isinstance(image, dict) else {}


def with_image(cli: Cli, vm: dict[str, Any]) -> dict[str, Any]:
    """Add the digest and builders of a VM's image under `image`. The record is unchanged if the node cannot tell them."""
    from formation.client.vms.condition import running_digest

    try:
        image = look_up_image(cli, running_digest(vm.get("spec") or {}))
    except FormationError:
        return vm
    return vm | {"image": origin_of(image)} if "builders" in image else vm  # type: ignore[arg-type]


def own_account(cli: Cli) -> dict[str, str]:
    """Return the query parameter that selects the caller's builds and tags; empty without a usable key."""
    try:
        return {"account": own_id(cli)}
    except (NotFoundError, UsageError):
        return {}


def find_vm(cli: Cli, wanted: str) -> dict[str, Any]:
    """Look up a VM by name, id or id prefix. If several accounts use the name, the caller's own VM wins."""
    from formation.client.node import segment
    from formation.core.errors import UnavailableError

    try:
        vm = cli.client.get(f"/v1/vms/{segment(wanted)}")
    except ConflictError:
        # VM names are unique only within an account.
        account = own_account(cli).get("account")
        own = [each for each in cli.client.rows("/v1/vms", "vms") if (_name(each), each.get("owner")) == (wanted, account)]
        if len(own) != 1:
            raise
        vm = own[0]
    if not isinstance(vm, dict) or "vm_id" not in vm:
        raise UnavailableError(f"{cli.client.host} does not serve the Formation API", hint="check that it is a node")
    return vm


def find_guest(cli: Cli, wanted: str) -> str:
    """Return the id of a VM that will receive input. Raises NotFoundError if a name matches only another account's VM."""
    found = find_vm(cli, wanted)
    account = own_account(cli).get("account", found.get("owner"))
    if _name(found) == wanted and found.get("owner") != account:
        raise NotFoundError(f"VM {wanted} belongs to another account", hint=f"to use it anyway, give its id: {found['vm_id']}")
    return str(found["vm_id"])


def _name(vm: dict[str, Any]) -> object:
    return (vm.get("spec") or {}).get("name")


def label_of(vm: dict[str, Any]) -> str:
    """Return the VM's name, or its id if it has none."""
    return str((vm.get("spec") or {}).get("name") or vm["vm_id"])


# ── shared with other commands ──────────────────────────────────────────────────────────────────────────────────────


def own_id(cli: Cli) -> str:
    """Return the configured account's id. Raises NotFoundError or UsageError if there is no usable key."""
    return cli.keystore.account_id()


def find_account(cli: Cli, wanted: str) -> str:
    """Resolve an account id or handle to an id. Raises NotFoundError for an unknown handle."""
    if wanted.startswith("did:key:"):
        return wanted
    for claim in cli.client.rows("/v1/claims", "claims", {"space": "handle"}):
        if claim["key"] == wanted:
            return str(claim["owner"])
    raise NotFoundError(
        f"no account has the handle {wanted!r}", hint="give the account id, which its owner gets from: formation account show"
    )


def account_record(cli: Cli, account_id: str) -> dict[str, Any]:
    """Fetch an account's record from the node."""
    from formation.client.node import segment

    shown: dict[str, Any] = cli.client.get(f"/v1/accounts/{segment(account_id)}")
    return shown
