"""Tests of `EpochHistory`: which positions it covers, and where it forks from a replica."""

from rocinante.tables.replication_history import (
    Epoch,
    EpochHistory,
    EpochPosition,
    ReplicaInfo,
    decode_history,
    encode_history,
)

INCARNATION = 7
REWOUND = EpochHistory(
    30, (Epoch(10, 100, INCARNATION, 4, is_local=True), Epoch(20, 150, INCARNATION, 9, is_local=True))
)
"""A log that was rewound to index 150 of epoch 20, and continues in epoch 30."""


def make_replica(*positions, incomplete=False):
    return ReplicaInfo(tuple(EpochPosition(*position) for position in positions), incomplete)


def covers(history, epoch, index):
    return history.covers_position(EpochPosition(epoch, index), INCARNATION, applied=400)


def test_history_contains_positions_only_up_to_last_index_of_each_epoch():
    assert [covers(REWOUND, *position) for position in ((10, 100), (20, 150), (30, 400))] == [True] * 3
    assert [covers(REWOUND, *position) for position in ((20, 151), (40, 160), (30, 401))] == [False] * 3


def test_fork_point_is_last_shared_index():
    assert REWOUND.find_fork_point(make_replica((10, 100), (20, 180), (40, 300))) == REWOUND.past[1]
    assert REWOUND.find_fork_point(make_replica((10, 90), (50, 300))) == REWOUND.past[0]._replace(last=90)
    assert REWOUND.find_fork_point(make_replica((50, 300))) is None


def test_restored_history_contains_positions_only_up_to_backup_index():
    restored = REWOUND.for_restored_cluster(INCARNATION, 200)
    assert restored.inherited == (EpochPosition(30, 200),)
    assert restored.covers_position(EpochPosition(30, 200), 8, 10**9)
    assert not restored.covers_position(EpochPosition(30, 201), 8, 10**9)
    assert restored.find_fork_point(make_replica((30, 300))) is None


def test_history_merged_with_replica_contains_positions_replica_reached():
    merged = REWOUND.merge_replica(make_replica((10, 100), (20, 180), (40, 300)))
    assert [covers(merged, *position) for position in ((20, 170), (40, 300), (40, 301))] == [True, True, False]
    assert decode_history(encode_history(merged)) == merged


def test_history_from_partial_replica_excludes_position_of_complete_replica():
    incomplete = make_replica((40, 300), incomplete=True)
    merged = REWOUND.merge_replica(incomplete)
    assert covers(merged, *incomplete.recovered_positions[-1])
    assert not covers(merged, 40, 300)
    assert not covers(merged, *incomplete._replace(datacenter="dc3").recovered_positions[-1]), (
        "another datacenter's replica may lack different flows"
    )
