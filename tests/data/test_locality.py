"""Dividing blocks by host loses no row, gives the requested sizes, and keeps as many rows on their host as possible."""

import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

import zmesh
from zmesh.data._engine.execution import locality
from zmesh.data._engine.tables.pieces import Block


def host_of(block):
    return block.ref[0]


def random_blocks(rng, hosts):
    return [Block((rng.choice([*hosts, ""]), n), rng.randrange(30), 0, None) for n in range(rng.randrange(20))]


def rows(blocks):
    return [(block.ref, block.start + row) for block in blocks for row in range(block.rows)]


@pytest.mark.parametrize("seed", range(50))
def test_parts_have_their_sizes_and_as_many_local_rows_as_possible(seed):
    rng = random.Random(seed)
    blocks, hosts = random_blocks(rng, "abcd"), rng.choices(["a", "b", "c", ""], k=rng.randrange(1, 6))
    total = len(rows(blocks))
    sizes = [total // len(hosts) + (part < total % len(hosts)) for part in range(len(hosts))]
    parts = locality.split_by_host(blocks, sizes, hosts, host_of)
    assert [len(rows(part)) for part in parts] == sizes
    assert sorted(row for part in parts for row in rows(part)) == sorted(rows(blocks))
    stored = Counter(ref[0] for ref, _ in rows(blocks))
    for host in filter(None, hosts):
        host_rows = [
            row for part, part_host in zip(parts, hosts, strict=True) if part_host == host for row in rows(part)
        ]
        assert sum(ref[0] == host for ref, _ in host_rows) == min(stored[host], len(host_rows))


def test_a_reader_gets_the_blocks_of_its_host_only_until_it_is_far_ahead():
    counts, chosen = [0, 0], []
    for _ in range(6):
        chosen.append(locality.next_reader(Block(("b", 0), 10, 0, None), counts, ["a", "b"], host_of))
        counts[chosen[-1]] += 10
    assert chosen == [1, 1, 1, 0, 1, 0]


@pytest.mark.parametrize("hints", [None, 5, ["a"], ["a", "a"], [None, object()]])
def test_hints_that_distinguish_no_hosts_are_ignored(hints):
    assert locality.hosts_of_hints(hints, 2) == []


@pytest.mark.slow
def test_the_first_rows_go_to_the_reader_whose_hint_names_their_host():
    with zmesh.init("local", num_cpus=2), ThreadPoolExecutor(2) as threads:
        dataset = zmesh.data.range(80_000, override_num_blocks=2).materialize()
        hints = ["another node", locality.host_of_block(dataset._materialized_blocks()[0])]
        _, local = dataset.split(2, equal=True, locality_hints=hints)
        assert local.min("id") == 0
        shards = dataset.streaming_split(2, locality_hints=hints)
        other, local = threads.map(lambda shard: [n for batch in shard.iter_batches() for n in batch["id"]], shards)
    assert local[0] == 0
    assert sorted(other + local) == list(range(80_000))
