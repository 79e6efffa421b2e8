# Targets for developers and CI. `make` without a target lists them.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/ratoon
TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))
CARGO := cargo

# The demo, tests and edits share the quick profile `dev`. PROFILE=release runs any target against the build that
# people install, which packages and benchmarks always use. See docs/decisions/0001-two-profiles.md.
PROFILE := dev
ifneq ($(filter build package% deploy-test test-release bad-links bench%,$(MAKECMDGOALS)),)
  override PROFILE := release
endif

DIRECTORY = $(if $(filter dev,$(PROFILE)),debug,release)
FLAGS = --locked --profile $(PROFILE)
BUILD = $(CARGO) build $(FLAGS)
BIN = $(TARGET)/$(DIRECTORY)
# The simulation computes, so it is always optimised. An explicit RUSTFLAGS turns .cargo/workspace-hack off, and with
# it all dependencies of the server.
SIMULATION = RUSTFLAGS="$(RUSTFLAGS)" $(CARGO) $(1) --locked --release --package ratoon-simulation
WHEELS = $(BIN)/wheels
WITH_WHEEL = RATOON_PROGRAM="$(BIN)/ratoon" .ci/with-wheel "$(WHEELS)"/*.whl
# SEEDS configures `make chaos`. ARGS are passed to the program that a target runs, for example
# ARGS='--report out.json'.
SEEDS ?= 100
ARGS ?=
# Duration of `make fuzz` for each parser.
SECONDS ?= 60

# Use nextest if it is installed. Slow tests are marked `#[ignore]`.
ifeq ($(shell $(CARGO) nextest --version >/dev/null 2>&1 && echo yes),yes)
  TEST := nextest run --no-fail-fast
  SLOW := --no-tests pass --run-ignored only
else
  TEST := test --no-fail-fast --tests
  SLOW := -- --ignored
endif
TEST_FLAGS = --locked $(if $(filter release,$(PROFILE)),--release)
export PROPTEST_DISABLE_FAILURE_PERSISTENCE := true

.PHONY: help
help: ## List the targets.
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: prepare
prepare: ## Install what a build needs. Then plain cargo and rust-analyzer work.
	@.ci/prepare
	@[ -n "$(ROCKSDB_LIB_DIR)" ] || src/storage/prepare-rocksdb $(DIRECTORY) >/dev/null

.PHONY: build
build: prepare ## Build the binary `ratoon` for production.
	$(BUILD) --bin ratoon
	@echo "built: $(BIN)/ratoon"

.PHONY: dev
dev: prepare ## Run a temporary cluster until Ctrl-C. Arguments: ARGS='--nodes 3'.
	$(BUILD) --bin ratoon
	"$(BIN)/ratoon" dev $(ARGS)

.PHONY: wheel
wheel: prepare ## Build the wheel of the Python package. For production: PROFILE=release.
	@.ci/prepare --python
	$(BUILD) --package ratoon --package ratoon-python
	@wheel=$$(src/python/build-wheel "$(BIN)/libratoon_python.so" "$(WHEELS)"); echo "built: $$wheel"

PACKAGING = "$(BIN)/ratoon" "$(BIN)/libratoon_python.so" "$(TARGET)/packages"

# Packages always contain RocksDB compiled from source.
.PHONY: package
package: prepare ## Build a tarball, a Debian package, a wheel with the program, and a container image.
	@.ci/prepare --package
	env -u ROCKSDB_LIB_DIR -u ROCKSDB_STATIC $(BUILD) --package ratoon --package ratoon-python
	src/packaging/build $(PACKAGING)

.PHONY: package-test
package-test: package ## Install, run, upgrade and remove the packages. Needs root. Arguments: ARGS=PATH/TO/OLDER.deb.
	@.ci/prepare --package-test
	tests/operations/packages/run $(PACKAGING) $(ARGS)

.PHONY: deploy-test
deploy-test: build ## Test the files for Kubernetes and Compose. Needs root; installs tools from conda-forge. Arguments: ARGS='-k volume'.
	@.ci/prepare --deploy-test
	tests/operations/deploy/run "$(BIN)/ratoon" $(ARGS)

.PHONY: demo
demo: prepare ## Show how a node joins over a link that fails. Arguments: ARGS='--data DIR'.
	$(BUILD) --bin ratoon
	"$(BIN)/ratoon" chaos demo --report "$(TARGET)/demo.html" $(ARGS)

.PHONY: test
test: prepare ## Run the unit tests, and each feature on real nodes. Only some: ARGS='proto::receiver'.
	$(CARGO) $(TEST) $(TEST_FLAGS) $(ARGS)
	$(CARGO) test $(FLAGS) --doc $(ARGS)

.PHONY: test-build
test-build: wheel
	$(CARGO) test $(TEST_FLAGS) --tests --no-run

.PHONY: test-all
test-all: test test-slow test-simulation ## Run all tests, including the slow ones.

.PHONY: test-slow
test-slow: prepare
	$(CARGO) $(TEST) $(TEST_FLAGS) --workspace --exclude ratoon-simulation $(ARGS) $(SLOW)

.PHONY: test-simulation
test-simulation: prepare
	$(call SIMULATION,$(TEST)) $(ARGS) $(SLOW)

.PHONY: test-release
test-release: test-all ## Run all tests against the release build.

# `verify` never writes to the tree; `fix` does.
.PHONY: verify
verify: lint test ## Run all checks of the source: format, clippy, docs, licences, tests.

.PHONY: lint
lint: format features clippy docs deny bugs-apply ## Run `verify` without the tests.

# The blocking Python API is derived from the one for asyncio.
BLOCKING := src/python/ratoon/_api_blocking.py
DERIVE_BLOCKING := sed -E -f src/python/blocking.sed src/python/ratoon/_api_async.py

.PHONY: format
format:
	$(CARGO) fmt --all --check
	$(DERIVE_BLOCKING) | diff -u $(BLOCKING) -

.PHONY: features
features:
	.ci/same-features

.PHONY: clippy
clippy: prepare
	$(CARGO) clippy $(FLAGS) --all-targets -- -D warnings
	$(CARGO) clippy $(FLAGS) $(LIBRARY) --all-targets -- -D warnings

.PHONY: book
book: ## Build the documentation as a site with search, and check its links.
	@.ci/prepare --python
	src/packaging/book/build "$(TARGET)/book"

.PHONY: reference
reference: prepare ## Generate the reference pages, and the outputs in the tour of the command line. Writes to the tree.
	WRITE_PAGES=1 $(CARGO) $(TEST) $(TEST_FLAGS) -- docs::reference docs::tutorial

.PHONY: docs
docs: prepare ## Build the documentation of the code. Warnings are errors.
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc $(FLAGS) --no-deps
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc $(FLAGS) $(LIBRARY) --no-deps

.PHONY: deny
deny:
	@if $(CARGO) deny --version >/dev/null 2>&1; then \
	  $(CARGO) deny --locked check bans licenses sources; \
	else \
	  echo 'deny: skipped: cargo-deny is not installed, so licences and sources were not checked' >&2; \
	fi

.PHONY: advisories
advisories: ## Check the dependencies for known vulnerabilities. Needs cargo-deny and the network.
	$(CARGO) deny --locked check advisories

# The patches of known bugs must apply to the current source.
.PHONY: bugs-apply
bugs-apply:
	chaos/bugs/run --check

.PHONY: fix
fix: prepare ## Format the source and apply fixes of clippy. Writes to the tree.
	$(CARGO) clippy $(FLAGS) --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all
	$(DERIVE_BLOCKING) >$(BLOCKING)

.PHONY: bench
bench: prepare ## Run the benchmarks. Arguments: ARGS='--json out.json --runs 5'.
	$(CARGO) bench --locked --package ratoon -- $(ARGS)

.PHONY: bench-python
bench-python: wheel ## Compare the Python package with grpcio.
	$(WITH_WHEEL) benches/python/requirements.txt python benches/python/package.py

.PHONY: bench-resources
bench-resources: wheel ## Compare `ratoon du` with 5 GB on disk, and the memory of nodes with their setting.
	$(WITH_WHEEL) benches/python/requirements.txt python benches/python/usage.py
	$(WITH_WHEEL) benches/python/requirements.txt python benches/python/memory.py

.PHONY: bench-branches
bench-branches: wheel ## Merge 500,000 records beside writers; clone, write and purge a namespace 100,000 times.
	$(WITH_WHEEL) benches/python/requirements.txt python benches/python/branches.py merge
	$(WITH_WHEEL) benches/python/requirements.txt python benches/python/branches.py cycles

.PHONY: bench-minio
bench-minio: wheel ## Compare the S3 endpoint with MinIO. Arguments: ARGS=PATH/TO/minio.
	$(WITH_WHEEL) benches/python/requirements.txt python benches/python/s3.py $(or $(ARGS),minio)

.PHONY: bench-peers
bench-peers: prepare ## Compare joins over bad links with etcd, NATS and Vault. Needs root or user namespaces. Arguments: ARGS='--etcd PATH --links cuts-reset'.
	$(BUILD) --bin ratoon
	python3 -B benches/python/peers --ratoon "$(BIN)/ratoon" $(ARGS)

.PHONY: bench-ranges
bench-ranges: prepare ## Measure what a returning node receives, and joins from several sources. Needs root or user namespaces. Arguments: ARGS='--cases large'.
	$(BUILD) --bin ratoon
	python3 -B benches/python/peers/ranges.py --ratoon "$(BIN)/ratoon" $(ARGS)

.PHONY: bench-slow-quorum
bench-slow-quorum: prepare ## Overload a quorum behind slow links. Needs root or user namespaces. Arguments: ARGS='--etcd PATH --mbit-per-second 2'.
	$(BUILD) --bin ratoon
	python3 -B benches/python/peers/slow_quorum.py --ratoon "$(BIN)/ratoon" $(ARGS)

.PHONY: bench-library
bench-library: ## Send 10 GB over loopback with ratoon-snapshot, by TCP and by QUIC. Arguments: ARGS='--megabytes 400 --files 100000'.
	$(CARGO) bench --locked $(LIBRARY) --bench library -- $(ARGS)

.PHONY: bad-links
bad-links: prepare ## Measure transfers over all emulated links, in 25 minutes. Needs root or user namespaces.
	$(CARGO) bench --locked --package ratoon --bench bad_links -- --links all --runs 1 $(ARGS)

.PHONY: chaos
chaos: simulation scenario pair ## Simulate SEEDS=100 worlds with mixed features and faults, then run short chaos tests.

.PHONY: pair
pair: prepare
	$(BUILD) --bin ratoon --bin ratoon-chaos
	"$(BIN)/ratoon-chaos" pair --megabytes 80 --rounds 3

.PHONY: simulation
simulation: prepare ## Simulate SEEDS=100 worlds. Arguments: ARGS='--seed 7 --trace'.
	$(call SIMULATION,run) -- --seeds $(SEEDS) $(ARGS)

# Seven times slower for each seed, but it needs no second build.
.PHONY: simulation-short
simulation-short: prepare ## Simulate 30 worlds with the quick build.
	nice $(CARGO) run $(FLAGS) --package ratoon-simulation -- --seeds 30 $(ARGS)

# A separate build, so that only this binary has the feature `faults`.
.PHONY: faulty
faulty: prepare ## Build `ratoon-faulty`, the program with failpoints.
	$(BUILD) --features ratoon/faults --bin ratoon-faulty
	@echo "built: $(BIN)/ratoon-faulty"

.PHONY: faults
faults: faulty ## Kill and delay real nodes at every failpoint. Arguments: ARGS='--only install'.
	$(BUILD) --bin ratoon-chaos
	"$(BIN)/ratoon-chaos" failpoints $(ARGS)

.PHONY: scenario
scenario: prepare $(if $(filter install-kills campaign,$(ARGS)),faulty) ## Run a chaos test on real processes: ARGS='--scenario kills --duration 3m --seed 7'.
	$(BUILD) --bin ratoon --bin ratoon-chaos
	"$(BIN)/ratoon-chaos" $(or $(ARGS),--scenario cuts --duration 30s)

.PHONY: bugs
bugs: prepare ## Check that the tests find known bugs. Arguments: ARGS='--seeds 500 vote'.
	chaos/bugs/run $(ARGS)

# Fuzz targets are unit tests in modules named `fuzz`; see docs/internals/testing.md.
FUZZ = $(CARGO) test $(FLAGS) --lib -- fuzz::

.PHONY: fuzz
fuzz: prepare ## Fuzz every parser, SECONDS=60 each.
	FUZZ_SECONDS=$(SECONDS) FUZZ_KEEP="$(TARGET)/fuzz" $(FUZZ) --nocapture --test-threads="$$(nproc)"

.PHONY: fuzz-guided
fuzz-guided: prepare ## Fuzz the parsers of the listeners with libFuzzer, for SECONDS=60. Others: ARGS='ratoon-core codec::fuzz'.
	@.ci/prepare --libfuzzer
	FUZZ_SECONDS=$(SECONDS) FUZZ_KEEP="$(TARGET)/fuzz" tests/fuzz/run-guided $(or $(ARGS),ratoon-frontend fuzz::requests)

.PHONY: fuzz-corpus
fuzz-corpus: prepare ## Update the valid examples of every parser in the corpus.
	FUZZ_WRITE_CORPUS=1 $(FUZZ)

# Python with pytest, for scripts that need the program but not the wheel.
PYTHON_WITH = RATOON_PROGRAM="$(BIN)/ratoon" PYTHONDONTWRITEBYTECODE=1 "$$(.ci/venv $(1)/requirements.txt)/bin/python"
PYTHON = $(call PYTHON_WITH,tests/operations/health)

.PHONY: wordnet
wordnet: prepare ## Import a dictionary, change a clone of it, and check the differences.
	$(BUILD) --bin ratoon
	tests/data/wordnet/run "$(BIN)/ratoon"

.PHONY: large-buckets
large-buckets: prepare ## Sync, clone, merge and mirror 20,000 top-level prefixes, and a real node_modules/.pnpm. Needs npm.
	@.ci/prepare --python
	$(BUILD) --bin ratoon
	$(call PYTHON_WITH,tests/interfaces/buckets) tests/interfaces/buckets/large.py

.PHONY: grpc-client
grpc-client: prepare ## Test a cluster with Python clients: one that gets the API by reflection, and boto3.
	$(BUILD) --bin ratoon
	@.ci/prepare --python
	tests/interfaces/clients/run "$(BIN)/ratoon"

PYTEST := python -m pytest -q -p no:cacheprovider tests/interfaces/applications

.PHONY: applications
applications: wheel ## Test the HTTP API, the console, the Python package, `ratoon dev` and the examples. Arguments: ARGS='-k watch'.
	@.ci/prepare --browser
	$(WITH_WHEEL) tests/interfaces/applications/requirements.txt $(PYTEST) $(ARGS)

.PHONY: applications-long
applications-long: wheel ## The same with 20 faults, and ten minutes of schemathesis.
	@.ci/prepare --browser
	LONG=1 $(WITH_WHEEL) tests/interfaces/applications/requirements-long.txt $(PYTEST) -s $(ARGS)

.PHONY: corruption
corruption: prepare ## Corrupt each kind of file of a node, and each pair, in every way. Only some: CELLS='wal=.*stopped' SAMPLE=7.
	@.ci/prepare --python
	$(BUILD) --bin ratoon
	$(PYTHON) -m pytest -q -s -p no:cacheprovider tests/durability/corruption $(ARGS)

.PHONY: requests
requests: prepare ## Fuzz all listeners, and send the largest request of every method. For longer: FUZZ_SECONDS=900 ARGS='-k panic -rP'.
	@.ci/prepare --python
	$(BUILD) --bin ratoon
	TESTS_AT_ONCE=3 $(call PYTHON_WITH,tests/security/requests) -m pytest -q -p no:cacheprovider tests/security/requests $(ARGS)

# With the workspace's own features of its dependencies, so that they are not compiled again.
LIBRARY := --package ratoon-snapshot --package workspace-hack \
  --features ratoon-snapshot/raft-rs,ratoon-snapshot/openraft,ratoon-snapshot/s3,ratoon-snapshot/testing-quic

.PHONY: library
library: ## Test the crate ratoon-snapshot with all its features, and its examples.
	$(CARGO) test $(FLAGS) $(LIBRARY) --no-fail-fast --test library --example sqlite --example directory $(ARGS)
	$(CARGO) test $(FLAGS) $(LIBRARY) --doc

.PHONY: library-package
library-package: ## Package ratoon-snapshot, and build each feature alone in a project without a C++ compiler.
	tests/operations/packages/library "$(TARGET)"

.PHONY: stores
stores: prepare ## Test packs, backups and exports against MinIO and Azurite, with faults. Arguments: ARGS='-k azurite'.
	@.ci/prepare --stores
	$(BUILD) --bin ratoon
	$(BUILD) $(LIBRARY) --example bucket
	tests/replication/stores/run "$(BIN)/ratoon" $(ARGS)

.PHONY: health
health: wheel ## Cause every health condition on real nodes, test the alerts and the dashboard, and recover lost clusters. Arguments: ARGS='-k mirror -rP'.
	@.ci/prepare --health
	$(WITH_WHEEL) tests/operations/health/requirements.txt python -m pytest -q -p no:cacheprovider tests/operations/health $(ARGS)
