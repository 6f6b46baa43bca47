# Needs python3 >= 3.9 with venv, and a pip index. Everything else is installed into .venv.
PYTHON ?= python3
OLDEST_PYTHON ?= python3.9
# Older Rucios, the oldest dependencies and coffea have no builds for the newest Python.
INSTALLATION_PYTHON ?= python3.11
BIN := .venv/bin
OLDEST := .venv/oldest
PROGRAMS := .venv/cluster
READER := .venv/readers/$(if $(filter Windows_NT,$(OS)),Scripts,bin)/python
PYTEST_OPTIONS := --numprocesses 2 --dist loadfile --no-loadscope-reorder -rfE
PYTEST := $(BIN)/python -m pytest $(PYTEST_OPTIONS)
# Folders or files below tests/, as in: make test-long PART="models/planted web"
PART ?=
TESTS = $(addprefix tests/,$(PART))

# The tests start hundreds of processes. Each would compile every module again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo test test-system test-oldest test-long test-installation test-containers test-random test-readers test-newest-rucio coverage audit dist ci check docs bench bench-quick constraints clean

demo: .venv/testbed.stamp  ## three Rucio instances that share open data, start to end
	$(BIN)/nsync demo

test: .venv/dev.stamp  ## the property suite, one test of each rule, and the demonstration; its last line names the programs that are missing
	$(PYTEST) --tier=quick $(TESTS)

test-system: .venv/dev.stamp  ## the other tests that each change must pass: processes, servers, sites and older releases
	$(PYTEST) --tier=system --numprocesses 3 $(TESTS)  # these tests often wait for servers

test-oldest: $(OLDEST)/stamp  ## the library and the daemon on Python 3.9, which Rucio's images have
	$(OLDEST)/bin/python -m pytest --numprocesses 3 --dist loadfile -rfE tests/conformance tests/library \
		tests/system/documentation/test_examples.py tests/node/test_daemon.py tests/transport/test_limits.py

test-long: .venv/dev.stamp  ## what the two tiers leave out: full numbers, further cases and planted faults; it takes hours
	NSYNC_LONG=1 $(PYTEST) --numprocesses 3 $(TESTS)

test-long-%: .venv/dev.stamp  ## one part of that, such as test-long-core; docs/developer/testing.md lists the parts
	NSYNC_LONG=1 $(PYTEST) --numprocesses 3 --part=$* $(SPREAD) $(TESTS)

# These parts have few files, whose tests share no state. So several processes work on one file.
test-long-simulation test-long-sharing test-long-walks test-long-histories test-long-twins test-long-private test-long-deletions test-long-following test-long-planted: SPREAD = --dist worksteal

test-installation: .venv/installation/stamp  ## installs from the package index: other Rucios, other Pythons, the oldest dependencies, the images
	NSYNC_LONG=1 .venv/installation/bin/python -m pytest $(PYTEST_OPTIONS) --tier=installation $(TESTS)

test-containers: .venv/dev.stamp $(PROGRAMS)/stamp  ## as root: builds the images, and runs compose and the chart in a network of their own
	PATH="$(CURDIR)/$(BIN):$$PATH:$(CURDIR)/$(PROGRAMS)/bin" $(BIN)/python -m tests.system.containers $(BIN)/python -m pytest -rfE --tier=containers $(or $(TESTS),tests/system/containers)

test-random: .venv/dev.stamp  ## new random examples; add each one that fails as a fixed case
	NSYNC_RANDOM=1 $(PYTEST) -m hypothesis $(TESTS)

# tests/conftest.py prepares Rucio's server, which needs Linux.
test-readers:  ## the client alone, also on Windows and macOS
	$(PYTHON) -m venv .venv/readers
	$(READER) -m pip install --quiet ".[client]" pytest pytest-timeout hypothesis
	NSYNC_PATIENCE=0 $(READER) -m pytest --noconftest tests/client/download tests/client/test_local_names.py tests/cli/test_files.py

test-newest-rucio: .venv/dev.stamp  ## both tiers with Rucio's newest release or candidate; the next target installs the usual one again
	rm .venv/dev.stamp
	$(BIN)/python -m pip install --quiet --pre --upgrade rucio
	$(PYTEST) $(TESTS)

coverage: export CHECKOUT = $(CURDIR)
coverage: .venv/dev.stamp  ## the branches that both tiers and their child processes run; Python 3.14 measures them fastest
	$(BIN)/python -m pip install --quiet 'coverage>=7.10.3'
	rm -rf .venv/coverage
	status=0; $(BIN)/coverage run -m pytest $(PYTEST_OPTIONS) --numprocesses 3 $(TESTS) || status=$$?; \
		$(BIN)/coverage combine --quiet && $(BIN)/coverage json -o .venv/coverage/report.json && \
		$(BIN)/python -m tools.coverage_by_package .venv/coverage/report.json && exit $$status

