"""A released path of `formation.core.event.base`."""

from formation.core.event.base import Effect, Event, OpClass, RecordKind, Topic, Writer

__all__ = ["Effect", "Event", "OpClass", "RecordKind", "Topic", "Writer"]
