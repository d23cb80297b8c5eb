# Every target installs its own prerequisites (see deploy/setup), so `make demo` and `make test`
# work on a fresh machine.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
export PATH := $(CURDIR)/$(BIN):$(PATH):/usr/sbin:/sbin
# Without cached bytecode, every test process and daemon would compile its modules again.
unexport PYTHONDONTWRITEBYTECODE
PAGE := cluster/api/dashboard/page
AUDIT_VENV := $(VENV)/audit
BENCH_VENV := $(VENV)/bench
# The package uses the distribution's Python, which is faster than a default build from source.
BENCH_PYTHON ?= /usr/bin/$(notdir $(PYTHON))
NAME ?=
SECONDS ?= 600
SEED ?= 1
PYTHONS ?= 3.11 3.12 3.13 3.14
STAGES ?=
MARKERS ?= not slow
# Paths of unit tests and simulations that `test` and `test-host` leave out.
OMIT :=

.PHONY: help demo setup format check reference formats docs
.PHONY: test simulate explore mutations fuzz suites bench package release-check release
# CI and the manual use these too.
.PHONY: test-host test-netns lint types ui audit lock clean

help:
	@echo "Develop"
	@echo "  demo           Run a five-node cluster on this host, send traffic and kill nodes"
	@echo "  setup          Install hivewire and the development tools in .venv"
	@echo "  format         Format the code, and apply the linter's fixes"
	@echo "  reference      Regenerate the pages in docs/reference that are derived from the code"
	@echo "  formats        Record the wire and disk formats of this version in tests/data/releases"
	@echo "  docs           Build the manual in docs/_build/html"
	@echo
	@echo "Test"
	@echo "  check          Run the linters (lint), type checkers (types), unit tests and simulations"
	@echo "  test           Run the unit, simulation, network, end-to-end and chaos tests (all: MARKERS=)"
	@echo "  simulate       Run a cluster in virtual time (SEED=7 or SEED=1-100; SCENARIO, VERBOSE)"
	@echo "  explore        Run every search from new seeds for MINUTES (10) (some: NAME='clusters fuzz')"
	@echo "  mutations      Check that the tests catch a list of small faults (root; some: NAME=raft/)"
	@echo "  fuzz           Fuzz each decoder for SECONDS (600) (one of them: NAME=gossip_body)"
	@echo "  suites         List the other suites, such as test-applications"
	@echo
	@echo "Release"
	@echo "  bench          Run the benchmarks and save the results (some: NAME='idle cli')"
	@echo "  package        Build a deb and an rpm for each of PYTHONS (3.11 to 3.14) in dist/"
	@echo "  release-check  Run every suite and record the results (root; some: STAGES='fuzz guests')"
	@echo "  release        Build the wheel, packages, SBOM and checksums of a commit (SIGNING_KEY=FILE)"

# setup-GROUP also installs the system packages of a group in deploy/setup.
SETUP_GROUPS := $(addprefix setup-,demo test nodejs browser bench docs fresh applications guests examples tutorial vm systems release release-files)
.PHONY: $(SETUP_GROUPS)
.NOTPARALLEL:
setup $(SETUP_GROUPS):
	@env $(PYTHON) -u deploy/setup $(patsubst setup-%,%,$(filter setup-%,$@))
	@$(BIN)/python -m compileall -q cluster gossip dataplane

demo: setup-demo
	@$(BIN)/python -m deploy.demo

# These tests run in virtual time and depend on neither the user nor the host's load.
PURE_TESTS := tests/simulation/scenarios tests/simulation/protocols $(addprefix tests/unit/,agent allocation ca control model state)
HOST_UNIT_TESTS := tests/unit $(addprefix --ignore=,$(PURE_TESTS) $(OMIT))
PARALLEL_PYTEST := $(BIN)/python -m pytest -m '$(MARKERS)' -n 4 --dist worksteal
# Empty if user namespaces are denied. pytest names its temporary directory after LOGNAME, and
# could not delete the files of other runs from inside the namespace.
UNSHARE := $(shell unshare -Urnm true 2>/dev/null && echo env LOGNAME=userns$$(id -u) unshare -Urnm)
# These cover rootless nodes, but need /dev/net/tun, which some hosts allow only to root.
ROOTLESS_TUN_TESTS := $(addprefix tests/netns/,test_pasta.py \
	test_encryption.py::test_vip_and_large_transfers_work_when_encrypted \
	'test_net_admin.py::test_task_and_exec_administer_only_their_sandbox[container]')
