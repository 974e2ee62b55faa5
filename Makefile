# The project's commands. `make` alone lists them.
#
# Build output goes to CARGO_TARGET_DIR if that is set, else to ./target. Apart from that, these commands write only to
# the caches that the scripts in .ci name, to .cargo/rocksdb, to the cluster's directory (DIR), and to dist.

SHELL := /bin/sh
.DEFAULT_GOAL := help
.PHONY: help run demo test t repeat verify test-all release image dist more prepare fix docs figures
.PHONY: test-kubernetes test-control-planes test-storage test-machines test-robustness model soak

export TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))
CARGO ?= cargo
# rustup looks for its toolchains in HOME. If HOME has none, use those in the account's real home directory.
ifeq ($(RUSTUP_HOME)$(wildcard $(HOME)/.rustup),)
installed := $(wildcard $(shell getent passwd $$(id -u) | cut -d: -f6)/.rustup)
ifneq ($(installed),)
export RUSTUP_HOME := $(installed)
endif
endif
# Where `make run` keeps its journals between two runs.
DIR ?= $(CURDIR)/data
# Flags for `local-cluster`, as in: make run ARGS="--nodes 5 --base-port 7400"
ARGS ?=
# `make run PROFILE=release` runs optimised programs.
PROFILE = dev
IS_RELEASE = $(filter release,$(PROFILE))
# The profile of the tests that run a real Kubernetes. Cargo.toml explains it.
OPTIMISED = --workspace --locked --profile optimised --features jemalloc

# A comment with two signs lists its command here, and one with three signs lists it only in `make more`.
help:
	@awk -F ':.* ## ' '/^[a-z-]+:.* ## / { printf "  make %-10s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

run: prepare ## build, start three nodes and two adapters on this machine, stop them with Ctrl-C
	@echo "==> building journal-server, journal, etcd-adapter and local-cluster (the first time takes some minutes)"
	@$(CARGO) build --workspace --locked $(if $(IS_RELEASE),--release --features jemalloc) \
		--bin journal-server --bin journal --bin etcd-adapter --bin local-cluster
	@echo "==> starting a cluster of three nodes, and adapters on the ports 2379 and 2389; its data stays in $(DIR)"
	@exec "$(TARGET)/$(if $(IS_RELEASE),release,debug)/local-cluster" --adapters 2 --dir "$(DIR)" $(ARGS)

demo: prepare ## switch etcd to the journal under a real kube-apiserver, break things, and go back
	@echo "==> the demo needs etcd and Kubernetes, and puts them into ~/.cache unless they are there"
	@echo "    etcd is built with Go, which apt-get or micromamba installs if it is missing"
	@echo "    Kubernetes comes from conda-forge if micromamba is in PATH, and is otherwise built with Go, too"
	@.ci/peers/go --needed
	@echo "==> building the optimised programs and the demo (the first time takes some minutes)"
	@$(CARGO) build $(OPTIMISED) --bin journal-server --bin journal --bin etcd-adapter --test kubernetes
	@PROGRAMS_ARE_BUILT=1 $(CARGO) test $(OPTIMISED) --quiet --test kubernetes -- \
		--ignored --nocapture --test-threads=1 demo::

test: prepare ## the tests to run after a change; they need nothing that `make run` does not
	@.ci/test/quick

t: prepare ## the tests whose names contain T, as in: make t T=a_killed_leader
	@.ci/test/one "$(T)"

verify: prepare ## CI's static checks: format, lints, documentation, dependencies; changes no file
	@.ci/check/verify

test-all: ## what CI runs: also lints, long tests, and other people's programs, which it installs
	@.ci/peers/all --list
	@$(MAKE) --no-print-directory test
	@.ci/test/long

release: prepare ## build the optimised programs for this machine, to measure them
	@echo "==> building the optimised programs in $(TARGET)/release"
	@$(CARGO) build --release --locked --features jemalloc
	@ln -f "$(TARGET)/release/etcd-adapter" "$(TARGET)/release/etcd"

image: ## build only the image etcd, for this machine; ETCD=3.5 or 3.6 chooses another etcd than 3.7
ifeq ($(PROGRAMS),)
	@.ci/dist/compile amd64
