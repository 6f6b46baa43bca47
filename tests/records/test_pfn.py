"""Tests which URL a PFN gives."""

import pytest

from nsync.records.pfn import address

SIGNED = ("X-Amz-Date=1&X-Amz-Signature=a%2F", "GoogleAccessId=a&Signature=b%3D", "temp_url_sig=a&temp_url_expires=1")


def test_all_of_a_name_is_path():
    assert address("davs://se.invalid:443/a b?c=#%") == "https://se.invalid:443/a%20b%3Fc=%23%25"
    assert address("root://se.invalid//a b") == "root://se.invalid//a b"


@pytest.mark.parametrize("query", SIGNED)
def test_a_signed_url_stays_as_it_is(query):
    assert address(f"https://se.invalid/a?{query}") == f"https://se.invalid/a?{query}"
