# Every target installs what it needs (scripts/setup.sh) and may be run again at any time.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.PHONY: help demo check test test-cgroup2 test-costs stress lint rustdoc fmt docs bench bench-store perf release package box sim sim-cluster sim-long sim-planted sim-speed chaos chaos-store clustered fuzz fuzz-guided leaks soak vm vm-replicated clients parity parity-docker console-test

# Handed to demo, chaos, bench, soak, check, test and stress: make demo ARGS=--once, make test ARGS='-E "package(api)"'
ARGS ?=
# Handed to test-cgroup2: 2/6 is the second of six parts.
SHARD ?= 1/1
# Handed to stress: how often each test runs.
COUNT ?= $(if $(ARGS),10,1)
# Handed to check.
CRATE ?=
# Handed to sim and sim-cluster. (SECONDS itself is bash's.)
SEEDS ?= 100
FROM ?= 1000
SECONDS_EACH ?= 60
# Handed to sim-long and soak: real ones.
HOURS ?=
# Handed to chaos, which also takes SEED. NODES is also handed to sim-cluster.
MINUTES ?= 5
NODES ?=
# Handed to chaos-store, fuzz and fuzz-guided.
SECONDS ?= 60
SEED ?=
HOSTS ?= 3
VOTERS ?=
TARGET ?=
# For release and package: amd64 or arm64. The default is this machine's.
ARCH ?=
export ARCH
# Handed to leaks.
PODS ?= 200
# The build that bench and bench-store measure: dist is what `make release` ships, perf what `make perf` builds. chaos,
# chaos-store and soak default to perf.
PROFILE ?= dist

ENV := . scripts/env.sh
BUILT := $${CARGO_TARGET_DIR:-target}
# The set-up of targets that start clusters also checks, before anything is compiled, that this machine can run them.
SETUP_CLUSTER := scripts/setup.sh --preflight "$${SKEIN_CACHE:-.cache}"
SETUP_TESTS := scripts/setup.sh --preflight "$(BUILT)/tmp" test
# With both SKEIN_BIN and TESTBED_BIN, BUILD_DEBUG and BUILD_DIST compile nothing.
IS_PREBUILT = $(and $(SKEIN_BIN),$(TESTBED_BIN))
BUILD_DEBUG = $(if $(IS_PREBUILT),,@scripts/build.sh --workspace --bins)
BUILD_DIST = $(if $(IS_PREBUILT),,@ARCH= scripts/release.sh $(if $(SKEIN_BIN),,skein) $(if $(TESTBED_BIN),,testbed))
DEBUG_TESTBED := $${TESTBED_BIN:-$(BUILT)/debug/testbed}
PERF_TESTBED := SKEIN_BIN=$${SKEIN_BIN:-$(BUILT)/perf/skein} exec $(BUILT)/perf/testbed
define BENCH_dist
@scripts/release.sh skein testbed
@$(ENV); SKEIN_BIN=$$PWD/target/dist/skein exec target/dist/skein-testbed bench
endef
define BENCH_perf
@scripts/perf.sh
@$(ENV); unset SKEIN_BIN; $(PERF_TESTBED) bench
endef
BENCH = $(or $(BENCH_$(PROFILE)),$(error PROFILE must be dist or perf, not '$(PROFILE)'))
define CHAOS_dist
$(BUILD_DIST)
@$(ENV); SKEIN_BIN=$${SKEIN_BIN:-$$PWD/target/dist/skein} exec $${TESTBED_BIN:-target/dist/skein-testbed}
endef
define CHAOS_perf
@scripts/perf.sh
@$(ENV); $(PERF_TESTBED)
endef
CHAOS = $(or $(CHAOS_$(PROFILE)),$(error PROFILE must be dist or perf, not '$(PROFILE)'))
# The simulators and the fuzzer select the whole workspace, so that they share one build of their dependencies.
SIM = scripts/cargo-test.sh --profile $(SIM_PROFILE) --workspace --test sim -- --ignored --nocapture
SIM_PROFILE := sim

