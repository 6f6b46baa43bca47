"""Copies public data to this instance, by one ordinary Rucio rule for each dataset.

    chosen datasets ──plan──> WANTED ──add_rule──> RULED ──somebody deletes the rule──> DELETED
                         └──> LEFT_OUT, while the budget has no room

A rule that ends while its dataset is not public is forgotten instead, and made again after an undo.

A plan is read without a lock, and stored in one transaction. Then short transactions make the
rules, each with the row that names it. So any process may go on where another one was killed.

Each mirror has rules of its own, and only `nsync mirror remove` and `nsync did release` end them.
Nothing that another instance says does.

    manage.py       what `nsync mirror` does: list and add
    job.py          what the node does for data that come later
    checks.py       what `nsync status` says
    tables.py       the mirrors and their datasets
    targets.py      the RSEs and the quota of a mirror
    plan.py         which datasets are chosen, and what fits into the budget
    refusals.py     why a dataset must not get its rule
    routes.py       whether a transfer can reach an RSE
    moves.py        a mirror that goes to other RSEs, and rules that somebody has moved
    rules.py        makes and ends the rules
    progress.py     how far a mirror is, and what is wrong with it
    causes.py       why a rule makes no progress
    visibility.py   why others do not see the copies
"""
