"""JSON decoding and encoding with Quickwit-compatible errors.

Documents are validated against a `msgspec.Struct` that declares only the fields we use, but stored
as received. To modify one, decode it as `Fields`, which preserves the exact text of other keys.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Annotated, Any, Final, TypeAlias, TypeVar

import msgspec

from proxy.errors import InvalidArgument, JsonDeserializeError

T = TypeVar("T")
Fields: TypeAlias = dict[str, msgspec.Raw]


# Column ranges: non-negative `integer`, non-negative `bigint`, and `bigint`.
SmallCount: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**31 - 1)]
Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Integer: TypeAlias = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
# msgspec uses one exception type for wrong types and violated limits, so match on its message.
_OUT_OF_RANGE: Final = re.compile(r"Expected `\w+` (of length )?(<=|>= -)")


class U64(int):
    """An unsigned 64-bit integer. msgspec's range constraints stop at the signed maximum."""


def _decode_u64(target: type, value: object) -> object:
    if target is not U64:
        return value
    if type(value) is not int or value < 0:
        raise TypeError("Expected `int` >= 0")
    if value >= 2**64:
        raise ValueError(f"Expected `int` <= {2**64 - 1}")
    return U64(value)


@cache
def _decoder(target: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(target, dec_hook=_decode_u64)


def decode(text: str | bytes | msgspec.Raw, target: type[T], struct_name: str) -> T:
    """Decode and validate a JSON document.

    Args:
        text: The JSON text.
        target: The type to decode into.
        struct_name: The name of the corresponding Rust type, which Quickwit includes in errors.

    Raises:
        JsonDeserializeError: The document is malformed. The message includes the JSON path.
        InvalidArgument: A value does not fit in its database column.
    """
    try:
        value: T = _decoder(target).decode(text)  # type: ignore[arg-type]  # types are hashable
    except (msgspec.DecodeError, UnicodeError, RecursionError, OverflowError) as error:
        if _OUT_OF_RANGE.match(str(error)):
            raise InvalidArgument(f"a value of `{struct_name}` is out of range: {error}") from error
        raise JsonDeserializeError(struct_name, str(error)) from error
    return value


def encode(value: object) -> str:
    """Encode a value as compact JSON."""
    return msgspec.json.encode(value).decode()


def raw(value: object) -> msgspec.Raw:
    """Encode a value for embedding in another document."""
    return msgspec.Raw(msgspec.json.encode(value))
