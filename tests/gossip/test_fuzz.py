"""Datagrams that nobody should send: no other error than `DecodeError`, no hang, no growth."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from random import Random

import pytest

from proxy.gossip.messages import KeyRecord, Message, MessageKind, NodeDelta
from proxy.gossip.settings import Limits
from proxy.gossip.wire import MemberId
from tests.gossip.support import (
    ME,
    VECTORS,
    ack,
    digest_of,
    encode,
    member_id,
    node_delta,
    protocol,
    syn,
)

pytestmark = [pytest.mark.slow, pytest.mark.background]

PEERS = [member_id(f"peer-{n}", host=n) for n in range(2, 6)]
MAX = 2**64 - 1
SMALL = Limits(members=25, keys=20, member_bytes=8_000, total_bytes=100_000)


def node(who: MemberId, last_gc: int, start: int, *versions: int, status: int = 0) -> NodeDelta:
    """Return a part of a delta with a key for each version."""
    records = [KeyRecord(f"key-{n % 5}", f"value-{n}", n, status) for n in versions]
    return NodeDelta(who.raw, last_gc, start, versions[-1] if versions else 0, records)


def valid_datagrams() -> list[bytes]:
    """Return messages that each change something at a node that is `ME`."""
    one, two = PEERS[:2]
    rising = [digest_of(*((who, n, 0, n) for who in PEERS)) for n in (1, 2, 3, 900)]
    forged = digest_of(*((member_id(f"forged-{n}", n), 1, 0, 1) for n in range(15)))
    syn_ack = MessageKind.SYN_ACK
    messages = [
        *(syn(digest, version=version) for digest in rising for version in (0, 1)),
        syn(rising[0], cluster_id="another-cluster"),
        syn(digest_of((ME, MAX, MAX, MAX), (one, MAX, MAX, MAX))),
        syn(forged, version=1),
        Message(syn_ack, 0, rising[3], [node(one, 0, 0, 1, 2, 3), node(two, 0, 2, 3, 4, status=2)]),
        Message(syn_ack, 1, {}, [node(one, 5, 0, 7, 9), node(two, 0, 0, 1, status=1)]),
        ack(node(one, 0, 3, 4, 5, 6, 7)),
        ack(node(ME, 0, 0, 1, 2, 3), node(two, MAX, 0, 4, 5)),
        ack(node(ME, 9, 0), node(one, 0, 0, MAX)),
        ack(*(node(who, 0, 0, *range(1, 20)) for who in PEERS[1:3]), version=1),
    ]
    return [*map(encode, messages), *(bytes.fromhex(vector["bytes"]) for vector in VECTORS)]


def mutations(count: int, seed: int) -> Iterator[bytes]:
    """Return datagrams that are mutated, cut, spliced, random or valid."""
    rng = Random(seed)
    valid = valid_datagrams()
    for _ in range(count):
        data, kind = rng.choice(valid), rng.randrange(16)
        at = rng.randrange(len(data))
        if kind < 6:
            yield data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
        elif kind < 8:
            yield data[:at]
        elif kind < 10:
            yield data[:at] + rng.choice(valid)[at:]
        elif kind < 12:
            yield data[:at] + rng.randbytes(6) + data[at + (kind & 1) * 6 :]
        elif kind == 12:
            yield data[:4] + rng.randbytes(rng.randrange(64))
        elif kind == 13:
            yield rng.randbytes(rng.randrange(128))
        else:
            yield data


@pytest.mark.parametrize("seed", range(2))
def test_a_node_stays_within_its_limits(seed: int) -> None:
    fuzzed = protocol(ME, {"a": "1"}, seed=seed, limits=SMALL, member_grace=20.0, key_grace=5.0)
    now, count, answers = 0.0, 15_000, 0
    for number, data in enumerate(mutations(count, 1_000 + seed)):
        source = (f"192.0.2.{number & 255}", number)
        answers += len(fuzzed.receive(now, data, source))
        if number % 200 == 0:
            now += 1.0
            assert all(len(datagram.data) <= 65_507 for datagram in fuzzed.tick(now, [source]))
            fuzzed.view(now)
    counters = fuzzed.counters
    assert counters["received"] == count
    for name in ("malformed", "own_deltas", "members_dropped", "resets", "wrong_cluster"):
        assert 0 < counters[name] < count, name
    assert answers > 1_000
    view = fuzzed.view(now)
    assert len(view.members) <= SMALL.members
    assert all(len(each.records) <= SMALL.keys for each in fuzzed.snapshot())
    assert view.me.keys == {"a": "1"}


def test_the_limits_bound_memory() -> None:
    """A flood of unknown members, each with some keys."""
    limits = Limits(members=200, total_bytes=1 << 20)
    flooded, keys = protocol(limits=limits), {f"key-{n}": "value" * 20 for n in range(20)}
    tracemalloc.start()
    try:
        used = []
        for number in range(6):
            ids = [member_id(f"forged-{number}-{n}", generation=n) for n in range(100)]
            source = (f"192.0.2.{number}", 1)
            flooded.receive(0.0, encode(syn(digest_of(*((who, 1, 0, 0) for who in ids)))), source)
            for start in range(0, 100, 25):
                delta = [node_delta(who, keys) for who in ids[start : start + 25]]
                flooded.receive(0.0, encode(ack(*delta)), source)
            flooded.tick(0.0)
            used.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert len(flooded.view(0.0).members) == limits.members
    assert flooded.counters["members_dropped"] == 6 * 100 - 199
    assert flooded.counters["keys_dropped"] > 0
    # 1 MB of keys, some 2 kB for each member, and 400 bytes for each that is remembered.
    assert used[-1] < 2_000_000
    assert used[-1] - used[2] < 200_000
