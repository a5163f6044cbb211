"""Events as rows of a table without columns.

The key is Feast's serialized entity key, and the time that of the event in ms. The value has a byte with its format,
the event and created timestamps in microseconds, and the features by name as a ``feast.types.Map``. So the table stays
the same when features come and go.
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
HEAD = struct.Struct("<Bqq")
NO_TIME = -(2**63)
EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
MICROSECOND = timedelta(microseconds=1)
#: Stela takes every time from April 1970 to the year 5138, in ms. Others may seem to be in another unit.
FIRST, LAST = 10**10, 10**14 - 2


class Stored(NamedTuple):
    """The value of a row. Times are in microseconds since 1970."""

    event: int
    created: int
    features: bytes

    @classmethod
    def of(cls, features: Mapping[str, Value], event: datetime, created: datetime | None) -> "Stored":
        """Convert what Feast writes."""
        if (at := micros(event)) == NO_TIME:
            raise ValueError("a row has no event timestamp: give it one, or remove it from the source")
        return cls(at, micros(created), Map(val=features).SerializeToString())

    @classmethod
    def decode(cls, value: bytes) -> "Stored":
        """Read the value of a row."""
        if len(value) < HEAD.size or value[0] != FORMAT:
            raise ValueError("a row is from another program or a newer stela.feast: delete it, or upgrade stela")
        _, event, created = HEAD.unpack_from(value)
        return cls(event, created, value[HEAD.size :])

    def encode(self) -> bytes:
        """The value of the row."""
        return HEAD.pack(FORMAT, self.event, self.created) + self.features

    def is_after(self, other: "Stored") -> bool:
        """Whether this event is later than the other one, or a later correction of it."""
        if self.event != other.event:
            return self.event > other.event
        return self.created > other.created != NO_TIME

    def values(self, names: Iterable[str] | None) -> dict[str, Value]:
        """Those of these features that the event has. Without names, all."""
        found = Map.FromString(self.features).val
        return {name: found[name] for name in names or found if name in found}


def key(config: RepoConfig, entity: EntityKey) -> bytes:
    """The key of an entity."""
    return serialize_entity_key(entity, config.entity_key_serialization_version)


def row_time(event: int) -> int:
    """The time of the row that has an event."""
    return min(max(event // 1000, FIRST), LAST)


def micros(time: datetime | None) -> int:
    """Microseconds since 1970. A time without a zone is in UTC, as everywhere in Feast."""
    if time is None or time != time:  # NaT
        return NO_TIME
    return ((time if time.tzinfo else time.replace(tzinfo=timezone.utc)) - EPOCH) // MICROSECOND


def moment(time: int) -> datetime:
    """The reverse of :func:`micros`."""
    return EPOCH + time * MICROSECOND
