"""The decision whether a cache may follow a database."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from proxy.cache.lineage import (
    Action,
    Comparison,
    Lineage,
    WalPosition,
    decide_by_contents,
    decide_by_lineage,
)
from proxy.cache.records import SplitKey

POSITION = WalPosition(is_standby=True, timeline=2, lsn=1000, xmax=70, committed_until=50.0)
CACHED = Lineage(system_id="1", storage_id="tables", incarnation="first", position=POSITION)


def other_server(**position: Any) -> Lineage:
    return replace(CACHED, incarnation="second", position=replace(POSITION, **position))


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        pytest.param(other_server(), Action.FOLLOW, id="restart"),
        pytest.param(other_server(lsn=2000, is_standby=False), Action.FOLLOW, id="its primary"),
        pytest.param(other_server(lsn=999), Action.WAIT_FOR_REPLAY, id="lagging standby"),
        pytest.param(
            other_server(lsn=999, committed_until=None), Action.WAIT_FOR_REPLAY, id="just started"
        ),
        pytest.param(
            replace(other_server(lsn=999), storage_id="older"),
            Action.WAIT_FOR_REPLAY,
            id="standby that has not replayed a table rewrite",
        ),
        pytest.param(other_server(lsn=999, is_standby=False), None, id="disk snapshot"),
        pytest.param(other_server(lsn=999, committed_until=51.0), None, id="standby of snapshot"),
        pytest.param(other_server(lsn=2000, xmax=69), None, id="new standby of snapshot"),
        pytest.param(other_server(lsn=2000, timeline=3), None, id="failover"),
        pytest.param(other_server(lsn=999, timeline=3), None, id="standby of new timeline"),
        pytest.param(replace(CACHED, storage_id="new"), None, id="new tables"),
        pytest.param(replace(other_server(lsn=999), system_id="2"), None, id="other cluster"),
        pytest.param(replace(CACHED, position=None), Action.FOLLOW, id="hidden, same server"),
        pytest.param(replace(other_server(), position=None), None, id="hidden, other server"),
    ],
)
def test_decision_by_lineage(current: Lineage, expected: Action | None) -> None:
    decision = decide_by_lineage(CACHED, current)
    assert (decision.action if decision else None) is expected
    assert decide_by_lineage(None, current) is None


@pytest.mark.parametrize(
    "lack",
    [
        Comparison(missing_indexes=frozenset({"logs"})),
        Comparison(missing_splits=frozenset({SplitKey("logs", "a")})),
        Comparison(is_cache_damaged=True),
    ],
)
def test_cache_that_may_know_more_waits_until_the_database_moves_on(lack: Comparison) -> None:
    assert decide_by_contents(lack).action is Action.WAIT_FOR_CONTENTS
    assert decide_by_contents(replace(lack, has_moved_on=True)).action is Action.SAVE
    assert decide_by_contents(Comparison(has_moved_on=True)).action is Action.FOLLOW
