"""The routing client: reads from replicas, everything else from the primary."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from typing import Any, Self, TypeVar, Unpack

from google.protobuf.message import DecodeError, Message

from proxy import errors
from proxy.addresses import parse_target
from proxy.client.call import Call
from proxy.client.discovery import Discovery
from proxy.client.failures import AttemptError
from proxy.client.methods import CallOptions, RpcMethods, Unary
from proxy.client.options import DEFAULT_OPTIONS, ClientOptions
from proxy.client.pool import BackendPool
from proxy.client.responses import Response, ResponseInfo, ResponseStream
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.backends import BackendRole, BackendSource, BackendStatus
from proxy.routing.consistency import Consistency
from proxy.routing.freshness import Freshness
from proxy.routing.replication import PrimaryHistory, ReplicationReport
from proxy.routing.requirements import Session
from proxy.routing.retries import Failure
from proxy.rpcs import RPCS, Rpc
from proxy.telemetry.calls import ClientObserver
from proxy.tls import TlsFiles, TlsSettings

T = TypeVar("T")


class Client:
    """Routes calls to the nodes that `primary`, `replicas`, `nodes` and `members` name.

    A target is `host:port`, `[v6]:port` or `dns:///name:port`; every address of a name is a
    backend. `nodes` are of any role, and tell who else is there. `ValueError` for a malformed
    target, and when there is neither a target nor `members`.

    The six stale-tolerant reads go to replicas that serve and are fresh enough for `consistency`
    and `options.max_lag`. Every other call goes to a primary, and so does each read while no such
    replica is there. A read that fails is repeated on other backends, within its deadline. A write
    is sent once: again only when it certainly never left this process. Writes are refused with
    `Forbidden` unless `allow_writes` is set.

    Failed calls raise a `MetastoreError`. When the node itself failed the call, the gRPC error is
    its `__cause__`. Cancelling the caller cancels the call.

    With `tls` all connections are encrypted. The client loads and watches the files unless they are
    loaded already; after a change it connects anew, and no call fails by that.

    `on_change` is called after each change of a backend. Without it a client that makes no calls
    asks the backends for nothing: `refresh` before `backends` where it matters.

    `open` and `close` are idempotent, and a closed client can be opened again. For one event loop.
    """

    def __init__(
        self,
        *nodes: str,
        primaries: Sequence[str] = (),
        replicas: Sequence[str] = (),
        allow_writes: bool = False,
        consistency: Consistency = Consistency.EVENTUAL,
        options: ClientOptions = DEFAULT_OPTIONS,
        observer: ClientObserver | None = None,
        backend_source: BackendSource | None = None,
        tls: TlsSettings | TlsFiles | None = None,
        on_change: Callable[[], None] | None = None,
    ) -> None:
        # A target that is named twice gets the later role.
        targets = dict.fromkeys(map(parse_target, nodes), BackendRole.UNKNOWN)
        targets |= dict.fromkeys(map(parse_target, replicas), BackendRole.REPLICA)
        targets |= dict.fromkeys(map(parse_target, primaries), BackendRole.PRIMARY)
        if backend_source is None and not targets:
            raise ValueError("no node is named: name at least one target, such as `metastore:7281`")
        if isinstance(tls, TlsSettings):
            tls = TlsFiles(tls, "tls")
        self.options = options
        self._allow_writes = allow_writes
        self._consistency = consistency
        observer = observer or ClientObserver()
        discovery = Discovery(targets, backend_source, observer)
        self._pool = BackendPool(discovery, options, tls, observer, on_change)
        self.rpc = RpcClient(self._pool, allow_writes, consistency, options.max_lag)

    # Life cycle

    async def open(self) -> None:
        """Connect to the backends. Waits up to `settle_timeout` seconds for their first answers.

        `TlsError`, a `ValueError`, when the files of `tls` cannot be used.
        """
        await self._pool.open()

    async def close(self, timeout: float = 5.0) -> None:
        """Refuse new calls, give those in flight `timeout` seconds, then cancel them."""
        await self._pool.close(timeout)

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # Backends

    def backends(self) -> tuple[BackendStatus, ...]:
        """Return all backends as they are now, primaries first; none while the client is closed."""
        return self._pool.status()

    @property
    def primary_history(self) -> PrimaryHistory:
        """What the primary nodes have reported about the primary database."""
        return self._pool.history

    def judge(self, report: ReplicationReport) -> Freshness | None:
        """Return how fresh a database is, by its report and the positions of the primary."""
        return self._pool.judge(report)

    async def wait_until(
        self, condition: Callable[[tuple[BackendStatus, ...]], bool], timeout: float = 10.0
    ) -> tuple[BackendStatus, ...]:
        """Wait until the backends meet `condition`, and return them.

        `Unavailable` after `timeout` seconds, saying what is wrong with them.
        """
        return await self._pool.wait_for_status(condition, timeout)

    @property
    def max_lag(self) -> float | None:
        """The option of that name."""
        return self.options.max_lag

    @property
    def fallbacks(self) -> int:
        """Reads in flight at primaries in place of replicas."""
        return self._pool.fallbacks

    @property
    def fallback_limit(self) -> int | None:
        """The limit of `fallbacks`; None without replicas, as primaries then serve all reads."""
        return self._pool.policy.max_fallbacks


class RpcClient(RpcMethods):
    """The metastore RPCs, with protobuf requests and responses."""

    def __init__(
        self, pool: BackendPool, allow_writes: bool, consistency: Consistency, max_lag: float | None
    ) -> None:
        self._pool = pool
        self._allow_writes = allow_writes
        self._consistency = consistency
        self.max_lag = max_lag

    async def call(
        self, rpc_name: str, request: Message, **options: Unpack[CallOptions]
    ) -> Response[Any]:
        """Make a unary call by the name of its RPC, such as `IndexMetadata`."""
        rpc = _find_rpc(rpc_name, request, is_streaming=False)
        begin = partial(self._begin, rpc, request.SerializeToString(), self._pool.session, options)
        return await self._unary(begin, rpc.response_type.FromString)

    async def call_raw(
        self, rpc: Rpc, request: bytes, **options: Unpack[CallOptions]
    ) -> Response[bytes]:
        """Make a unary call for another client. It does not count for this client's session."""
        return await self._unary(partial(self._begin, rpc, request, None, options), bytes)

    def stream(
        self, rpc_name: str, request: Message, **options: Unpack[CallOptions]
    ) -> ResponseStream[Any]:
        """Return the answer of a streaming RPC. The call begins when the answer is first read."""
        rpc = _find_rpc(rpc_name, request, is_streaming=True)
        begin = partial(self._begin, rpc, request.SerializeToString(), self._pool.session, options)
        return ResponseStream(self._messages(begin, rpc.response_type.FromString))

    def stream_raw(
        self, rpc: Rpc, request: bytes, **options: Unpack[CallOptions]
    ) -> ResponseStream[bytes]:
        """Return the streamed answer of a call for another client; see `call_raw`."""
        begin = partial(self._begin, rpc, request, None, options)
        return ResponseStream(self._messages(begin, bytes))

    def _begin(self, rpc: Rpc, raw: bytes, session: Session | None, options: CallOptions) -> Call:
        if not rpc.is_read and not self._allow_writes:
            raise errors.Forbidden(
                f"{rpc.name} is a write: create the client with `allow_writes=True`"
            )
        return Call(rpc, raw, session, default=self._consistency, bound=self.max_lag, **options)

    async def _unary(self, begin: Callable[[], Call], decode: Callable[[bytes], T]) -> Response[T]:
        attempt = await self._pool.send(begin())
        response = _decode(await attempt.read() or b"", decode, attempt.info)
        return Response(**vars(attempt.info), message=response)

    async def _messages(
        self, begin: Callable[[], Call], decode: Callable[[bytes], T]
    ) -> AsyncGenerator[tuple[T | None, ResponseInfo], None]:
        """Yield each message with what is known of the answer, and None at the end."""
        call = begin()
        attempt = await self._pool.send(call)
        count = 0
        try:
            while (message := await attempt.read()) is not None:
                yield _decode(message, decode, attempt.info), attempt.info
                count += 1
        except AttemptError as broken:
            if broken.failure in (Failure.REQUEST, Failure.LATE):
                raise broken.error from broken.error.__cause__
            raise errors.Unavailable(
                f"{call.rpc.name} broke after {count} messages of {attempt.endpoint.address}, "
                f"retry the call: {broken.error}"
            ) from broken.error.__cause__
        finally:
            self._pool.release(attempt)
        yield None, attempt.info

    list_delete_tasks = Unary(pb.ListDeleteTasksRequest, pb.ListDeleteTasksResponse)
    list_index_templates = Unary(pb.ListIndexTemplatesRequest, pb.ListIndexTemplatesResponse)

    def list_splits(
        self, request: pb.ListSplitsRequest, **options: Unpack[CallOptions]
    ) -> ResponseStream[pb.ListSplitsResponse]:
        """Return the splits that a query selects, as they arrive."""
        return self.stream("ListSplits", request, **options)


def _find_rpc(name: str, request: Message, *, is_streaming: bool) -> Rpc:
    """Return the RPC of that name. `ValueError` and `TypeError` when it is not for the request."""
    rpc = RPCS.get(name)
    if rpc is None or rpc.is_streaming is not is_streaming:
        kind = "streaming" if is_streaming else "unary"
        raise ValueError(f"{name!r} is not a {kind} RPC of the metastore")
    if not isinstance(request, rpc.request_type):
        expected, got = rpc.request_type.__name__, type(request).__name__
        raise TypeError(f"{name} takes a {expected}, got a {got}")
    return rpc


def _decode(raw: bytes, decode: Callable[[bytes], T], served: ResponseInfo) -> T:
    try:
        return decode(raw)
    except DecodeError as error:
        raise errors.Internal(f"a message of {served.served_by} does not parse") from error