ifeq ($(shell id -u),0)
RUN_NETNS_AND_UNIT_TESTS := $(PARALLEL_PYTEST) tests/netns $(HOST_UNIT_TESTS) \
	$(if $(UNSHARE),&& $(UNSHARE) $(BIN)/python -m pytest $(ROOTLESS_TUN_TESTS))
else
NETNS_WRAPPER := $(UNSHARE)
RUN_NETNS_AND_UNIT_TESTS := \
	$(NETNS_WRAPPER) $(PARALLEL_PYTEST) tests/netns && $(PARALLEL_PYTEST) $(HOST_UNIT_TESTS)
endif
# End-to-end tests are often idle, so several files run in parallel, each with its own cluster.
RUN_HOST_TESTS := $(RUN_NETNS_AND_UNIT_TESTS) && \
	$(BIN)/python -m pytest tests/chaos tests/e2e -m '$(MARKERS)' -n 4 --dist loadfile --no-loadscope-reorder

# The pure tests run beside the others, and the pipe holds their report until the end. With a lower
# priority, they would never finish on a busy host.
test: private SHELL := bash
test: export HIVEWIRE_SEEDS ?= 2
test: export HIVEWIRE_EXAMPLES ?= 10
test: setup-test
	set -o pipefail; $(BIN)/python -m pytest $(filter-out $(OMIT),$(PURE_TESTS)) \
		-m '$(MARKERS)' -q -n 2 --dist worksteal 2>&1 | \
		{ ($(RUN_HOST_TESTS)) </dev/null; status=$$?; cat; exit $$status; }

test-host: setup-test
	$(RUN_HOST_TESTS)

test-netns: setup-test
	$(NETNS_WRAPPER) $(BIN)/python -m pytest tests/netns

# Every other test-NAME takes its prerequisites and its command from the table in tests/suites.py.
SUITE_TABLE := $(PYTHON) -m tests.suites
.SECONDEXPANSION:
test-%: $$(shell $(SUITE_TABLE) setup $$*)
	$(or $(shell $(SUITE_TABLE) command $*),$(error invalid suite '$*': see `make suites`))

suites:
	@$(SUITE_TABLE) list

check: setup-test lint types
	$(BIN)/python -m pytest tests/simulation/protocols tests/unit -n auto

lint: setup
	$(BIN)/ruff format --check .
	$(BIN)/ruff check --no-cache .
	$(BIN)/lint-imports
	$(BIN)/python -m pytest -q tests/unit/test_structure.py

types: setup-nodejs
	$(BIN)/mypy
	$(BIN)/mypy deploy/setup
	$(BIN)/pyright

format: setup
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

simulate: setup
	@$(BIN)/python -m tests.simulation.simulator $(SEED) $(SCENARIO) $(if $(VERBOSE),--verbose)

# Without atheris, the report says that the fuzzers have not run.
explore: setup-test
	@$(BIN)/python -c 'import atheris' 2>/dev/null || $(BIN)/pip install -q \
		--disable-pip-version-check --require-hashes -r deploy/requirements-fuzz.txt || true
	@exec $(BIN)/python -m tests.explore --minutes $(or $(MINUTES),10) $(NAME)

# Warnings, such as broken links, fail the build.
docs: setup-docs
	$(BIN)/sphinx-build --quiet --fresh-env --fail-on-warning --nitpicky docs docs/_build/html
	@echo "Open docs/_build/html/index.html"

# The generated pages are committed, and a unit test fails if one is out of date.
reference: setup
	$(BIN)/python -m docs.generate

# The record is committed, and a unit test fails if it is out of date. It runs a one-node cluster.
formats: setup-test
	$(BIN)/python -m tests.formats

