"""Random calls to two nodes, one after the other and several at once, agree with a model.

The calls are the same in each run. One that fails shows the calls that matter.
`METASTORE_PROXY_TEST_SEQUENCES` asks for another number of sequences.
"""

from __future__ import annotations

import os
from random import Random
from typing import Any

import pytest

from proxy.proto.quickwit import common_pb2
from tests.contract.twin import Request, Twin
from tests.support.documents import (
    DOC_MAPPING_UID,
    ULID_TEXT,
    Document,
    compact,
    delta,
    index_config,
    parquet_split,
    shard_ids,
    source_config,
    split_metadata,
    uid_message,
    uid_text,
    unknown_uid,
)
from tests.support.metastore import METHODS, Metastore, empty_tables
from tests.support.model import FAMILIES, STATES, Model, snake

pytestmark = pytest.mark.background

SEQUENCES = "METASTORE_PROXY_TEST_SEQUENCES"
STEPS = 40
# Steps between two comparisons of everything.
FULL_CHECK = 8

INDEX_IDS = ["web-logs", "web_logs", "app.logs"]
PATTERNS = ["*", "*", "web*", "web_l*", "web_logs", "-web-*", "-app.logs", "*.*", "-*", "w**", "ab"]
SOURCE_IDS = ["kafka", "ingest", "queue", "other"]
SPLIT_IDS = ["a", "b", "c", "d", "é'\"\\"]
SHARD_IDS = ["1", "2", "s3://b/a b"]
TOKENS = [f"{ULID_TEXT[:-1]}{end}" for end in "ABC"]
TOKENS += [f"{TOKENS[1]}-2", "indexer/1", "", "%"]
POSITIONS = ["", "00000000000000000010", "00000000000000000020", "9", "~", "~00000000000000000010"]
TAGS = [
    "t!",
    '","index_uid":"x","delete_opstamp":2,',
    "$1",
    "'",
    '"',
    "\\",
    "{a,b}",
    "NULL",
    "é😀",
    "",
]
QUEUE = {"params": {"notifications": [{"type": "sqs", "queue_url": "q"}]}}
SOURCES = [
    source_config("kafka", "void"),
    source_config("ingest", "ingest"),
    source_config("queue", "file") | QUEUE,
]
ONE_OF: dict[str, list[Any]] = {
    "source_id": [*SOURCE_IDS, *["ingest"] * 3],
    "source_config_json": [
        compact(source | {"num_pipelines": count})
        for source in [*SOURCES, source_config("other", "void"), source_config("other", "ingest")]
        for count in (1, 2)
    ],
    "publish_token": TOKENS,
    "template_id": ["one", "two"],
    "query_ast": ["{}", "no JSON: é$1\0"],
    "start_timestamp": [None, 0],
    "end_timestamp": [None, 0, -(2**63)],
    "delete_opstamp": [0, 1, 2, 3],
    "opstamp_start": [0, 1, 2, 3],
    "enable": [True, False],
    "force": [True, False, False, False],
}
SOME_OF: dict[str, list[Any]] = {
    "split_ids": SPLIT_IDS,
    "shard_ids": shard_ids(*SHARD_IDS),
    "template_ids": ["one", "nobody", "nobody"],
    "index_ids": INDEX_IDS,
    "index_id_patterns": PATTERNS,
}