##@ Everyday

demo: ## Run nginx and Redis on a local three-node cluster, and kill a node (needs root; ARGS=--once exits when done; SKEIN_BIN=FILE runs that binary and compiles nothing)
	@exec scripts/demo.sh $(ARGS)

check: ## Run the format check, clippy, the unit tests and the simulator (needs no root and installs nothing; CRATE=NAME checks only that crate; ARGS are passed to nextest)
	@scripts/setup.sh --no-install check
	@CRATE=$(CRATE) scripts/check.sh $(ARGS)

test: ## Run all tests (needs root; ARGS are passed to nextest)
	@$(SETUP_TESTS)
	@scripts/test.sh $(ARGS)

lint: ## Check formatting, clippy, licenses, banned crates, advisories, TypeScript, Python and shell scripts
	@scripts/setup.sh lint
	@scripts/lint.sh

stress: ## Look for races, with six clusters at a time (needs root; runs the default cluster tests once, or those that ARGS select COUNT=10 times)
	@$(SETUP_TESTS)
	@scripts/test.sh --profile stress --stress-count $(COUNT) $(or $(ARGS),-E 'package(testbed) & kind(test)')

package: ## Build a .deb, an .rpm, a tarball, install.sh and checksums in target/dist (ARCH=arm64 cross-compiles into target/dist/arm64; SKEIN_BIN=FILE packages that binary)
	@scripts/setup.sh package $(ARCH)
	@scripts/package.sh

##@ Other targets (`.ci/run help` lists the test stages)

help: ## Show this list
	@awk -F ':.*## ' '/^##@ / { print separator substr($$0, 5) ":"; separator = "\n" } /^[a-z0-9-]+:.*## / { printf "  make %-13s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

fmt: ## Format the source code
	@scripts/setup.sh
	@scripts/cargo.sh fmt --all

rustdoc: ## Check that the documentation in the source builds without warnings
	@scripts/setup.sh
	@scripts/rustdoc.sh

test-costs: ## Run the tests, and rank them by CPU time (needs root; ARGS are passed to nextest)
	@$(SETUP_TESTS) test-costs
	@scripts/test-costs.sh $(ARGS)

docs: ## Build the manual into a searchable site: target/site/index.html
	@scripts/setup.sh docs
	@scripts/docs.sh

bench: ## Measure start, scale and failover times of the release binary (needs root; PROFILE=perf measures the profiling build; ARGS=api compares the API with kube-apiserver, ARGS=compose Compose with Docker, ARGS=swarm the cluster with Docker's swarm mode, ARGS=volumes moves with rsync)
	@$(SETUP_CLUSTER) $(if $(filter api,$(firstword $(ARGS))),bench-api,bench-net) $(if $(filter compose,$(ARGS)),bench-compose) $(if $(filter swarm,$(ARGS)),bench-swarm) $(if $(filter volumes,$(ARGS)),bench-volumes) $(if $(filter backups,$(ARGS)),bench-backups)
	$(BENCH) $(ARGS)

bench-store: ## Benchmark the store against Debian's etcd with the same disk, syncs and TLS (needs root; ARGS: writes reads local memory kills restart observers ours, and client counts; SKEIN_OTHER=PATH compares with another skein build instead)
	@$(SETUP_CLUSTER) bench
	$(BENCH) store $(ARGS)

sim: ## Run the deterministic Raft simulator: SEEDS=100 FROM=1000 SECONDS_EACH=60 (simulated seconds)
	@scripts/setup.sh
	@SKEIN_SIM_SEEDS=$(SEEDS) SKEIN_SIM_FROM=$(FROM) SKEIN_SIM_SECONDS=$(SECONDS_EACH) $(SIM) as_many_seeds

sim-cluster: ## Run the deterministic simulator of the whole cluster: SEEDS=100 FROM=1000 NODES=5 (SKEIN_SIM_LOG=1 prints every fault and write)
	@scripts/setup.sh
	@SKEIN_SIM_SEEDS=$(SEEDS) SKEIN_SIM_FROM=$(FROM) SKEIN_SIM_NODES=$(or $(NODES),5) scripts/cargo-test.sh --profile sim --workspace --test simulator -- --ignored --nocapture as_many_seeds

