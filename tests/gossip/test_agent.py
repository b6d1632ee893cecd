"""Agents over real UDP sockets: they find each other, notice changes, and never stop."""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
import time
from typing import Any

import pytest

from proxy import errors
from proxy.gossip.protocol import Datagram, GossipProtocol
from proxy.gossip.view import ClusterView
from tests.gossip.support import agent, get, live, running
from tests.support.waiting import until

TWO, THREE = {"a", "b"}, {"a", "b", "c"}


def gossip_threads() -> int:
    return sum(thread.name.startswith("gossip") for thread in threading.enumerate())


async def test_a_change_of_keys_arrives_at_once_in_the_event_loop() -> None:
    seen: list[str | None] = []
    loop_thread = threading.get_ident()

    def listen(view: ClusterView) -> None:
        assert threading.get_ident() == loop_thread
        if (member := view.get("b")) is not None:
            seen.append(member.keys.get("readiness"))

    interval = 6.0
    async with (
        running("a", interval=interval, on_view=listen) as a,
        running("b", a, interval=interval, keys={"readiness": "NOT_READY"}) as b,
    ):
        # Much sooner than the next tick of either: a new seed is asked at once.
        await until(lambda: "NOT_READY" in seen, timeout=interval / 3)
        b.set_keys({"readiness": "READY"})
        await until(lambda: "READY" in seen, timeout=interval / 3)


async def test_services_and_grpc_address_never_change() -> None:
    keys = {"enabled_services": "metastore", "grpc_advertise_addr": "10.0.0.5:7281"}
    async with running("a", keys=keys) as a:
        a.set_keys(keys)
        for change in ({"enabled_services": "metastore,searcher"}, {"grpc_advertise_addr": "x"}):
            with pytest.raises(ValueError, match="cannot change while the node runs"):
                a.set_keys(change)


async def test_gossip_goes_on_while_the_event_loop_is_blocked() -> None:
    async with running("a") as a, running("b", a) as b:
        await until(lambda: live(a.view) == live(b.view) == TWO)
        due = {each: each.counters["sent"] + 10 for each in (a, b)}
        deadline = time.monotonic() + 20
        while any(each.counters["sent"] < count for each, count in due.items()):
            assert time.monotonic() < deadline
            time.sleep(0.01)  # noqa: ASYNC251 - this is what blocks the loop


async def test_members_that_stood_still_together_do_not_take_each_other_for_dead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As on a machine that has no CPU left for them for a while."""
    seen: list[ClusterView] = []
    pause = threading.Event()

    def tick(protocol: GossipProtocol, *arguments: Any, **options: Any) -> list[Datagram]:
        if pause.is_set():
            time.sleep(1.0)
        return original(protocol, *arguments, **options)

    original = GossipProtocol.tick
    monkeypatch.setattr(GossipProtocol, "tick", tick)
    async with running("a", on_view=seen.append) as a, running("b", a, on_view=seen.append) as b:
        await until(lambda: {view.me.node_id for view in seen if live(view) == TWO} == TWO)
        seen.clear()
        pause.set()
        await asyncio.sleep(0.5)
        pause.clear()
        due = {each: each.counters["sent"] + 20 for each in (a, b)}
        await until(lambda: all(each.counters["sent"] >= count for each, count in due.items()))
        assert [live(view) for view in seen] == []


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this host has no IPv6")
async def test_ipv4_and_ipv6_meet_on_one_socket() -> None:
    async with (
        running("a", listen="::", advertise="127.0.0.1") as a,
        running("b", a) as b,
        running("c", f"[::1]:{a.port}", listen="::1") as c,
    ):
        # The last two cannot reach each other, and learn of each other through the first.
        await until(lambda: live(a.view) == live(b.view) == live(c.view) == THREE)
        assert get(a.view, "c").gossip_address == f"[::1]:{c.port}"
        await until(lambda: b.counters["send_errors"] > 0)


async def test_an_unreachable_peer_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async with running("a", "[2001:db8::1]:7280") as a:
        await until(lambda: a.counters["send_errors"] > 3)
    (line,) = [each for each in caplog.records if each.levelno == logging.WARNING]
    assert line.getMessage() == "gossip cannot be sent to a peer"
    assert vars(line)["peer"] == "[2001:db8::1]:7280"
    assert "set `listen_address` to `::`" in vars(line)["reason"]


async def test_a_port_in_use_is_an_error_that_names_the_setting() -> None:
    async with running("a") as a:
        with pytest.raises(errors.Io, match="`gossip_listen_port`"):
            agent("b", port=a.port)
        assert gossip_threads() == 1
    assert gossip_threads() == 0


async def test_an_address_that_means_nothing_to_others_is_an_error() -> None:
    with pytest.raises(errors.Io, match="has a zone"):
        agent("a", advertise="fe80::1%lo")
    assert gossip_threads() == 0


async def test_an_unexpected_error_does_not_end_gossip(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tick, failures = GossipProtocol.tick, iter(range(4))

    def failing_tick(node: GossipProtocol, *arguments: Any, **options: Any) -> Any:
        if node.members.me.id.node_id == "b" and next(failures, None) is not None:
            raise RuntimeError("unexpected")
        return tick(node, *arguments, **options)

    monkeypatch.setattr(GossipProtocol, "tick", failing_tick)
    async with running("a") as a, running("b", a) as b:
        await until(lambda: live(a.view) == live(b.view) == TWO)
        assert b.counters["loop_errors"] == 4
    line = next(each for each in caplog.records if each.levelno == logging.ERROR)
    assert line.getMessage() == "gossip goes on after an error"
    assert line.exc_info


async def test_a_snapshot_has_the_keys_of_all_members_until_the_end() -> None:
    async with running("a", keys={"k": "1"}) as a, running("b", a, keys={"k": "2"}) as b:
        await until(lambda: live(b.view) == TWO and "k" in get(b.view, "a").keys)
        snapshots = {each.member_id.node_id: each for each in await b.snapshot()}
        assert {name: each.records for name, each in snapshots.items()} == {
            "a": (("k", "1", 1, 0),),
            "b": (("k", "2", 1, 0),),
        }
    with pytest.raises(errors.Unavailable, match="has left its cluster"):
        await b.snapshot()
    await b.close()


async def test_close_is_quick_while_datagrams_pour_in() -> None:
    async with running("a") as a:
        is_over = asyncio.Event()

        async def pour() -> None:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as hostile:
                while not is_over.is_set():
                    for _ in range(50):
                        hostile.sendto(b"\x53\xb0\x00\x07", ("127.0.0.1", a.port))
                    await asyncio.sleep(0)

        pouring = asyncio.create_task(pour())
        await until(lambda: a.counters["malformed"] > 1_000)
        await asyncio.wait_for(a.close(), 5)
        is_over.set()
        await pouring
        assert gossip_threads() == 0
