"""Tests of `EpochHistory`: which positions it covers, and where it forks from a replica."""

from __future__ import annotations

from rocinante.tables.link_history import Copy, Epoch, EpochPosition, History, encode_history, read_history

INCARNATION = 7
REWOUND = History(30, (Epoch(10, 100, INCARNATION, 4, is_local=True), Epoch(20, 150, INCARNATION, 9, is_local=True)))
"""A log that was rewound to index 150 of epoch 20, and continues in epoch 30."""


def copy(*positions, incomplete=False):
    return Copy(tuple(EpochPosition(*each) for each in positions), incomplete)


def covers(history, epoch, index):
    return history.covers(EpochPosition(epoch, index), INCARNATION, applied=400)


def test_history_covers_only_its_own_part_of_an_epoch():
    assert [covers(REWOUND, *each) for each in ((10, 100), (20, 150), (30, 400))] == [True] * 3
    assert [covers(REWOUND, *each) for each in ((20, 151), (40, 160), (30, 401))] == [False] * 3


def test_fork_is_the_last_shared_index():
    assert REWOUND.fork(copy((10, 100), (20, 180), (40, 300))) == REWOUND.past[1]
    assert REWOUND.fork(copy((10, 90), (50, 300))) == REWOUND.past[0]._replace(last=90)
    assert REWOUND.fork(copy((50, 300))) is None


def test_backup_is_covered_but_has_no_fork():
    restored = REWOUND.restored(INCARNATION, 200)
    assert restored.inherited == (EpochPosition(30, 200),)
    assert restored.covers(EpochPosition(30, 200), 8, 10**9)
    assert not restored.covers(EpochPosition(30, 201), 8, 10**9)
    assert restored.fork(copy((30, 300))) is None


def test_recovery_covers_the_copy_and_less_advanced_ones():
    merged = REWOUND.merged(copy((10, 100), (20, 180), (40, 300)))
    assert [covers(merged, *each) for each in ((20, 170), (40, 300), (40, 301))] == [True, True, False]
    assert read_history(encode_history(merged)) == merged


def test_incomplete_copy_does_not_stand_for_a_complete_one():
    incomplete = copy((40, 300), incomplete=True)
    merged = REWOUND.merged(incomplete)
    assert covers(merged, *incomplete.recovered_as[-1])
    assert not covers(merged, 40, 300)
    assert not covers(merged, *incomplete._replace(holder="dc3").recovered_as[-1]), "another datacenter's replica may lack different flows"
