"""The process that carries out one assignment for a dashboard session, as the user who has opened that session."""

from __future__ import annotations

import json
import os
import signal
import sys
from base64 import urlsafe_b64encode
from pathlib import Path

from formation.api.dashboard import Assignment, Reading, Result
from formation.cli.dashboard.channel import Channel
from formation.client.cloud import Cloud
from formation.client.keystore import Keystore
from formation.client.node import Client
from formation.core.errors import DeniedError, FormationError


def carry_out(assignment: Assignment, channel: Channel) -> Result:
    """Open the account's key as the command line does, and do the work."""
    place = assignment["key"]
    signer = Keystore(Path(place["key_file"]), place["passphrase_file"]).signer()
    if signer.account_id != place["account"]:
        raise DeniedError(f"{place['key_file']} is now the key of another account", hint="sign in again: formation dashboard")
    cloud = Cloud(Client(assignment["socket"]), lambda: signer)
    if (action := assignment.get("action")) and action["kind"] == "recover":
        from formation.cli.dashboard.recovery import recover

        return recover(cloud, channel, assignment.get("confirmed"))
    if resumed := assignment.get("resumed"):
        from formation.cli.dashboard.resumption import resume

        return resume(cloud, channel, resumed)
    if action and action["kind"] in ("notify", "target"):
        from formation.cli.dashboard.settings import add_destination, add_target

        return (add_destination if action["kind"] == "notify" else add_target)(cloud, channel, action)
    if action:
        from formation.cli.dashboard.actions import Actions

        return Actions(cloud, channel, action).run()
    return _read(cloud, channel, assignment["reading"])


def _read(cloud: Cloud, channel: Channel, reading: Reading) -> Result:
    if reading["kind"] == "search":
        from formation.cli.dashboard.page_log import PageLog

        PageLog(cloud, channel, reading["subject"], reading.get("search", "")).run()
    if reading["kind"] == "settings":
        from formation.cli.dashboard.settings import list_settings

        return {"text": json.dumps(list_settings(cloud))}
    if reading["kind"] == "watch":
        from formation.cli.dashboard.watch import Watch

        Watch(cloud, channel, reading["subject"], shows_files=reading.get("shows_files", False)).run()
    if reading["kind"] == "permit":
        return {"text": urlsafe_b64encode(cloud.permit("vm.attach", reading["subject"])).decode()}
    return {"text": cloud.signer.key.public_key.hex()}


def main() -> None:
    """Read the assignment, and end with its result or its error."""
    assignment: Assignment = json.loads(sys.stdin.readline())
    # A node that a shell has started in the background ignores the signal, and so would its children.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        channel = Channel()
        channel.send({"result": carry_out(assignment, channel)})
    except FormationError as exc:
        channel.send({"error": channel.failure(exc)})
    except KeyboardInterrupt:
        # The node words the result.
        pass
    except Exception:  # noqa: BLE001 - the node logs the traceback
        sys.excepthook(*sys.exc_info())
    # An orderly exit would wait for the thread that reads the input.
    os._exit(0)


if __name__ == "__main__":
    main()
