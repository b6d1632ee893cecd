"""Limits on the size and structure of a gRPC request, checked before it is decoded.

Decoding can multiply a request's size by a hundred, so the message size limit alone protects
neither memory nor the event loop. These checks count elements directly in the serialized bytes.
"""

from __future__ import annotations

import re
import zlib
from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import accumulate
from typing import Final, cast

from google.protobuf.descriptor import Descriptor

from proxy.errors import InvalidArgument
from proxy.rpcs import Rpc

# A request of this size is too small to exceed any of the element limits.
SMALL_REQUEST_BYTES: Final = 16 * 1024

# The maximum length of a repeated field, by field name.
DEFAULT_MAX_ELEMENTS: Final = 30_000
MAX_ELEMENTS: Final = {
    # More than the number of ULIDs that fit in a message of the default size.
    "split_ids": 750_000,
    "staged_split_ids": 250_000,
    "replaced_split_ids": 250_000,
    "shard_ids": 100_000,
    "index_ids": 10_000,
}

# The maximum number of array elements and object members in a JSON field, by field name.
DEFAULT_MAX_JSON_VALUES: Final = 250_000
MAX_JSON_VALUES: Final = {
    # A `terms` query with 65,536 terms has 655,360 values.
    "query_json": 1_500_000,
    "split_metadata_list_serialized_json": 750_000,
}
# Quickwit's JSON parser accepts nothing deeper.
MAX_JSON_DEPTH: Final = 127


# Protobuf wire types. The two group markers have no value.
_VARINT: Final = 0
_LENGTH_DELIMITED: Final = 2
_FIXED_VALUE_BYTES: Final = {1: 8, 3: 0, 4: 0, 5: 4}

# The headers of gRPC's `gzip` and `deflate` encodings. As protobuf, they would be an invalid wire
# type and a leading field 15, which no request has.
_COMPRESSION_HEADERS: Final = (b"\x1f\x8b", b"\x78\x01", b"\x78\x5e", b"\x78\x9c", b"\x78\xda")
_AUTODETECT_HEADER: Final = zlib.MAX_WBITS | 32

_BRACES_TO_BRACKETS: Final = bytes.maketrans(b"{}", b"[]")
_NON_STRUCTURAL_BYTES: Final = bytes(byte for byte in range(256) if byte not in b'"[]{},')
_JSON_STRING: Final = re.compile(rb'"[^"]*"?')
_DEPTH_CHANGE: Final = {ord("["): 1, ord("]"): -1}


def is_small(payload: bytes) -> bool:
    """Return whether a request is certain to be within the structural limits."""
    return (
        len(payload) <= SMALL_REQUEST_BYTES
        and not is_compressed(payload)
        and payload.count(b"{") + payload.count(b"[") <= MAX_JSON_DEPTH
    )


def is_compressed(payload: bytes) -> bool:
    """Return whether a request is compressed. grpcio does not expose the flag in its frame."""
    return payload.startswith(_COMPRESSION_HEADERS)


def decompress(payload: bytes, max_bytes: int) -> bytes | None:
    """Return a request in uncompressed form, or None if that would exceed `max_bytes`.

    Raises:
        InvalidArgument: The compressed data is corrupt.
    """
    if is_compressed(payload):
        decompressor = zlib.decompressobj(_AUTODETECT_HEADER)
        try:
            payload = decompressor.decompress(payload, max_bytes + 1)
        except zlib.error as error:
            raise InvalidArgument(f"cannot decompress the request: {error}") from error
        if len(payload) <= max_bytes and (not decompressor.eof or decompressor.unused_data):
            raise InvalidArgument("cannot decompress the request: truncated or trailing data")
    return payload if len(payload) <= max_bytes else None