endif
	@.ci/dist/pack --image "$(or $(PROGRAMS),$(TARGET)/dist/amd64)"

dist: ## build a release into dist: archives, packages, images, chart (settings: .ci/dist/common)
ifeq ($(PROGRAMS),)
	@.ci/dist/compile amd64 arm64
	@.ci/dist/pack "$(TARGET)/dist/amd64" "$(TARGET)/dist/arm64"
else
	@.ci/dist/pack "$(PROGRAMS)"
endif
	@[ -z "$$COSIGN_KEY" ] || .ci/dist/sign

more: ## list the rarer commands
	@awk -F ':.* ### ' '/^[a-z-]+:.* ### / { printf "  make %-19s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

prepare: ### install what a build needs, after which plain cargo works; the other commands do this, too
	@.ci/build/prepare

repeat: prepare ### hunt races: repeat tests beside a load, as in: make repeat T=a_killed_leader TIMES=200
	@.ci/test/repeat $(T)

fix: prepare ### fix the findings of `make verify` that tools can fix
	@set -e; . .ci/test/steps; use_oldest_rust; set -x; \
		cargo clippy --workspace --all-targets --locked --fix --allow-dirty --allow-staged; \
		cargo fmt --all; \
		cargo fmt --manifest-path journal-server/model/Cargo.toml

docs: ### build the docs into a site with search, and check its links
	@.ci/dist/site

figures: release ### measure every figure, against etcd on the same disk
	@$(CARGO) build --release --locked --package chaos --features jemalloc
	@chaos/peers/etcd/build
	@exec "$(TARGET)/release/chaos" figures $(ARGS)

test-kubernetes: test-control-planes ### the two commands below, in both deployments, and etcd's end-to-end tests
	@chaos/peers/storage-tests/run "$(TARGET)/optimised"
	@DEPLOYMENT=standalone chaos/peers/storage-tests/run "$(TARGET)/optimised"
	@chaos/peers/etcd-tests/run "$(TARGET)/optimised"

test-control-planes: prepare ### Kubernetes' own control plane on adapters (needs Go; the first build takes minutes)
	@.ci/peers/go --needed
	@chaos/peers/kubernetes/build >/dev/null
	@$(CARGO) build $(OPTIMISED) --bins --test kubernetes
	@PROGRAMS_ARE_BUILT=1 $(CARGO) test $(OPTIMISED) --test kubernetes -- --include-ignored --test-threads=1 --nocapture

test-storage: ### Kubernetes' own storage tests on the program etcd (needs Go; PROGRAMS=stock is the control)
ifeq ($(PROGRAMS),)
	@.ci/peers/go --needed
	@.ci/build/prepare
	@echo "==> building the optimised program etcd (the first time takes some minutes)"
	@# An example turns on the features of the tests, so that this build shares their libraries.
	@$(CARGO) build $(OPTIMISED) --bin etcd-adapter --examples
endif
	@chaos/peers/storage-tests/run "$(or $(PROGRAMS),$(TARGET)/optimised)" $(ARGS)

test-machines: ### installs the release in dist on kubeadm clusters (needs root, and `make dist` first)
	@chaos/machines/chart
	@chaos/machines/drop-in
	@chaos/machines/packages new
	@chaos/machines/packages existing
	@chaos/machines/conformance

model: ### check the model of what we add to Raft in every state; it needs only cargo
	@.ci/test/model

test-robustness: prepare ### etcd's robustness tests, under faults and through a switch (needs Go; SOAK_SECONDS repeats them)
	@.ci/peers/go --needed
	@# Without this program, every scenario would skip itself, and pass.
	@[ -n "$$(chaos/peers/robustness/build)" ]
	@$(CARGO) build $(OPTIMISED) --bins --test member
	@PROGRAMS_ARE_BUILT=1 $(CARGO) test $(OPTIMISED) --test member -- robustness:: --include-ignored --test-threads=1 --nocapture

soak: prepare ### the randomized tests with new seeds, for a day (.ci/test/soak has the parts for ARGS, and the sizes)
	@.ci/test/soak $(ARGS)