class Calls:
    """Draws requests: most of them fit what is there.

    A method with the name of an RPC returns its fields. Others have `ONE_OF` and `SOME_OF` alone.
    """

    dice = Random()

    def __init__(self, twin: Twin) -> None:
        self.twin = twin
        self.former: list[common_pb2.IndexUid] = []

    @property
    def model(self) -> Model:
        """What the metastore holds now."""
        return self.twin.model

    def draw(self) -> Request:
        """Return a request."""
        rpc = self.dice.choice(RPCS)
        family = next((family for family in FAMILIES if family in rpc), "")
        make = getattr(self, snake(rpc.replace(family, "")), None)
        names = [field.name for field in METHODS[rpc].input_type.fields]
        fields = {name: self.value(name) for name in names} if make is None else make(family)
        return self.twin.request(rpc, **fields)

    def value(self, field: str) -> Any:
        """Return a value for a field that means the same in every request."""
        if field == "index_uid":
            return self.uid()
        return self.dice.choice(ONE_OF[field]) if field in ONE_OF else self.some(SOME_OF[field])

    def some(self, values: Any, most: int = 3) -> list[Any]:
        """Return a few of the values, in any order, seldom one of them twice."""
        values = [*values]
        count = min(self.dice.randrange(most + 1), len(values))
        return self.dice.sample(values, count) + values[:1] * (self.dice.randrange(20) == 0)

    def uid(self) -> common_pb2.IndexUid:
        """Return mostly the first index; now and then another, one that is gone, or none."""
        known = [*self.model.indexes]
        every = [*known[:1] * 20, *known, *self.former, uid_text(unknown_uid())]
        return uid_message(self.dice.choice(every))

    def named(self) -> Document:
        """Return the fields that name a source."""
        return {"index_uid": self.uid(), "source_id": self.value("source_id")}

    # Indexes

    def create_index(self, _: str) -> Document:
        config = index_config(self.dice.choice(INDEX_IDS))
        sources = self.some(SOURCES) + self.some(SOURCES, 1)
        return {
            "index_config_json": compact(config),
            "source_configs_json": [*map(compact, sources)],
        }

    def delete_index(self, _: str) -> Document:
        # The first one seldom: an index that lives for a while sees more.
        first, *others = [*self.model.indexes, uid_text(unknown_uid())]
        uid = uid_message(self.dice.choice([first, *others * 4]))
        self.former = [*self.former[-2:], uid_text(uid)]
        return {"index_uid": uid}

    def update_index(self, _: str) -> Document:
        config, dice = index_config(), self.dice
        mapping = config["doc_mapping"]
        if dice.randrange(2):
            mapping["doc_mapping_uid"] = dice.choice([ULID_TEXT, f"{ULID_TEXT[:-1]}0"])
        changes: list[Document] = [{}, {"store_source": True}, {"timestamp_field": None}]
        tokenizers = [{**each, "filters": ["lower_caser"]} for each in mapping["tokenizers"]]
        changes += [
            {"tokenizers": tokenizers},
            {"tokenizers": [*mapping["tokenizers"], *tokenizers]},
        ]
        mapping |= dice.choice(changes)
        parts = ("doc_mapping", "indexing_settings", "search_settings")
        return {
            "index_uid": self.uid(),
            **{f"{part}_json": compact(config[part]) for part in parts},
            "ingest_settings_json": compact({"min_shards": dice.randrange(1, 4)}),
            "retention_policy_json_opt": dice.choice([None, '{"period":"7 days"}']),
        }

    def index_metadata(self, _: str) -> Document:
        name = self.dice.choice([None, *INDEX_IDS])
        return {"index_id": name, "index_uid": self.dice.choice([None, self.uid()])}

    def indexes_metadata(self, _: str) -> Document:
        return {"subrequests": [self.index_metadata("") for _ in range(self.dice.randrange(4))]}

    # Splits, of logs, metrics or sketches

    def stage_splits(self, family: str) -> Document:
        uid, dice, documents = self.uid(), self.dice, []
        taken = [key for key, state in self.states(uid, family).items() if state != "Staged"]
        ids = (
            SPLIT_IDS if dice.randrange(4) == 0 else [key for key in SPLIT_IDS if key not in taken]
        )
        for split_id in self.some(ids):
            if family:
                size = {"num_rows": dice.randrange(9)}
                documents.append(parquet_split(split_id, uid_text(uid), **size))
                continue
            documents.append(
                split_metadata(
                    split_id,
                    tags=self.some(TAGS),
                    node_id=dice.choice(["n", "n/2"]),
                    footer_offsets={"start": 0, "end": dice.randrange(1, 5000)},
                    delete_opstamp=dice.randrange(4),
                )
            )
        if family:
            return {"index_uid": uid, "splits_metadata_json": [*map(compact, documents)]}
        return {"index_uid": uid, "split_metadata_list_serialized_json": compact(documents)}

    def publish_splits(self, family: str) -> Document:
        uid = self.uid()
        states = self.states(uid, family)
        staged, replaced = self.some(SPLIT_IDS), self.some(SPLIT_IDS)
        if self.dice.randrange(4):
            staged = [key for key, state in states.items() if state == "Staged"]
            replaced = [key for key in replaced if states.get(key) == "Published"]
        moved = self.delta(uid) if self.dice.randrange(2) else {}
        return {
            "index_uid": uid,
            "staged_split_ids": staged,
            "replaced_split_ids": replaced,
            **moved,
        }

    def states(self, uid: common_pb2.IndexUid, family: str) -> dict[str, str]:
        """Return the states of the splits of an index."""
        known = self.model.parquet[family] if family else self.model.splits
        those = [split for split in known.values() if split.index_uid == uid_text(uid)]
        return {split.key[1]: split.state for split in those}

    def delta(self, uid: common_pb2.IndexUid) -> Document:
        """Return a checkpoint delta, mostly one that fits, and a token."""
        dice = self.dice
        known = self.model.indexes.get(uid_text(uid), {"sources": [], "checkpoint": {}})
        source_id = dice.choice([*known["sources"]] * 6 + SOURCE_IDS)
        shards = self.model.shards_of(uid, source_id)
        positions = {**known["checkpoint"].get(source_id, {})}
        positions |= {
            key: shard.publish_position_inclusive.position.decode() for key, shard in shards.items()
        }
        moves = {}
        others = SHARD_IDS if dice.randrange(4) == 0 else []
        for key in self.some([*positions, *others] or ["", "p"], 2):
            start = dice.choice([positions.get(key, "")] * 8 + POSITIONS)
            moves[key] = (start, dice.choice(POSITIONS))
        held = [shards[key].publish_token for key in moves if key in shards]
        token = dice.choice(held * 8 + [None, *TOKENS])
        text = delta(source_id, moves)
        return {"index_checkpoint_delta_json_opt": text, "publish_token_opt": token}

    def delete_splits(self, family: str) -> Document:
        uid = self.uid()
        marked = [key for key, state in self.states(uid, family).items() if state == STATES[2]]
        return {"index_uid": uid, "split_ids": self.some([*marked * 3, *SPLIT_IDS], 2)}

    # Delete tasks, shards and templates

    def open_shards(self, _: str) -> Document:
        return {
            "subrequests": [
                {
                    **self.named(),
                    "subrequest_id": number,
                    "shard_id": shard_id,
                    "ingester_id": f"ingester-{number}",
                    "doc_mapping_uid": DOC_MAPPING_UID,
                    "publish_token": self.dice.choice([None, *TOKENS]),
                }
                for number, shard_id in enumerate(shard_ids(*self.some(SHARD_IDS, 2)))
            ]
        }

    def list_shards(self, _: str) -> Document:
        named, states = self.named(), self.some([None, 0, 1, 2, 3, 99], 2)
        return {"subrequests": [{**named, "shard_state": state} for state in states]}

    def create_index_template(self, _: str) -> Document:
        dice = self.dice
        patterns = self.some([each for each in PATTERNS if len(each) > 3], 4) or ["web*"]
        template = {
            "template_id": dice.choice(["one", "two"]),
            "version": "0.9",
            "index_id_patterns": patterns,
            "doc_mapping": {},
            "priority": dice.randrange(3),
        }
        return {"index_template_json": compact(template), "overwrite": dice.randrange(2) == 0}


