"""Lets gunicorn hand paths to Rucio as Apache does with `AllowEncodedSlashes NoDecode`.

Rucio's image has this setting. Only with it does Rucio accept open data whose names have slashes.
"""

NO_DECODE = """\
raw_env = ["RUCIO_HTTPD_ENCODED_SLASHES_NO_DECODE=True"]


def pre_request(worker, request):
    request.path = request.path.replace("%2F", "%252F").replace("%2f", "%252f")  # gunicorn decodes it once
"""
"""The lines for gunicorn's configuration."""
