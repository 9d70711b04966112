"""Event Subscriber: receives gossip. A message is forwarded only if its validator accepts it without raising."""

from __future__ import annotations

from dataclasses import dataclass

import structlog

from formation.core.errors import FormationError
from formation.core.ids import NodeId
from formation.p2p.score import Offence
from formation.p2p.transport import Deliver, OffenceCallback, Transport, Validate, Verdict

_logger = structlog.get_logger(__name__)


@dataclass(slots=True)
class GossipCounters:
    """Messages since startup, by outcome."""

    delivered_count: int = 0
    delivered_bytes: int = 0
    rejected_count: int = 0
    ignored_count: int = 0


class Subscriber:
    """Runs validators and receivers, and contains their exceptions."""

    def __init__(self, transport: Transport, *, on_offence: OffenceCallback) -> None:
        self._transport = transport
        self._on_offence = on_offence
        self.counters = GossipCounters()

    def subscribe_topic(self, topic: str, validate: Validate, deliver: Deliver) -> None:
        """Subscribe to a topic."""

        def judge(author: NodeId, data: bytes) -> Verdict:
            verdict = self._validate(topic, validate, author, data)
            if verdict is Verdict.REJECT:
                self.counters.rejected_count += 1
                # Penalise the author, whose signature was verified. The forwarder may be running different rules.
                self._on_offence(author, Offence.REJECTED)
            elif verdict is Verdict.IGNORE:
                self.counters.ignored_count += 1
            return verdict

        def receive(author: NodeId, data: bytes) -> None:
            self.counters.delivered_count += 1
            self.counters.delivered_bytes += len(data)
            try:
                deliver(author, data)
            except Exception as exc:
                _logger.error("gossip receiver failed", topic=topic, author=author, exc_info=exc)

        self._transport.subscribe(topic, judge, receive)

    def unsubscribe_topic(self, topic: str) -> None:
        """Unsubscribe from a topic."""
        self._transport.unsubscribe(topic)

    def _validate(self, topic: str, validate: Validate, author: NodeId, data: bytes) -> Verdict:
        try:
            return validate(author, data)
        except FormationError as exc:
            _logger.debug("gossip refused", topic=topic, author=author, error=str(exc))
            return Verdict.REJECT
        except Exception as exc:
            # This is a local bug, so drop the message without penalising the author.
            _logger.error("gossip validator failed", topic=topic, author=author, exc_info=exc)
            return Verdict.IGNORE
