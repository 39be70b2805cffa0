# Every target installs what it needs into .venv first, once; `make PYTHON=python3.15` names another Python.
PYTHON ?= python3
VENV := .venv
WINE ?= build/wine
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip
# Stamps: the library is installed; the tools of development are, too; and so is MkDocs.
RUNTIME := $(VENV)/.runtime
READY := $(VENV)/.ready
MKDOCS := $(VENV)/.mkdocs
# PyPI's torch brings 4 GB of CUDA libraries, so PyTorch's CPU build is tried first, unless the machine
# has an NVIDIA GPU or pip is configured with other sources. TORCH=cpu or TORCH=default overrides that.
TORCH ?= auto
CPU_INDEX ?= https://download.pytorch.org/whl/cpu
GPU := $(wildcard /dev/nvidiactl /dev/dxg)
WANTS_CPU_auto := test -z "$(GPU)" && ! $(PIP) config list | grep -E 'index|find-links' >/dev/null
WANTS_CPU_cpu := true
WANTS_CPU_default := false
WANTS_CPU := $(or $(WANTS_CPU_$(TORCH)),$(error TORCH=$(TORCH); allowed: auto, cpu, default))
# Only the named wheel comes from that index, at its pinned version.
INSTALL_CPU := $(PIP) install --no-deps --only-binary :all: --index-url $(CPU_INDEX) -c requirements.txt -c requirements-dev.txt
# A script in a subject's folder says in its docstring whether `make bench` runs it.
BENCHMARKS = $(wildcard benchmarks/*.py) $(shell grep -l '^`make bench` runs this script' benchmarks/*/*.py)
# With bytecode kept: else each of the processes that tests start compiles the package again.
# Without DNS: torch's store looks up the name of every client, and waits seconds for a lost answer.
TEST_ENV := RES_OPTIONS=attempts:0 PYTHONDONTWRITEBYTECODE= OMP_NUM_THREADS=1
PYTEST := $(TEST_ENV) $(BIN)/python -m pytest
# tests/conftest.py says how many that is.
SHARED := -n auto --maxprocesses 8 --dist worksteal
# Frameworks take seconds to import, and their callbacks have no doctests.
# Two scripts that store old runs import their neighbours by an old release's PYTHONPATH.
DOCTESTS := --doctest-modules --ignore src/thinwire/integrations --ignore src/thinwire/run/serve/trainer.py \
	--ignore tests/stored/image_runs.py --ignore tests/stored/hook_defaults.py
# tests/first_tier.txt says which slow tests are not in the second tier.
# FILES="..." on make's command line limits a tier to those.
FILES := tests src
SUITE := $(PYTEST) $(SHARED) -r fEs $(DOCTESTS) $(FILES)
# Collecting all other files would take as long as dozens of these tests.
DEVICE_TESTS = $(sort $(shell grep -rl --include 'test_*.py' 'mark\.device' tests))
# `make test-oldest` takes the floors of pyproject.toml, or else VERSIONS and the newest of the rest.
# Only `share` takes a torch below 2.9.
VERSIONS ?=
OTHER_VENV ?= build/$(if $(VERSIONS),versions,oldest)
MAKE_OTHER_VENV = test -x $(OTHER_VENV)/bin/uv || { $(PYTHON) -m venv $(OTHER_VENV) && $(OTHER_VENV)/bin/python -m pip install -c requirements-dev.txt uv; }
UV_PIP = $(OTHER_VENV)/bin/uv pip install --python $(OTHER_VENV)/bin/python
# The last release. A program that follows its pages must keep working.
DOCS_OF ?= 8e23c637
# The tutorials are the README's three jobs.
VERSION_TESTS ?= tests/test_docs.py tests/share tests/split tests/integrations tests/run/test_unedited.py \
	-k "not test_docs or (commands_of_a_page and tutorials)"

.PHONY: help install demo demo-share compare test test-all test-rest test-cuda test-share test-newest test-oldest test-old-share test-old-docs test-windows unit lint check format docs site figures bench clean
.DEFAULT_GOAL := help

help: ## this list
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /  make \1\t/' | expand -t 21

install: $(RUNTIME) ## the library and .venv/bin/thinwire, without development tools

demo: $(RUNTIME) ## train a DDP script on two hosts with a slow link, in under three minutes
	$(BIN)/thinwire demo $(ARGS)

demo-share: $(RUNTIME) ## train one script under python and under thinwire share, in under three minutes
	$(BIN)/thinwire demo share $(ARGS)

compare: $(RUNTIME) ## compare training methods on a simulated cluster; ARGS="--cluster two-sites" changes it
	$(BIN)/thinwire compare $(ARGS)

test: $(READY) ## all fast tests, share with real processes, stored files, tutorials, and something real of every package
	$(SUITE) -m "not second_tier and not device" $(ARGS)

test-all: $(READY) ## everything that must pass: all tests, doctests, the code in README and docs
	$(SUITE) $(ARGS)

test-rest: $(READY) ## only what test-all runs beyond test and test-cuda; FILES="tests/loop" chooses
	$(SUITE) -m second_tier $(ARGS)

test-cuda: $(READY) ## the tests marked device: on real GPUs if there are some, else on tests/cuda_standin
	$(PYTEST) -r fEs -m device $(DEVICE_TESTS) $(ARGS)

