"""Checks this version against the baseline of each release: the public API surface still exists, and the release's data
opens with the same digests.

`record.py` records the baseline once per release."""

from __future__ import annotations

import json
import tarfile
from hashlib import blake2b
from pathlib import Path

import pytest

from rocinante.client import types
from rocinante.config import load_config
from rocinante.formats.snapshot_file import read_content, read_header
from rocinante.net.tokens import read_tokens
from rocinante.server.node.bootstrap import open_node
from rocinante.server.node.restore import LeftBehind, left_behind, state_of
from rocinante.state.machine import StateMachine
from tests.compatibility.record import FACTS, RELEASES, TOKENS, record_files
from tests.compatibility.released import unpack
from tests.compatibility.surface import Surface, gone, surface
from tests.support.tools import ROOT

each_release = pytest.mark.parametrize("release", sorted(RELEASES.iterdir()), ids=lambda path: path.name)


@pytest.fixture(scope="module")
def now() -> Surface:
    found: Surface = json.loads(json.dumps(surface(ROOT)))
    return found


@each_release
def test_nothing_of_its_surface_is_gone(release: Path, now: Surface) -> None:
    lost = list(gone(json.loads((release / "surface.json").read_text()), now))
    assert not lost, "breaking changes to the public API:\n" + "\n".join(lost)


@each_release
def test_what_its_nodes_left_behind_opens(release: Path, tmp_path: Path) -> None:
    check_files(release, tmp_path)


def test_what_this_version_will_promise_can_be_written_down(tmp_path: Path) -> None:
    record_files(tmp_path)
    check_files(tmp_path, tmp_path)


def check_files(release: Path, place: Path) -> None:
    with tarfile.open(release / "files.tar.xz") as archive:
        unpack(archive, place)
    facts = json.loads((release / "state.json").read_text())

    with left_behind(place / "node", lambda *_: None) as left:
        assert facts_of(left) == facts
        digest = digest_of(left.state)

    config, _ = load_config(place / "cluster.yaml")
    (controller,) = config.controllers
    opened = open_node(config, controller, place / "node", join=False, progress=lambda *_: None)
    opened.engine.close()
    assert opened.loaded.snapshot.index + len(opened.loaded.entries) == facts["index"]

    saved = read_header(place / "backup.snap")
    assert (saved.index, saved.digest) == (facts["index"], facts["digest"])
    assert digest_of(state_of(read_content(place / "backup.snap", saved), "")) == digest

    tokens = read_tokens(place / "tokens")
    assert (tokens.presented, tokens.accepted) == (TOKENS[0], TOKENS)


def facts_of(left: LeftBehind) -> dict[str, object]:
    """Returns the state summary that `snapshot save` prints. The digest is that of a saved snapshot in the release's
    format, because a state keeps the cluster version that it was written with."""
    state, digest = left.state, blake2b(left.head, digest_size=32)
    with state.freeze() as frozen:
        for chunk in frozen.chunks():
            digest.update(chunk)
    sizes = state.sizes()
    values = (state.position.index, sizes["keys"], sizes["flows"], state.revision, digest.hexdigest())
    return dict(zip(FACTS, values, strict=True))


def digest_of(state: StateMachine) -> bytes:
    with state.freeze() as frozen:
        return frozen.digest()


def test_client_types_exports_the_names_of_0_3_0() -> None:
    names = {"CompactResult", "DeleteResult", "EventKind", "KeyValue", "KvEvent", "PutResult", "RangeResult"}
    assert names | {"TxnResult", "to_bytes"} <= set(types.__all__) & set(dir(types))
