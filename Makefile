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
NAME ?=
SECONDS ?= 600
MINUTES ?= 30
SEED ?= 1
SEEDS ?= 300
PYTHONS ?= 3.11 3.12 3.13
MODE ?= root
STAGES ?=
MARKERS ?= not slow
# Paths of unit tests and simulations that `test` and `test-host` leave out.
OMIT :=

.PHONY: help setup demo test test-host check format lint types unit sim netns e2e coverage docs reference fresh
.PHONY: applications streams guests examples tutorial postgres smoke machines machines-all life-cycle
.PHONY: real-scenarios rootless pythons release release-files release-check audit formats
.PHONY: vm vm-quick vm-clusters vm-package vm-reboot vm-rules
.PHONY: simulate chaos chaos-seeds chaos-examples chaos-daemons chaos-status injected-faults
.PHONY: compose-comparison fuzz mutations bench ui browser package lock clean

help:
	@echo "make demo          Run a five-node cluster on this host, send traffic and kill nodes"
	@echo "make test          Run the unit, simulation, network, end-to-end and chaos tests (all: MARKERS=)"
	@echo "make check         Run the formatter, linters, type checkers, unit tests and simulations"
	@echo "make simulate      Run a cluster under random faults in virtual time (SEED=7, or SEED=1-100)"
	@echo "make docs          Build the manual in docs/_build/html"
	@echo "make reference     Regenerate the pages in docs/reference that are derived from the code"
	@echo "make formats       Record the wire and disk formats of this version in tests/data/releases"
	@echo "make coverage      Measure the coverage of the unit, simulation and network tests"
	@echo "make fresh         Run demo and test on a minimal Debian 13 (root; MODE=root|user|container)"
	@echo "make applications  Test PostgreSQL, nginx and HAProxy under faults (root)"
	@echo "make real-scenarios  Run the simulator's scenarios on real clusters (root)"
	@echo "make streams       Send 100 MB through each command, with stalls and cut connections (root)"
	@echo "make guests        Attach podman containers, a VM and a WireGuard client to a network (root)"
	@echo "make examples      Deploy the stacks in deploy/examples and check that they serve (root)"
	@echo "make compose-comparison  Compare the Compose parser with docker-compose, on new random inputs"
	@echo "make tutorial      Deploy an application from source, with sshd, buildah and Chromium (root)"
	@echo "make postgres      Run the short PostgreSQL test (root; HIVEWIRE_MINUTES=30 adds faults)"
	@echo "make smoke         Run the application and guest tests that CI runs (root)"
	@echo "make machines      Test installation with SSH and Ansible, and an upgrade under load"
	@echo "make life-cycle    Run the Django tutorial, from fresh servers to a restored database (root)"
	@echo "make vm            Test clusters of virtual machines with Debian's kernels (root)"
	@echo "make bench         Run the benchmarks (some of them: NAME='idle cli') and save the results"
	@echo "make package       Build a deb and an rpm for each of PYTHONS (3.11 3.12 3.13) in dist/"
	@echo "make release       Build the wheel, packages, SBOM and checksums of a commit (SIGNING_KEY=FILE)"
	@echo "make release-files Build the release twice, and compare, verify and install its files (root)"
	@echo "make audit         Check the locked dependencies for security advisories (needs the network)"
	@echo "make ui            Build the dashboard; make browser tests it in Chromium"
	@echo "make chaos         Run SEEDS (300) simulations, and MINUTES (30) of random faults on real daemons"
	@echo "make injected-faults  Check what doctor prints for each of a list of faults (root)"
	@echo "make fuzz          Fuzz each decoder for SECONDS (600) (one of them: NAME=gossip_body|...)"
	@echo "make mutations     Check that the tests catch a list of small faults (root; some: NAME=raft/)"
	@echo "make release-check Run every suite and record the results (root; some: STAGES='fuzz guests')"

# setup-GROUP also installs the system packages of a group in deploy/setup.
SETUP_GROUPS := $(addprefix setup-,demo test nodejs browser bench docs fresh applications guests examples tutorial vm release release-files)
.PHONY: $(SETUP_GROUPS)
.NOTPARALLEL:
setup $(SETUP_GROUPS):
	@env $(PYTHON) -u deploy/setup $(patsubst setup-%,%,$(filter setup-%,$@))
	@$(BIN)/python -m compileall -q cluster gossip dataplane

