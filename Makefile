# One word each. `make venv` comes first; PYTHON chooses what it is made of.
PYTHON ?= python3
COUNT ?= 1000
DEPTH ?= 1
SECONDS ?= 600
SEED ?= 1
TTL ?= 3
FOLDER ?= build/campaigns
BIN := .venv/bin

help:  ## this list
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/\1\t\2/p' Makefile | expand -t 10

venv:  ## .venv with all that the others need
	$(PYTHON) -m venv .venv && $(BIN)/pip install -q -e '.[dev]'

lint:  ## ruff, and the layers by import-linter
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports

types:  ## mypy --strict
	$(BIN)/mypy

fast:  ## tests/unit: rules, protocol, docs and packaging, in about a minute and without a server
	$(BIN)/python -m pytest --tier all tests/unit -m "not long"

test:  ## the first tier: unit tests, simulation, and one real server of each store
	$(BIN)/python -m pytest

test-all:  ## both tiers: adds clusters, campaigns, browser, libvirt, linters and the slow cases
	$(BIN)/python -m pytest --tier all

docs:  ## the docs site, in build/site: warnings are errors, links within it are followed
	$(BIN)/python -m sphinx -W --keep-going -n -q -b html docs build/site

links:  ## whether the pages of others that the docs link to are there; needs the net
	$(BIN)/python -m sphinx -W --keep-going -q -b linkcheck docs build/links

bench:  ## the benchmark: make bench STORE=redis://localhost; without STORE of what is configured
	$(BIN)/distjob bench $(if $(STORE),--store '$(STORE)')

worlds:  ## simulated worlds, COUNT of each profile
	$(BIN)/python -m distjob.testing.sim.world --count $(COUNT)

explore:  ## all schedules of short scripts with DEPTH deviations (of the main four, if more than 1)
	$(BIN)/python -m distjob.testing.explore --depth $(DEPTH) $(if $(filter-out 1,$(DEPTH)),--main)

campaign:  ## processes and servers killed, stopped, cut off for SECONDS on STORE (redis, etcd-cluster, ...)
	DISTJOB_CAMPAIGN="SECONDS=$(SECONDS) SEED=$(SEED) TTL=$(TTL) FOLDER=$(FOLDER)" \
	$(BIN)/python -m pytest -n 0 -q -s "tests/fault/test_campaign.py::test_guarantees_hold_under_faults[$(or $(STORE),$(error say which store: make campaign STORE=redis))]"

matrix:  ## oldest and newest client libraries, on each Python from 3.11 that is here
	$(PYTHON) .ci/matrix.py

newest:  ## contracts and faults on the servers of Debian testing, in images that it builds
	SUITE=testing TAG=testing deploy/build-images.sh
	DISTJOB_REDIS_IMAGE=distjob-redis:testing DISTJOB_ETCD_IMAGE=distjob-etcd:testing \
	DISTJOB_ZOOKEEPER_IMAGE=distjob-zookeeper:testing $(BIN)/python -m pytest --tier all tests/contract tests/fault

package:  ## sdist and wheel, in dist, and the demo from that wheel; TAG=v1.2.3 must be their version
	test -z "$(TAG)" || test "$(TAG)" = "v$$($(BIN)/python -m hatchling version)"
	rm -rf dist build/user
	$(BIN)/python -m hatchling build -d dist
	$(PYTHON) -m venv build/user && build/user/bin/pip -q install "$$(ls dist/*.whl)[cli]"
	cd build && user/bin/distjob demo

.PHONY: help venv lint types fast test test-all docs links bench worlds explore campaign matrix newest package
