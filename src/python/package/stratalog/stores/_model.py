"""Calls the user's embedding model, for many collections at once."""

from __future__ import annotations

import os
import threading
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
"""How long a call may hold up other collections. The model has no timeout that we know of, and may hang on one text."""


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
        new_queue = Combiner(self._call, max_size=_MAX_SHARED_TEXTS, concurrency=_MAX_CALLS)
        queue = self._queues.setdefault(os.getpid(), new_queue)
        size = len(texts)
        while (result := queue(texts, size)) is None:
            size = _MAX_SHARED_TEXTS
        return result.result()

    def _call(self, lists: list[list[str]]) -> list[Future[Vectors] | None]:
        """Return the result of each list, which may be unfinished, or ``None`` if it needs a call of its own."""
        call: Future[Vectors] = Future()

        def run() -> None:
            try:
                call.set_result(self.embed([text for texts in lists for text in texts]))
            except BaseException as error:  # noqa: BLE001 - The collection's thread raises it.
                call.set_exception(error)

        threading.Thread(target=run, name="stratalog-model", daemon=True).start()
        wait([call], _PATIENCE_SECONDS)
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
