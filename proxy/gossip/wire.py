"""The binary encoding of gossip: numbers, strings, member IDs and block streams.

Source: `serialize.rs` of chitchat, Quickwit's gossip library. Integers are little-endian and
have a fixed width. A string is its length in 16 bits, then UTF-8.

A block stream carries deltas, and digests of protocol version 1. It is a sequence of blocks and a
zero byte. A block is a zstd frame or stored bytes, with at most 65,535 bytes of content. Blocks are
cut without regard to the items in them.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, TypeAlias

import zstandard

from proxy.addresses import join_address

IpAddress: TypeAlias = IPv4Address | IPv6Address

# What a datagram is sent to and comes from: (host, port), of IPv6 sources also flow and scope.
Endpoint: TypeAlias = tuple[str, int] | tuple[str, int, int, int]

# Heartbeat, last garbage-collected version, highest version of a member's keys.
Summary: TypeAlias = tuple[int, int, int]

# What a node knows of each member, by the encoded member ID.
Digest: TypeAlias = dict[bytes, Summary]

UNKNOWN_MEMBER: Final[Summary] = (0, 0, 0)

MAX_DATAGRAM: Final = 65_507
MAX_U16: Final = 0xFFFF

U16: Final = struct.Struct("<H")
_GENERATION_AND_TAG: Final = struct.Struct("<QB")

EMPTY_STREAM: Final = b"\0"
MAX_BLOCK: Final = 65_535
# Bounds the content of one datagram: frames of 20 bytes can each claim 65,535, together 200 MB.
MAX_CONTENT: Final = 4 << 20
_MAX_WINDOW: Final = 8 << 20

# The uncompressed bytes after which a writer begins a new block.
_BLOCK_THRESHOLD: Final = 16_384
# A frame is used when it saves this many bytes. Chitchat gives libzstd a buffer of the content's
# size, and libzstd needs 8 bytes of it free: with the same rule our blocks equal chitchat's.
_MIN_SAVING: Final = 8

_END, _COMPRESSED, _STORED = 0, 1, 2
_BLOCK_HEADER: Final = struct.Struct("<BH")


class DecodeError(ValueError):
    """A datagram violates the protocol."""


@dataclass(frozen=True, slots=True)
class MemberId:
    """The identity of one run of one node; chitchat's `ChitchatId`.

    `generation` is larger for each start of a node (nanoseconds since 1970 in Quickwit). `ip` and
    `port` are the advertised gossip address. `raw` is the encoding; maps in this package use it as
    their key. `ValueError` for a part that cannot be encoded.
    """

    node_id: str
    generation: int
    ip: IpAddress
    port: int
    raw: bytes = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if isinstance(self.ip, IPv6Address) and self.ip.scope_id is not None:
            raise ValueError(f"gossip address {self.ip} has a zone (%...): advertise one without")
        tag = _GENERATION_AND_TAG.pack(self.generation, self.ip.version)
        raw = write_string(self.node_id) + tag + self.ip.packed + U16.pack(self.port)
        object.__setattr__(self, "raw", raw)

    @classmethod
    def from_raw(cls, raw: bytes) -> MemberId:
        """Decode a member ID of a decoded message."""
        node_id, at = read_string(raw, 0)
        generation, _ = _GENERATION_AND_TAG.unpack_from(raw, at)
        return cls(node_id, generation, ip_address(raw[at + 9 : -2]), U16.unpack(raw[-2:])[0])

    @property
    def address(self) -> str:
        """The advertised gossip address as text, `ip:port` or `[ip]:port`."""
        return join_address(str(self.ip), self.port)

    @property
    def endpoint(self) -> tuple[str, int]:
        """The advertised gossip address, to send to."""
        return str(self.ip), self.port


def read_string(data: bytes, at: int) -> tuple[str, int]:
    """Return the string that starts at `at`, and where it ends."""
    start = at + 2
    end: int = start + U16.unpack_from(data, at)[0]
    if end > len(data):
        raise DecodeError(f"string of {end - start} bytes is cut short")
    return data[start:end].decode(), end


def write_string(text: str) -> bytes:
    """Encode a string. `ValueError` for more than 65,535 bytes."""
    encoded = text.encode()
    if len(encoded) > MAX_U16:
        raise ValueError(f"string has {len(encoded)} bytes; at most {MAX_U16} can be sent")
    return U16.pack(len(encoded)) + encoded


class BlockCodec:
    """Compresses and decompresses blocks. Not thread-safe: it reuses zstd's contexts."""

    def __init__(self) -> None:
        self._compressor = zstandard.ZstdCompressor(level=3)
        self._decompressor = zstandard.ZstdDecompressor(max_window_size=_MAX_WINDOW)

    def read(self, data: bytes, at: int) -> tuple[bytes, int]:
        """Return the content of the stream that starts at `at`, and where the stream ends.

        `DecodeError` for a malformed stream, `IndexError` and `struct.error` when `data` ends
        before the stream does.
        """
        parts: list[bytes] = []
        total = 0
        while (kind := data[at]) != _END:
            if kind > _STORED:
                raise DecodeError(f"block type {kind} is none of 0, 1 and 2")
            start = at + _BLOCK_HEADER.size
            at = start + U16.unpack_from(data, at + 1)[0]
            part = data[start:at]
            if len(part) != at - start:
                raise DecodeError(f"block of {at - start} bytes is cut short")
            if kind == _COMPRESSED:
                part = self._decompress(part)
            total += len(part)
            if total > MAX_CONTENT:
                raise DecodeError(f"stream holds more than {MAX_CONTENT} bytes")
            parts.append(part)
        return b"".join(parts), at + 1

    def write(self, content: bytes) -> bytes:
        """Return the stream with this content."""
        blocks = [
            self.block(content[start : start + _BLOCK_THRESHOLD])
            for start in range(0, len(content), _BLOCK_THRESHOLD)
        ]
        return b"".join(blocks) + EMPTY_STREAM

    def block(self, content: bytes) -> bytes:
        """Return one block with this content of at most 65,535 bytes."""
        frame = self._compressor.compress(content)
        if len(frame) + _MIN_SAVING <= len(content):
            return _BLOCK_HEADER.pack(_COMPRESSED, len(frame)) + frame
        return _BLOCK_HEADER.pack(_STORED, len(content)) + content

    def _decompress(self, frame: bytes) -> bytes:
        """Return the content of a frame. Its claimed size is checked before memory is allocated."""
        try:
            if zstandard.frame_content_size(frame) > MAX_BLOCK:
                raise DecodeError(f"block holds more than {MAX_BLOCK} bytes")
            return self._decompressor.decompress(
                frame, max_output_size=MAX_BLOCK, allow_extra_data=False
            )
        except zstandard.ZstdError as error:
            raise DecodeError(f"block of {len(frame)} bytes is no zstd frame: {error}") from error


class BlockWriter:
    """Writes items into a stream of at most `budget` bytes.

    Source: `CompressedStreamWriter` in chitchat. Items that are not in a block yet count with their
    uncompressed size, so a stream that compresses well stays far below its budget.
    """

    def __init__(self, codec: BlockCodec, budget: int) -> None:
        self._codec = codec
        self._budget = budget
        self._threshold = min(_BLOCK_THRESHOLD, budget)
        self._blocks = bytearray()
        self._pending = bytearray()

    def add(self, item: bytes) -> bool:
        """Append an item. Return False, and change nothing, when it may not fit."""
        pending = len(self._pending) + len(item)
        # The header of the last block and the end of the stream, and the header of a block before.
        overhead = 4 + (3 if pending > self._threshold else 0)
        if len(self._blocks) + pending + overhead > self._budget:
            return False
        self._pending += item
        while len(self._pending) > self._threshold:
            self._blocks += self._codec.block(bytes(self._pending[: self._threshold]))
            del self._pending[: self._threshold]
        return True

    def finish(self) -> bytes:
        """Return the stream."""
        if self._pending:
            self._blocks += self._codec.block(bytes(self._pending))
        return bytes(self._blocks) + EMPTY_STREAM
