# Every target installs what it needs (scripts/setup.sh) and may be run again at any time.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.PHONY: help demo check test test-cgroup2 test-costs stress lint rustdoc fmt docs bench bench-store perf release package box sim sim-cluster sim-long sim-planted sim-speed chaos chaos-store random-user clustered fuzz fuzz-guided leaks soak vm vm-replicated clients parity parity-docker console-test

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
# Handed to chaos and random-user, which also take SEED. NODES is for chaos and sim-cluster.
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
# chaos-store, random-user and soak default to perf.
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

#: Needs root. ARGS=--once exits when it is done.
#: SKEIN_BIN=FILE runs that binary, and compiles nothing.
demo: ## Run a three-node cluster on this machine, and kill a node
	@exec scripts/demo.sh $(ARGS)

#: Needs no root, and installs nothing. ARGS are passed to nextest.
#: CRATE=NAME checks only that crate.
check: ## Run rustfmt, clippy, the unit tests and the simulator
	@scripts/setup.sh --no-install check
	@CRATE=$(CRATE) scripts/check.sh $(ARGS)

#: Needs root. ARGS are passed to nextest.
test: ## Run all tests
	@$(SETUP_TESTS)
	@scripts/test.sh $(ARGS)

lint: ## Run all format checks, linters and dependency checks
	@scripts/setup.sh lint
	@scripts/lint.sh

#: Needs root. Runs the default cluster tests once.
#: ARGS select tests for nextest, which then run COUNT=10 times.
stress: ## Look for races, with six test clusters at a time
	@$(SETUP_TESTS)
	@scripts/test.sh --profile stress --stress-count $(COUNT) $(or $(ARGS),-E 'package(testbed) & kind(test)')

#: ARCH=arm64 cross-compiles into target/dist/arm64.
#: SKEIN_BIN=FILE packages that binary.
package: ## Build the .deb, the .rpm and the tarball in target/dist
	@scripts/setup.sh package $(ARCH)
	@scripts/package.sh

##@ Other targets (`.ci/run help` lists the test stages)

help: ## Show this list
	@awk -F ':.*## ' '/^##@ / { print separator substr($$0, 5) ":"; separator = "\n" } /^[a-z0-9-]+:.*## / { printf "  make %-13s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@printf '\n%s\n' "make help-TARGET shows a target's options, and whether it needs root."

# A target's details are the lines above it that start with `#: `.
help-%:
	@awk -F ':.*## ' -v target='$*' ' \
		/^#: / { details = details "\n" substr($$0, 4) } \
		NF == 2 && $$1 == target { print $$2 "." details; is_found = 1 } \
		NF == 2 { details = "" } \
		END { exit !is_found }' $(MAKEFILE_LIST) || { echo "make: there is no target '$*': see 'make help'" >&2; exit 2; }

fmt: ## Format the source code
	@scripts/setup.sh
	@scripts/cargo.sh fmt --all

rustdoc: ## Build the source's documentation, and test its examples
	@scripts/setup.sh
	@scripts/rustdoc.sh

#: Needs root. ARGS are passed to nextest.
test-costs: ## Run the tests, and rank them by CPU time
	@$(SETUP_TESTS) test-costs
	@scripts/test-costs.sh $(ARGS)

docs: ## Build the manual as a site: target/site/index.html
	@scripts/setup.sh docs
	@scripts/docs.sh

#: Needs root. PROFILE=perf measures the profiling build instead of the release.
#: ARGS=api compares with kube-apiserver, ARGS=compose with Docker, ARGS=swarm
#: with Docker's swarm mode, ARGS=kubernetes with Kubernetes, and ARGS=volumes
#: with rsync.
bench: ## Measure start, scale and failover times
	@$(SETUP_CLUSTER) $(if $(filter api,$(firstword $(ARGS))),bench-api,bench-net) $(if $(filter compose,$(ARGS)),bench-compose) $(if $(filter swarm swarm-memory,$(ARGS)),bench-swarm) $(if $(filter kubernetes,$(ARGS)),bench-kubernetes) $(if $(filter volumes,$(ARGS)),bench-volumes) $(if $(filter backups,$(ARGS)),bench-backups) $(if $(filter updates,$(ARGS)),bench-backups random-user)
	$(BENCH) $(ARGS)

#: Needs root. Both use the same disk, syncs and TLS.
#: ARGS: writes reads local memory kills restart observers ours, and client counts.
#: SKEIN_OTHER=PATH compares with another build of skein instead.
bench-store: ## Compare the store with etcd
	@$(SETUP_CLUSTER) bench
	$(BENCH) store $(ARGS)

