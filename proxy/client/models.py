"""What the typed reads return: documents of the metastore with their common fields."""

from __future__ import annotations

from functools import cached_property
from typing import Any, Literal, TypeVar

import msgspec
import zstandard

from proxy.client.responses import ResponseInfo
from proxy.errors import JsonDeserializeError

T = TypeVar("T")
D = TypeVar("D", bound="Document")

SplitState = Literal["Staged", "Published", "MarkedForDeletion"]


class Listing(list[T]):
    """A list, with what is known of the node that `served` it."""

    def __init__(self, items: list[T], served: ResponseInfo) -> None:
        super().__init__(items)
        self.info = served


class Document(msgspec.Struct, frozen=True, dict=True):
    """A document of the metastore: its common fields, and all of them in `json`.

    text     the document as the metastore sent it, in JSON
    served   the node that served it, and how old its data may be

    All times are Unix seconds.
    """

    @property
    def text(self) -> bytes:
        """The whole document as JSON text."""
        return bytes(vars(self)["_text"])

    @property
    def info(self) -> ResponseInfo:
        """Who served the document."""
        served: ResponseInfo = vars(self)["_served"]
        return served

    @cached_property
    def json(self) -> dict[str, Any]:
        """The whole document."""
        document: dict[str, Any] = msgspec.json.decode(self.text)
        return document


class Range(msgspec.Struct, frozen=True):
    """Two numbers, `start` and `end`."""

    start: int
    end: int


class Split(Document, frozen=True):
    """A split of an index.

    state               `Staged`, `Published` or `MarkedForDeletion`
    time_range          the first and the last second of its documents; None without timestamps
    tags                `field:value` of the index's tag fields
    node_id, source_id  the indexer that made it, and the source that its documents came from
    delete_opstamp      the last delete task that was applied to it
    """

    split_id: str
    index_uid: str
    state: SplitState = msgspec.field(name="split_state")
    num_docs: int
    footer_offsets: Range
    create_timestamp: int
    update_timestamp: int
    publish_timestamp: int | None = None
    time_range: Range | None = None
    tags: tuple[str, ...] = ()
    node_id: str | None = None
    source_id: str | None = None
    delete_opstamp: int = 0

    @property
    def size_bytes(self) -> int:
        """The size of the split's file in bytes."""
        return self.footer_offsets.end


class Source(Document, frozen=True):
    """A source of an index; `source_type` is `kafka`, `file`, `ingest` and so on."""

    source_id: str
    source_type: str
    enabled: bool = True
    num_pipelines: int = 1


class Index(Document, frozen=True):
    """An index. Its `uid`, unlike its `id`, is never used again for another index."""

    uid: str = msgspec.field(name="index_uid")
    create_timestamp: int

    @property
    def id(self) -> str:
        """The index ID."""
        return self.uid.partition(":")[0]

    @property
    def uri(self) -> str:
        """Where the index stores its splits."""
        return str(self.json["index_config"]["index_uri"])

    @property
    def sources(self) -> Listing[Source]:
        """The sources of the index."""
        return read_list(Source, msgspec.json.encode(self.json["sources"]), self.info)


class IndexTemplate(Document, frozen=True):
    """A template for indexes whose ID matches a pattern; the highest `priority` counts."""

    template_id: str
    index_id_patterns: tuple[str, ...]
    priority: int = 0
    description: str | None = None


class DeleteTask(Document, frozen=True):
    """A task to delete the documents that match `query_ast`, Quickwit's syntax tree of a query.

    opstamp                         the number of the task; a split has the last one applied to it
    start_timestamp, end_timestamp  bounds of the documents' time, the end excluded
    """

    opstamp: int
    index_uid: str
    create_timestamp: int
    query_ast: dict[str, Any]
    start_timestamp: int | None = None
    end_timestamp: int | None = None


def read(cls: type[D], text: bytes | msgspec.Raw, served: ResponseInfo) -> D:
    """Return the JSON `text` as a `cls`. `JsonDeserializeError` if it has another form."""
    try:
        document = msgspec.json.decode(text, type=cls)
    except msgspec.MsgspecError as error:
        raise JsonDeserializeError(cls.__name__, str(error)) from error
    vars(document).update(_text=bytes(text), _served=served)
    return document


def read_list(cls: type[D], text: bytes | str, served: ResponseInfo) -> Listing[D]:
    """Return the documents of a JSON array; `b""` is an empty one. Errors are as above."""
    try:
        items = msgspec.json.decode(text or b"[]", type=list[msgspec.Raw])
    except msgspec.MsgspecError as error:
        raise JsonDeserializeError(f"list of {cls.__name__}", str(error)) from error
    return Listing([read(cls, item, served) for item in items], served)


def decompress(blob: bytes) -> bytes:
    """Return the text of a field whose name ends with `_json_zstd`."""
    return zstandard.ZstdDecompressor().decompressobj().decompress(blob) if blob else b""
