# `make` or `make help` lists the targets. The scripts in tools/ implement them.

MAKEFLAGS += --no-print-directory
SHELL := /bin/bash

.DEFAULT_GOAL := help
.PHONY: help demo image deb dist lock test test-system deep fuzz check-fresh bench lint format docs clean

help: ## List the targets
	@sed -nE 's/^([a-z-]+):.* ## (.*)/\1\t\2/p' $(MAKEFILE_LIST) | awk -F '\t' '{ printf "make %-12s %s\n", $$1, $$2 }'

demo: ## Start a three-host overlay network in network namespaces, and check it (root)
	@[ "$$(id -u)" = 0 ] || { echo 'make demo needs root (network namespaces and TAP); run: sudo make demo' >&2; exit 1; }
	@tools/bootstrap.sh demo
	@.venv/bin/meshnet lab run --hosts 3 --check

VERSION = $(shell sed -n 's/^__version__ = "\(.*\)"/\1/p' meshnet/version.py)
BUILDER ?= $(shell command -v podman || command -v docker)
IMAGE ?= localhost/meshnet:$(VERSION)

# podman's default format would omit the health check.
image: ## Build the container image: make image [IMAGE=localhost/meshnet:VERSION] [BASE=debian:trixie-slim] [BUILDER=docker] [BUILD_OPTIONS=...]
	@[ -n '$(BUILDER)' ] || { echo 'make image needs podman or docker: please install one of them' >&2; exit 1; }
	BUILDAH_FORMAT=docker $(BUILDER) build $(BUILD_OPTIONS) $(if $(BASE),--build-arg 'BASE=$(BASE)') -t '$(IMAGE)' -f deploy/Containerfile .

deb: ## Build the Debian package of HEAD for this host in dist/, or for others: make deb [RELEASES='12 13'] [ARCHITECTURES='amd64 arm64']
	@tools/dist.sh deb

dist: ## Build all files of a release from HEAD in dist/; it takes the variables of deb and image
	@rm -rf dist
	@RELEASES='$(or $(RELEASES),12 13)' ARCHITECTURES='$(or $(ARCHITECTURES),amd64 arm64)' BUILDER='$(BUILDER)' IMAGE='$(IMAGE)' \
	  tools/dist.sh python deb kubernetes sbom image checksums

lock: ## Update the lock files in deploy/locks after a change of pyproject.toml; UPGRADE=1 moves to the newest versions
	@tools/dist.sh lock

test: ## Run the linters, and the tests that need no container runtime, second kernel or browser
	@tools/bootstrap.sh test
	@tools/engines.sh test
	@tools/run-tests.sh test

test-system: ## Run the tests that use real kernels, container runtimes, Kubernetes and a browser (root)
	@tools/bootstrap.sh system
	@tools/engines.sh system
	@tools/run-tests.sh system

deep: ## Run the full matrices, about four hours: the newest Python, all simulation seeds, 100,000 IPAM simulations, 20 GB across rekeys, every path MTU, every host firewall, the packages on Debian 12 and 13, a soak test, every fast path under User-Mode Linux and on Debian's kernels, arm64, services on both data paths, 10,000 NetworkPolicy clusters, 100 pods, Kubernetes in each IP family and with kubeadm (root). Or simulate seeds: make deep SEEDS=1..3000 [PEERS=50]
	@tools/bootstrap.sh test
	@if [ -n "$(SEEDS)" ]; then \
	  cd tests && PYTHONPATH=../benchmarks ../.venv/bin/python -m support.deep $(SEEDS) \
	    --peers $(or $(PEERS),12) --results $(abspath $(or $(RESULTS),deep-results.txt)); \
	else \
	  DEEP=1 HYPOTHESIS_PROFILE=ci .venv/bin/pytest -n auto --dist worksteal --timeout 600 tests/{meta,unit,property,loopback,sim} && \
	  tools/newest-python.sh && \
	  tools/deps.sh deep && tools/engines.sh deep && \
	  tools/vm.sh kernel-{bullseye,trixie,bookworm-arm64} nft-forky && tools/vm-root.sh arm64 && \
	  tools/debian-root.sh bookworm && tools/debian-root.sh trixie && \
	  DEEP=1 .venv/bin/pytest tests/netns && \
	  DEEP=1 .venv/bin/pytest tests/uml && \
	  DEEP=1 .venv/bin/pytest tests/vm && \
	  DEEP=1 .venv/bin/pytest tests/kubernetes && \
	  DEEP=1 CLUSTER_FAMILIES=4 .venv/bin/pytest tests/kubernetes/test_kubernetes_{connectivity,policy}.py && \
	  DEEP=1 CLUSTER_FAMILIES=6 .venv/bin/pytest tests/kubernetes/test_kubernetes_{connectivity,policy}.py && \
	  DEEP=1 CLUSTER_FAMILIES=6,4 .venv/bin/pytest tests/kubernetes/test_kubernetes_connectivity.py && \
	  DEEP=1 CLUSTER_INSTALLER=kubeadm .venv/bin/pytest tests/kubernetes/test_kubernetes_{connectivity,policy}.py && \
	  DEEP=1 CLUSTER_INSTALLER=kubeadm .venv/bin/pytest tests/kubernetes/test_kubernetes_kubeadm.py; \
	fi

fuzz: ## Fuzz one parser, or each in turn: make fuzz [PARSER=link] [MINUTES=5]
	@tools/bootstrap.sh fuzz
	@cd tests && ../.venv/bin/python -m fuzz $(PARSER) --minutes $(or $(MINUTES),1)

check-fresh: ## Run the README's commands on the committed tree in a bare Debian 12 (root; SUITE=trixie for Debian 13)
	@tools/check-fresh.sh

bench: ## Run all benchmarks, including the long ones, and fail if one misses a target (root; takes hours)
	@tools/bootstrap.sh system
	@tools/engines.sh bench
	@.venv/bin/pytest benchmarks/ -m 'long or not long' --runxfail

lint: ## Run only the linters: ruff, mypy and the import contracts
	@tools/bootstrap.sh test
	@tools/run-tests.sh checks

format: ## Format the code and apply ruff's fixes
	@tools/bootstrap.sh test
	@.venv/bin/ruff format .
	@.venv/bin/ruff check --fix .

docs: ## Regenerate the tables of options and metrics in docs/, and build the API reference in build/api
	@tools/bootstrap.sh test
	@.venv/bin/python tools/doc_tables.py
	@rm -rf build/api
	@PYTHONPATH=tests .venv/bin/python tools/api_reference/build.py build/api
	@echo 'meshnet: the API reference is in build/api/index.html'

clean: ## Remove the virtualenv, build products and caches
	@rm -rf .venv build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .benchmarks .import_linter_cache
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
