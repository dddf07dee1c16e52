"""Detects that the cluster has lost a result that only a response has reported.

A node verifies the position from which a stream resumes. Responses can be ahead of that position, so a rollback to a
point between the two would go unnoticed. Their history tokens are therefore kept until the stream has passed them.

A token is an epoch's ID followed by a big-endian log index (`state/log_epochs.py`), so the greatest token of an epoch
stands for all others. The latest token alone is not enough, because a write can reach the rolled-back cluster before
the stream does."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

_EPOCH_ID_BYTES: Final = 8
EPOCHS_MAX: Final = 64
"""Number of epochs that are kept while the stream is down. An election starts up to three."""


class ResponseHistory:
    """Any thread may call `add`. The stream's thread calls the other methods."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._tokens: dict[bytes, bytes] = {}
        """The greatest token of each epoch, unless the stream has passed it."""
        self._is_new_stream = True
        self._verified_epochs: set[bytes] = set()
        """The epochs whose tokens the current stream's node has confirmed ahead of the stream."""

    def add(self, token: bytes) -> None:
        """Records the token of a response. Nodes up to 0.6.0 send an empty one."""
        epoch = token[:_EPOCH_ID_BYTES]
        with self._lock:
            if token > self._tokens.get(epoch, b""):
                self._tokens[epoch] = token
                if len(self._tokens) > EPOCHS_MAX:
                    del self._tokens[next(iter(self._tokens))]

    def on_stream_opened(self) -> None:
        self._is_new_stream = True
        self._verified_epochs.clear()

    def detect_loss(self, stream_token: bytes, is_lost: Callable[[bytes], bool]) -> bool:
        """Returns whether a response is missing from the log that the stream has followed up to `stream_token`, and
        reports each loss once. `is_lost` queries the node, which is needed only after a reconnect or an election. If
        it raises, no token is discarded."""
        with self._lock:
            tokens = list(self._tokens.items())
        settled = []
        has_loss = False
        for epoch, token in tokens:
            is_passed = token[_EPOCH_ID_BYTES:] <= stream_token[_EPOCH_ID_BYTES:]
            if stream_token.startswith(epoch):
                needs_query = self._is_new_stream and not is_passed
            else:
                needs_query = is_passed or epoch not in self._verified_epochs
            is_missing = needs_query and is_lost(token)
            has_loss |= is_missing
            if is_missing or is_passed:
                settled.append((epoch, token))
            elif needs_query:
                self._verified_epochs.add(epoch)
        self._is_new_stream = False
        for epoch, token in settled:
            self._verified_epochs.discard(epoch)
            with self._lock:
                if self._tokens.get(epoch) == token:
                    del self._tokens[epoch]
        return has_loss
