"""Masks credentials in ``repr`` of Feast's configuration, which prints the raw ``online_store`` section."""

from collections.abc import Iterable
from typing import Any

from feast import RepoConfig

SECRETS = ("password", "token")


def mask_in_repr(store_type: str) -> None:
    """Mask the secrets of stores of this type. Feast has no hook for that, so this wraps the method of pydantic."""
    original = RepoConfig.__repr_args__

    def masked(value: Any) -> Any:
        if not isinstance(value, dict) or value.get("type") != store_type:
            return value
        return {name: "***" if name in SECRETS else setting for name, setting in value.items()}

    def repr_args(self: RepoConfig) -> Iterable[tuple[str | None, Any]]:
        return [(name, masked(value)) for name, value in original(self)]

    RepoConfig.__repr_args__ = repr_args  # type: ignore[assignment, method-assign]