sim-long: ## Run the simulator with new seeds until one fails or the time is up: HOURS=1
	@scripts/setup.sh
	@SKEIN_SIM_HOURS=$(or $(HOURS),1) $(SIM) for_hours

sim-speed: SIM_PROFILE := sim-speed
sim-speed: ## Measure the simulator's speed relative to real time
	@scripts/setup.sh
	@$(SIM) how_fast_it_is

sim-planted: ## Check that the simulator finds every deliberately injected bug
	@scripts/setup.sh
	@scripts/cargo-test.sh --workspace --features raft-store/planted-bugs --test sim -- --nocapture --test-threads=2 planted

chaos chaos-store soak: PROFILE := perf
chaos: ## Check workloads, images, fencing and networks under random faults and maintenance: MINUTES=5 NODES=3 SEED=… (needs root; ARGS='-f SCENARIO'; PROFILE=dist tests the release binary)
	@$(SETUP_CLUSTER) demo
	$(CHAOS) chaos --minutes $(MINUTES) $(if $(NODES),--nodes $(NODES)) $(if $(SEED),--seed $(SEED)) $(ARGS)

chaos-store: ## Check the store's consistency while real agents are killed, paused and partitioned: SECONDS=60 HOSTS=3 VOTERS=… SEED=… (needs root)
	@$(SETUP_CLUSTER) demo
	$(CHAOS) chaos-store --seconds $(SECONDS) --hosts $(HOSTS) $(if $(VOTERS),--voters $(VOTERS)) $(if $(SEED),--seed $(SEED))

clustered: ## Run Patroni, Redis Sentinel and etcd under a writer through a kill, a partition and a drain (needs root and Debian 12; ARGS: etcd redis-sentinel patroni)
	@$(SETUP_CLUSTER) clustered package
	$(BUILD_DIST)
	@$(ENV); exec testbed/clustered/run.sh $(ARGS)

soak: ## Repeat all kinds of operations on three nodes, plot their resources, and check that none grows: HOURS=2.5 (needs root; HOURS=0.3 ARGS=--short-timers is the short form; PROFILE=dist tests the release binary)
	@$(SETUP_CLUSTER) soak
	$(CHAOS) soak $(if $(HOURS),--hours $(HOURS)) $(ARGS)

ROOT_TESTS := binary(kernel) | test(/_needs_root$$/) | package(testbed) & kind(test)
test-cgroup2: ## Run the kernel and cluster tests on cgroup v2, in User Mode Linux: SHARD=1/1 (needs root and Debian on amd64; ARGS are passed to nextest, and select by name; SKEIN_BIN=FILE tests that binary)
	@$(SETUP_TESTS) package uml
	$(if $(SKEIN_BIN),,@ARCH= scripts/release.sh skein)
	@SKEIN_BIN=$${SKEIN_BIN:-$$PWD/target/dist/skein} SKEIN_TEST_SLOWDOWN=$${SKEIN_TEST_SLOWDOWN:-3} \
		scripts/test.sh --cgroup2 -E '$(ROOT_TESTS)' --partition hash:$(SHARD) $(ARGS)

fuzz: ## Fuzz every decoder on two cores: SECONDS=60 (in total) TARGET=… SEED=…
	@scripts/setup.sh
	@SKEIN_FUZZ_SECONDS=$(SECONDS) SKEIN_FUZZ_TARGET=$(TARGET) SKEIN_FUZZ_SEED=$(SEED) scripts/cargo-test.sh --profile sim --workspace --test fuzz -- --ignored --nocapture fuzz_for_the_configured_time

fuzz-guided: ## Fuzz the hand-written parsers with cargo-fuzz: SECONDS=60 (each) TARGET=…
	@scripts/setup.sh fuzz
	@scripts/fuzz-guided.sh $(SECONDS) $(TARGET)

