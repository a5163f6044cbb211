"""Names of databases and tables. Stored data is found by these names, so they must not change."""

import hashlib
from urllib.parse import quote

from feast import FeatureView, RepoConfig
from feast.infra.online_stores.helpers import compute_versioned_name

#: The prefix of the tables that store views. The store never touches other tables.
VIEW_PREFIX = "view_"
#: Stela allows 255 bytes per name. The rest is reserved for a prefix, a hash and a version.
MAX_NAME_BYTES = 200


def database(project: str) -> str:
    """Return the name of a project's database."""
    return f"feast_{_escaped(project)}"


def table(config: RepoConfig, view: FeatureView) -> str:
    """Return the name of a view's table: ``view_trips``, or ``view_trips@v2`` for a later version."""
    versioned = compute_versioned_name(view, config.registry.enable_online_feature_view_versioning)
    # Feast's suffix is replaced, because `trips_v2` could also be the name of another view.
    return VIEW_PREFIX + _escaped(view.name) + versioned.removeprefix(view.name).replace("_", "@")


def is_versioned(name: str) -> bool:
    """Return whether a table stores a later version of a view."""
    return "@" in name


def belongs_to(name: str, view: FeatureView) -> bool:
    """Return whether a table stores any version of this view."""
    return name.partition("@")[0] == VIEW_PREFIX + _escaped(view.name)


def _escaped(name: str) -> str:
    """Convert a name to a valid Stela name. Distinct names remain distinct."""
    escaped = quote(name, safe="").replace(".", "%2E")  # the CLI splits DATABASE.TABLE at the dot
    if len(escaped) <= MAX_NAME_BYTES:
        return escaped
    return f"{escaped[:MAX_NAME_BYTES]}-{hashlib.sha256(name.encode()).hexdigest()[:32]}"
