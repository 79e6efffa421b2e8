# Targets for developers and CI. `make` without a target lists the main ones. The others are steps of .ci/run and
# .ci/release-check; docs/internals/testing.md explains them.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.PHONY: $(shell grep -oE '^[a-z0-9-]+:' $(MAKEFILE_LIST) | tr -d :)

TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))

# The demo, tests and edits share the quick profile `dev`. PROFILE=release runs any target against the build that
# people install, which packages and benchmarks always use, and PROFILE=ci against that of .ci/run. See
# docs/decisions/0001-two-profiles.md.
PROFILE ?= dev
ifneq ($(filter build package% install-test deploy-test bench%,$(MAKECMDGOALS)),)
  override PROFILE := release
endif

# ARGS are passed to the program that a target runs.
ARGS ?=
SEEDS ?= 100
SECONDS ?= 60

DIRECTORY = $(if $(filter dev,$(PROFILE)),debug,$(PROFILE))
BIN = $(TARGET)/$(DIRECTORY)
FLAGS = --locked --profile $(PROFILE)
BUILD = cargo build $(FLAGS)
NEXTEST = "$$(.ci/tool cargo-nextest 0.9.132)" nextest run --locked --no-fail-fast
TEST = $(NEXTEST) --cargo-profile $(PROFILE)
SLOW := --profile slow --ignore-default-filter
DENY = "$$(.ci/tool cargo-deny 0.19.0)" --locked

# The crates that test the others. `make test` does not compile their own tests.
TESTERS := ratoon-chaos ratoon-runner ratoon-harness ratoon-history ratoon-fuzz ratoon-simulation
# The simulation computes, so it is always optimised. In CI, it shares its crates with the tests. Elsewhere, an explicit
# RUSTFLAGS turns .cargo/workspace-hack off, and with it all dependencies of the server.
ifeq ($(PROFILE),ci)
  SIMULATION_PROFILE := ci
else
  SIMULATION_PROFILE := simulation
  ALONE := RUSTFLAGS="$(RUSTFLAGS)"
endif
SIMULATION := --package ratoon-simulation
# With the workspace's own features of its dependencies, so that they are not compiled again.
LIBRARY = --package ratoon-snapshot --package workspace-hack $(FEATURES)
LIBRARY_TESTS := --lib --test library --test simulation --example sqlite --example directory
FEATURES := --features ratoon-snapshot/raft-rs,ratoon-snapshot/openraft-0-9,ratoon-snapshot/openraft-0-10,ratoon-snapshot/azure,ratoon-snapshot/s3,ratoon-snapshot/testing-quic

export PROPTEST_DISABLE_FAILURE_PERSISTENCE := true

help: ## List the targets.
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

prepare: ## Install what a build needs. Then plain cargo and rust-analyzer work.
	@.ci/prepare
	@[ -n "$(ROCKSDB_LIB_DIR)" ] || src/storage/prepare-rocksdb $(if $(filter release,$(PROFILE)),release,debug) >/dev/null

# ---- Run and build

demo: binary ## Show how a node joins over a link that fails. Arguments: ARGS='--import DIR'.
	"$(BIN)/ratoon" dev chaos demo --report "$(TARGET)/demo.html" $(ARGS)

dev: binary ## Run a temporary cluster until Ctrl-C. Arguments: ARGS='--nodes 3'.
	"$(BIN)/ratoon" dev $(ARGS)

build: binary ## Build the binary `ratoon` for production.
	@echo "built: $(BIN)/ratoon"

binary: prepare
	$(BUILD) --bin ratoon

wheel: prepare ## Build the wheel of the Python client. For production: PROFILE=release.
	@.ci/prepare python
	@rm -rf "$(BIN)/wheels"
	"$$(.ci/venv src/python/requirements.txt)/bin/maturin" build --profile $(PROFILE) --manifest-path src/python/Cargo.toml \
	  --out "$(BIN)/wheels"

