"""What can be set in ``feature_store.yaml``, and in the tags of a view."""

import math
from datetime import timedelta
from typing import Annotated, Literal

from feast import FeatureView
from feast.repo_config import FeastConfigBaseModel
from pydantic import ConfigDict, Field, PositiveFloat, PositiveInt, ValidationError

TAG = "stela."
Limit = Annotated[int, Field(ge=0, lt=2**32)]


class Retention(FeastConfigBaseModel):
    """Which events are kept. 0 is no limit."""

    #: How many of its newest events an entity keeps.
    keep_events: Limit = 100
    #: The age at which an event expires, also the newest one. ``ttl``: that of the view.
    keep_minutes: Limit | Literal["ttl"] = 0

    def limits(self, view: FeatureView) -> tuple[int, int]:
        """The minutes and the events that a view keeps. Its tags come first."""
        tags = {name.removeprefix(TAG): value for name, value in view.tags.items() if name.startswith(TAG)}
        try:
            own = Retention.model_validate({"keep_events": self.keep_events, "keep_minutes": self.keep_minutes} | tags)
        except ValidationError as error:
            name = str(error.errors()[0]["loc"][0])
            raise ValueError(
                f"view {view.name}: the tag {TAG}{name}={tags[name]!r} is not valid: "
                f"{TAG}keep_events takes a number from 0 on, and {TAG}keep_minutes such a number or 'ttl'"
            ) from None
        if own.keep_minutes != "ttl":
            return own.keep_minutes, own.keep_events
        ttl = getattr(view, "ttl", None) or timedelta()  # on-demand views have none
        return math.ceil(ttl / timedelta(minutes=1)), own.keep_events


class Settings(Retention):
    """The arguments of :func:`stela.connect`, and those of new tables."""

    model_config = ConfigDict(frozen=True)

    nameservers: str = "127.0.0.1:6527"
    cluster: str | None = None
    timeout: PositiveFloat = 20
    user: str | None = None
    # No SecretStr: Feast writes the settings out for its remote jobs, which would get asterisks.
    password: str | None = Field(default=None, repr=False)
    token: str | None = Field(default=None, repr=False)
    tls_ca: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    partitions: PositiveInt | None = None
    replicas: PositiveInt | None = None

    def check_login(self) -> None:
        """Refuse half a login. This is no validator, since Feast would print the password with its error."""
        for one, other in (("user", "password"), ("tls_cert", "tls_key")):
            if (getattr(self, one) is None) != (getattr(self, other) is None):
                raise ValueError(f"online_store: give both {one} and {other}, or neither")
