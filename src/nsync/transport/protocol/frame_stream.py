"""Writes and reads the frames of a push or a pull, within limits on memory.

They are one zstd stream of (length: 4 bytes big-endian, frame) pairs. The list ends where the
stream ends, so a list that was cut short is noticed.

Pure: bytes in, values out. Bytes that break a rule or a limit raise ProtocolError, and nothing
else.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator

import zstandard
from more_itertools import sliced

from nsync.core.log.segment import FRAME_BYTES_MAX
from nsync.errors import ProtocolError
from nsync.transport.protocol.messages import FRAME_BYTES_MIN

_LENGTH = struct.Struct(">I")


WINDOW_BYTES_LOG = 20
"""The window of the compression is 1 MiB: about one segment, and all that a receiver must keep."""

LEVEL = 3
"""The compression level: the default of zstd."""

_SLICE_BYTES = 64
"""How many compressed bytes are decompressed at once. A zstd block has at least 4 bytes and
decompresses to at most 128 KiB, so a slice decompresses to 2 MiB at most, whoever made it.
(Measured: 0.1 s per 8 MiB more than without slices.)"""


def compressor() -> zstandard.ZstdCompressionObj:
    """Returns a compressor whose stream `Decompressor` accepts."""
    parameters = zstandard.ZstdCompressionParameters.from_level(LEVEL, window_log=WINDOW_BYTES_LOG)
    return zstandard.ZstdCompressor(compression_params=parameters).compressobj()


class Decompressor:
    """Decompresses one stream."""

    def __init__(self, bytes_max: int) -> None:
        """`bytes_max` limits the size of the decompressed stream."""
        self._zstd = zstandard.ZstdDecompressor(max_window_size=1 << WINDOW_BYTES_LOG).decompressobj()
        self._bytes_max = bytes_max
        self._bytes = 0

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Decompresses `data` slice by slice, each one only when the caller asks for it."""
        return map(self._decompress, sliced(data, _SLICE_BYTES))

    def close(self, whole: bool) -> None:
        """Checks that the stream has ended. Call it when the sender has sent everything. `whole`
        tells whether the content of the stream is complete."""
        if not self._zstd.eof or not whole:
            raise ProtocolError(f"frames: the stream is truncated after {self._bytes} bytes")

    def _decompress(self, data: bytes) -> bytes:
        if self._zstd.eof:
            raise ProtocolError("frames: bytes after the end of the zstd stream")
        try:
            decompressed = self._zstd.decompress(data)
        except zstandard.ZstdError as error:
            window = f"a window of at most {1 << WINDOW_BYTES_LOG} bytes"
            raise ProtocolError(f"frames: not a zstd stream with {window}: {error}") from error
        if self._zstd.unused_data:
            raise ProtocolError("frames: bytes after the end of the zstd stream")
        self._bytes += len(decompressed)
        if self._bytes > self._bytes_max:
            raise ProtocolError(f"frames: the stream decompresses to more than {self._bytes_max} bytes")
        return decompressed


class FrameWriter:
    """Compresses frames to one stream."""

    def __init__(self) -> None:
        self._zstd = compressor()
        self.bytes = 0
        """How many bytes were written, before compression."""

    def write_all(self, frames: Iterable[bytes]) -> bytes:
        """Writes `frames`, and returns all bytes that the reader needs to read them."""
        return b"".join([*map(self.write, frames), self.flush()])

    def write(self, frame: bytes) -> bytes:
        """Writes one frame, and returns the bytes that are ready, perhaps none."""
        assert FRAME_BYTES_MIN <= len(frame) <= FRAME_BYTES_MAX, len(frame)
        self.bytes += _LENGTH.size + len(frame)
        return self._zstd.compress(_LENGTH.pack(len(frame)) + frame)

    def flush(self) -> bytes:
        """Returns the bytes that the reader still needs for the frames written so far."""
        return self._zstd.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK)

    def finish(self) -> bytes:
        """Returns the end of the stream."""
        return self._zstd.flush()


class FrameReader:
    """Reads frames from a compressed stream. Holds at most one frame and one decompressed slice,
    about 3 MiB."""

    def __init__(self, bytes_max: int) -> None:
        """`bytes_max` limits the size of the decompressed stream."""
        self._stream = Decompressor(bytes_max)
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yields the frames that `data` completes. Nothing more is decompressed before the caller
        has taken the frames that are ready."""
        for decompressed in self._stream.feed(data):
            self._buffer += decompressed
            yield from self._frames()

    def close(self) -> None:
        """Checks that no frame is cut short. Call it when the sender has sent everything."""
        self._stream.close(whole=not self._buffer)

    def _frames(self) -> Iterator[bytes]:
        start = 0
        while len(self._buffer) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._buffer, start)
            if not FRAME_BYTES_MIN <= length <= FRAME_BYTES_MAX:
                raise ProtocolError(
                    f"frames: a frame of {length} bytes; {FRAME_BYTES_MIN} to {FRAME_BYTES_MAX} are allowed"
                )
            end = start + _LENGTH.size + length
            if end > len(self._buffer):
                break
            yield bytes(self._buffer[start + _LENGTH.size : end])
            start = end
        del self._buffer[:start]


def encode_frames(frames: Iterable[bytes]) -> bytes:
    """Returns `frames` as the body of one request."""
    writer = FrameWriter()
    return b"".join([*(writer.write(frame) for frame in frames), writer.finish()])


def decode_frames(body: bytes, bytes_max: int) -> list[bytes]:
    """Returns the frames in the body of one request."""
    reader = FrameReader(bytes_max)
    frames = list(reader.feed(body))
    reader.close()
    return frames