#: SEEDS=100 FROM=1000 SECONDS_EACH=60 (simulated seconds)
sim: ## Run the Raft simulator
	@scripts/setup.sh
	@SKEIN_SIM_SEEDS=$(SEEDS) SKEIN_SIM_FROM=$(FROM) SKEIN_SIM_SECONDS=$(SECONDS_EACH) $(SIM) as_many_seeds

#: SEEDS=100 FROM=1000 NODES=5
#: SKEIN_SIM_LOG=1 prints every fault and write.
sim-cluster: ## Run the simulator of the whole cluster
	@scripts/setup.sh
	@SKEIN_SIM_SEEDS=$(SEEDS) SKEIN_SIM_FROM=$(FROM) SKEIN_SIM_NODES=$(or $(NODES),5) scripts/cargo-test.sh --profile sim --workspace --test simulator -- --ignored --nocapture as_many_seeds

#: HOURS=1 limits the time.
sim-long: ## Run the Raft simulator with new seeds until one fails
	@scripts/setup.sh
	@SKEIN_SIM_HOURS=$(or $(HOURS),1) $(SIM) for_hours

sim-speed: SIM_PROFILE := sim-speed
sim-speed: ## Measure the Raft simulator's speed
	@scripts/setup.sh
	@$(SIM) how_fast_it_is

sim-planted: ## Check that the Raft simulator finds its planted bugs
	@scripts/setup.sh
	@scripts/cargo-test.sh --workspace --features raft-store/planted-bugs --test sim -- --nocapture --test-threads=2 planted

chaos chaos-store random-user soak: PROFILE := perf
#: Needs root. MINUTES=5 NODES=3 SEED=NUMBER ARGS='-f SCENARIO'
#: PROFILE=dist tests the release binary.
chaos: ## Check a cluster under random faults and maintenance
	@$(SETUP_CLUSTER) demo
	$(CHAOS) chaos --minutes $(MINUTES) $(if $(NODES),--nodes $(NODES)) $(if $(SEED),--seed $(SEED)) $(ARGS)

#: Needs root. SECONDS=60 HOSTS=3 VOTERS=NUMBER SEED=NUMBER
chaos-store: ## Check the store's consistency under random faults
	@$(SETUP_CLUSTER) demo
	$(CHAOS) chaos-store --seconds $(SECONDS) --hosts $(HOSTS) $(if $(VOTERS),--voters $(VOTERS)) $(if $(SEED),--seed $(SEED))

#: Needs root. MINUTES=5 SEED=NUMBER ARGS=--faults
#: PROFILE=dist tests the release binary.
random-user: ## Type random commands, and check that nothing is lost
	@$(SETUP_CLUSTER) random-user
	$(CHAOS) random-user --minutes $(MINUTES) $(if $(SEED),--seed $(SEED)) $(ARGS)

#: Needs root and Debian 12. ARGS: etcd redis-sentinel patroni
clustered: ## Run Patroni, Redis Sentinel and etcd through faults
	@$(SETUP_CLUSTER) clustered package
	$(BUILD_DIST)
	@$(ENV); exec testbed/clustered/run.sh $(ARGS)

#: Needs root. HOURS=2.5; the short form is HOURS=0.3 ARGS=--short-timers.
#: PROFILE=dist tests the release binary.
soak: ## Repeat all operations, and check that no resource grows
	@$(SETUP_CLUSTER) soak
	$(CHAOS) soak $(if $(HOURS),--hours $(HOURS)) $(ARGS)

ROOT_TESTS := binary(kernel) | test(/_needs_root$$/) | package(testbed) & kind(test)
#: Needs root and Debian on amd64. The kernel is User Mode Linux.
#: SHARD=2/6 runs the second of six parts. ARGS select tests by name.
#: SKEIN_BIN=FILE tests that binary.
test-cgroup2: ## Run the kernel and cluster tests on cgroup v2
	@$(SETUP_TESTS) package uml
	$(if $(SKEIN_BIN),,@ARCH= scripts/release.sh skein)
	@SKEIN_BIN=$${SKEIN_BIN:-$$PWD/target/dist/skein} SKEIN_TEST_SLOWDOWN=$${SKEIN_TEST_SLOWDOWN:-3} \
		scripts/test.sh --cgroup2 -E '$(ROOT_TESTS)' --partition hash:$(SHARD) $(ARGS)

