"""Encodes events as rows of a table without columns.

The key is Feast's serialized entity key, and the row time is the event time in ms. The value consists of a format byte,
the event and created timestamps in microseconds, and the features as a ``feast.types.Map``. The table's schema
therefore does not change when features are added or removed.
"""

import struct
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta, timezone
from typing import NamedTuple

from feast import RepoConfig
from feast.infra.key_encoding_utils import serialize_entity_key
from feast.protos.feast.types.EntityKey_pb2 import EntityKey
from feast.protos.feast.types.Value_pb2 import Map, Value

FORMAT = 1
HEADER = struct.Struct("<Bqq")
NO_TIME = -(2**63)
EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
MICROSECOND = timedelta(microseconds=1)
#: Stela accepts any time from April 1970 to the year 5138. It may reject others as being in the wrong unit.
MIN_ROW_TIME_MS, MAX_ROW_TIME_MS = 10**10, 10**14 - 2


class StoredEvent(NamedTuple):
    """An event as it is stored in the value of a row. Times are in microseconds since 1970."""

    event: int
    created: int
    features: bytes

    @classmethod
    def of(cls, features: Mapping[str, Value], event: datetime, created: datetime | None) -> "StoredEvent":
        """Convert an event that Feast writes."""
        if (at := to_micros(event)) == NO_TIME:
            raise ValueError("a row has no event timestamp: give it one, or remove it from the source")
        return cls(at, to_micros(created), Map(val=features).SerializeToString())

    @classmethod
    def decode(cls, value: bytes) -> "StoredEvent":
        """Decode the value of a row."""
        if len(value) < HEADER.size or value[0] != FORMAT:
            raise ValueError(
                "cannot decode a row from another application or a newer stela.feast: delete it, or upgrade stela"
            )
        _, event, created = HEADER.unpack_from(value)
        return cls(event, created, value[HEADER.size :])

    def encode(self) -> bytes:
        """Encode the event as the value of a row."""
        return HEADER.pack(FORMAT, self.event, self.created) + self.features

    def supersedes(self, other: "StoredEvent") -> bool:
        """Return whether this event is later than the other one, or a later correction of it."""
        if self.event != other.event:
            return self.event > other.event
        return self.created > other.created != NO_TIME

    def values(self, names: Iterable[str] | None) -> dict[str, Value]:
        """Return the named features that the event has, or all of its features if no names are given."""
        features = Map.FromString(self.features).val
        return {name: features[name] for name in names or features if name in features}


def key(config: RepoConfig, entity: EntityKey) -> bytes:
    """Return the row key of an entity."""
    return serialize_entity_key(entity, config.entity_key_serialization_version)


def row_time(event: int) -> int:
    """Convert an event time in microseconds to a row time in ms, clamped to the range that Stela accepts."""
    return min(max(event // 1000, MIN_ROW_TIME_MS), MAX_ROW_TIME_MS)


def to_micros(time: datetime | None) -> int:
    """Convert to microseconds since 1970. A naive datetime is in UTC, as everywhere in Feast."""
    if time is None or time != time:  # NaT
        return NO_TIME
    return ((time if time.tzinfo else time.replace(tzinfo=timezone.utc)) - EPOCH) // MICROSECOND


def from_micros(time: int) -> datetime:
    """The inverse of :func:`to_micros`."""
    return EPOCH + time * MICROSECOND
