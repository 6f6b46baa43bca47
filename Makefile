# Needs python3 >= 3.9 with venv, and a pip index. Everything else is installed into .venv.
PYTHON ?= python3
OLDEST_PYTHON ?= python3.9
BIN := .venv/bin
OLDEST := .venv/oldest
PROGRAMS := .venv/cluster
PYTEST := $(BIN)/python -m pytest --numprocesses 2 --dist loadfile --no-loadscope-reorder -rfE
# Folders or files below tests/, as in: make test-long PART="planted bridge/web"
PART ?=
TESTS = $(addprefix tests/,$(PART))

# The tests start hundreds of processes. Each would compile every module again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo test test-system test-oldest test-long test-installation test-containers test-random check docs bench bench-quick constraints clean

demo: .venv/testbed.stamp  ## three Rucio instances that share open data, start to end
	$(BIN)/nsync demo

test: .venv/dev.stamp  ## the property suite, each promise once, and the demonstration; its last line names the programs that are missing
	$(PYTEST) --tier=quick $(TESTS)

test-system: .venv/dev.stamp  ## the other tests that each change must pass: processes, servers, sites and older releases
	$(PYTEST) --tier=system --numprocesses 3 $(TESTS)  # these tests often wait for servers

test-oldest: $(OLDEST)/stamp  ## the library and the daemon on Python 3.9, which Rucio's images have
	$(OLDEST)/bin/python -m pytest --numprocesses 2 --dist loadfile -rfE tests/conformance tests/integration/library \
		tests/integration/documentation/test_examples.py tests/integration/node/test_daemon.py

test-long: .venv/dev.stamp  ## both tiers with full numbers, and the long tests, such as planted faults; always the same cases
	NSYNC_LONG=1 $(PYTEST) $(TESTS)

test-installation: .venv/dev.stamp  ## installs from the package index: other Rucios, other Pythons, the oldest dependencies, the images
	NSYNC_LONG=1 $(PYTEST) --tier=installation $(TESTS)

test-containers: .venv/dev.stamp $(PROGRAMS)/stamp  ## as root: builds the images, and runs compose and the chart in a network of their own
	PATH="$(CURDIR)/$(BIN):$$PATH:$(CURDIR)/$(PROGRAMS)/bin" $(BIN)/python -m tests.containers $(BIN)/python -m pytest -rfE --tier=containers $(or $(TESTS),tests/containers)

test-random: .venv/dev.stamp  ## new random examples; add each one that fails as a fixed case
	NSYNC_RANDOM=1 $(PYTEST) -m hypothesis $(TESTS)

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
	$(BIN)/uv pip compile pyproject.toml --all-extras --universal --python-version 3.9 --no-annotate --upgrade --quiet --output-file constraints.txt

clean:  ## what the other targets made; testbeds stay
	rm -rf site .venv .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis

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

# Compose, and the parts of Kubernetes on which the chart is installed.
$(PROGRAMS)/stamp:
	micromamba create --yes --quiet --prefix $(CURDIR)/$(PROGRAMS) --override-channels --channel conda-forge \
		docker-compose kubernetes-helm kubernetes-server kubernetes-client etcd traefik
	touch $@
