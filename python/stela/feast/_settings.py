"""The settings in ``feature_store.yaml`` and in the tags of a view."""

import math
from datetime import timedelta
from typing import Annotated, Literal

from feast import FeatureView
from feast.repo_config import FeastConfigBaseModel
from pydantic import ConfigDict, Field, PositiveFloat, PositiveInt, ValidationError

TAG_PREFIX = "stela."
Limit = Annotated[int, Field(ge=0, lt=2**32)]


class Retention(FeastConfigBaseModel):
    """Limits on the events that are kept. 0 means no limit."""

    #: The number of events kept per entity. Older events are dropped first.
    keep_events: Limit = 100
    #: The age at which an event expires, even if it is the newest. ``ttl`` uses the TTL of the view.
    keep_minutes: Limit | Literal["ttl"] = 0

    def limits(self, view: FeatureView) -> tuple[int, int]:
        """Return the maximum age in minutes and the maximum number of events. The view's tags override the settings."""
        tags = {
            name.removeprefix(TAG_PREFIX): value for name, value in view.tags.items() if name.startswith(TAG_PREFIX)
        }
        try:
            retention = Retention.model_validate(
                {"keep_events": self.keep_events, "keep_minutes": self.keep_minutes} | tags
            )
        except ValidationError as error:
            name = str(error.errors()[0]["loc"][0])
            raise ValueError(
                f"view {view.name}: the tag {TAG_PREFIX}{name}={tags[name]!r} is not valid: "
                f"{TAG_PREFIX}keep_events must be a non-negative integer, "
                f"and {TAG_PREFIX}keep_minutes a non-negative integer or 'ttl'"
            ) from None
        if retention.keep_minutes != "ttl":
            return retention.keep_minutes, retention.keep_events
        ttl = getattr(view, "ttl", None) or timedelta()  # on-demand views have none
        return math.ceil(ttl / timedelta(minutes=1)), retention.keep_events


class Settings(Retention):
    """The arguments for :func:`stela.connect` and for creating tables."""

    model_config = ConfigDict(frozen=True)

    nameservers: str = "127.0.0.1:6527"
    cluster: str | None = None
    timeout: PositiveFloat = 20
    user: str | None = None
    # SecretStr is unsuitable: Feast serializes the settings for its remote jobs, which would receive asterisks.
    password: str | None = Field(default=None, repr=False)
    token: str | None = Field(default=None, repr=False)
    tls_ca: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    partitions: PositiveInt | None = None
    replicas: PositiveInt | None = None

    def check_credentials(self) -> None:
        """Reject incomplete credentials. In a pydantic validator, Feast would print the password with the error."""
        for one, other in (("user", "password"), ("tls_cert", "tls_key")):
            if (getattr(self, one) is None) != (getattr(self, other) is None):
                raise ValueError(f"online_store: set both {one} and {other}, or neither")