leaks: ## Create and delete pods, with and without an agent, and check for leaked resources: PODS=200 (needs root)
	@$(SETUP_TESTS)
	@SKEIN_TEST_PODS=$(PODS) scripts/test.sh -E 'test(many_pods)' --success-output immediate

vm: ## Test packaging, shutdown, power loss, other software on the host, and the demo and tests on cgroup v2, in QEMU VMs (needs root; ARGS: upgrade upgrade-data upgrade-features upgrade-rotation upgrade-previous takeover removal example doctor devices memory swap unit network drills shutdown plug reset nfs encrypt encryption debian13 selinux arm64 minimal host volumes docker kubelet demo cgroup2 cgroup2-kernel)
	@$(SETUP_CLUSTER) vm package $(if $(filter docker demo cgroup2%,$(or $(ARGS),cgroup2)),test) $(if $(filter upgrade-features upgrade-rotation upgrade-previous,$(or $(ARGS),upgrade-features)),vm-replicated)
	@ARCH= scripts/package.sh
	$(if $(filter arm64,$(or $(ARGS),arm64)),@scripts/setup.sh vm-arm64 arm64 && ARCH=arm64 SKEIN_BIN= TESTBED_BIN= scripts/package.sh)
	@$(ENV); testbed/vm/checks.sh $(ARGS)

vm-replicated: ## Test replicated volumes with DRBD and PostgreSQL in QEMU VMs (needs root; ARGS: sections such as faults or speed, or --help)
	@$(SETUP_CLUSTER) vm-replicated package
	$(BUILD_DIST)
	@$(ENV); exec testbed/vm/replicated/run.py $(ARGS)

box: ## Build the package and a libvirt box for `vagrant up` (needs root)
	@[ "$$EUID" = 0 ] || { echo "box: building the disk needs root: run 'sudo make box'" >&2; exit 1; }
	@scripts/setup.sh vm package $(ARCH)
	@scripts/package.sh
	@testbed/vm/box.sh

clients: ## Test kubectl, Python's kubernetes and kr8s, Rust's kube, and Docker's clients against a cluster (needs root and micromamba; ARGS: commands from its result table)
	@$(SETUP_CLUSTER) clients
	$(BUILD_DEBUG)
	@$(ENV); exec $(DEBUG_TESTBED) lend .cache/clients/python/bin/python -B testbed/clients $(ARGS)
	$(if $(ARGS),,@scripts/setup.sh programs && $(MAKE) test ARGS="--profile long -E 'test(/^programs::docker::/)'")

parity: ## Compare the API's responses with kube-apiserver's (needs root and micromamba; ARGS: TOPIC[/CASE]..., or --shell)
	@$(SETUP_CLUSTER) parity
	$(BUILD_DEBUG)
	@$(ENV); exec $(DEBUG_TESTBED) lend setpriv --pdeathsig KILL .cache/python/bin/python -B testbed/parity $(ARGS)

parity-docker: ## Compare the Engine API's responses with those of Debian 13's Docker daemon (needs root; ARGS: TOPIC[/CASE]...)
	@$(SETUP_CLUSTER) parity-docker
	$(BUILD_DEBUG)
	@$(ENV); PYTHONPATH=testbed/parity exec $(DEBUG_TESTBED) lend-engines setpriv --pdeathsig KILL .cache/python/bin/python -B -m engine $(ARGS)

console-test: ## Test the web console in Chromium against a cluster (needs root and micromamba; ARGS are passed to Playwright)
	@$(SETUP_CLUSTER) console
	$(BUILD_DEBUG)
	@exec scripts/console-test.sh $(ARGS)

perf: ## Build optimized binaries with symbols and frame pointers, for profiling: target/perf/skein and testbed
	@scripts/setup.sh
	@scripts/perf.sh

release: ## Build a static, stripped binary: target/dist/skein (ARCH=arm64 cross-compiles into target/dist/arm64)
	@scripts/setup.sh $(ARCH)
	@scripts/release.sh
