# `make` or `make help` lists the targets. The scripts in tools/ implement them.

MAKEFLAGS += --no-print-directory
SHELL := /bin/bash

.DEFAULT_GOAL := help
.PHONY: help demo image deb dist lock test test-system coverage deep deep-summary search weights fuzz check-fresh bench lint format docs clean

help: ## List the targets
	@sed -nE 's/^([a-z-]+):.* ## (.*)/\1\t\2/p' $(MAKEFILE_LIST) | awk -F '\t' '{ printf "make %-12s %s\n", $$1, $$2 }'

demo: ## Start a mesh of three peers and check it: in network namespaces if possible, otherwise on loopback
	@tools/demo.sh

VERSION = $(shell sed -n 's/^__version__ = "\(.*\)"/\1/p' meshnet/version.py)
BUILDER ?= $(shell command -v podman || command -v docker)
IMAGE ?= localhost/meshnet:$(VERSION)

# podman's default format would omit the health check.
image: ## Build the container image: make image [IMAGE=localhost/meshnet:VERSION] [BASE=debian:trixie-slim] [BUILDER=docker] [BUILD_OPTIONS=...]
	@[ -n '$(BUILDER)' ] || { echo 'make image needs podman or docker: please install one of them' >&2; exit 1; }
	BUILDAH_FORMAT=docker $(BUILDER) build $(BUILD_OPTIONS) $(if $(BASE),--build-arg 'BASE=$(BASE)') \
	  $(if $(CONDA_FORGE),--build-arg 'CONDA_FORGE=$(CONDA_FORGE)') -t '$(IMAGE)' -f deploy/Containerfile .

deb: ## Build the Debian package of HEAD for this host in dist/, or for others: make deb [ARCHITECTURES='amd64 arm64']
	@tools/dist.sh deb

dist: ## Build all files of a release from HEAD in dist/; it takes the variables of deb and image
	@rm -rf dist
	@ARCHITECTURES='$(or $(ARCHITECTURES),amd64 arm64)' BUILDER='$(BUILDER)' IMAGE='$(IMAGE)' \
	  tools/dist.sh python deb kubernetes sbom image checksums

lock: ## Update the lock files in deploy/locks after a change of pyproject.toml; UPGRADE=1 moves to the newest versions, also of the interpreter
	@tools/dist.sh lock

test: ## Run the quick suite: the linters, and a part of every tier that needs no root
	@tools/bootstrap.sh test
	@tools/run-tests.sh test '$(PARTS)'

test-system: ## Run the slow tests, and one scenario per feature with real hosts, container runtimes and a browser (root): make test-system [PARTS=netns]
	@tools/bootstrap.sh test
	@tools/run-tests.sh system '$(PARTS)'

coverage: ## Measure the quick suite's branch coverage, and write build/coverage/index.html: make coverage [TESTS=tests/unit/wire] [PACKAGE=meshnet.wire]
	@tools/bootstrap.sh test
	@tools/engines.sh test
	@.venv/bin/pytest --cov=$(or $(PACKAGE),meshnet) --cov-branch --cov-report=term:skip-covered --cov-report=html:build/coverage --timeout 600 $(TESTS)

deep: ## Run all tiers with their full matrices, except the parts that have passed on these files (root): make deep [PARTS='sim netns/policy*']
	@[ -z '$(SEEDS)' ] || { echo 'make deep has fixed seeds: use make search, or SEED=N DEEP=1 .venv/bin/pytest FILE' >&2; exit 1; }
	@tools/bootstrap.sh test
	@tools/run-tests.sh deep '$(PARTS)'

deep-summary: ## Summarise the stored results of make deep, and fail unless all parts have passed on these files
	@tools/bootstrap.sh test
	@tools/run-tests.sh deep '$(PARTS)' --summary

search: ## Run the soak test, and the randomised tests with fresh seeds; print how to reproduce each failure: make search [MINUTES=30] [PARTS='sim/lifecycle']
	@tools/bootstrap.sh test
	@tools/run-tests.sh search '$(PARTS)' --minutes '$(or $(MINUTES),30)'

weights: ## Record the times of the last test runs in tests/runner/weights, by which the runner schedules the parts
	@tools/bootstrap.sh test
	@tools/run-tests.sh weights

fuzz: ## Fuzz one parser, or each in turn: make fuzz [PARSER=link] [MINUTES=5]
	@tools/bootstrap.sh fuzz
	@cd tests && ../.venv/bin/python -m fuzz $(PARSER) --minutes $(or $(MINUTES),1)

check-fresh: ## Run the README's commands on the committed tree in a bare Debian 12 (root; SUITE=trixie for Debian 13)
	@tools/check-fresh.sh

bench: ## Run all benchmarks, including the long ones, and fail if one misses a target (root; takes hours)
	@tools/bootstrap.sh bench
	@tools/deps.sh deep
	@tools/engines.sh bench
	@.venv/bin/pytest benchmarks/ -m 'long or not long' --runxfail

lint: ## Run only the linters: ruff, mypy and the import contracts
	@tools/bootstrap.sh test
	@tools/run-tests.sh lint

format: ## Format the code and apply ruff's fixes
	@tools/bootstrap.sh test
	@.venv/bin/ruff format .
	@.venv/bin/ruff check --fix .

docs: ## Regenerate the generated pages in docs/ and the Helm chart, and build the manual in build/site
	@tools/bootstrap.sh test
	@.venv/bin/python tools/doc_tables.py
	@.venv/bin/python tools/helm_chart.py
	@.venv/bin/python tools/manual/build.py build/site
	@PYTHONPATH=tests .venv/bin/python tools/api_reference/build.py build/site/api
	@echo 'meshnet: serve the manual with: python3 -m http.server --bind 127.0.0.1 --directory build/site'

clean: ## Remove the virtualenv, build products and caches
	@rm -rf .venv build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .benchmarks .import_linter_cache .coverage
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
