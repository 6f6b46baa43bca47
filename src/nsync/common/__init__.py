"""Holds the small modules that all packages use, and that know nothing of the namespace.

clocks              the wall clock, and waiting
exit_codes          the exit codes of all commands
failpoints          the points at which a test can end the process
files               reading the files that people save, and replacing files as a whole
metrics             the Prometheus metrics of a node
net                 the rules for outgoing HTTP
withdrawal_reasons  the text that logs hold in place of a field
wording             ages, sizes and foreign texts for people
"""
