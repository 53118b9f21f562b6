"""Keeps the threads of one process from writing to a block while one of them reads, changes and rewrites it."""

from __future__ import annotations

import dataclasses
import os
import threading


@dataclasses.dataclass(eq=False)
class RangeLock:
    """A lock on some bytes of `subject`. Overlapping locks can be held together only if none is exclusive."""

    subject: object
    span: range
    is_exclusive: bool
    thread: int | None = dataclasses.field(default_factory=threading.get_ident)
    """The thread that will release it, or None for one in the background."""

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()

    def acquire(self) -> None:
        with _table.changed:
            _table.changed.wait_for(self._is_free)
            _table.held.append(self)

    def release(self) -> None:
        """Does nothing unless the lock is held."""
        with _table.changed:
            if self in _table.held:
                _table.held.remove(self)
                _table.changed.notify_all()

    def _is_free(self) -> bool:
        obstacles = [other for other in _table.held if self._conflicts_with(other)]
        for obstacle in obstacles:
            # The holder cannot go on until the signal handler that has interrupted it returns.
            if obstacle.thread == self.thread:
                raise RuntimeError("reentrant call: this thread is in the middle of conflicting I/O on the disk")
        return not obstacles

    def _conflicts_with(self, other: RangeLock) -> bool:
        overlaps = self.span.start < other.span.stop and other.span.start < self.span.stop
        return overlaps and self.subject == other.subject and (self.is_exclusive or other.is_exclusive)


class _Table:
    """The locks of the whole process, because it may have opened one disk several times."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.changed = threading.Condition()
        self.held: list[RangeLock] = []


_table = _Table()
# A forked child lacks the threads that would release the locks.
os.register_at_fork(after_in_child=_table.reset)