# atheris has no wheel for every platform, so it is not among the development requirements.
fuzz: setup
	@$(BIN)/python -c 'import atheris' 2>/dev/null || \
		$(BIN)/pip install -q --disable-pip-version-check --require-hashes -r deploy/requirements-fuzz.txt
	@$(BIN)/python -m tests.fuzz --seconds $(SECONDS) $(NAME)

release-check: setup
	@$(BIN)/python -m tests.release_check $(STAGES)

mutations: setup-test
	@$(BIN)/python -m tests.mutations $(NAME)

bench: setup-bench
	@HIVEWIRE_VENV=$(BENCH_VENV) $(BENCH_PYTHON) -u deploy/setup
	@$(BENCH_VENV)/bin/python -m compileall -q cluster gossip dataplane
	@PATH="$(CURDIR)/$(BENCH_VENV)/bin:$$PATH" $(BENCH_VENV)/bin/python -m bench $(NAME)

# The built page is committed, so users need no Node.js.
ui: setup-nodejs $(PAGE)/node_modules
	cd $(PAGE) && npm run --silent build

$(PAGE)/node_modules: $(PAGE)/package-lock.json
	cd $(PAGE) && npm ci --loglevel error --engine-strict --no-audit --no-fund --ignore-scripts
	@touch $@

# One package for each Python. docs/guides/install.md names the distributions that have them.
package: setup
	@$(BIN)/pip install -q --disable-pip-version-check --require-hashes -r deploy/requirements-package.txt
	@deploy/package/build $(PYTHONS)

release: setup-release
	@deploy/release/build $(PYTHONS)

audit: setup-nodejs $(AUDIT_VENV)/installed
	@$(AUDIT_VENV)/bin/python deploy/release/audit.py

$(AUDIT_VENV)/installed: deploy/requirements-audit.txt
	@$(BIN)/python -m venv --clear --without-pip $(AUDIT_VENV)
	@$(BIN)/pip --python $(AUDIT_VENV)/bin/python install -q --disable-pip-version-check \
		--require-hashes -r $< || { echo "NOT CHECKED: failed to install pip-audit. Check the network."; exit 2; }
	@touch $@

# The lock names no index: it resolves from whatever index pip is configured with.
lock:
	uv pip compile -q --universal --python-version 3.11 --generate-hashes --no-emit-index-url \
		--no-emit-find-links --no-header --no-annotate pyproject.toml -o deploy/requirements.txt
	uv pip compile -q --universal --python-version 3.11 --generate-hashes --no-emit-index-url \
		--no-emit-find-links --no-header --no-annotate --extra dev pyproject.toml \
		-o deploy/requirements-dev.txt
	printf 'editables\nhatchling\n' | uv pip compile -q --universal --python-version 3.11 \
		--generate-hashes --constraint deploy/requirements-dev.txt \
		--no-emit-index-url --no-emit-find-links --no-header --no-annotate - -o deploy/requirements-editable.txt
	echo atheris==3.0.0 | uv pip compile -q --universal --python-version 3.11 --generate-hashes \
		--no-emit-index-url --no-emit-find-links --no-header --no-annotate - -o deploy/requirements-fuzz.txt
	printf 'click-man\nnfpm\npackaging\nsetuptools\n' | uv pip compile -q --universal \
		--python-version 3.11 --generate-hashes --constraint deploy/requirements-dev.txt \
		--no-emit-index-url --no-emit-find-links --no-header --no-annotate - -o deploy/requirements-package.txt
	printf 'cyclonedx-bom\nhatchling\npip\n' | uv pip compile -q --universal --python-version 3.11 \
		--generate-hashes --constraint deploy/requirements-dev.txt --constraint deploy/requirements-package.txt \
		--no-emit-index-url --no-emit-find-links --no-header --no-annotate - -o deploy/requirements-release.txt
	echo pip-audit | uv pip compile -q --universal --python-version 3.11 --generate-hashes \
		--no-emit-index-url --no-emit-find-links --no-header --no-annotate - -o deploy/requirements-audit.txt

clean:
	rm -rf $(VENV) $(PAGE)/node_modules dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
	rm -rf docs/_build htmlcov .coverage
