"""Generates the reference sections of the manual from the code: `python -m tools.reference`.

The sections are committed, so that pages and links also work in the repository. Their text must
therefore not depend on the machine, or on the versions of Python and click.
"""
