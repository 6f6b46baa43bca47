"""`python -m tests.models.planted` plants each fault, and prints which test has found it."""

from __future__ import annotations

import os
import sys

import pytest

os.environ["NSYNC_LONG"] = "1"
sys.exit(pytest.main(["-v", "--no-header", "-rN", "tests/models/planted", *sys.argv[1:]]))
