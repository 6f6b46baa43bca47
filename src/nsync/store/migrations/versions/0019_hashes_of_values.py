"""Replaces the documents and JSON values that imports have stored by their hashes, and adds the
table for the hashes of redacted values.

The conversion is SQL, so that the owner of the tables can run it from a printed script. The server
converts one row at a time. SQLite has nothing to convert, since no release imports into it.

Revision ID: 0019
Revises: 0018
"""

import sqlalchemy as sa
from alembic import op

revision = "0019"
down_revision = "0018"
branch_labels = None
depends_on = None

# `stated` is msgpack: an array of pairs, each with a key and a value. This reads the header of the
# value at `place`: where its content begins, how many bytes that has, and how many values it holds.
HEADER = """
CREATE FUNCTION nsync_header(packed bytea, place integer, OUT start integer, OUT size integer, OUT items integer)
LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    tag integer = get_byte(packed, place);
    -- The number of bytes that give the length of a long text, byte string or array.
    width integer = CASE WHEN tag IN (196, 217) THEN 1 WHEN tag IN (197, 218, 220) THEN 2
        WHEN tag IN (198, 219, 221) THEN 4 ELSE 0 END;
    stated_length integer = 0;
BEGIN
    FOR digit IN 1 .. width LOOP
        stated_length = stated_length * 256 + get_byte(packed, place + digit);
    END LOOP;
    start = place + 1 + width;
    items = CASE WHEN tag BETWEEN 144 AND 159 THEN tag - 144 WHEN tag IN (220, 221) THEN stated_length ELSE 0 END;
    size = CASE WHEN tag BETWEEN 160 AND 191 THEN tag - 160 -- a short text
        WHEN tag BETWEEN 204 AND 211 THEN 1 << (tag & 3) -- an integer
        WHEN tag IN (220, 221) THEN 0 ELSE stated_length END;
END $$"""

HASHED = """
CREATE FUNCTION nsync_hashed(packed bytea) RETURNS bytea LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    pairs record = nsync_header(packed, 0);
    header record;
    field bytea;
    place integer = pairs.start;
    unread integer;
    copied integer = 0;
    pieces bytea[] = ARRAY[]::bytea[];
BEGIN
    FOR pair IN 1 .. pairs.items LOOP
        header = nsync_header(packed, place + 1);
        field = substr(packed, header.start + 1, header.size);
        place = header.start + header.size;
        IF field = 'opendata_meta' OR substr(field, 1, 5) = 'json.' THEN
            header = nsync_header(packed, place);
            -- c420 begins a byte string of 32 bytes.
            pieces = array_append(pieces, substr(packed, copied + 1, place - copied) || decode('c420', 'hex')
                || sha256(substr(packed, header.start + 1, header.size)));
            place = header.start + header.size;
            copied = place;
        ELSE
            unread = 1;
            WHILE unread > 0 LOOP
                header = nsync_header(packed, place);
                place = header.start + header.size;
                unread = unread - 1 + header.items;
            END LOOP;
        END IF;
    END LOOP;
    pieces = array_append(pieces, substr(packed, copied + 1));
    RETURN (SELECT string_agg(piece, '' ORDER BY n) FROM unnest(pieces) WITH ORDINALITY AS p (piece, n));
END $$"""

# The concatenation decompresses a large value once, and not for each byte that is read.
CONVERT = """
UPDATE nsync_imported_part SET stated = nsync_hashed(stated || ''::bytea)
WHERE position('opendata_meta' IN stated) > 0 OR position('json.' IN stated) > 0"""


def by_bytes(chars: int) -> sa.String:
    return sa.String(chars).with_variant(sa.String(chars, collation="C"), "postgresql")


def upgrade() -> None:
    op.create_table(
        "nsync_redacted",
        sa.Column("scope", by_bytes(255), primary_key=True),
        sa.Column("name", by_bytes(1024), primary_key=True),
        sa.Column("statement", sa.LargeBinary, primary_key=True),
        sa.Column("fingerprint", sa.LargeBinary, nullable=False),
        sa.Column("of_keys", sa.LargeBinary),
    )
    if op.get_context().dialect.name == "postgresql":
        for statement in (HEADER, HASHED, CONVERT, "DROP FUNCTION nsync_hashed, nsync_header"):
            op.execute(statement)
