"""Encoding and decoding of gossip messages, digests and deltas.

The format is defined by chitchat's `message.rs`, `digest.rs` and `delta.rs`. A delta is a sequence
of operations. A node operation selects a member, and is followed either by that member's key-value
operations in version order or, if there are none, by a max-version operation. Never send both for
the same member: chitchat 0.13 fails on that.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from msgspec import Struct

from proxy.gossip.wire import (
    MAX_DIGEST_ENTRIES,
    MAX_OPERATIONS,
    U16,
    BlockCodec,
    Digest,
    MalformedDatagramError,
    read_string,
    write_string,
)

MAGIC: Final = 0xB053
PROTOCOL_VERSIONS: Final = (0, 1)

_U64: Final = struct.Struct("<Q")
_TWO_U64: Final = struct.Struct("<QQ")
_DIGEST_ENTRY: Final = struct.Struct("<QQQ")
_HEADER: Final = struct.Struct("<HBB")
_VERSION_AND_STATUS: Final = struct.Struct("<QB")
_OP_NODE: Final = 0
_OP_KEY_VALUE: Final = 1
_OP_MAX_VERSION: Final = 2
# The encoded size of an address (tag, IP and port), by its IP version tag.
_ADDRESS_BYTES: Final = {4: 7, 6: 19}


class MessageKind(IntEnum):
    """The type of a gossip message.

    Attributes:
        SYN: Starts an exchange. Carries a digest and the cluster ID.
        SYN_ACK: Replies to a SYN. Carries a digest and a delta.
        ACK: Replies to a SYN_ACK. Carries a delta.
        BAD_CLUSTER: Rejects a SYN from another cluster.
    """

    SYN = 0
    SYN_ACK = 1
    ACK = 2
    BAD_CLUSTER = 3


_KINDS: Final = tuple(MessageKind)
SET: Final = 0
DELETED: Final = 1
EXPIRING: Final = 2


class KeyRecord(NamedTuple):
    """The latest write to a key. `status` is `SET`, `DELETED` or `EXPIRING` (set with a TTL)."""

    key: str
    value: str
    version: int
    status: int


class NodeDelta(Struct):
    """The part of a delta that concerns one member.

    Attributes:
        raw: The encoded member ID.
        last_gc_version: The sender may have dropped tombstones up to this version.
        from_version: The start of the covered version range, exclusive.
        max_version: The end of the covered version range, inclusive.
        records: The writes in that range, in version order.
    """

    raw: bytes
    last_gc_version: int
    from_version: int
    max_version: int = 0
    records: list[KeyRecord] = []

    def operations(self) -> Iterator[bytes]:
        """Yield the encoded operations. Any prefix of them is a valid delta."""
        yield bytes([_OP_NODE]) + self.raw + _TWO_U64.pack(self.last_gc_version, self.from_version)
        for key, value, version, status in self.records:
            key_and_value = write_string(key) + write_string(value)
            version_and_status = _VERSION_AND_STATUS.pack(version, status)
            yield bytes([_OP_KEY_VALUE]) + key_and_value + version_and_status
        if self.max_version and not self.records:
            yield bytes([_OP_MAX_VERSION]) + _U64.pack(self.max_version)


class GossipMessage(Struct, frozen=True):
    """A decoded datagram. `kind` determines which fields are populated."""

    kind: MessageKind
    protocol_version: int
    digest: Digest = {}
    delta: Sequence[NodeDelta] = ()
    cluster_id: str = ""


def write_header(kind: MessageKind, protocol_version: int) -> bytes:
    """Encode the four-byte message header."""
    return _HEADER.pack(MAGIC, protocol_version, kind)


def write_digest(digest: Digest, protocol_version: int, codec: BlockCodec) -> bytes:
    """Encode a digest of at most 65,535 members."""
    entries = b"".join([raw + _DIGEST_ENTRY.pack(*entry) for raw, entry in digest.items()])
    return codec.write(entries) if protocol_version == 1 else U16.pack(len(digest)) + entries


def decode(data: bytes, codec: BlockCodec) -> GossipMessage:
    """Decode a datagram, ignoring any trailing bytes.

    Raises:
        MalformedDatagramError: The datagram is invalid. No input raises any other exception.
    """
    try:
        return _decode(data, codec)
    except (IndexError, struct.error) as error:
        raise MalformedDatagramError(f"datagram of {len(data)} bytes is truncated") from error
    except UnicodeDecodeError as error:
        raise MalformedDatagramError(f"invalid UTF-8: {error.reason}") from error


def _decode(data: bytes, codec: BlockCodec) -> GossipMessage:
    magic, version, code = _HEADER.unpack_from(data)
    if magic != MAGIC:
        raise MalformedDatagramError(f"invalid magic number {magic:#06x}, expected {MAGIC:#06x}")
    if version not in PROTOCOL_VERSIONS:
        raise MalformedDatagramError(f"unsupported protocol version {version}")
    if code >= len(_KINDS):
        raise MalformedDatagramError(f"unknown message type {code}")
    kind = _KINDS[code]
    offset = _HEADER.size
    if kind is MessageKind.BAD_CLUSTER:
        return GossipMessage(kind, version)
    if kind is MessageKind.ACK:
        content, _ = codec.read(data, offset)
        return GossipMessage(kind, version, delta=decode_delta(content))
    if version == 0:
        (count,) = U16.unpack_from(data, offset)
        digest, offset = _read_digest(data, offset + U16.size, count)
    else:
        content, offset = codec.read(data, offset)
        digest, _ = _read_digest(content, 0, None)
    if kind is MessageKind.SYN:
        cluster_id, _ = read_string(data, offset)
        return GossipMessage(kind, version, digest, cluster_id=cluster_id)
    content, _ = codec.read(data, offset)
    return GossipMessage(kind, version, digest, decode_delta(content))


def _member_id_end(data: bytes, offset: int) -> int:
    """Validate the member ID at `offset`, and return the offset of the next item."""
    _, generation_offset = read_string(data, offset)
    tag_offset = generation_offset + _U64.size
    size = _ADDRESS_BYTES.get(data[tag_offset])
    if size is None:
        raise MalformedDatagramError(f"unknown IP version {data[tag_offset]}")
    return tag_offset + size


def _read_digest(data: bytes, offset: int, count: int | None) -> tuple[Digest, int]:
    """Decode the digest at `offset`, and return it with the offset of the next item.

    Reads `count` entries or, if `count` is None, all remaining data. If a member appears more than
    once, the last entry wins.
    """
    digest: Digest = {}
    entries = 0
    end = len(data)
    while (offset < end) if count is None else (entries < count):
        if entries == MAX_DIGEST_ENTRIES:
            raise MalformedDatagramError(f"digest has more than {MAX_DIGEST_ENTRIES} entries")
        id_end = _member_id_end(data, offset)
        digest[data[offset:id_end]] = _DIGEST_ENTRY.unpack_from(data, id_end)
        offset = id_end + _DIGEST_ENTRY.size
        entries += 1
    return digest, offset


def decode_delta(content: bytes) -> list[NodeDelta]:
    """Decode the operations of a delta.

    Raises:
        MalformedDatagramError: The operations are invalid. As in chitchat, this includes duplicate
            members and versions that do not increase.
        IndexError, struct.error, UnicodeDecodeError: An operation is truncated or corrupt.
    """
    nodes: dict[bytes, NodeDelta] = {}
    node: NodeDelta | None = None
    offset = 0
    end = len(content)
    operations = 0
    while offset < end:
        tag = content[offset]
        operations += 1
        if operations > MAX_OPERATIONS:
            raise MalformedDatagramError(f"delta has more than {MAX_OPERATIONS} operations")
        if tag == _OP_NODE:
            id_end = _member_id_end(content, offset + 1)
            raw = content[offset + 1 : id_end]
            if raw in nodes:
                raise MalformedDatagramError("duplicate member in delta")
            node = NodeDelta(raw, *_TWO_U64.unpack_from(content, id_end))
            nodes[raw] = node
            offset = id_end + _TWO_U64.size
        elif node is None:
            raise MalformedDatagramError(f"operation {tag} precedes the first member")
        elif tag == _OP_KEY_VALUE:
            offset = _read_key_value(content, offset + 1, node)
        elif tag == _OP_MAX_VERSION:
            (version,) = _U64.unpack_from(content, offset + 1)
            if version < node.max_version:
                raise MalformedDatagramError("max version is lower than a key's version")
            node.max_version = version
            offset += 1 + _U64.size
        else:
            raise MalformedDatagramError(f"unknown delta operation {tag}")
    return list(nodes.values())


def _read_key_value(content: bytes, offset: int, node: NodeDelta) -> int:
    """Append the record at `offset` to `node`, and return the offset of the next operation."""
    key, offset = read_string(content, offset)
    value, offset = read_string(content, offset)
    version, status = _VERSION_AND_STATUS.unpack_from(content, offset)
    if status > EXPIRING:
        raise MalformedDatagramError(f"unknown key status {status}")
    if version <= node.max_version:
        raise MalformedDatagramError("key versions must increase")
    node.max_version = version
    node.records.append(KeyRecord(key, value, version, status))
    return offset + _VERSION_AND_STATUS.size