demo: setup-demo
	@$(BIN)/python -m deploy.demo

# These tests run in virtual time and depend on neither the user nor the host's load.
PURE_TESTS := tests/scenarios tests/sim $(addprefix tests/unit/,agent allocation ca control model state)
HOST_UNIT_TESTS := tests/unit $(addprefix --ignore=,$(PURE_TESTS) $(OMIT))
PARALLEL_PYTEST := $(BIN)/python -m pytest -m '$(MARKERS)' -n 4 --dist worksteal
# Empty if user namespaces are denied. pytest names its temporary directory after LOGNAME, and
# could not delete the files of other runs from inside the namespace.
UNSHARE := $(shell unshare -Urnm true 2>/dev/null && echo env LOGNAME=userns$$(id -u) unshare -Urnm)
# These cover rootless nodes, but need /dev/net/tun, which some hosts allow only to root.
ROOTLESS_TUN_TESTS := $(addprefix tests/netns/,test_egress.py \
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

# The pure tests use the CPU time that the others leave. The pipe holds their report until the end.
# A test can get almost none for as long as the others run, hence the long timeout.
test: private SHELL := bash
test: export HIVEWIRE_SEEDS ?= 2
test: export HIVEWIRE_EXAMPLES ?= 10
test: setup-test
	set -o pipefail; nice -n 19 $(BIN)/python -m pytest $(filter-out $(OMIT),$(PURE_TESTS)) \
		-m '$(MARKERS)' -q -n 2 --dist worksteal --timeout 3600 2>&1 | \
		{ ($(RUN_HOST_TESTS)) </dev/null; status=$$?; cat; exit $$status; }

test-host: setup-test
	$(RUN_HOST_TESTS)

check: setup-test lint types
	$(BIN)/python -m pytest tests/sim tests/unit -n auto

lint: setup
	$(BIN)/ruff format --check .
	$(BIN)/ruff check --no-cache .
	$(BIN)/lint-imports

types: setup-nodejs
	$(BIN)/mypy
	$(BIN)/mypy deploy/setup
	$(BIN)/pyright

format: setup
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

unit e2e: setup-test
	$(BIN)/python -m pytest tests/$@

netns: setup-test
	$(NETNS_WRAPPER) $(BIN)/python -m pytest tests/netns

sim: setup
	$(BIN)/python -m pytest tests/scenarios tests/sim -n auto --dist worksteal

simulate: setup
	@$(BIN)/python -m tests.simulator $(SEED) $(SCENARIO) $(if $(VERBOSE),--verbose)

# The end-to-end tests are not measured: their daemons are killed, and their helpers are confined.
coverage: setup-test
	$(BIN)/coverage erase
	$(BIN)/coverage run -m pytest tests/netns tests/sim tests/unit -n 4 --dist worksteal --timeout 900
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage html --quiet
	$(BIN)/coverage report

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

# Run this whenever a dependency changes. It tests the last commit, not the working tree.
fresh: setup-fresh
	tests/fresh $(MODE) demo test MARKERS=

# It tests the last commit, and needs micromamba on PATH.
pythons: setup-test
	$(BIN)/python -m pytest tests/pythons --timeout 900

# The slow tests too, as CI's unprivileged user. It tests the last commit, and needs root.
rootless: setup-test
	.ci/run rootless

applications: setup-applications
	$(BIN)/python -m pytest tests/applications -n 3 --dist loadfile --timeout 900

real-scenarios: setup-applications
	$(BIN)/python -m pytest tests/clusters -n 3 --dist worksteal

streams: setup-test
	$(BIN)/python -m pytest tests/streams --log-cli-level INFO

# The netavark plugin needs a newer podman than Debian 12's, so its tests need micromamba on PATH.
guests: setup-guests
	$(BIN)/python -m pytest tests/guests

# Debian has no Traefik package. It comes from conda-forge, so its test needs micromamba on PATH.
examples: setup-examples
	$(BIN)/python -m pytest tests/examples -n 2 --dist loadfile --timeout 900

# Docker Compose comes from conda-forge too. `make test` uses its recorded answers.
compose-comparison: setup
	$(BIN)/python -m pytest tests/compose_comparison -n 2 -rP --timeout 1800

tutorial: setup-tutorial
	$(BIN)/python -m pytest tests/tutorial -n 3 --dist loadfile

postgres: setup-applications
	$(BIN)/python -m pytest tests/applications/test_postgres.py --log-cli-level INFO

smoke: setup-applications setup-guests
	$(BIN)/python -m pytest tests/applications tests/guests -m smoke -n 3 --dist loadfile --timeout 900

machines: setup-test
	$(BIN)/python -m pytest tests/machines -m 'not thorough'

machines-all: setup-test
	$(BIN)/python -m pytest tests/machines --log-cli-level INFO --ignore tests/machines/test_life_cycle.py

life-cycle: setup-tutorial setup-fresh
	$(BIN)/python -m pytest tests/machines/test_life_cycle.py --capture no

# One cluster, with the oldest kernel only.
vm-quick: setup-vm
	$(BIN)/python -m pytest tests/vm/test_cluster.py

vm: machines-all vm-clusters vm-package vm-reboot vm-rules

vm-clusters: setup-vm
	HIVEWIRE_KERNELS=all $(BIN)/python -m pytest tests/vm --log-cli-level INFO \
		$(patsubst %,--ignore tests/vm/test_%.py,package reboot kernel_rules)

vm-package vm-reboot: vm-%: setup-vm
	HIVEWIRE_KERNELS=all $(BIN)/python -m pytest tests/vm/test_$*.py --log-cli-level INFO

vm-rules: setup-vm
	$(BIN)/python -m pytest tests/vm/test_kernel_rules.py -n 2 --dist worksteal --verbose

chaos: chaos-seeds chaos-examples chaos-daemons chaos-status

chaos-seeds: setup-test
	HIVEWIRE_SEEDS=$(SEEDS) $(BIN)/python -m pytest tests/sim -n auto --timeout 3600

chaos-examples: setup-test
	HIVEWIRE_EXPLORE=1 HIVEWIRE_EXAMPLES=2000 \
		$(BIN)/python -m pytest tests/unit -m hypothesis -n auto --timeout 3600

chaos-daemons: setup-test
	HIVEWIRE_MINUTES=$(MINUTES) $(BIN)/python -m pytest tests/chaos --log-cli-level INFO

chaos-status: setup-applications
	HIVEWIRE_MINUTES=$(MINUTES) $(BIN)/python -m pytest tests/status -k test_random_faults --log-cli-level INFO

injected-faults: setup-applications
	$(BIN)/python -m pytest tests/status -k test_table --log-cli-level INFO

# Each shard, such as vm-rules.1, runs a third of a target's tests, which fits a stage on a slow host.
SHARDS := $(foreach target,vm-rules chaos-seeds chaos-examples,$(target).1 $(target).2 $(target).3)
.PHONY: $(SHARDS)
$(SHARDS):
	@$(MAKE) --no-print-directory $(basename $@) HIVEWIRE_SHARD=$(subst .,,$(suffix $@))/3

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
	@$(BIN)/python -m bench $(NAME)

# The built page is committed, so users need no Node.js.
ui: setup-nodejs $(PAGE)/node_modules
	cd $(PAGE) && npm run --silent build

browser: setup-browser $(PAGE)/node_modules
	cd $(PAGE) && npm test --silent

$(PAGE)/node_modules: $(PAGE)/package-lock.json
	cd $(PAGE) && npm ci --loglevel error --engine-strict --no-audit --no-fund --ignore-scripts
	@touch $@

# One package for each Python: Debian 12 has 3.11, Ubuntu 24.04 has 3.12, Debian 13 has 3.13.
package: setup
	@$(BIN)/pip install -q --disable-pip-version-check --require-hashes -r deploy/requirements-package.txt
	@deploy/package/build $(PYTHONS)

release: setup-release
	@deploy/release/build $(PYTHONS)

release-files: setup-release-files $(AUDIT_VENV)/installed
	$(BIN)/python -m pytest tests/release --timeout 900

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
