"""The names and signatures of the API reference."""

import pytest

import stela
from released import interface


@pytest.mark.parametrize("declaration", interface.declarations(feast=False), ids=lambda found: found.name)
def test_a_documented_name_is_compatible(declaration: interface.Declaration) -> None:
    if declaration.kind == "attribute":
        interface.check_attribute(declaration, stela.Index("sensor"))
    else:
        interface.check(declaration)


def test_named_tuples_keep_their_elements() -> None:
    index = stela.Index("sensor", "at", "by_sensor", "s")
    assert tuple(index) == (index.columns, index.time, index.name) == ("sensor", "at", "by_sensor")
    assert index.time_unit == "s"
    assert tuple(stela.NewRow(row={}, token="t")) == ({}, "t")