# By how often each is called.
RPCS = [
    *["StageSplits", "PublishSplits"] * 4,
    *["MarkSplitsForDeletion", "DeleteSplits", "UpdateSplitsDeleteOpstamp"] * 2,
    *["StageMetricsSplits", "PublishMetricsSplits", "MarkMetricsSplitsForDeletion"],
    *["DeleteMetricsSplits", "StageSketchSplits", "PublishSketchSplits"],
    *["AddSource", "UpdateSource", "ToggleSource", "DeleteSource", "ResetSourceCheckpoint"],
    *["OpenShards", "AcquireShards", "DeleteShards"] * 2,
    *["ListShards", "CreateIndex", "UpdateIndex", "UpdateIndex", "DeleteIndex"],
    *["IndexMetadata", "IndexesMetadata", "ListIndexesMetadata", "ListIndexStats"],
    *["CreateDeleteTask", "ListDeleteTasks", "LastDeleteOpstamp"],
    *["CreateIndexTemplate"] * 2,
    *["GetIndexTemplate", "DeleteIndexTemplates", "FindIndexTemplateMatches"],
]


async def start(metastores: list[Metastore]) -> Twin:
    """Return a metastore with an index that has a bit of everything, and its model."""
    await empty_tables(metastores[0].sql)
    twin = Twin(metastores)
    sources = [*map(compact, SOURCES)]
    created = await twin.call(
        "CreateIndex", index_config_json=compact(index_config()), source_configs_json=sources
    )
    named = {"index_uid": created.index_uid}
    shard = {**named, "source_id": "ingest", "doc_mapping_uid": DOC_MAPPING_UID}
    shards = zip(shard_ids(*SHARD_IDS), [TOKENS[1], None, TOKENS[0]], strict=True)
    opened = [{**shard, "shard_id": shard_id, "publish_token": token} for shard_id, token in shards]
    await twin.call("OpenShards", subrequests=opened)
    staged = compact([*map(split_metadata, SPLIT_IDS)])
    await twin.call("StageSplits", **named, split_metadata_list_serialized_json=staged)
    await twin.call(
        "PublishSplits",
        **named,
        staged_split_ids=SPLIT_IDS[:2],
        index_checkpoint_delta_json_opt=delta("ingest", {SHARD_IDS[0]: ("", "~")}),
        publish_token_opt=TOKENS[1],
    )
    await twin.call("MarkSplitsForDeletion", **named, split_ids=SPLIT_IDS[2:3])
    return twin


