"""Compresses frames to a zstd stream, and decompresses such a stream of a peer within limits on
memory.

Pure: bytes in, bytes out. A stream that breaks a limit raises ProtocolError, and nothing else.
"""

from __future__ import annotations

from collections.abc import Iterator

import zstandard

from nsync.errors import ProtocolError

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
        for start in range(0, len(data), _SLICE_BYTES):
            yield self._decompress(data[start : start + _SLICE_BYTES])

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
