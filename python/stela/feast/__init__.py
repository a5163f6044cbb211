"""A Feast online store that keeps the history of each entity. Configure it in ``feature_store.yaml``::

    online_store:
      type: stela.feast.StelaOnlineStore
      nameservers: 127.0.0.1:6527

Feast reads the newest event of an entity. :func:`history` also reads the earlier events.
"""

from importlib.util import find_spec

if find_spec("feast") is None:
    raise ModuleNotFoundError("stela.feast requires Feast: install stela[feast]", name="feast")

from ._history import Event, history
from ._store import StelaOnlineStore, StelaOnlineStoreConfig

__all__ = ["Event", "StelaOnlineStore", "StelaOnlineStoreConfig", "history"]
