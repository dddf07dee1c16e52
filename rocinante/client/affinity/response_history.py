"""Detects that the cluster has lost a result that only a response has reported.

A node verifies the position from which a stream resumes. Responses can be ahead of that position, so a rollback to a
point between the two would go unnoticed. Their history tokens are therefore kept until the stream has passed them.

A token is an epoch's ID followed by a big-endian log index (`state/log_epochs.py`), so the greatest token of an epoch
stands for all others. The latest token alone is not enough, because a write can reach the rolled-back cluster before
the stream does.

So can a read, and its result must not replace what has to be written back. A response from another epoch than the
known tokens is therefore checked against them.

A state store keeps the tokens behind its records, so that the next process detects a loss in the same way."""

import threading
from collections.abc import Callable
from typing import Final

from rocinante.client.affinity.state_store import AffinityStateStore

_EPOCH_ID_BYTES: Final = 8
_TOKEN_BYTES: Final = 16
EPOCHS_MAX: Final = 64
"""Number of epochs that are kept while the stream is down. An election starts up to three."""


class ResponseHistory:
    """Any thread may call `add`, `follows_loss` and `resume_saves`. The stream's thread calls the others."""

    def __init__(self, store: AffinityStateStore | None = None) -> None:
        self._lock = threading.Lock()
        self._store = store
        saved = b"" if store is None else store.load_history()
        inherited = [saved[end - _TOKEN_BYTES : end] for end in range(_TOKEN_BYTES, len(saved) + 1, _TOKEN_BYTES)]
        self._saved_tokens = {token[:_EPOCH_ID_BYTES]: token for token in inherited}
        self._tokens = dict(self._saved_tokens)
        """The greatest token of each epoch, unless the stream has passed it."""
        self._saver: object = None
        """The save of a loaded mirror that has not completed, if any."""
        self._deferred_tokens: dict[bytes, bytes] = {}
        """The tokens to save when it has."""
        self._is_new_stream = True
        self._verified_epochs: set[bytes] = set()
        """The epochs whose tokens the current stream's node has confirmed ahead of the stream."""
        self._stream_token = b""
        """The position up to which the stream has reported changes."""
        self._awaits_reload = False
        """Whether the stream has detected a loss, and has yet to mark the flows."""
        self._lost_by_epoch: dict[tuple[bytes, bytes], bool] = {}
        """The results of the last `follows_loss`, by the response's epoch and the known token."""

    def add(self, token: bytes) -> None:
        """Records the token of a response."""
        with self._lock:
            _merge_token(self._tokens, token)
            if self._saver is not None:
                _merge_token(self._deferred_tokens, token)
            if self._store is not None and _merge_token(self._saved_tokens, token):
                self._store.save_history(b"".join(self._saved_tokens.values()))

    def follows_loss(self, response_token: bytes, is_lost: Callable[[bytes], bool]) -> bool:
        """Returns whether a response comes after a loss that the stream has not handled yet. `is_lost` queries the
        cluster, which is needed only after an election, and once per token."""
        epoch = response_token[:_EPOCH_ID_BYTES]
        with self._lock:
            if self._awaits_reload:
                return True
            tokens = {self._stream_token, *self._tokens.values()}
        previous = self._lost_by_epoch
        self._lost_by_epoch = results = {
            (epoch, token): previous[epoch, token] if (epoch, token) in previous else is_lost(token)
            for token in sorted(tokens)
            if token and token[:_EPOCH_ID_BYTES] != epoch
        }
        return any(results.values())

    def on_progress(self, stream_token: bytes, *, is_reload: bool = False) -> None:
        """Records that the stream has reported all changes up to this position."""
        with self._lock:
            self._stream_token = stream_token
            self._awaits_reload &= not is_reload

    def on_mirror_saved(self, stream_token: bytes) -> None:
        """Records that the state store has the mirror's records up to this position, or will at `resume_saves`."""
        with self._lock:
            tokens = dict(self._tokens)
            _merge_token(tokens, stream_token)
            if self._saver is None:
                self._save_tokens(tokens)
            else:
                self._deferred_tokens = tokens

    def defer_saves(self, saver: object) -> None:
        """Holds back the tokens of `on_mirror_saved` until `saver` has saved the mirror. It replaces an earlier saver,
        and None holds nothing back."""
        with self._lock:
            self._saver = saver
            self._deferred_tokens = dict(self._saved_tokens)

    def resume_saves(self, saver: object) -> None:
        """Saves the tokens that were held back, unless another saver has begun."""
        with self._lock:
            if self._saver is saver:
                self._saver = None
                self._save_tokens(self._deferred_tokens)

    def _save_tokens(self, tokens: dict[bytes, bytes]) -> None:
        if self._store is not None and tokens != self._saved_tokens:
            self._saved_tokens = tokens
            self._store.save_history(b"".join(tokens.values()))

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
        self._awaits_reload |= has_loss
        for epoch, token in settled:
            self._verified_epochs.discard(epoch)
            with self._lock:
                if self._tokens.get(epoch) == token:
                    del self._tokens[epoch]
        return has_loss


def _merge_token(tokens: dict[bytes, bytes], token: bytes) -> bool:
    """Stores a token if it is the greatest of its epoch, and returns whether it is."""
    epoch = token[:_EPOCH_ID_BYTES]
    if token <= tokens.get(epoch, b""):
        return False
    tokens[epoch] = token
    if len(tokens) > EPOCHS_MAX:
        del tokens[next(iter(tokens))]
    return True