#: SECONDS=60 (in total) TARGET=NAME SEED=NUMBER
fuzz: ## Fuzz every decoder
	@scripts/setup.sh
	@SKEIN_FUZZ_SECONDS=$(SECONDS) SKEIN_FUZZ_TARGET=$(TARGET) SKEIN_FUZZ_SEED=$(SEED) scripts/cargo-test.sh --profile sim --workspace --test fuzz -- --ignored --nocapture fuzz_for_the_configured_time

#: SECONDS=60 (each) TARGET=NAME
fuzz-guided: ## Fuzz the hand-written parsers with cargo-fuzz
	@scripts/setup.sh fuzz
	@scripts/fuzz-guided.sh $(SECONDS) $(TARGET)

#: Needs root. PODS=200
leaks: ## Create and delete pods, and look for leaked resources
	@$(SETUP_TESTS)
	@SKEIN_TEST_PODS=$(PODS) scripts/test.sh -E 'test(many_pods)' --success-output immediate

#: Needs root. ARGS select checks:
#: upgrade upgrade-data upgrade-features upgrade-rotation upgrade-previous takeover
#: removal example doctor devices memory pressure connections swap unit network
#: drills shutdown plug reset nfs encrypt encryption debian13 selinux arm64 minimal
#: host volumes docker kubelet demo cgroup2
#: cgroup2-kernel, or its parts cgroup2-runtime and cgroup2-netfabric
vm: ## Test the package, shutdown and power loss in QEMU
	@$(SETUP_CLUSTER) vm package $(if $(filter docker demo cgroup2%,$(or $(ARGS),cgroup2)),test) $(if $(filter upgrade-features upgrade-rotation upgrade-previous,$(or $(ARGS),upgrade-features)),vm-replicated)
	@ARCH= scripts/package.sh
	$(if $(filter arm64,$(or $(ARGS),arm64)),@scripts/setup.sh vm-arm64 arm64 && ARCH=arm64 SKEIN_BIN= TESTBED_BIN= scripts/package.sh)
	@$(ENV); testbed/vm/checks.sh $(ARGS)

#: Needs root. ARGS: sections such as faults or speed, or --help.
vm-replicated: ## Test replicated volumes in QEMU
	@$(SETUP_CLUSTER) vm-replicated package
	$(BUILD_DIST)
	@$(ENV); exec testbed/vm/replicated/run.py $(ARGS)

#: Needs root.
box: ## Build a libvirt box for `vagrant up`
	@[ "$$EUID" = 0 ] || { echo "box: building the disk needs root: run 'sudo make box'" >&2; exit 1; }
	@scripts/setup.sh vm package $(ARCH)
	@scripts/package.sh
	@testbed/vm/box.sh

#: Needs root and micromamba. ARGS: commands from its table of results.
clients: ## Test kubectl, client libraries and Docker's clients
	@$(SETUP_CLUSTER) clients
	$(BUILD_DEBUG)
	@$(ENV); exec $(DEBUG_TESTBED) lend .cache/clients/python/bin/python -B testbed/clients $(ARGS)
	$(if $(ARGS),,@scripts/setup.sh programs && $(MAKE) test ARGS="--profile long -E 'test(/^programs::docker::/)'")

#: Needs root and micromamba. ARGS: TOPIC[/CASE]..., or --shell
parity: ## Compare the API with kube-apiserver
	@$(SETUP_CLUSTER) parity
	$(BUILD_DEBUG)
	@$(ENV); exec $(DEBUG_TESTBED) lend setpriv --pdeathsig KILL .cache/python/bin/python -B testbed/parity $(ARGS)

#: Needs root. ARGS: TOPIC[/CASE]...
parity-docker: ## Compare the Engine API with Docker's daemon
	@$(SETUP_CLUSTER) parity-docker
	$(BUILD_DEBUG)
	@$(ENV); PYTHONPATH=testbed/parity exec $(DEBUG_TESTBED) lend-engines setpriv --pdeathsig KILL .cache/python/bin/python -B -m engine $(ARGS)

#: Needs root and micromamba. ARGS are passed to Playwright.
console-test: ## Test the web console in Chromium
	@$(SETUP_CLUSTER) console
	$(BUILD_DEBUG)
	@exec scripts/console-test.sh $(ARGS)

perf: ## Build binaries for profiling, in target/perf
	@scripts/setup.sh
	@scripts/perf.sh

#: ARCH=arm64 cross-compiles into target/dist/arm64.
release: ## Build the static binary target/dist/skein
	@scripts/setup.sh $(ARCH)
	@scripts/release.sh
