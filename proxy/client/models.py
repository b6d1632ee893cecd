"""Typed views of the metastore's JSON documents. All timestamps are Unix seconds."""

from __future__ import annotations

from functools import cached_property
from typing import Any, Literal, Self, TypeAlias, TypeVar

import msgspec
import zstandard

from proxy.client.responses import ResponseInfo
from proxy.errors import JsonDeserializeError
from proxy.ids import index_id_of

T = TypeVar("T")
DocumentT = TypeVar("DocumentT", bound="Document")

SplitState: TypeAlias = Literal["Staged", "Published", "MarkedForDeletion"]


class Listing(list[T]):
    """A list of results.

    Attributes:
        info: Which node served the list, and how fresh its data was.
    """

    def __init__(self, items: list[T], info: ResponseInfo) -> None:
        super().__init__(items)
        self.info = info


class Document(msgspec.Struct, frozen=True, dict=True):
    """A metastore document. Common fields are attributes, and the rest are available in `json`.

    Documents can be copied and pickled. Equality compares the listed attributes, but not `json` or
    `info`. An `Index` thus stays equal when its config changes: compare `json` to detect that.
    """

    def __reduce__(self) -> tuple[object, ...]:
        # msgspec would keep only the struct fields. `copy.deepcopy` also uses this method.
        return parse_document, (type(self), self.text, self.info)

    def __copy__(self) -> Self:
        return parse_document(type(self), self.text, self.info)

    @property
    def text(self) -> bytes:
        """The JSON text as the metastore sent it."""
        return bytes(vars(self)["_text"])

    @property
    def info(self) -> ResponseInfo:
        """Which node served the document, and how fresh its data was."""
        info: ResponseInfo = vars(self)["_info"]
        return info

    @cached_property
    def json(self) -> dict[str, Any]:
        """The complete document."""
        document: dict[str, Any] = msgspec.json.decode(self.text)
        return document


class Interval(msgspec.Struct, frozen=True):
    """A range of timestamps or byte offsets."""

    start: int
    end: int


class Split(Document, frozen=True):
    """A split of an index.

    Attributes:
        split_id: The ID, which also names the split's file.
        index_uid: The UID of the index that it belongs to.
        state: `Staged`, `Published` or `MarkedForDeletion`.
        num_docs: The number of documents in it.
        footer_offsets: The `start` and `end` of the file's footer, in bytes.
        create_timestamp: When the indexer created it.
        update_timestamp: When its metadata or state last changed.
        publish_timestamp: When it became searchable, or None if it never did.
        time_range: The inclusive `start` and `end` of its documents' timestamps, if they have any.
        tags: The values of the index's tag fields, as `field:value`.
        node_id: The indexer that created the split.
        source_id: The source that its documents came from.
        delete_opstamp: The opstamp of the last delete task applied to it.
    """

    split_id: str
    index_uid: str
    state: SplitState = msgspec.field(name="split_state")
    num_docs: int
    footer_offsets: Interval
    create_timestamp: int
    update_timestamp: int
    publish_timestamp: int | None = None
    time_range: Interval | None = None
    tags: tuple[str, ...] = ()
    node_id: str | None = None
    source_id: str | None = None
    delete_opstamp: int = 0

    @property
    def size_bytes(self) -> int:
        """The size of the split file."""
        return self.footer_offsets.end


class IndexSource(Document, frozen=True):
    """A source that feeds an index.

    Attributes:
        source_id: The name of the source, which is unique within its index.
        source_type: For example, `kafka` or `file`.
        enabled: Whether Quickwit indexes documents from it.
        num_pipelines: How many indexing pipelines read from it.
    """

    source_id: str
    source_type: str
    enabled: bool = True
    num_pipelines: int = 1


class Index(Document, frozen=True):
    """An index.

    Attributes:
        uid: `<ID>:<ULID>`. Unlike the ID, it is not reused if the index is deleted and recreated.
        create_timestamp: When the index was created.
    """

    uid: str = msgspec.field(name="index_uid")
    create_timestamp: int

    @property
    def id(self) -> str:
        """The name of the index, which is the part of `uid` before the colon."""
        return index_id_of(self.uid)

    @property
    def uri(self) -> str:
        """The storage location of the index's splits."""
        return str(self.json["index_config"]["index_uri"])

    @property
    def sources(self) -> Listing[IndexSource]:
        """The sources of the index. Reading them needs no further request."""
        return parse_documents(IndexSource, msgspec.json.encode(self.json["sources"]), self.info)


class IndexTemplate(Document, frozen=True):
    """A template for new indexes.

    Attributes:
        template_id: The name of the template.
        index_id_patterns: The IDs of the indexes that it applies to, such as `logs-*`.
        priority: If several templates match an index ID, the highest priority wins.
        description: Free text from the template's author.
    """

    template_id: str
    index_id_patterns: tuple[str, ...]
    priority: int = 0
    description: str | None = None


class DeleteTask(Document, frozen=True):
    """A request to delete the documents that match a query.

    Attributes:
        opstamp: The task's sequence number. See `Split.delete_opstamp`.
        index_uid: The UID of the index to delete from.
        create_timestamp: When the task was created.
        query_ast: The query, as Quickwit's syntax tree.
        start_timestamp: Inclusive start of the range that selects splits, rather than documents.
        end_timestamp: Exclusive end of that range.
    """

    opstamp: int
    index_uid: str
    create_timestamp: int
    query_ast: dict[str, Any]
    start_timestamp: int | None = None
    end_timestamp: int | None = None


def parse_document(
    model: type[DocumentT], text: bytes | msgspec.Raw, info: ResponseInfo
) -> DocumentT:
    """Parse a JSON object.

    Raises:
        JsonDeserializeError: The text does not match `model`.
    """
    try:
        document = msgspec.json.decode(text, type=model)
    except msgspec.MsgspecError as error:
        raise JsonDeserializeError(model.__name__, str(error)) from error
    # These are not struct fields, so they take no part in decoding or equality.
    vars(document).update(_text=bytes(text), _info=info)
    return document


def parse_documents(
    model: type[DocumentT], text: bytes | str, info: ResponseInfo
) -> Listing[DocumentT]:
    """Parse a JSON array with `parse_document`. Empty text counts as an empty array."""
    try:
        items = msgspec.json.decode(text or b"[]", type=list[msgspec.Raw])
    except msgspec.MsgspecError as error:
        raise JsonDeserializeError(f"list of {model.__name__}", str(error)) from error
    return Listing([parse_document(model, item, info) for item in items], info)


def decompress(data: bytes) -> bytes:
    """Decompress a `*_json_zstd` protobuf field, which may be empty."""
    return zstandard.ZstdDecompressor().decompressobj().decompress(data) if data else b""