def check_structure(rpc: Rpc, payload: bytes) -> int:
    """Check the repeated fields and JSON documents of an uncompressed request.

    A nested field is counted across the whole request, against the limit of its top-level field.
    None is declared as repeated, but protobuf lets any field, known or not, occur many times.

    Returns:
        The total number of protobuf fields and JSON values.

    Raises:
        InvalidArgument: A limit is exceeded. The message names the field and the limit.
    """
    elements: Counter[str] = Counter()
    json_values: Counter[str] = Counter()
    request_type = cast("Descriptor", rpc.request_type.DESCRIPTOR)
    for name, start, end in _walk_fields(request_type, payload, 0, len(payload)):
        elements[name] += 1
        limit = MAX_ELEMENTS.get(name.partition(".")[0], DEFAULT_MAX_ELEMENTS)
        if elements[name] > limit:
            raise InvalidArgument(
                f"field `{name}` exceeds the limit of {limit} elements: send smaller requests"
            )
        if "_json" in name:
            json_values[name] += _check_json(name, payload[start:end], json_values[name])
    return elements.total() + json_values.total()


def _check_json(field_name: str, document: bytes, earlier_values: int) -> int:
    """Check a document's size and depth without parsing it, and return its number of values."""
    unescaped = document.replace(b"\\\\", b"").replace(b'\\"', b"")
    skeleton = unescaped.translate(_BRACES_TO_BRACKETS, _NON_STRUCTURAL_BYTES)

    # Punctuation inside strings is counted too, which limits the cost of removing them below.
    value_count = skeleton.count(b",") + max(skeleton.count(b"["), skeleton.count(b"]"))
    limit = MAX_JSON_VALUES.get(field_name, DEFAULT_MAX_JSON_VALUES)
    if earlier_values + value_count > limit:
        raise InvalidArgument(
            f"field `{field_name}` exceeds the limit of {limit} JSON array elements and "
            "object members: send smaller requests"
        )

    brackets = _JSON_STRING.sub(b"", skeleton.replace(b",", b"").replace(b'""', b""))
    depth = max(accumulate(map(_DEPTH_CHANGE.__getitem__, brackets)), default=0)
    if depth > MAX_JSON_DEPTH:
        raise InvalidArgument(
            f"field `{field_name}` exceeds the limit of {MAX_JSON_DEPTH} levels of JSON nesting"
        )
    return value_count


def _walk_fields(
    message_type: Descriptor, payload: bytes, offset: int, stop: int, prefix: str = ""
) -> Iterator[tuple[str, int, int]]:
    """Yield the dotted name of each field at any depth, and the offsets of its value."""
    fields = _known_fields(message_type)
    for number, start, end in _scan_fields(payload, offset, stop):
        name, nested_type = fields.get(number, ("(unknown)", None))
        yield prefix + name, start, end
        if nested_type is not None:
            yield from _walk_fields(nested_type, payload, start, end, f"{prefix}{name}.")


@cache
def _known_fields(message_type: Descriptor) -> dict[int, tuple[str, Descriptor | None]]:
    return {field.number: (field.name, field.message_type) for field in message_type.fields}


def _scan_fields(payload: bytes, offset: int, stop: int) -> Iterator[tuple[int, int, int]]:
    """Yield the number of each field in a byte range, and the start and end of its value."""
    end = offset
    try:
        while end < stop:
            tag, start = _read_varint(payload, end)
            wire_type = tag & 0b111
            if wire_type == _LENGTH_DELIMITED:
                length, start = _read_varint(payload, start)
                end = start + length
            elif wire_type == _VARINT:
                _, end = _read_varint(payload, start)
            else:
                end = start + _FIXED_VALUE_BYTES[wire_type]
            yield tag >> 3, start, end
    except (LookupError, ValueError) as error:
        raise InvalidArgument(f"the request is not valid protobuf at byte {end}") from error


def _read_varint(payload: bytes, offset: int) -> tuple[int, int]:
    """Return the varint at `offset`, and the offset that follows it."""
    if payload[offset] < 0x80:
        return payload[offset], offset + 1
    value = 0
    for shift in range(0, 64, 7):
        byte = payload[offset]
        offset += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, offset
    raise ValueError("varint is longer than 64 bits")
