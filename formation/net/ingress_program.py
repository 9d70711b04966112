"""The program that takes connections for an ingress node: `python -m formation.net.ingress_program CONTROL [CERTIFICATES]`.

A process of its own and with few rights (`ingress_rights`), so that whatever the world sends there costs the node no time for
its votes and leases, and meets none of its keys. The node says by lines of JSON on standard input what is to be done
(`Orders`), and reads from standard output how it goes (`Report`). When the input ends, the node has: then nothing new is taken,
present answers end, and streams have `LEAVE_S` more. The node's next program may listen meanwhile.
"""

from __future__ import annotations

import resource
import socket
import sys
from pathlib import Path

import msgspec
import trio

from formation.net.ingress_orders import Listening, Orders, Report, Table
from formation.net.ingress_rights import give_up_rights
from formation.net.ingress_server import Server, handler_of, open_listener
from formation.net.ingress_tls import Certificates

# Streams that nobody hands over: who is cut then connects again, to the next program.
LEAVE_S = 60.0
# How often it looks for new certificates, and tries again to listen where it could not.
LOOK_S = 2.0
_READ_SIZE_BYTES = 256 * 1024


class Program:
    """Does what the node says."""

    def __init__(self, *, control: socket.socket, certificates: Path | None) -> None:
        self._certificates = Certificates(certificates)
        self._server = Server(control=control, certificates=self._certificates)
        self._orders = Orders(places=(), table=Table())
        self._listening: dict[Listening, trio.CancelScope] = {}
        self._lacks: dict[str, str] = {}
        self._told = Report()

    async def run(self) -> None:
        """Until the node has ended, and what was under way."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._server.watch.run)
            nursery.start_soon(self._look, nursery)
            await self._obey(nursery)
            for scope in self._listening.values():
                scope.cancel()
            self._server.leave()
            with trio.move_on_after(LEAVE_S):
                while len(self._server.watch):  # noqa: ASYNC110 - it looks once a second at the end of its life
                    await trio.sleep(1)
            nursery.cancel_scope.cancel()

    async def _obey(self, nursery: trio.Nursery) -> None:
        received = b""
        async with trio.lowlevel.FdStream(0) as stream:
            async for data in stream:
                *lines, received = (received + data).split(b"\n")
                if lines:
                    # The last one says all.
                    self._orders = msgspec.json.decode(lines[-1], type=Orders)
                    self._server.table = self._orders.table
                    self._listen(nursery)
                    self._report()

    async def _look(self, nursery: trio.Nursery) -> None:
        while True:
            self._certificates.refresh()
            if not self._server.is_leaving:
                self._listen(nursery)
                self._report()
            await trio.sleep(LOOK_S)

    def _listen(self, nursery: trio.Nursery) -> None:
        """Listen where it is wanted, and nowhere else."""
        wanted = frozenset(self._orders.places)
        for place in self._listening.keys() - wanted:
            self._listening.pop(place).cancel()
        self._lacks = {}
        for place in sorted(wanted - self._listening.keys()):
            kind, host, port = place
            try:
                listener = open_listener(host, port)
            except OSError as exc:
                self._lacks[f"{kind} port {port}"] = exc.strerror or str(exc)
                continue
            self._listening[place] = trio.CancelScope()
            nursery.start_soon(self._serve, place, listener, nursery)

    async def _serve(self, place: Listening, listener: socket.socket, nursery: trio.Nursery) -> None:
        kind, _, port = place
        # Connections outlive the listener that took them.
        with self._listening[place]:
            await self._server.listen(listener, handler_of(self._server, kind, port), nursery)

    def _report(self) -> None:
        server = self._server
        report = Report(
            lacks={**self._lacks, **{lack.partition(": ")[0]: lack.partition(": ")[2] for lack in self._certificates.lacks}},
            certificates=self._certificates.names(),
            challenges=tuple(server.table.challenges),
            connection_count=server.connection_count,
            open_count=len(server.watch),
            request_count=server.request_count,
            refused_count=server.refused_count,
        )
        if report != self._told:
            self._told = report
            try:
                # A line is far below what a pipe holds, and the node reads all the time.
                sys.stdout.buffer.write(msgspec.json.encode(report) + b"\n")
                sys.stdout.buffer.flush()
            except OSError:
                # The node has ended; standard input says so, too.
                pass


async def main(control: int, certificates: Path | None) -> None:
    """Run it.

    Args:
      control: the number of an inherited socket: see `ingress_stream`.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with socket.socket(fileno=control) as inherited:
        inherited.setblocking(False)
        program = Program(control=inherited, certificates=certificates)
        give_up_rights(certificates)
        await program.run()


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]), Path(sys.argv[2]) if len(sys.argv) > 2 else None)
