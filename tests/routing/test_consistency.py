"""The `x-metastore-*` metadata, as others write it and as we do."""

from __future__ import annotations

import pytest

from proxy.errors import InvalidArgument
from proxy.routing.consistency import (
    NO_HEADERS,
    Consistency,
    RequestHeaders,
    format_lag,
    format_lsn,
    format_seconds,
    parse_lag,
    parse_lsn,
    read_headers,
)
from proxy.rpcs import RPCS

# A read that only the primary serves unless its caller allows a replica.
READ = RPCS["ListShards"]


def test_metadata_is_read_from_text_and_bytes() -> None:
    assert read_headers(READ, [("traceparent", "x")]) is NO_HEADERS
    found = read_headers(
        READ,
        [
            ("x-metastore-max-lag", " .5 "),
            ("x-metastore-min-lsn", b"0/10"),
            ("x-metastore-allow-replica", "true"),
            ("x-metastore-want-lsn", "TRUE"),
            ("x-metastore-consistency", "Primary"),
        ],
    )
    assert found == RequestHeaders(0.5, 16, Consistency.PRIMARY, True, True)


@pytest.mark.parametrize(
    ("header", "values"),
    [
        ("max-lag", ["", "-1", "nan", "inf", "1e3", "1_0", "1s", "1,5", ".", "9" * 20, "٣"]),
        ("min-lsn", ["", "0", "/1", "1/", "0/G", "0/123456789", "-1/0", "0/0/0"]),
        ("consistency", ["", "session", "strong"]),
        ("allow-replica", ["", "1", "yes"]),
        ("want-lsn", ["0"]),
    ],
)
def test_a_value_that_does_not_parse_is_refused(header: str, values: list[str]) -> None:
    for value in values:
        with pytest.raises(InvalidArgument, match=f"x-metastore-{header}"):
            read_headers(READ, [(f"x-metastore-{header}", value)])


def test_a_flag_that_is_false_is_like_none() -> None:
    flags = [("x-metastore-allow-replica", "false"), ("x-metastore-want-lsn", "False")]
    assert read_headers(READ, flags) == NO_HEADERS


@pytest.mark.parametrize(
    ("rpc", "headers"),
    [
        ("ListSplits", {"allow-replica"}),
        ("CreateIndex", {"allow-replica", "max-lag", "min-lsn", "consistency"}),
    ],
)
def test_a_header_that_does_not_concern_the_rpc_is_ignored(rpc: str, headers: set[str]) -> None:
    for header in ("allow-replica", "want-lsn", "max-lag", "min-lsn", "consistency"):
        wrong = [(f"x-metastore-{header}", "nonsense")]
        if header in headers:
            assert read_headers(RPCS[rpc], wrong) is NO_HEADERS
        else:
            with pytest.raises(InvalidArgument, match=header):
                read_headers(RPCS[rpc], wrong)


def test_a_header_with_two_values_is_refused() -> None:
    twice = [("x-metastore-max-lag", "1"), ("x-metastore-max-lag", "2")]
    with pytest.raises(InvalidArgument, match="must be given once"):
        read_headers(READ, twice)
    assert read_headers(READ, [twice[0], twice[0]]).max_lag == 1.0


@pytest.mark.parametrize("text", ["0/0", "0/FF", "16/B374D848", "FFFFFFFF/FFFFFFFF"])
def test_positions_are_written_as_postgresql_does(text: str) -> None:
    assert format_lsn(parse_lsn(text) or 0) == text


def test_lags_are_rounded_up_and_bounds_down() -> None:
    assert (format_lag(0.2501), format_lag(0.0)) == ("0.251", "0.000")
    assert (format_seconds(1 / 3), format_seconds(10.0)) == ("0.333333", "10")


@pytest.mark.parametrize(
    ("text", "lag"),
    [("0.250", 0.25), ("12", 12.0), (None, None), ("", None), ("-1", None), ("nan", None)],
)
def test_the_lag_of_an_answer(text: str | None, lag: float | None) -> None:
    assert parse_lag(text) == lag


@pytest.mark.parametrize("bound", [1e15, float("inf")])
def test_a_bound_without_end_is_sent_as_a_number_that_nodes_accept(bound: float) -> None:
    assert read_headers(READ, [("x-metastore-max-lag", format_seconds(bound))]).max_lag == 1e9