async def run(metastores: list[Metastore], seed: int, steps: list[int], at_once: int) -> Twin:
    """Make some of the steps that a seed stands for."""
    twin = await start(metastores)
    calls = Calls(twin)
    for step in steps:
        calls.dice = Random(f"{seed} {step}")
        await twin.call_at_once(*(calls.draw() for _ in range(at_once)))
        if step % FULL_CHECK == 0 or step == steps[-1]:
            await twin.compare_everything()
            if at_once == 1:
                await twin.compare_times()
    return twin


@pytest.mark.parametrize(("at_once", "count"), [(1, 36), (3, 6)])
async def test_a_metastore_and_its_model_agree(
    metastores: list[Metastore], at_once: int, count: int
) -> None:
    outcomes: set[tuple[str, str]] = set()
    for seed in range(int(os.environ.get(SEQUENCES, count))):
        steps = [*range(STEPS)]
        try:
            outcomes |= (await run(metastores, seed, steps, at_once)).outcomes
        except AssertionError as found:
            error = found
        else:
            continue
        # Leave out all steps without which it fails as well.
        for step in reversed(steps):
            fewer = [each for each in steps if each != step]
            try:
                await run(metastores, seed, fewer, at_once)
            except AssertionError as shorter:
                steps, error = fewer, shorter
        raise error
    # Each call has succeeded and most have been refused, or this says less than it seems to.
    assert {rpc for rpc, variant in outcomes if not variant} >= {*RPCS}
    assert len({rpc for rpc, variant in outcomes if variant}) > 20, outcomes
