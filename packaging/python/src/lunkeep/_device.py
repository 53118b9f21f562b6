"""A disk as a raw binary file: a position, an end and a closed state on top of an `Export`."""

from __future__ import annotations

import errno
import io
import operator
import os
from typing import TYPE_CHECKING, Any, overload

from ._locks import RangeLock
from ._nbd import DiskError, Export

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer


class _ClosedError(DiskError, ValueError):
    """Users of files expect `ValueError`, and users of disks `DiskError`."""

    errno = errno.ESHUTDOWN


class BlockDevice(io.RawIOBase):
    """The content of a LUN, as an unbuffered binary file of a fixed size. Threads may share it.

    `read(size)` and `write(data)` work at the file's position. `read(offset, length)` and `write(offset, data)`
    leave the position alone, and refuse a range that is not wholly on the disk.

    Offsets and lengths are in bytes. Writing part of a block rewrites all of it, so a crash before the next
    `flush` may damage the block's other bytes on storage that does not write blocks atomically.
    """

    def __init__(self, export: Export) -> None:
        self._export = export
        self._position = 0
        self._is_closing = False
        # Each write leaves a new token. Unlike a flag, that shows a flush whether a write has ended meanwhile.
        self._last_write = object()
        self._last_flushed_write = self._last_write

    def __repr__(self) -> str:
        return f"<lunkeep.BlockDevice {self._export.name}>"

    def __del__(self) -> None:
        """Do no I/O, where `IOBase` would flush: a finalizer cannot raise, and must not wait for a target.

        lunkeep-initiator flushes the disk when it ends, and reports a failure then.
        """

    @property
    def size(self) -> int:
        """The usable size in bytes."""
        return self._export.describe().size

    @property
    def block_size(self) -> int:
        """The size of a logical block in bytes."""
        return self._export.describe().block_size

    def reopen(self) -> BlockDevice:
        """Return another file for this disk, with its own position. Closing one leaves the other open."""
        return BlockDevice(self._export)

    def readable(self) -> bool:
        self._check_open()
        return True

    def writable(self) -> bool:
        self._check_open()
        return not self._export.describe().is_read_only

    def seekable(self) -> bool:
        self._check_open()
        return True

    def tell(self) -> int:
        """Return the position."""
        self._check_open()
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        """Set the position, which may be beyond the end, and return it."""
        self._check_open()
        position = operator.index(offset)
        with self._position_lock():
            if whence == os.SEEK_CUR:
                position += self._position
            elif whence == os.SEEK_END:
                position += self.size
            elif whence != os.SEEK_SET:
                raise ValueError(f"whence must be os.SEEK_SET, os.SEEK_CUR or os.SEEK_END, not {whence}")
            if position < 0:
                raise self._export.error(f"seek to {position}", errno.EINVAL, "Invalid argument")
            self._position = position
        return position

    @overload
    def read(self, size: int | None = -1, /) -> bytes: ...

    @overload
    def read(self, offset: int, length: int) -> bytes: ...

    def read(self, *arguments: Any, **keywords: Any) -> bytes:
        """`read(size)` returns up to `size` bytes from the position, and `read(offset, length)` exactly `length`."""
        self._check_open()
        if len(arguments) > 1 or keywords:
            return self._export.read(*arguments, **keywords)
        return self._read_next(*arguments)

    def readall(self) -> bytes:
        """Read from the position to the end of the disk."""
        return self.read()

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        """Fill `buffer` from the position, and return the number of bytes, which is lower only at the end."""
        with memoryview(buffer).cast("B") as view:
            if view.readonly:
                raise TypeError("readinto() needs a writable buffer, such as a bytearray")
            data = self.read(len(view))
            view[: len(data)] = data
        return len(data)

    def _read_next(self, size: int | None = -1) -> bytes:
        with self._position_lock():
            length = self._remaining()
            if size is not None and size >= 0:
                length = min(length, operator.index(size))
            if length == 0:
                return b""
            data = self._export.read(self._position, length)
            self._position += length
        return data

    @overload
    def write(self, data: ReadableBuffer, /, *, fua: bool = False) -> int: ...

    @overload
    def write(self, offset: int, data: ReadableBuffer, *, fua: bool = False) -> int: ...

    def write(self, *arguments: Any, fua: bool = False, **keywords: Any) -> int:
        """`write(data)` writes as much as fits at the position, and `write(offset, data)` all of `data`.

        Both return the number of bytes, which are durable only with `fua`, or after `flush`.
        """
        self._check_open()
        try:
            if len(arguments) == 1 and not keywords:
                return self._write_next(arguments[0], fua)
            return self._export.write(*arguments, fua=fua, **keywords)
        finally:
            self._last_write = object()  # A write that has failed may have changed some blocks too.

    def _write_next(self, data: ReadableBuffer, fua: bool) -> int:
        with memoryview(data).cast("B") as view, self._position_lock():
            if len(view) == 0:
                return 0
            room = self._remaining()
            if room == 0:
                action = f"write of {len(view)} bytes at {self._position}"
                raise self._export.error(action, errno.ENOSPC, f"No space left; the disk has {self.size} bytes")
            count = self._export.write(self._position, view[:room], fua=fua)
            self._position += count
        return count

    def flush(self) -> None:
        """Make the completed writes of all threads durable, as fsync does."""
        self._check_open()
        if self._is_closing:
            return
        last_write = self._last_write
        self._export.flush()
        self._last_flushed_write = last_write

    def close(self) -> None:
        """Flush if this file has unflushed writes, and close it even if that fails. A claim stays in force."""
        try:
            if not self.closed and self._last_write is not self._last_flushed_write:
                self.flush()
        finally:
            self._close_without_flush()

    def _close_without_flush(self) -> None:
        self._is_closing = True  # `IOBase.close` calls `flush`.
        super().close()

    def _remaining(self) -> int:
        return max(0, self.size - self._position)

    def _position_lock(self) -> RangeLock:
        """Threads that write at the position get different bytes. Unlike `threading.Lock`, this survives a fork."""
        return RangeLock(self, range(1), is_exclusive=True)

    def _check_open(self) -> None:
        if self.closed:
            raise _ClosedError(f"{self._export.name}: the disk is closed")