audit:  ## fails if constraints.txt gives this Python a version with a known vulnerability
	$(PYTHON) -m venv .venv/audit
	.venv/audit/bin/python -m pip install --quiet --upgrade pip-audit
	.venv/audit/bin/pip-audit --strict --no-deps --disable-pip --requirement constraints.txt

dist:  ## the wheel and the source archive, in dist/; it checks and installs them
	rm -rf dist && $(PYTHON) -m venv --clear .venv/dist
	.venv/dist/bin/python -m pip install --quiet build twine
	.venv/dist/bin/python -m build && .venv/dist/bin/twine check --strict dist/*
	.venv/dist/bin/python -m pip install --quiet dist/*.whl && .venv/dist/bin/nsync --version

ci:  ## all that a change must pass; on Debian 12, as root or with sudo
	.ci/run

check: .venv/dev.stamp  ## the checks that every commit passes
	$(BIN)/ruff check src tests benchmarks examples tools
	$(BIN)/ruff format --check src tests benchmarks examples tools
	$(BIN)/mypy
	$(BIN)/lint-imports

docs: .venv/docs.stamp  ## the manual as a site with search, in site/; any warning is an error
	$(BIN)/python -m tools.reference $(if $(CI),--check)
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build  # pyproject.toml excludes MkDocs 2
	@echo "To read it at http://127.0.0.1:8000, run: python3 -m http.server --bind 127.0.0.1 --directory site"

bench-quick: .venv/dev.stamp  ## every measurement at a hundredth of its size
	$(BIN)/python -m benchmarks --quick

bench: .venv/dev.stamp  ## every measurement at full size, recorded in the documentation; started again it goes on at this commit
	$(BIN)/python -m benchmarks --record

constraints: .venv/dev.stamp  ## the newest versions of everything, for each Python that is supported: test with them, then commit the file
	$(BIN)/python -m pip install --quiet uv
	echo 'rucio>=41' > .venv/rucio.txt  # or an old Rucio is chosen, since it caps fewer packages
	$(BIN)/uv pip compile pyproject.toml --constraint .venv/rucio.txt --all-extras --universal --python-version 3.9 --no-annotate --upgrade --quiet --output-file constraints.txt

clean:  ## what the other targets made; testbeds stay
	rm -rf dist site .venv .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis

# A stamp is renewed when one of these two files changes; the package is installed editable, so a change of a source needs nothing.
.venv/%.stamp: pyproject.toml constraints.txt
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	$(BIN)/python -m pip install --quiet --upgrade pip  # the one of Python 3.9.0 cannot install editable
	$(BIN)/python -m pip install --quiet --constraint constraints.txt --editable '.[$(EXTRAS)]'
	touch $@

.venv/testbed.stamp: EXTRAS = testbed
.venv/docs.stamp: EXTRAS = testbed,docs
.venv/dev.stamp: EXTRAS = testbed,dev

$(OLDEST)/stamp: pyproject.toml constraints.txt
	$(OLDEST_PYTHON) -c 'import sys; assert sys.version_info[:2] == (3, 9), "OLDEST_PYTHON must be Python 3.9"'
	$(OLDEST_PYTHON) -m venv --clear $(OLDEST)
	$(OLDEST)/bin/python -m pip install --quiet --upgrade pip
	$(OLDEST)/bin/python -m pip install --quiet --constraint constraints.txt --editable '.[testbed]' pytest pytest-timeout pytest-xdist hypothesis matplotlib
	touch $@

.venv/installation/stamp: pyproject.toml constraints.txt
	$(INSTALLATION_PYTHON) -m venv --clear .venv/installation
	.venv/installation/bin/python -m pip install --quiet --constraint constraints.txt --editable '.[testbed,dev]'
	touch $@

# Debian builds mod_wsgi and gfal2 for its own Python, whichever one runs the tests.
.venv/debian/stamp: pyproject.toml constraints.txt
	/usr/bin/python3 -m venv --clear .venv/debian
	.venv/debian/bin/python -m pip install --quiet --constraint constraints.txt --editable . 'rucio[postgresql]'
	touch $@

# Compose, and the parts of Kubernetes on which the chart is installed.
$(PROGRAMS)/stamp:
	micromamba create --yes --quiet --prefix $(CURDIR)/$(PROGRAMS) --override-channels --channel conda-forge \
		docker-compose kubernetes-helm kubernetes-server kubernetes-client etcd traefik
	touch $@
