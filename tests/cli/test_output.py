"""The tables that `call` prints on a terminal."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from google.protobuf.message import Message

from proxy.cli.output import ResponsePrinter
from proxy.proto.quickwit import metastore_pb2 as pb
from tests.support.documents import ULID_TEXT, compact

INDEX_ID = "otel-traces-production-eu-west-1-v0_9"
SPLIT = {
    "split_id": ULID_TEXT,
    "index_uid": f"{INDEX_ID}:{ULID_TEXT}",
    "split_state": "MarkedForDeletion",
    "num_docs": 123_456_789,
    "footer_offsets": {"end": 1023 * 2**20},
    "time_range": {"start": 1_700_000_000, "end": 1_700_005_400},
}


@pytest.fixture(autouse=True)
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "dumb")


def render(
    capsys: pytest.CaptureFixture[str], rpc_name: str, message: Message, *, has_index: bool
) -> list[str]:
    with patch("sys.stdout.isatty", return_value=True):
        ResponsePrinter(rpc_name, as_json=False, has_index=has_index).print(message)
    return [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]


def test_split_table(capsys: pytest.CaptureFixture[str]) -> None:
    response = pb.ListSplitsResponse(splits_serialized_json=compact([SPLIT]))
    assert render(capsys, "ListSplits", response, has_index=True) == [
        "SPLIT STATE DOCS SIZE FROM (UTC) SPAN",
        f"{ULID_TEXT} Marked 123456789 1023M 2023-11-14 22:13 1.5h",
    ]


def test_long_values_wrap_instead_of_being_cut(capsys: pytest.CaptureFixture[str]) -> None:
    splits = pb.ListSplitsResponse(splits_serialized_json=compact([SPLIT]))
    _, first, second = render(capsys, "ListSplits", splits, has_index=False)
    assert first.startswith(ULID_TEXT)
    assert first.split()[-1] + second == INDEX_ID

    index = {
        "index_uid": f"logs:{ULID_TEXT}",
        "sources": [],
        "create_timestamp": 0,
        "index_config": {"index_uri": f"s3://quickwit-production/indexes/{INDEX_ID}"},
    }
    indexes = pb.ListIndexesMetadataResponse(indexes_metadata_json_opt=compact([index]))
    _, first, second = render(capsys, "ListIndexesMetadata", indexes, has_index=False)
    assert first.split()[-1] + second == f"s3://quickwit-production/indexes/{INDEX_ID}"