PACKAGING = "$(BIN)/ratoon" "$(BIN)"/wheels/*.whl "$(TARGET)/packages"

# Packages always contain RocksDB compiled from source.
package: wheel ## Build a tarball, a Debian package, a wheel with the program, and a container image.
	@.ci/prepare package
	env -u ROCKSDB_LIB_DIR -u ROCKSDB_STATIC $(BUILD) --bin ratoon
	src/packaging/build $(PACKAGING)

book: ## Build the documentation as a site with search, and check its links.
	@.ci/prepare python
	src/packaging/book/build "$$(.ci/tool mdbook 0.5.2)" "$(TARGET)/book"

# ---- Tests

SERVER_TESTS := --workspace $(addprefix --exclude ,$(TESTERS) librocksdb-sys ratoon-python ratoon-snapshot) --lib --test in_memory --test integration

test: prepare ## Run the fast unit tests, and each feature once on real nodes. Or any by name: ARGS=locks.
	@.ci/prepare $(if $(ARGS),slow-tests,tests)
	$(TEST) $(SERVER_TESTS) $(if $(ARGS),$(SLOW) --run-ignored all $(ARGS))

test-all: test test-memory test-nodes test-testers library test-simulation rustdoc ## Run all tests in Rust, including the slow ones.

# The slow tests that need no real nodes.
test-memory: prepare
	$(TEST) $(SERVER_TESTS) $(SLOW) --run-ignored only -E 'not binary(integration)'

# The tests on real nodes that `make test` leaves out.
test-nodes: prepare
	@.ci/prepare slow-tests
	$(TEST) $(SERVER_TESTS) $(SLOW) --run-ignored all -E 'binary(integration) & not default()'

test-testers: prepare
	$(TEST) $(SLOW) $(addprefix --package ,$(TESTERS))
	$(TEST) $(SLOW) $(addprefix --package ,$(filter-out ratoon-simulation,$(TESTERS))) --run-ignored only --no-tests pass

test-simulation: prepare
	$(ALONE) $(NEXTEST) --cargo-profile $(SIMULATION_PROFILE) $(SLOW) $(SIMULATION) --lib --test campaigns --run-ignored only

library:
	cargo test $(FLAGS) $(LIBRARY) $(LIBRARY_TESTS) --no-fail-fast -- --include-ignored --skip servers::
	cargo test $(FLAGS) $(LIBRARY) --doc

# The tests in Python start the servers, and call this.
library-servers:
	cargo test $(FLAGS) $(LIBRARY) --test library -- --ignored servers::$(ARGS)

# Builds everything that the gate of CI runs.
test-build: wheel
	$(BUILD) --bin ratoon --bin ratoon-sim
	cargo test $(FLAGS) $(SERVER_TESTS) --no-run

WITH_CLIENT = RATOON_PROGRAM="$(BIN)/ratoon" .ci/with-wheel "$(BIN)"/wheels/*.whl tests/requirements.txt python
PYTEST = $(WITH_CLIENT) -m pytest -q

pytest: binary wheel ## Run the tests in Python. Only some: ARGS='tests/operations/health -k mirror'. Long forms: LONG=1.
	@.ci/prepare pytest
	$(BUILD) $(LIBRARY) --example bucket
	$(BUILD) --bin ratoon-chaos
	$(PYTEST) $(if $(filter tests/%,$(ARGS)),,tests) $(ARGS)

# Each interface on real nodes, and the way of a health condition to the places that show it.
test-interfaces: binary wheel
	$(PYTEST) tests/interfaces/applications/test_interfaces.py \
	  tests/interfaces/clients/test_clients.py \
	  tests/operations/health/test_conditions.py::test_the_clock_of_one_machine_is_ahead \
	  tests/operations/health/test_conditions.py::test_a_site_is_cut_off

simulation: prepare ## Simulate SEEDS=100 worlds. Arguments: ARGS='--seed 7 --trace'.
	$(ALONE) cargo run --locked --profile $(SIMULATION_PROFILE) $(SIMULATION) -- --seeds $(SEEDS) $(ARGS)

chaos: binary $(if $(filter failpoints upgrade,$(ARGS)),faulty) ## Run a chaos scenario on real nodes: ARGS='kills --duration 3m', or ARGS=--list.
	$(BUILD) --bin ratoon-chaos
	"$(BIN)/ratoon-chaos" $(or $(ARGS),cuts --duration 30s)

# The commits of 0.5.0 and 0.4.0. Each is built from its own tree, with its own Makefile.
PREVIOUS_RELEASE := 689a9f4b
MIGRATED_RELEASE := 41c4b212
PREVIOUS = $(TARGET)/previous/$(PREVIOUS_RELEASE)
FROM ?= $(PREVIOUS)/target/$(DIRECTORY)/ratoon

upgrade-test: binary $(if $(filter file,$(origin FROM)),previous-release) ## Upgrade a cluster under faults from the previous release, or from the binary FROM=PATH.
	$(BUILD) --bin ratoon-chaos
	"$(BIN)/ratoon-chaos" upgrade --upgrade-from "$(FROM)" $(ARGS)

migration-test: binary
	$(MAKE) previous-release PREVIOUS_RELEASE=$(MIGRATED_RELEASE)
	tests/formats/migrate_cluster.py "$(TARGET)/previous/$(MIGRATED_RELEASE)/target/$(DIRECTORY)/ratoon" "$(BIN)/ratoon"

previous-release:
	mkdir -p "$(PREVIOUS)"
	git archive $(PREVIOUS_RELEASE) | tar --extract --directory "$(PREVIOUS)"
	$(MAKE) --directory "$(PREVIOUS)" prepare PROFILE=$(PROFILE)
	cd "$(PREVIOUS)" && CARGO_TARGET_DIR=target $(BUILD) --bin ratoon

# A separate build, so that only this binary has failpoints.
faulty: prepare
	$(BUILD) --features ratoon/faults --bin ratoon-faulty

bugs: prepare ## Check that the simulation finds planted bugs. Only some: ARGS='vote pin'.
	@.ci/prepare python
	chaos/bugs/run $(ARGS)

# Fuzz targets are tests in modules named `fuzz`.
FUZZ = cargo test $(FLAGS) --lib --test in_memory -- fuzz:: --include-ignored

fuzz: prepare ## Fuzz every parser, SECONDS=60 each.
	FUZZ_SECONDS=$(SECONDS) FUZZ_KEEP="$(TARGET)/fuzz" $(FUZZ) --nocapture --test-threads="$$(nproc)"

fuzz-guided: prepare
	@.ci/prepare libfuzzer
	FUZZ_SECONDS=$(SECONDS) FUZZ_KEEP="$(TARGET)/fuzz" tests/fuzz/run-guided $(or $(ARGS),ratoon-frontend fuzz::requests)

fuzz-corpus: prepare
	FUZZ_WRITE_CORPUS=1 $(FUZZ)

wordnet: binary
	@.ci/prepare wordnet
	tests/data/wordnet/run "$(BIN)/ratoon"

package-test: package
	@.ci/prepare package-test
	tests/operations/packages/run $(PACKAGING) $(ARGS)

install-test: package
	tests/operations/packages/installs "$(TARGET)/packages"

# raft needs protoc for its `prost-codec`.
library-package:
	@.ci/prepare protoc
	tests/operations/packages/library "$(TARGET)"

deploy-test: binary
	@.ci/prepare deploy-test
	tests/operations/deploy/run "$(BIN)/ratoon" $(ARGS)

arm64: ## Cross-compile the binary for arm64, and run a join and a mirror under qemu. For production: PROFILE=release.
	@.ci/prepare arm64
	tests/operations/arm64/build $(FLAGS)
	tests/operations/arm64/run "$(TARGET)/arm64/aarch64-unknown-linux-gnu/$(DIRECTORY)/ratoon"

release-check: ## Run every check, and test the packages. It continues after an interruption.
	.ci/release-check

# ---- Lints

verify: lint test ## Check format, lints and licences, and run the tests. Never writes to the tree.

lint: prepare
	@.ci/prepare python
	.ci/lint-scripts
	cargo fmt --all --check
	.ci/same-features
	chaos/bugs/run --check
	$(DENY) check bans licenses sources
	cargo clippy $(FLAGS) $(FEATURES) --all-targets --keep-going -- -D warnings

rustdoc: prepare
	cargo test $(FLAGS) --doc --quiet
	RUSTDOCFLAGS='-D warnings' cargo doc $(FLAGS) $(FEATURES) --no-deps

advisories:
	$(DENY) check advisories

fix: prepare ## Format the source and apply fixes of clippy. Writes to the tree.
	cargo clippy $(FLAGS) $(FEATURES) --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

reference: prepare ## Generate the reference pages, and the outputs in the tour of the command line. Writes to the tree.
	WRITE_PAGES=1 $(TEST) $(SLOW) --test integration -- docs::reference docs::tutorial

# ---- Benchmarks; see docs/benchmarks.md

bench: prepare ## Run a benchmark: BENCH=writes, growth, join, bad_links, s3, clones, scale or library. Arguments: ARGS=--help.
ifeq ($(BENCH),growth)
	$(MAKE) binary wheel PROFILE=release
	$(WITH_CLIENT) benches/growth/main.py $(ARGS)
else
	cargo bench --locked $(if $(filter library,$(BENCH)),$(LIBRARY),--package ratoon) --bench $(or $(BENCH),writes) -- $(ARGS)
endif

bench-page: ## Measure everything for docs/benchmarks.md, and write that page. Takes two hours. Writes to the tree.
	@.ci/prepare rsync
	python3 -B benches/page/measure.py "$(TARGET)"
	python3 -B benches/page/render.py

bench-library: ## Measure what changed files cost with the snapshot library, beside rsync.
	@.ci/prepare rsync
	cargo bench --locked --package ratoon-snapshot --features testing-quic --bench library -- deltas $(ARGS)

bench-peers: binary ## Measure over an emulated link, beside etcd, NATS and Vault: BENCH=joins, ranges, slow_quorum or sites.
	$(BUILD) --package ratoon-harness --example link
	LINK_EMULATOR="$(BIN)/examples/link" python3 -B benches/peers/$(or $(BENCH),joins).py --ratoon "$(BIN)/ratoon" $(ARGS)
