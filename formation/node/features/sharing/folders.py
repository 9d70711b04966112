"""API routes that offer, list and withdraw this node's host folders."""

from __future__ import annotations

import os

import msgspec
import trio

from formation.api.apps import (
    LIST_FOLDERS,
    LIST_REPLACED_FILES,
    OFFER_FOLDER,
    WITHDRAW_FOLDER,
    OfferResult,
    ReplacedFiles,
    ShownFolder,
    ShownFolders,
)
from formation.core.errors import DeniedError, HostError
from formation.core.ids import public_key_of_account
from formation.core.model.trial_period import check_no_period_awaited
from formation.core.spec import VmRecord
from formation.node.advertise import Advertiser
from formation.node.http.route import ApiRoute, RouteRequest, json_route, parse_body
from formation.node.queries.local import LocalNode
from formation.releases import Capability
from formation.vmm.devices.folders.hidden import REPLACED
from formation.vmm.devices.folders.offers import FolderOffers, Offer
from formation.vmm.devices.folders.owners import describe_owners
from formation.vmm.disks.mirrors.notes import MirrorNotes


class OfferRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to let an account's VMs mount a directory or a file of this node."""

    path: str
    """Absolute, without symbolic links."""
    account: str
    is_read_only: bool = True
    is_preview: bool = False
    """Only check whether the offer can be made."""
    may_create: bool = False
    """Create the directory if it does not exist."""


class Withdrawal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A request to end an offer."""

    path: str
    account: str = ""
    """Empty: all accounts."""


class FolderApi:
    """Handlers for the folder routes."""

    def __init__(self, local: LocalNode, host_folders: FolderOffers | None, advertiser: Advertiser) -> None:
        self._local = local
        self._host_folders = host_folders
        self._advertiser = advertiser

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (
            json_route(LIST_FOLDERS, self.get_folders),
            json_route(LIST_REPLACED_FILES, self.get_replaced),
            json_route(OFFER_FOLDER, self.post_offer, body=OfferRequest),
            json_route(WITHDRAW_FOLDER, self.post_withdrawal, body=Withdrawal),
        )

    async def get_folders(self, request: RouteRequest) -> ShownFolders:
        """List the host folders that this node offers."""
        rows = [self._shown(each, await self._folders().why_missing(each)) for each in self._visible(request)]
        return ShownFolders(node_id=self._local.node_id, may_offer=request.uid is not None, folders=rows)

    async def get_replaced(self, request: RouteRequest) -> list[ReplacedFiles]:
        """List where this node's host folders and files have versions that a restore or an undo has replaced."""
        notes, rows = MirrorNotes(self._local.settings.data_dir / "vms"), []
        for offer in self._visible(request):
            directory = notes.replaced_base(offer) / REPLACED
            if (size := await self._folders().replaced_size(offer, directory)) is not None:
                size_bytes, is_complete = size
                rows.append(
                    ReplacedFiles(
                        path=str(directory),
                        account=offer.account,
                        share=offer.name,
                        size_bytes=size_bytes,
                        is_size_complete=is_complete,
                    )
                )
        return rows

    async def post_offer(self, request: RouteRequest) -> OfferResult:
        """Offer a directory to an account, with the rights of the calling user, and publish that.

        Raises:
          DeniedError: the caller is not on this machine, cannot access the directory, or the directory is protected.
          UsageError, NotFoundError: the body is invalid, or the path is not that of a directory or a file.
          ConflictError: the directory's file system is not mounted, or there are too many offers.
          HostError: this node cannot serve folders, or cannot store the offer.
          QuorumError: the offer is stored, but not certified yet.
        """
        # Root can act as the user of a rootless node.
        user = _operator(request) or os.geteuid()
        body = parse_body(request.body, OfferRequest, hint='for example: {"path": "/mnt/photos", "account": "did:key:…"}')
        public_key_of_account(body.account)
        own = self._local.state.view.node(self._local.node_id)
        if own is not None and Capability.HOST_FILES.is_absent_from(own.version) and await _is_file(body.path):
            # The previous release would not start with such an offer.
            check_no_period_awaited("offering a single file", Capability.HOST_FILES.since, [own.version])
        offer = Offer(path=body.path, account=body.account, is_read_only=body.is_read_only, user=user)
        owners = await self._folders().add(offer, is_preview=body.is_preview, may_create=body.may_create)
        if not body.is_preview:
            await self._advertiser.publish_change(what="the folder is offered")
        return OfferResult(share=offer.name, owners=describe_owners(owners))

    async def post_withdrawal(self, request: RouteRequest) -> list[ShownFolder]:
        """Withdraw an offer. The VMs that use the folder shut down, and wait for it. No file is deleted.

        Raises:
          DeniedError: the caller is not on this machine.
          UsageError: the body is invalid.
          NotFoundError: there is no such offer.
          HostError: the change cannot be stored.
          QuorumError: the change is in force on this node, but not certified yet.
        """
        _operator(request)
        body = parse_body(request.body, Withdrawal, hint='for example: {"path": "/mnt/photos"}')
        rows = [self._shown(each, "") for each in await self._folders().withdraw(body.path, body.account)]
        await self._advertiser.publish_change(what="the folder is withdrawn")
        return rows

    def _visible(self, request: RouteRequest) -> list[Offer]:
        offers = self._host_folders.offers if self._host_folders else ()
        return [each for each in offers if request.is_local or each.account == request.account_id]

    def _folders(self) -> FolderOffers:
        if self._host_folders is None:
            raise HostError("this node runs no VMs", hint="offer the folder on another node")
        return self._host_folders

    def _shown(self, offer: Offer, missing: str) -> ShownFolder:
        here = self._local.placed_vms()
        users = (vm for vm in here if _uses(vm, offer))
        return ShownFolder(
            path=offer.path,
            account=offer.account,
            is_read_only=offer.is_read_only,
            share=offer.name,
            user=offer.user,
            missing=missing,
            vms=sorted(vm.spec.name for vm in users),
        )


def _operator(request: RouteRequest) -> int:
    """Return the caller's uid. An admin's key is not enough, because it says nothing about rights to this host's files."""
    if request.uid is None:
        raise DeniedError("only the node's operator may change its folders", hint="run the command on the node's own machine")
    return request.uid


def _uses(vm: VmRecord, offer: Offer) -> bool:
    return vm.owner == offer.account and any(share.name == offer.name for share in vm.spec.shares)


async def _is_file(path: str) -> bool:
    return await trio.to_thread.run_sync(os.path.isfile, path, abandon_on_cancel=True)  # type: ignore[call-arg] # newer than its stubs
