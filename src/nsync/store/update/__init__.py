"""Keeps the catalogue up to date with the logs: `indexer` reads each new segment, `affected` finds
the older statements that it concerns, `deriver` applies the rules, and `updater` calls them in
order. `run_check` finds the ops of runs that need no rules, and `rebuild` derives all again.
`group` derives the changesets of a backlog in memory (`pending`), and stores the result once."""
