"""The options of a log, and of its retention and compaction."""

from __future__ import annotations

from typing import Literal, TypedDict


class Retention(TypedDict, total=False):
    """Limits beyond which the oldest records are purged. A size limit always keeps the newest batch."""

    max_age: float | None
    """The maximum age of a record, in seconds."""
    max_stream_bytes: int | None
    """The maximum size of each stream."""
    max_log_bytes: int | None
    """The maximum total size of all streams."""


class Compaction(TypedDict, total=False):
    """Options for compaction. By default, it rewrites every segment that contains a purged record."""

    min_garbage_ratio: float
    """The fraction of purged data, from 0 to 1, below which a segment is skipped."""
    min_garbage_bytes: int
    """The amount of purged data below which a segment is skipped."""
    remove_quarantined: bool
    """Whether ``compact`` also deletes the files that recovery has quarantined."""


class CommonOptions(TypedDict, total=False):
    """Options for both local and remote logs."""

    max_callback_threads: int
    """The maximum number of threads that run subscription callbacks. Defaults to 64.

    A sink must expect this many calls at once. If they all hang, the other subscriptions wait."""


class Options(CommonOptions, total=False):
    """Options for opening a local log. A read-only log rejects those that configure storage."""

    create: bool
    """Whether to create a missing log, instead of raising ``NoLogError``. Defaults to ``True``.

    Turn it off once the log exists, so that a volume that has not been mounted cannot go unnoticed. A new log exists as
    soon as it has been written to or closed."""
    durability: Literal["sync", "buffered"] | float
    """With ``"sync"`` (the default), acknowledged records survive power loss. With ``"buffered"``, they
    survive a process crash, and are synced after 0.5 seconds. A number sets that interval, and ``math.inf``
    means never.

    A power loss can take back buffered records, whose SeqIds then raise ``DivergedError``. ``subscribe`` and
    ``follow`` deliver only durable records."""
    segment_bytes: int
    """The size of a segment file. Defaults to 64 MiB, or less under a limit on the log's size."""
    max_disk_bytes: int | None
    """The limit on the total size of the log's files, at least 16 MiB. By default, there is none.

    Once the records take about four fifths of it, appends and forks raise ``DiskLimitError`` until purges have freed space.
    A batch may take at most an eighth of it, and a retention's ``max_log_bytes`` at most half."""
    checkpoint_bytes: int
    """The amount of data between checkpoints, which bounds recovery time. Buffered appends wait for the
    disk once twice this amount is unsynced. Defaults to 32 MiB."""
    max_batch_records: int
    """The maximum number of records in a batch."""
    max_batch_bytes: int
    """The maximum encoded size of a batch. Defaults to 64 MiB."""
    max_record_bytes: int
    """The maximum size of a record. Defaults to 16 MiB."""
    queue_bytes: int
    """The amount of data in flight at which writers start to wait. Defaults to 64 MiB."""
    max_producers: int
    """The maximum number of idempotent producers. Defaults to 1,048,576."""
    recycle: bool
    """Whether a durable log may overwrite the files of freed segments, which is faster. Turn it off if other
    programs or machines read the files of the open log. Defaults to ``True``."""
    retention_up_to_cursors: Retention
    """Limits for the records that every cursor has consumed."""
    retention_past_cursors: Retention
    """Limits that ignore cursors, so slow consumers get ``PurgedError`` unless they pass ``skip_purged``."""
    compact_in_background: Compaction | None
    """The thresholds for background compaction, or ``None`` to disable it. Defaults to 0.5 and 1 MiB."""
    read_mode: Literal["mapped", "positioned"]
    """``"positioned"`` (the default) copies the data that it reads. ``"mapped"`` reads faster, but each record
    that you keep then holds its whole segment on the disk, even after a purge, and a disk error causes SIGBUS."""
