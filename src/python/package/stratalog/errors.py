"""What can go wrong. The first classes say what to do; those after them name what happened.

The text of an error says what was expected, what was found, and what to do. Its fields are attributes.
"""

from __future__ import annotations

from typing import Any


class Error(Exception):
    """An error of the log."""

    def __init__(self, message: str, fields: dict[str, Any] | None = None) -> None:
        super().__init__(message)
        self.__dict__.update(fields or {})


class InvalidCallError(Error, ValueError):
    """Change the call: an argument, an option or the directory. The same call fails again."""


class ConflictError(Error):
    """Read what the log holds now, and decide again: the call no longer fits it."""


class RetryError(Error):
    """Try again later: the log goes on, and the cause may pass."""


class ReopenError(Error):
    """Close the log and open it again: this one acknowledges nothing more."""


class RepairError(Error):
    """Run ``stratalog verify``, then restore a copy or run ``stratalog repair``: committed bytes are damaged."""


class SkipError(Error):
    """Read on after what the error names: those records were dropped on purpose."""


class PermanentError(Exception):
    """Raised by a subscription's callback: another try would not help, so the subscription stops."""


# Change the call.


class LimitError(InvalidCallError):
    """An argument is larger than a limit. Nothing was written."""

    what: str
    size: int
    limit: int


class BatchSizeError(InvalidCallError):
    """More records were submitted at once than a batch may have. Nothing was written."""

    size: int
    limit: int


class RecordError(InvalidCallError):
    """A record can't be stored. Nothing of its batch was written."""

    index: int
    id: str | None = None


class OutOfRangeError(InvalidCallError):
    """An option or argument is outside its range. Nothing was written."""

    what: str
    expected: str
    found: str


class ReadOnlyError(InvalidCallError):
    """The log was opened for reading only. Nothing was written."""


class NameInUseError(InvalidCallError):
    """A subscription with this name exists."""

    name: str


class CursorInUseError(InvalidCallError):
    """Another subscription advances the cursor."""

    stream: str
    cursor: str
    subscription: str


class NotCommittedError(InvalidCallError):
    """The SeqId is after the newest committed one. Nothing was written."""

    what: str
    seq_id: int
    committed: int


class CursorDirectionError(InvalidCallError):
    """An advance would move the cursor back, or a rollback would move it forward. Nothing was written."""

    stream: str
    cursor: str
    at: int
    asked: int


class NoCursorError(InvalidCallError):
    """The stream has no such cursor."""

    stream: str
    name: str


class ExhaustedError(InvalidCallError):
    """The last SeqId or log_offset is in use. Nothing was written."""


class TooManyProducersError(InvalidCallError):
    """The log knows as many producers as it may. Nothing was written."""

    producer: str
    limit: int


class ForkedError(InvalidCallError):
    """This process was forked from the one that opened the log. Open it in one of the two."""

    opened_by: int


class NotALogError(InvalidCallError):
    """The directory holds something that is not a log."""

    directory: str
    found: str


class OccupiedError(InvalidCallError):
    """A copy of a log was to go to a directory that holds something else. Nothing was changed."""

    directory: str
    expected: str
    found: str


class VersionError(InvalidCallError):
    """A newer version of this package wrote the file. Nothing was changed."""

    file: str
    found: int
    supported: int


# Read, and decide again.


class OutOfTurnError(ConflictError):
    """The batch was to get a certain SeqId, and another one is due. Nothing was written."""

    expected: int
    next: int


class OffsetConflictError(ConflictError):
    """The batch was to get a certain log_offset, and another one is due. Nothing was written."""

    stream: str
    expected: int
    next: int


class IdConflictError(ConflictError):
    """A record of one of the ids was written since. Nothing was written."""

    stream: str
    id: str
    log_offset: int
    seq_id: int


class StreamExistsError(ConflictError):
    """A new stream was to be begun, and this one has records, or had some. Nothing was written."""

    stream: str


class OldSequenceError(ConflictError):
    """The producer has submitted later batches than this one. Nothing was written."""

    producer: str
    last: int
    found: int


class SequenceGapError(ConflictError):
    """The producer's newest batch is not the one that was to come before. Nothing was written."""

    producer: str
    expected: int | None
    last: int | None


class HeldError(ConflictError):
    """A purge would have dropped records that a cursor has not passed. Nothing was purged."""

    stream: str
    cursor: str
    at: int
    asked: int


class OutcomeUnknownError(ConflictError):
    """No answer came from the service: what was to be written may be there or not.

    Submit it again under the same ``producer``, or read what the log holds.
    """

    address: str
    why: str


# Try again later.


class UnreachableError(RetryError):
    """The service can't be reached. Nothing was written."""

    address: str
    why: str


class QueueFullError(RetryError):
    """As many bytes as allowed wait for their commit."""

    queued_bytes: int
    limit: int


class LockedError(RetryError):
    """Another process, or another object of this one, has the directory open for writing."""

    directory: str
    pid: int | None


class IoError(RetryError, OSError):
    """A call of the operating system failed."""

    operation: str
    file: str
    errno: int | None


# Open again.


class ClosedError(ReopenError):
    """The log was closed."""


class PoisonedError(ReopenError):
    """An earlier failure, the cause of this one, makes it impossible to say what is on the disk."""


class InternalError(ReopenError):
    """The state in memory broke a rule: a defect of this package."""


# Damage, and what was dropped.


class CorruptError(RepairError):
    """Committed bytes are damaged or missing."""

    file: str
    position: int
    expected: str
    found: str


class DecodeError(RepairError):
    """What stands in a collection is no record of one."""

    seq_id: int


class PurgedError(SkipError):
    """What was asked for begins at or before the place up to which the stream was purged."""

    stream: str
    seq_id: int
    log_offset: int
    past_cursor: bool


class GoneError(SkipError):
    """A purge or a repair dropped the records."""

    first: int
    next: int
