"""Signs statements that the library would leave out, as another implementation could."""

from nsync.common.clocks import wall_ms
from nsync.core.charter.charter import author_id
from nsync.core.namespace.names import core_statement
from nsync.core.namespace.ops import encode_op
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction


def publish_unchecked(namespace, key, *statements):
    ops = [encode_op([core_statement(statement)]) for statement in statements]
    with writing(namespace.log.engine) as connection:
        Transaction(connection, namespace.log.charter).publish(ops, author_id(key.public), key.sign, wall_ms())
