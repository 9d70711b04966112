"""Finds out from the records at a target what a lost machine had."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from formation.api.node import LIST_NODES
from formation.api.volumes import LIST_VOLUMES
from formation.apps.backups.catalog import Catalog, Found, Source, Stored, source_text
from formation.apps.backups.readers import NodeReader
from formation.backup.target.record import SavedTarget, WriterKey
from formation.client.backups.targets import Targets
from formation.client.intents import Account
from formation.core.app import Outcome
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DeniedError, FormationError, NotFoundError
from formation.core.model.recovery import ACCOUNT, Part
from formation.core.model.saved_settings import SavedSettings

# For each app. The restore itself says what is wrong with newer ones.
_TRIED_COUNT_MAX = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedHome:
    """The last backups of the machines that are not live members of this cluster."""

    source: Source = field(repr=False)
    key: KeyPair = field(repr=False)
    apps: dict[str, Found] = field(default_factory=dict, repr=False)
    """Those that were up."""
    idle_apps: tuple[str, ...] = ()
    """Those that were down or removed."""
    unreadable: dict[str, FormationError] = field(default_factory=dict)
    settings: SavedSettings | None = field(default=None, repr=False)
    """From the newest record. None: version 0.4.0 or an earlier one has written that."""
    targets: tuple[SavedTarget, ...] = ()
    writer: str = ""
    """The id of the machine that has written the newest record."""
    member_writers: frozenset[str] = frozenset()
    """The ids under which this cluster's members write, and the former members that still have its volumes."""

    def own_backup(self, app: str) -> Found | None:
        """Return an app's backup if a member of this cluster has made it."""
        found = self.apps.get(app)
        return found if found is not None and found.writer in self.member_writers else None

    def parts(self) -> Iterator[tuple[Part, str]]:
        """Yield all that a recovery from here may bring back."""
        saved = self.settings or SavedSettings()
        yield from ((part, name) for part in (Part.APP, Part.SETTINGS) for name in (*self.apps, *self.unreadable))
        yield Part.SETTINGS, ACCOUNT
        yield from ((Part.TARGET, each.name) for each in self.targets)
        yield from ((Part.DESTINATION, each.name) for each in saved.destinations)
        yield from ((Part.DOMAIN, each.name) for each in saved.domains)
        if saved.home_address:
            yield Part.HOME_ADDRESS, saved.home_address
        if saved.ingress:
            yield Part.INGRESS, saved.ingress.node
        yield from ((Part.DEVICE, name) for name in saved.devices)
        yield from ((Part.VM, name) for name in saved.other_vms)


def read_saved_home(account: Account, source: Source, key: KeyPair) -> SavedHome:
    """Read a target through the connected node. Raises if it has no backup that the key opens."""
    reader = NodeReader(Targets(account.api, lambda: account.signer))
    records = reader.records(source)
    if not records:
        hint = "give the location that formation backup target add has printed; a disk must be mounted"
        raise NotFoundError(f"there are no backups at {source_text(source)}", hint=hint)
    keys, nodes = (key, account.signer.key), account.api.fetch(LIST_NODES)
    own_writers = _writers((node["node_id"] for node in nodes if node["live"]), keys)
    by_app: defaultdict[str, list[Stored]] = defaultdict(list)
    for stored in sorted(records, key=lambda each: each.name.taken_ms, reverse=True):
        if stored.name.writer not in own_writers:
            by_app[stored.name.app].append(stored)
    catalog = Catalog(records, reader.read, key, [account.signer.key.public_key])
    results = {app: _newest(catalog, series) for app, series in by_app.items()}
    found = {app: each for app, each in results.items() if isinstance(each, Found)}
    errors = {app: each for app, each in results.items() if isinstance(each, FormationError)}
    if errors and not found:
        raise next(iter(errors.values()))
    last = max(found.values(), key=lambda each: each.until_ms, default=None)
    settings = last.backup.settings if last else None
    were_up = settings.apps if settings else [app for app, each in found.items() if _was_up(each)]
    # Another account may use the same location.
    unreadable = {
        app: each for app, each in errors.items() if app in were_up or not (settings or isinstance(each, DeniedError))
    }
    for app in set(were_up) - results.keys():
        unreadable[app] = NotFoundError("it has no backup there", hint="use another target, or deploy it from its files")
    # After a takeover, the lost machine is no member any more.
    node_ids = {row["node_id"] for row in (*nodes, *account.api.fetch(LIST_VOLUMES))}
    return SavedHome(
        source=source,
        key=key,
        apps={app: each for app, each in found.items() if app in were_up},
        idle_apps=tuple(sorted(found.keys() - set(were_up))),
        unreadable=unreadable,
        settings=settings,
        targets=last.backup.targets if last else (),
        writer=last.writer if last else "",
        member_writers=_writers(node_ids, keys),
    )


def _writers(node_ids: Iterable[str], keys: Sequence[KeyPair]) -> frozenset[str]:
    return frozenset(WriterKey.derive(key, node_id).writer for node_id in node_ids for key in keys)


def _newest(catalog: Catalog, series: list[Stored]) -> Found | FormationError:
    opened = (each for each in map(catalog.open, series[:_TRIED_COUNT_MAX]) if isinstance(each, Found))
    return next(opened, None) or catalog.open(series[0])


def _was_up(found: Found) -> bool:
    return found.backup.release.outcome is not Outcome.REMOVED
