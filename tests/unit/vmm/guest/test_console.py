from __future__ import annotations

import errno
from pathlib import Path

import pytest
import trio

from formation.core.errors import UnavailableError
from formation.testing.host import MemoryLog
from formation.vmm.guest.console import (
    FOLLOWER_COUNT_MAX,
    FOLLOWER_QUEUE_COUNT_MAX,
    LOG_SEGMENT_SIZE_MAX_BYTES,
    Console,
    FileLog,
    last_lines,
)
from formation.vmm.guest.streams import Changes, named_lines


async def nowhere(_: bytes) -> None:
    await trio.lowlevel.checkpoint()


def test_log_is_bounded_and_keeps_the_newest_output(tmp_path: Path) -> None:
    log = FileLog(tmp_path)
    for index in range(80):
        log.append(b"%d" % (index % 10) * 65536, 0)
    log.append(b"\nlast\n", 0)
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= 2 * LOG_SEGMENT_SIZE_MAX_BYTES
    assert log.read_tail(1) == b"last\n"


def test_last_lines() -> None:
    """An unterminated last line counts."""
    assert last_lines(b"a\nb\nc", 2) == b"b\nc"
    assert last_lines(b"a\nb\nc\n", 2) == b"b\nc\n"
    assert last_lines(b"a\nb\n", 9) == b"a\nb\n"
    assert last_lines(b"a\n", 0) == b""
    assert last_lines(b"", 3) == b""


async def test_slow_reader_gets_a_count_of_skipped_bytes() -> None:
    console = Console(MemoryLog(), nowhere)
    stream = await console.follow(tail_lines=0)
    for _ in range(FOLLOWER_QUEUE_COUNT_MAX + 3):
        await console.feed(b"0123456789")
    for _ in range(FOLLOWER_QUEUE_COUNT_MAX):
        assert await stream.receive_some() == b"0123456789"
    await console.feed(b"new")
    assert await stream.receive_some() == b"\r\n[30 bytes of console output skipped]\r\nnew"


async def test_streams_are_limited_and_end_with_the_process() -> None:
    console = Console(MemoryLog(), nowhere)
    streams = [await console.follow(tail_lines=0) for _ in range(FOLLOWER_COUNT_MAX)]
    with pytest.raises(UnavailableError):
        await console.follow(tail_lines=0)
    await streams[0].aclose()
    assert await streams[0].receive_some() == b""
    await console.feed(b"x")
    late = await console.follow(tail_lines=1)
    console.close()
    assert [chunk async for chunk in late] == [b"x"]
    assert [chunk async for chunk in streams[1]] == [b"x"]
    with pytest.raises(UnavailableError):
        await late.send_all(b"ls\n")
    assert await (await console.follow(tail_lines=1)).receive_some() == b"x"
    await late.send_eof()


class FullLog(MemoryLog):
    """A log on a disk that is full for a while."""

    is_full = True

    def append(self, data: bytes, at_ms: int, changes: Changes = ()) -> None:
        """Fail while the disk is full."""
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        super().append(data, at_ms)


async def test_full_disk_loses_log_output_but_not_the_console() -> None:
    """Once there is space again, the log notes how many bytes were lost."""
    log = FullLog()
    console = Console(log, nowhere)
    stream = await console.follow(tail_lines=0)
    await console.feed(b"lost\n")
    await console.feed(b"too\n")
    assert await stream.receive_some() == b"lost\n"
    assert await stream.receive_some() == b"too\n"
    log.is_full = False
    await console.feed(b"kept\n")
    assert await stream.receive_some() == b"kept\n"
    assert log.read_tail(10) == b"\r\n[9 bytes of console output were not kept]\r\nkept\n"


def at(second: int, text: bytes) -> bytes:
    return b"1970-01-01T00:00:%02d.000Z %b" % (second, text)


def test_line_has_the_timestamp_of_its_first_byte(tmp_path: Path) -> None:
    """This also holds across segments."""
    for log in (FileLog(tmp_path), MemoryLog()):
        for second, data in enumerate(
            (b"x" * (LOG_SEGMENT_SIZE_MAX_BYTES - 40) + b"\n", b"one\ntw", b"o\r\nthree\n", b"four"), 1
        ):
            log.append(data, second * 1000)
        assert log.read_tail(4, is_timed=True) == at(2, b"one\n") + at(2, b"two\r\n") + at(3, b"three\n") + at(4, b"four")
    assert (tmp_path / "serial.log").read_bytes() == b"o\r\nthree\nfour"


def test_missing_timestamps_lose_no_lines(tmp_path: Path) -> None:
    """Older versions stored none, and a full disk can leave a partial one."""
    (tmp_path / "serial.log").write_bytes(b"old\n")
    (tmp_path / "serial.times").write_bytes(b"torn")
    log = FileLog(tmp_path)
    assert log.read_tail(9, is_timed=True) == at(0, b"old\n")
    log.append(b"new\n", 1000)
    assert log.read_tail(9, is_timed=True) == at(0, b"old\n") + at(1, b"new\n")


async def test_a_line_has_the_stream_in_which_it_began(tmp_path: Path) -> None:
    """Only a reader that asks for the streams sees them."""
    log = FileLog(tmp_path)
    console = Console(log, nowhere)
    stream = await console.follow(tail_lines=0)
    await console.feed_service_output(b"a\nb\nc", (0, 2, 4))
    await console.feed_service_output(b"d\ne\n")
    live = [named_lines(*await stream.receive_chunk(), continues_line=each) for each in (False, True)]
    stored = [line.partition(b" ")[2] for line in log.read_tail(9, is_timed=True, names_streams=True).splitlines()]
    assert stored == b"".join(live).splitlines() == [b"stderr a", b"stdout b", b"stderr cd", b"stdout e"]
    assert log.read_tail(9, is_timed=True).split()[1::2] == log.read_tail(9).split() == [b"a", b"b", b"cd", b"e"]
