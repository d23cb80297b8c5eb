# hivewire: two commands do everything on a fresh machine: `make demo` and `make test`.
# Both set up what they need by themselves: see deploy/setup.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
export PATH := $(CURDIR)/$(BIN):$(PATH)
PAGE := cluster/api/ui/page
NAME ?=
SECONDS ?= 600
MINUTES ?= 30
PYTHONS ?= 3.11 3.12 3.13
AS_ROOT := $(if $(filter 0,$(shell id -u)),tests/machines)

.PHONY: help setup demo test check format lint types unit sim netns e2e vm chaos fuzz bench ui browser package lock clean

help:
	@echo "make demo    run a real cluster of five nodes on this machine and prove that it works"
	@echo "make test    run every test that this machine can run"
	@echo "make vm      clusters of virtual machines, with each kernel of Debian's (as root, with QEMU)"
	@echo "make check   format, lint, types, import contracts, unit and simulator tests"
	@echo "make bench   measure against peers (one: make bench NAME=commits|overlay|vip|ingress|...)"
	@echo "make package deb and rpm, for each of PYTHONS (3.11 3.12 3.13), in dist/"
	@echo "make ui      build the live page from its source; make browser: test it (npm, Chromium)"
	@echo "make chaos   long sweeps of the simulators; real daemons in MINUTES (30) of random faults"
	@echo "make fuzz    fuzz every decoder for SECONDS (600) each (one: make fuzz NAME=gossip_body|...)"

# Daemons start from compiled code also where the environment forbids writing it at run time.
setup: $(VENV)/.ready
	@$(BIN)/python -m compileall -q cluster gossip dataplane

$(VENV)/.ready: pyproject.toml deploy/requirements-dev.txt deploy/setup
	@PYTHON="$(PYTHON)" VENV="$(VENV)" deploy/setup
	@touch $@

demo: setup
	@$(BIN)/python -m tests.registry $(BIN)/python -m cluster.local.demo

# Clusters of real daemons mostly wait: two at a time, each with the tests of one file.
test: setup
	$(BIN)/python -m pytest tests/netns tests/sim tests/unit -n 3 --dist worksteal
	$(BIN)/python -m pytest $(AS_ROOT) tests/chaos tests/e2e -n 2 --dist loadfile --no-loadscope-reorder -m 'not thorough'

check: setup lint types
	$(BIN)/python -m pytest tests/sim tests/unit -n auto

lint: setup
	$(BIN)/ruff format --check .
	$(BIN)/ruff check --no-cache .
	$(BIN)/lint-imports

types: setup
	$(BIN)/mypy
	$(BIN)/pyright

format: setup
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

unit netns e2e: setup
	$(BIN)/python -m pytest tests/$@

sim: setup
	$(BIN)/python -m pytest tests/sim -n auto

vm: setup
	HIVEWIRE_KERNELS=all $(BIN)/python -m pytest tests/machines tests/vm --log-cli-level INFO

chaos: setup
	HIVEWIRE_SEEDS=1000 $(BIN)/python -m pytest tests/sim -n auto --timeout 3600
	HIVEWIRE_EXAMPLES=2000 $(BIN)/python -m pytest tests/unit -n auto --timeout 3600
	HIVEWIRE_MINUTES=$(MINUTES) $(BIN)/python -m pytest tests/chaos --log-cli-level INFO

# atheris has no wheel for every platform, so it is not among the development requirements.
fuzz: setup
	@$(BIN)/python -c 'import atheris' 2>/dev/null || \
		$(BIN)/pip install -q --disable-pip-version-check --require-hashes -r deploy/requirements-fuzz.txt
	@$(BIN)/python -m tests.fuzz --seconds $(SECONDS) $(NAME)

bench: setup
	@$(BIN)/python -m bench $(NAME)

# Only these two need Node.js: the built page is committed.
ui: $(PAGE)/node_modules
	cd $(PAGE) && npm run --silent build

browser: setup $(PAGE)/node_modules
	cd $(PAGE) && npm test --silent

$(PAGE)/node_modules: $(PAGE)/package-lock.json
	@command -v npm >/dev/null || { echo 'needs Node.js 18 or later and npm: apt install nodejs npm' >&2; exit 1; }
	cd $(PAGE) && npm ci --loglevel error --engine-strict --no-audit --no-fund --ignore-scripts
	@touch $@

# One package for each Python: Debian 12 has 3.11, Ubuntu 24.04 has 3.12, Debian 13 has 3.13.
package: setup
	@$(BIN)/python -c 'import click_man' 2>/dev/null || \
		$(BIN)/pip install -q --disable-pip-version-check --require-hashes -r deploy/requirements-package.txt
	@deploy/package/build $(PYTHONS)

# The lock names no index: it resolves from whatever index pip is configured with.
lock:
	uv pip compile -q --universal --python-version 3.11 --generate-hashes --no-emit-index-url \
		--no-emit-find-links --no-header --no-annotate pyproject.toml -o deploy/requirements.txt
	uv pip compile -q --universal --python-version 3.11 --generate-hashes --no-emit-index-url \
		--no-emit-find-links --no-header --no-annotate --extra dev pyproject.toml \
		-o deploy/requirements-dev.txt
	echo atheris==3.0.0 | uv pip compile -q --universal --python-version 3.11 --generate-hashes \
		--no-emit-index-url --no-emit-find-links --no-header --no-annotate - -o deploy/requirements-fuzz.txt
	printf 'click-man\nnfpm\n' | uv pip compile -q --universal --python-version 3.11 --generate-hashes \
		--no-emit-index-url --no-emit-find-links --no-header --no-annotate - -o deploy/requirements-package.txt

clean:
	rm -rf $(VENV) $(PAGE)/node_modules dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
