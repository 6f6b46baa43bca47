"""Tests that a pause of the garbage collector always ends."""

from __future__ import annotations

import gc
from concurrent.futures import ThreadPoolExecutor

import pytest

from nsync.store.sql.gc_pause import collector_paused


def test_a_pause_ends_with_its_block_although_another_thread_is_in_one():
    other_block = collector_paused()
    with ThreadPoolExecutor(1) as other_thread:
        with collector_paused():
            other_thread.submit(other_block.__enter__).result()
            assert not gc.isenabled()
        is_on_meanwhile = gc.isenabled()
        other_thread.submit(other_block.__exit__, None, None, None).result()
    assert is_on_meanwhile
    assert gc.isenabled()


def test_an_interrupt_ends_the_pause_and_an_inner_block_does_not():
    @collector_paused()
    def interrupted():
        with collector_paused():
            pass
        assert not gc.isenabled()
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert gc.isenabled()


def test_a_collector_that_the_program_has_switched_off_stays_off():
    gc.disable()
    try:
        with collector_paused():
            pass
        assert not gc.isenabled()
    finally:
        gc.enable()
