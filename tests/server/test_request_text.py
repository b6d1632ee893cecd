"""What the log shows of a request."""

from __future__ import annotations

import pytest

from proxy.rpcs import RPCS
from proxy.server.request_text import describe_request
from tests.support.documents import Document, compact, split_query, tag, unknown_uid


@pytest.mark.parametrize(
    ("name", "fields", "text"),
    [
        ("CreateDeleteTask", {"end_timestamp": 2, "query_ast": "secret"}, "end_timestamp=2"),
        ("ToggleSource", {"source_id": "a", "enable": True}, "source_id=a enable=true"),
        (
            "DeleteSplits",
            {"index_uid": unknown_uid("a"), "split_ids": ["b"]},
            "index_uid=a split_ids=1",
        ),
        (
            "ListSplits",
            {"query_json": compact(split_query(limit=3, tags=tag("secret")))},
            "limit=3 tags=...",
        ),
        ("ListSplits", {"query_json": "[]"}, "query does not parse"),
    ],
)
def test_names_and_numbers_are_shown_and_no_data(name: str, fields: Document, text: str) -> None:
    rpc = RPCS[name]
    assert describe_request(rpc, rpc.request_type(**fields).SerializeToString()) == text