test-share: $(READY) ## only the tests of share, join and demo; ARGS="-k devices" chooses among them
	$(PYTEST) $(SHARED) -r fEs tests/share tests/hosts $(ARGS)

# The package is installed as a user installs it, and not in place. Its kernels are compiled first,
# or each of the tests' processes would compile them.
test-newest: OTHER_VENV = build/newest
test-newest: ## the main jobs on the newest torch and frameworks, without our pins; VERSIONS="torch==2.15.*" for others
	$(MAKE_OTHER_VENV)
	$(UV_PIP) --upgrade --reinstall-package thinwire '.[frameworks,dev]' $(foreach version,$(VERSIONS),'$(version)')
	$(TEST_ENV) $(OTHER_VENV)/bin/python -c 'from thinwire.compress._native import load_all; load_all()'
	$(TEST_ENV) $(OTHER_VENV)/bin/python -m pytest $(SHARED) -r fEs @tests/newest.txt $(ARGS)

test-oldest: ## tutorials, frameworks and splits on the oldest versions allowed; VERSIONS="torch==2.11.*" for others
	$(MAKE_OTHER_VENV)
	$(UV_PIP) --upgrade --resolution $(if $(VERSIONS),highest,lowest-direct) -r pyproject.toml \
		--extra dev --extra frameworks --extra federated 'torch>=2.9' $(foreach version,$(VERSIONS),'$(version)')
	$(UV_PIP) --no-deps -e .
	$(TEST_ENV) $(OTHER_VENV)/bin/python -m pytest -r fEs $(VERSION_TESTS) $(ARGS)

# On import, torch 2.6 would start a pool of compilers, whose pipes the forks of tests/warm.py close.
test-old-share: export TORCH_WARM_POOL = 0
test-old-share: OTHER_VENV = build/old-share
test-old-share: ## a choice of the tests of share on torch 2.6 and transformers 4.54, as kohya's scripts pin them
	$(MAKE_OTHER_VENV)
	$(UV_PIP) -r tests/old_share/requirements.txt -e .
	$(TEST_ENV) $(OTHER_VENV)/bin/python -m pytest -r fEs @tests/old_share/tests.txt $(ARGS)

test-old-docs: $(READY) ## the code and commands of the last release's pages, against today's code
	DOCS_OF="$(DOCS_OF)" $(PYTEST) $(SHARED) -r fEs tests/test_docs.py -k of_a_page $(ARGS)

test-windows: $(READY) ## Windows' Python under Wine, alone and with Linux; sets up 3 GB in build/wine
	PYTHON=$(abspath $(BIN))/python tools/wine.sh $(WINE) env $(PYTEST) -r fEs --timeout 7200 tests/windows $(ARGS)

unit: $(READY) ## the fast tests and the doctests
	$(PYTEST) $(SHARED) -m "not slow and not distributed and not device" $(DOCTESTS) tests src

lint: $(READY) ## format, lint and types, nothing changed
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/pyright

check: lint unit ## format, lint, types, layers, fast tests

format: $(READY) ## put the code into shape
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

docs: $(MKDOCS) ## write the generated pages again, and build the manual as a site in build/site
	$(BIN)/python tools/generate.py
	$(BIN)/python tools/readme.py
	$(BIN)/python tools/references.py
	$(BIN)/python tools/concepts.py
	$(BIN)/python tools/layers.py
	$(BIN)/python tools/worth_it.py
	$(BIN)/python tools/website.py

site: $(MKDOCS) ## only build the site, from the pages as they are
	$(BIN)/python tools/website.py

figures: $(READY) ## train the default comparison and put its figures and picture into its guide
	$(BIN)/python tools/figures.py

bench: $(READY) ## measure: virtual world, real wire and the rest, each beside what it is compared with
	@missed=0; for file in $(BENCHMARKS); do echo "== $$file"; $(BIN)/python $$file || missed=1; done; exit $$missed

clean: ## remove what the other targets made, run folders excepted
	rm -rf $(VENV) .pytest_cache .ruff_cache build dist
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# pip installs the pins, then the package itself, editable and with nothing fetched for its build.
$(RUNTIME): requirements.txt pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info[:2] != (3, 15) and "The pinned versions need Python 3.15: make PYTHON=python3.15 ...")'
	$(PYTHON) -m venv $(VENV)
	@if $(WANTS_CPU); then $(INSTALL_CPU) --retries 0 --timeout 5 torch || echo "The CPU build of torch is not available: installing the default build."; fi
	$(PIP) install -r requirements.txt
	$(PIP) install --no-deps --no-build-isolation -e .
	$(BIN)/python -c 'from thinwire.compress._native import load_all; load_all()'
	@touch $@

# torchvision only imports beside the build of torch that it was made for.
$(READY): $(RUNTIME) requirements-dev.txt
	@if $(PIP) list --format freeze | grep '^torch==.*+cpu' >/dev/null; then $(INSTALL_CPU) torchvision; fi
	$(PIP) install -r requirements.txt -r requirements-dev.txt
	@touch $@

# That file lists all that MkDocs adds, so pip needn't resolve the other pins again.
$(MKDOCS): $(READY) requirements-docs.txt
	$(PIP) install --quiet --no-deps --no-compile -r requirements-docs.txt
	@touch $@
