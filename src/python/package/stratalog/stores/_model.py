"""Calls the user's embedding model, for many collections at once."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from inspect import iscoroutinefunction

import numpy as np
import numpy.typing as npt

from ..errors import InvalidArgumentError
from ._arguments import to_vector
from ._combiner import Combiner

Embed = Callable[[list[str]], npt.ArrayLike]
"""A function that returns one vector for each text, as an array of shape ``(len(texts), dimensions)`` or a list."""

Vectors = npt.NDArray[np.float32]

_MAX_SHARED_TEXTS = 32
_MAX_CALLS = 4
_PATIENCE_SECONDS = 10.0
"""How long a call may at least hold up other collections. The model has no timeout that we know of, and may hang on one text."""
_HUNG_FACTOR = 4
"""How many times as long as the last one a call must also take to count as hung. A slow model would otherwise get each text twice."""


class Model:
    """Calls the user's ``embed``, and checks its results."""

    def __init__(self, embed: Embed, dimensions: int) -> None:
        if not callable(embed) or iscoroutinefunction(embed):
            raise InvalidArgumentError(
                f"embed: expected a synchronous function from texts to vectors, found {embed!r:.64}"
            )
        self._embed = embed
        self._dimensions = dimensions
        self._queues: dict[int, Combiner[list[str], Future[Vectors] | None]] = {}
        """The queue of each process. A forked child has none of the threads that are in its parent's."""
        self._last_call = 0.0, 1
        """The seconds and the number of texts of the last call for documents that has succeeded."""

    def embed(self, texts: list[str]) -> Vectors:
        """Call the model at once, on this thread."""
        # These errors are not permanent, or a broken model would turn every record into a dead letter.
        vectors = np.array(self._embed(texts), np.float32)
        if vectors.ndim != 2 or len(vectors) != len(texts):
            raise InvalidArgumentError(
                f"embed has returned the shape {vectors.shape} for {len(texts)} texts; return one vector for each text"
            )
        if not np.isfinite(vectors).all():
            raise InvalidArgumentError(
                "embed has returned NaN or infinity; if the model can never embed a text, raise PermanentError instead"
            )
        for vector in vectors:
            to_vector(vector, self._dimensions)
        return vectors

    def embed_documents(self, texts: list[str]) -> Vectors:
        """Embed the texts of one collection. They share a call with those of others, and get their own if that fails or hangs."""
        queue = self._queues.get(os.getpid()) or self._queues.setdefault(
            os.getpid(), Combiner(self._call, max_size=_MAX_SHARED_TEXTS, concurrency=_MAX_CALLS)
        )
        size = len(texts)
        while (result := queue(texts, size)) is None:
            size = _MAX_SHARED_TEXTS
        return result.result()

    def _call(self, lists: list[list[str]]) -> list[Future[Vectors] | None]:
        """Return the result of each list, which may be unfinished, or ``None`` if it needs a call of its own."""
        call: Future[Vectors] = Future()
        all_texts = [text for texts in lists for text in texts]
        start = time.monotonic()

        def run() -> None:
            try:
                vectors = self.embed(all_texts)
                self._last_call = time.monotonic() - start, len(all_texts)
                call.set_result(vectors)
            except BaseException as error:  # noqa: BLE001 - The collection's thread raises it.
                call.set_exception(error)

        def is_hung() -> bool:
            seconds, texts = self._last_call
            return time.monotonic() - start > _HUNG_FACTOR * seconds * max(1, len(all_texts) / texts)

        threading.Thread(target=run, name="stratalog-model", daemon=True).start()
        while not (wait([call], _PATIENCE_SECONDS).done or is_hung()):
            pass
        if len(lists) == 1:
            return [call]
        if not call.done() or call.exception():
            return [None] * len(lists)
        results: list[Future[Vectors] | None] = []
        for vectors in np.split(call.result(), np.cumsum([len(texts) for texts in lists[:-1]])):
            result: Future[Vectors] = Future()
            result.set_result(vectors)
            results.append(result)
        return results
