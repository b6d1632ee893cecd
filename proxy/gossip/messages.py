"""The messages of gossip, and the digests and deltas in them.

Source: `message.rs`, `digest.rs` and `delta.rs` of chitchat. A delta is a sequence of operations:
one names a member, those after it write that member's keys in the order of their versions. When
there is no key to write, one operation states the member's highest version. A delta must never have
both for one member: receivers of chitchat 0.13 fail on that.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from msgspec import Struct

from proxy.gossip.wire import U16, BlockCodec, DecodeError, Digest, read_string, write_string

MAGIC: Final = 0xB053
PROTOCOL_VERSIONS: Final = (0, 1)
# These bound the time that one datagram can take; no cluster comes near them.
MAX_DIGEST_ENTRIES: Final = 16_384
MAX_OPERATIONS: Final = 65_536

_U64: Final = struct.Struct("<Q")
_TWO_U64: Final = struct.Struct("<QQ")
_SUMMARY: Final = struct.Struct("<QQQ")
_HEADER: Final = struct.Struct("<HBB")
_VERSION_AND_STATUS: Final = struct.Struct("<QB")
_NODE, _KEY_VALUE, _MAX_VERSION = 0, 1, 2
# The bytes of a member ID from the tag of its IP address (4 or 6) to its end.
_ADDRESS_BYTES: Final = {4: 7, 6: 19}


class MessageKind(IntEnum):
    """The kind of a message.

    SYN        asks a peer for news: digest, cluster ID
    SYN_ACK    answers a SYN: digest, delta
    ACK        answers a SYN_ACK: delta
    BAD_CLUSTER  refuses a SYN from another cluster
    """

    SYN = 0
    SYN_ACK = 1
    ACK = 2
    BAD_CLUSTER = 3


_KINDS: Final = tuple(MessageKind)
SET, DELETED, EXPIRING = 0, 1, 2


class KeyRecord(NamedTuple):
    """The last write of a key. `status`: SET, DELETED, or EXPIRING (set, and deleted later)."""

    key: str
    value: str
    version: int
    status: int


class NodeDelta(Struct):
    """Writes of one member with versions above `from_version`, up to `max_version`.

    `raw` is the member's encoded ID. The sender may have dropped deleted keys with versions up to
    `last_gc_version`.
    """

    raw: bytes
    last_gc_version: int
    from_version: int
    max_version: int = 0
    records: list[KeyRecord] = []

    def operations(self) -> Iterator[bytes]:
        """Yield the encoded operations. A delta may end after any of them."""
        yield b"\0" + self.raw + _TWO_U64.pack(self.last_gc_version, self.from_version)
        for key, value, version, status in self.records:
            version_and_status = _VERSION_AND_STATUS.pack(version, status)
            yield b"\1" + write_string(key) + write_string(value) + version_and_status
        if self.max_version and not self.records:
            yield b"\2" + _U64.pack(self.max_version)


class Message(Struct, frozen=True):
    """A decoded datagram. Which fields it has depends on `kind`."""

    kind: MessageKind
    protocol_version: int
    digest: Digest = {}
    delta: Sequence[NodeDelta] = ()
    cluster_id: str = ""


def write_header(kind: MessageKind, protocol_version: int) -> bytes:
    """Return the four bytes that start every message."""
    return _HEADER.pack(MAGIC, protocol_version, kind)


def write_digest(digest: Digest, protocol_version: int, codec: BlockCodec) -> bytes:
    """Encode a digest of at most 65,535 members."""
    entries = b"".join([raw + _SUMMARY.pack(*summary) for raw, summary in digest.items()])
    return codec.write(entries) if protocol_version == 1 else U16.pack(len(digest)) + entries


def decode(data: bytes, codec: BlockCodec) -> Message:
    """Decode a datagram; bytes after a complete message are ignored.

    `DecodeError`, and no other error, for any bytes that are no message.
    """
    try:
        return _decode(data, codec)
    except (IndexError, struct.error) as error:
        raise DecodeError(f"datagram of {len(data)} bytes is cut short") from error
    except UnicodeDecodeError as error:
        raise DecodeError(f"datagram has text that is not UTF-8: {error.reason}") from error


def _decode(data: bytes, codec: BlockCodec) -> Message:
    magic, version, code = _HEADER.unpack_from(data)
    if magic != MAGIC:
        raise DecodeError(f"datagram begins with {magic:#06x}, not with {MAGIC:#06x}")
    if version not in PROTOCOL_VERSIONS:
        raise DecodeError(f"protocol version {version} is neither 0 nor 1")
    if code >= len(_KINDS):
        raise DecodeError(f"message type {code} is none of 0 to 3")
    kind, at = _KINDS[code], _HEADER.size
    if kind is MessageKind.BAD_CLUSTER:
        return Message(kind, version)
    if kind is MessageKind.ACK:
        return Message(kind, version, delta=decode_delta(codec.read(data, at)[0]))
    if version == 0:
        digest, at = _read_digest(data, at + 2, U16.unpack_from(data, at)[0])
    else:
        content, at = codec.read(data, at)
        digest, _ = _read_digest(content, 0, None)
    if kind is MessageKind.SYN:
        return Message(kind, version, digest, cluster_id=read_string(data, at)[0])
    return Message(kind, version, digest, decode_delta(codec.read(data, at)[0]))


def _member_id_end(data: bytes, at: int) -> int:
    """Check the member ID that starts at `at` and return where it ends.

    `DecodeError` and `UnicodeDecodeError` for a malformed one, `IndexError` and `struct.error` when
    `data` ends before it.
    """
    tag_at: int = at + 10 + U16.unpack_from(data, at)[0]
    size = _ADDRESS_BYTES.get(data[tag_at])
    if size is None:
        raise DecodeError(f"address tag {data[tag_at]} is neither 4 nor 6")
    data[at + 2 : tag_at - 8].decode()
    return tag_at + size


def _read_digest(data: bytes, at: int, count: int | None) -> tuple[Digest, int]:
    """Return the digest that starts at `at`, and where it ends.

    It has `count` entries, or all up to the end of `data` when `count` is None. The last of several
    entries for one member wins. Errors as of `_member_id_end`.
    """
    digest: Digest = {}
    entries, end = 0, len(data)
    while at < end if count is None else entries < count:
        if entries == MAX_DIGEST_ENTRIES:
            raise DecodeError(f"digest has more than {MAX_DIGEST_ENTRIES} entries")
        id_end = _member_id_end(data, at)
        digest[data[at:id_end]] = _SUMMARY.unpack_from(data, id_end)
        at = id_end + _SUMMARY.size
        entries += 1
    return digest, at


def decode_delta(content: bytes) -> list[NodeDelta]:
    """Decode the operations of a delta.

    `DecodeError` also when a member is named twice and when versions do not increase, as in
    chitchat. `IndexError`, `struct.error` and `UnicodeDecodeError` for malformed operations.
    """
    nodes: dict[bytes, NodeDelta] = {}
    node: NodeDelta | None = None
    at, end, operations = 0, len(content), 0
    while at < end:
        tag = content[at]
        operations += 1
        if operations > MAX_OPERATIONS:
            raise DecodeError(f"delta has more than {MAX_OPERATIONS} operations")
        if tag == _NODE:
            id_end = _member_id_end(content, at + 1)
            raw = content[at + 1 : id_end]
            if raw in nodes:
                raise DecodeError("delta names a member twice")
            node = nodes[raw] = NodeDelta(raw, *_TWO_U64.unpack_from(content, id_end))
            at = id_end + _TWO_U64.size
        elif node is None:
            raise DecodeError(f"delta begins with operation {tag}, not with a member")
        elif tag == _KEY_VALUE:
            at = _read_key_value(content, at + 1, node)
        elif tag == _MAX_VERSION:
            (version,) = _U64.unpack_from(content, at + 1)
            if version < node.max_version:
                raise DecodeError("delta states a highest version below that of a key")
            node.max_version = version
            at += 1 + _U64.size
        else:
            raise DecodeError(f"delta operation {tag} is none of 0, 1 and 2")
    return list(nodes.values())


def _read_key_value(content: bytes, at: int, node: NodeDelta) -> int:
    """Append the key that starts at `at` to a node delta; return where it ends."""
    key, at = read_string(content, at)
    value, at = read_string(content, at)
    version, status = _VERSION_AND_STATUS.unpack_from(content, at)
    if status > EXPIRING:
        raise DecodeError(f"status {status} of a key is none of 0, 1 and 2")
    if version <= node.max_version:
        raise DecodeError("versions of a member's keys do not increase")
    node.max_version = version
    node.records.append(KeyRecord(key, value, version, status))
    return at + _VERSION_AND_STATUS.size
