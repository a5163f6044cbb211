"""The database of a project and the table of a view. Stored data is found by these names, so they never change."""

import hashlib
from urllib.parse import quote

from feast import FeatureView, RepoConfig
from feast.infra.online_stores.helpers import compute_versioned_name

#: The tables of views begin with this. Others are left alone.
VIEW = "view_"
#: Of the 255 bytes of a name, this leaves room for a prefix, a hash and a version.
LONGEST = 200


def database(project: str) -> str:
    """The database of a project."""
    return f"feast_{_escaped(project)}"


def table(config: RepoConfig, view: FeatureView) -> str:
    """The table of a view: ``view_trips``, or ``view_trips@v2`` for a version of it."""
    versioned = compute_versioned_name(view, config.registry.enable_online_feature_view_versioning)
    # Feast's `trips_v2` may be the name of another view.
    return VIEW + _escaped(view.name) + versioned.removeprefix(view.name).replace("_", "@")


def is_versioned(name: str) -> bool:
    """Whether a table is that of a later version of a view."""
    return "@" in name


def is_of(name: str, view: FeatureView) -> bool:
    """Whether a table is that of any version of a view."""
    return name.partition("@")[0] == VIEW + _escaped(view.name)


def _escaped(name: str) -> str:
    """A name that Stela takes. Different names stay different."""
    escaped = quote(name, safe="").replace(".", "%2E")  # commands take DATABASE.TABLE
    if len(escaped) <= LONGEST:
        return escaped
    return f"{escaped[:LONGEST]}-{hashlib.sha256(name.encode()).hexdigest()[:32]}"
