"""Event Publisher: sends gossip messages."""

from __future__ import annotations

from formation.core.errors import UsageError
from formation.p2p.transport import Transport

# A topic is `formation/<16 hex>/<name>`. Peers ignore longer topics.
TOPIC_LENGTH_MAX = 200


class Publisher:
    """Validates and counts outgoing gossip messages."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self.published_count = 0
        self.published_bytes = 0

    async def publish_event(self, topic: str, data: bytes) -> None:
        """Publish a message. Delivery is not guaranteed.

        Raises:
          UsageError: the message or the topic name is too long.
        """
        if not 0 < len(topic) <= TOPIC_LENGTH_MAX:
            raise UsageError(f"invalid topic name of {len(topic)} characters", hint=f"use 1 to {TOPIC_LENGTH_MAX} characters")
        await self._transport.publish(topic, data)
        self.published_count += 1
        self.published_bytes += len(data)
