"""The reads of individual databases that make up one call to their union."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence, Set
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace
from typing import TypeVar

from google.protobuf.message import Message

from proxy import errors
from proxy.client.client_call import GetRivals
from proxy.ids import index_id_of
from proxy.metastore.index_patterns import IndexPatterns
from proxy.metastore.index_reads import IndexBatch, IndexBatches, IndexOperation, IndexReader
from proxy.routing.requirements import Requirements
from proxy.server.server_call import (
    Origin,
    ResponseMessages,
    ServerCall,
    StartedResponse,
    may_succeed_elsewhere,
)
from proxy.upstream.read import UpstreamRead
from proxy.upstream.upstream import Upstream

T = TypeVar("T")


class OutrankedError(Exception):
    """A database that a call needs cannot serve it, or another node would serve it better.

    Attributes:
        upstream: That database.
        read: Its remaining candidates, and why the others failed.
    """

    def __init__(self, upstream: Upstream, read: UpstreamRead[object]) -> None:
        self.upstream = upstream
        self.read = read


class UnionParts:
    """Ranks each database's cache and the database itself for one attempt at a call.

    A result is never partial, so methods raise `OutrankedError` if a needed database gives up.

    Attributes:
        requirements: The call's requirements, including the databases that it needs once known.
        origins: Where the data of the response has come from so far.
    """

    def __init__(
        self,
        upstreams: Sequence[Upstream],
        call: ServerCall,
        requirements: Requirements,
        get_rivals: GetRivals,
    ) -> None:
        self.requirements = requirements
        self.origins: list[Origin] = []
        self._upstreams = upstreams
        self._call = call
        self._get_rivals = get_rivals

    def require(self, index_ids: Collection[str] | None) -> list[Upstream]:
        """Return and record the databases that may have any of these indexes, or all for None."""
        needed = [
            upstream
            for upstream in self._upstreams
            if index_ids is None or any(map(upstream.admits, index_ids))
        ]
        names = tuple(upstream.name for upstream in needed)
        self.requirements = replace(self.requirements, databases=names)
        return needed

    async def locate(self, index_uids: Collection[str] | None) -> dict[Upstream, list[str]]:
        """Return the databases that have any of these visible indexes, or any at all for None.

        Raises:
            FailedPrecondition: Two databases have one of the UIDs.
        """
        index_ids = None if index_uids is None else set(map(index_id_of, index_uids))
        owners: dict[str, Upstream] = {}
        located: dict[Upstream, list[str]] = {}
        origins = []
        for upstream in self.require(index_ids):
            existing, origin = await self._find_uids(upstream, index_uids, self._get_rivals)
            origins.append(origin)
            for uid in existing:
                if (owner := owners.setdefault(uid, upstream)) is not upstream:
                    raise duplicate_uid(uid, owner, upstream)
                located.setdefault(upstream, []).append(uid)
        # If an index was not found, the response depends on how recent every database is.
        if index_uids is None or not owners.keys() >= set(index_uids):
            self.origins += origins
        return located

    async def is_known_to_have(self, upstream: Upstream, index_uid: str) -> bool:
        """Return whether a database has an index. An unusable one is not waited for."""
        try:
            existing, _ = await self._find_uids(upstream, [index_uid], tuple)
        except OutrankedError:
            return False
        return bool(existing)

    def read_indexes(self, upstream: Upstream, operation: IndexOperation) -> IndexBatches:
        """Yield the result of an operation on one database, which must omit its hidden indexes."""
        read = upstream.prepare_index_read(self._call, self.requirements, operation)
        self.origins.append(read.origin)
        return self._read_batches(upstream, read, self._get_rivals)

    async def concatenate(self, requests: Iterable[tuple[Upstream, Message]]) -> ResponseMessages:
        """Yield the responses of several databases to requests for the call's RPC, in order.

        Raises:
            Unavailable: A database failed after the first message.
        """
        async with AsyncExitStack() as stack:
            # Start all parts first: a call can move to a peer only before its first message.
            # Every call acquires connections in the order of the databases, so none can deadlock.
            responses = []
            for upstream, request in requests:
                first, rest = await self.start_request(upstream, request)
                await stack.enter_async_context(aclosing(rest))
                if first is not None:
                    responses.append((upstream, first, rest))
            while responses:
                upstream, first, rest = responses.pop(0)
                self._call.queued_bytes = sum(len(message) for _, message, _ in responses)
                yield first
                try:
                    async for message in rest:
                        yield message
                except errors.MetastoreError as error:
                    if may_succeed_elsewhere(error):
                        raise database_failure(upstream, error) from error
                    raise

    async def start_request(self, upstream: Upstream, request: Message) -> StartedResponse[bytes]:
        """Start one database's response to a request for the call's RPC."""
        read = upstream.prepare_read(self._call, self.requirements, request)
        self.origins.append(read.origin)
        return await self._start(upstream, read, self._get_rivals)

    async def _find_uids(
        self, upstream: Upstream, index_uids: Collection[str] | None, get_rivals: GetRivals
    ) -> tuple[list[str], Origin]:
        """Return those of these UIDs, or of all for None, that a database has and does not hide."""
        if (cached := upstream.cached_index_uids(self.requirements, get_rivals)) is not None:
            existing, origin = cached
            return _visible_uids(upstream, _intersect(existing, index_uids)), origin

        def find(reader: IndexReader) -> IndexBatches:
            if index_uids is None:
                return reader.list_matching(IndexPatterns(["*"], admits=upstream.admits))
            return reader.get_many([], _visible_uids(upstream, index_uids))

        read = upstream.prepare_index_read(self._call, self.requirements, find)
        batches = self._read_batches(upstream, read, get_rivals)
        return [index.index_uid async for batch in batches for index in batch], read.origin

    async def _read_batches(
        self, upstream: Upstream, read: UpstreamRead[IndexBatch], get_rivals: GetRivals
    ) -> IndexBatches:
        first, rest = await self._start(upstream, read, get_rivals)
        if first is None:
            return
        try:
            async with aclosing(rest):
                yield first
                async for batch in rest:
                    yield batch
        except errors.MetastoreError as error:
            if not may_succeed_elsewhere(error):
                raise
            # The caller has received nothing yet, so a peer can still serve the call.
            read.error = error
            raise OutrankedError(upstream, read) from error

    async def _start(
        self, upstream: Upstream, read: UpstreamRead[T], get_rivals: GetRivals
    ) -> StartedResponse[T]:
        try:
            response = await read.start(get_rivals)
        finally:
            read.record_outcome()
        if response is None:
            raise OutrankedError(upstream, read)
        return response


def _intersect(existing: Set[str], index_uids: Collection[str] | None) -> Iterable[str]:
    if index_uids is None:
        return existing
    return [uid for uid in index_uids if uid in existing]


def _visible_uids(upstream: Upstream, index_uids: Iterable[str]) -> list[str]:
    return [uid for uid in index_uids if upstream.admits(index_id_of(uid))]


def database_failure(upstream: Upstream, error: errors.MetastoreError) -> errors.Unavailable:
    """Return a retryable error that names the database which has failed with `error`."""
    reason = error.message if isinstance(error, errors.Unavailable) else str(error)
    return errors.Unavailable(f"database `{upstream.name}`: {reason}")


def duplicate_uid(index_uid: str, first: Upstream, second: Upstream) -> errors.FailedPrecondition:
    """Return the error for a cloned index, whose documents a search would count twice."""
    return errors.FailedPrecondition(
        errors.index(index_id_of(index_uid)),
        f"the databases `{first.name}` and `{second.name}` both have the UID `{index_uid}`: "
        "exclude the index from the `indexes` list of one of them in `proxy.databases`",
    )
