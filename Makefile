# The commands a person needs. Each installs what it needs and lacks, and no more, through `deploy/install-tools`
# (Debian packages by name, in groups). docs/internals/testing.md says which tests run where.
CARGO ?= cargo
# All commands share one development build (docs/internals/building.md), so they must all ask for the same features. It has RDMA on
# Debian 12, where its bindings are known to build. RDMA=1 or RDMA=0 decides otherwise.
RDMA ?= $(shell grep -qs bookworm /etc/os-release && echo 1 || echo 0)
FEATURES := $(if $(filter 0,$(RDMA)),--features cli/planted,--all-features)
BUILD_TOOLS := $(if $(filter 0,$(RDMA)),build,rdma)
WORKSPACE := --workspace $(FEATURES)
EVERYTHING := $(WORKSPACE) --all-targets
TARGET := $(or $(CARGO_TARGET_DIR),target)
$(if $(word 2,$(TARGET)),$(error make cannot use a CARGO_TARGET_DIR with a space in it))
BUILT := $(TARGET)/debug
# The steps of a first run, for .cargo/estimate.
FIRST_BUILD := $(BUILT)/drystone:14
FIRST_TESTS := $(BUILT)/libdrystone.so:8
.DEFAULT_GOAL := demo
SHIPPED := --release --config .cargo/shipped.toml

# Tests that need more than this machine or container allows are skipped by name. `SKIP=` skips none.
SKIP = $(addprefix --skip ,$(shell testbed/runner/skipped))

# Clippy looks at our crates while they are compiled, instead of reading all of them and their dependencies once more:
# `cargo clippy` sets the same variables.
LINTED := RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings

## make help: this list.
.PHONY: help
help:
	@sed -n -e 's/^## \(make \)/\n\1/p' -e 's/^## /    /p' $(firstword $(MAKEFILE_LIST))

## make run [DIR=~/drystone-data] [PROGRAMS=DIR] [FLAGS="--size 20GiB"]: build, and run a cluster of one host whose data stays in DIR.
.PHONY: run
DIR = $(HOME)/drystone-data
# Not every shell expands the tilde of DIR=~/data.
DATA_DIR = $(if $(filter ~/%,$(firstword $(DIR))),$(subst ^~,$(HOME),^$(DIR)),$(DIR))
run:
ifndef PROGRAMS
	@.cargo/estimate "The first build" $(FIRST_BUILD)
	@deploy/install-tools $(BUILD_TOOLS)
	$(CARGO) build $(FEATURES) -p cli
endif
	@exec "$(or $(PROGRAMS),$(BUILT))/drystone" start "$(DATA_DIR)" $(FLAGS)

## make demo [KEEP=1] [PROGRAMS=DIR] [FLAGS="--seconds 1"]: build, start three nodes here, run fio through a node's death, print a table.
.PHONY: demo
demo:
ifdef PROGRAMS
	@deploy/install-tools demo
else
	@.cargo/estimate "The demonstration" $(FIRST_BUILD) :1
	@deploy/install-tools demo $(BUILD_TOOLS)
	$(CARGO) build $(FEATURES) -p cli -p drystone_fio
endif
	$(or $(PROGRAMS),$(BUILT))/drystone demo $(if $(KEEP),--keep) $(FLAGS)

## make release: the fully optimised program and fio engine, in target/release. Use them with PROGRAMS=target/release.
.PHONY: release
release: tools-demo
	$(CARGO) build --release -p cli -p drystone_fio

## make package [PROGRAMS=DIR]: a deb, an rpm, a tar file, an OCI image, the drivers' packages and the Ansible collection in target,
## with RDMA, all from one build. Build on Debian 12.
## make package-test [PROGRAMS=DIR]: they have the same programs, within glibc 2.34, the image runs, and the drivers install, upgrade
## and go. Needs root.
.PHONY: package package-test package-programs
KUBE := deploy/kubernetes
package-programs: tools-package
	CARGO=$(CARGO) deploy/package/optimise $(SHIPPED) --locked -p cli -p drystone -p drystone_fio --features cli/rdma,drystone_fio/rdma
	$(CARGO) build --release --locked --manifest-path $(KUBE)/Cargo.toml --target-dir $(KUBE)/target
	cp $(KUBE)/target/release/drystone-kube $(TARGET)/release
package: tools-package $(if $(PROGRAMS),,package-programs)
	mkdir -p $(TARGET)
	CARGO=$(CARGO) deploy/package/build $(or $(PROGRAMS),$(TARGET)/release) $(TARGET)
package-test: tools-package-test package
	deploy/package/test $(TARGET)

## make arm64-test [CHECK=SCRIPT FOLDERS="DIR..."] [FILTER=name] [PROGRAMS=DIR]: a cross build opens the stored clusters in an emulated
## arm64 machine. There the script is also run on each of the folders.
.PHONY: arm64-test
arm64-test: tools-arm64
	$(if $(PROGRAMS),,CARGO=$(CARGO) testbed/arm64/build)
	testbed/arm64/run $(or $(PROGRAMS),$(TARGET)/arm64/programs) $(CHECK) $(FOLDERS)

## make install-test [PARTS="package role"] [PROGRAMS=DIR] [OLD_PROGRAMS=DIR]: the task pages, on hosts with systemd. Needs root.
.PHONY: install-test
install-test: tools-package tools-hosts $(if $(PROGRAMS),,package-programs)
	PROGRAMS=$(or $(PROGRAMS),$(TARGET)/release) deploy/test/run $(PARTS)

.PHONY: everything
everything:
	@deploy/install-tools test $(BUILD_TOOLS)
	$(CARGO) build $(EVERYTHING)

# Building the tests also builds the program. The libraries that their processes load have to be named.
.PHONY: test-programs
TEST_CPU_MINUTES = $(if $(SUBJECT),2,$(if $(filter test-all,$(MAKECMDGOALS)),27,11))
test-programs:
	@.cargo/estimate "The tests" $(FIRST_BUILD) $(FIRST_TESTS) :$(TEST_CPU_MINUTES)
	@deploy/install-tools test $(BUILD_TOOLS)
	$(CARGO) build $(WORKSPACE) $(if $(SUBJECT),--bin drystone --test gate,--tests)
	$(CARGO) build $(FEATURES) -p cli -p drystone -p drystone_fio

RUNNER = exec env CARGO="$(CARGO)" CARGO_FEATURES="$(FEATURES)" SKIP="$(SKIP)" testbed/runner

## make test: all unit tests, and process tests of every subject and guarantee.
## make test SUBJECT=s3: all process tests of one folder in testbed/system/tests/gate.
## make test-all: the same as `make test`, and then the other process tests.
.PHONY: test test-all
SUBJECTS := $(patsubst testbed/system/tests/gate/%/mod.rs,%,$(wildcard testbed/system/tests/gate/*/mod.rs))
$(if $(filter test,$(MAKECMDGOALS)),$(if $(filter-out $(SUBJECTS),$(SUBJECT)),$(error there is no subject '$(SUBJECT)', only: $(SUBJECTS))))
$(if $(and $(FILTER),$(filter test test-all,$(MAKECMDGOALS))),$(warning FILTER is ignored here: `make stress TIMES=1 FILTER=name` runs single tests))
test: test-programs
	@$(RUNNER)/run $(if $(SUBJECT),gate $(SUBJECT:%=%::),quick)
test-all: test
	@$(RUNNER)/run rest

## make stress [FILTER="names"] [TIMES=10]: repeat tests beside a busy loop for each processor; without FILTER, those of `make test`.
.PHONY: stress
TIMES ?= 10
$(if $(filter stress,$(MAKECMDGOALS)),$(if $(shell echo '$(TIMES)' | grep -xE '[1-9][0-9]*'),,$(error TIMES must be a positive integer)))
stress: TEST_CPU_MINUTES = $(if $(FILTER),0,$$((14 * $(TIMES))))
stress: test-programs
	@$(RUNNER)/stress "$(TIMES)" $(FILTER)

## make nightly-tests [FLAGS="sending:: --skip clock"]: the slow variants in testbed/system/tests/nightly.
.PHONY: nightly-tests
nightly-tests: everything
	@$(RUNNER)/run nightly $(FLAGS)

## make check ROOM=engine/store: clippy and the tests of one folder's crate.
.PHONY: check
check: tools-test
	$(if $(filter testbed/system%,$(ROOM)),$(error its tests need the whole build: make test SUBJECT=s3))
	$(if $(ROOM),,$(error which? ROOM=engine/store, or another folder with a crate))
	$(LINTED) $(CARGO) test --manifest-path $(ROOM)/Cargo.toml -- $(SKIP)

## make lint: shellcheck, ansible-lint, format, and clippy with warnings denied: with all features, and with none. Only `sim`
## turns on the planted bugs, so the second run leaves it out.
.PHONY: lint lint-scripts
lint-scripts: tools-lint
	git grep -lIE '^#!.*[/ ](ba|da)?sh( |$$)' -- ':!*.md' ':!*.rs' ':!*.py' | xargs shellcheck --external-sources --source-path=SCRIPTDIR
	cd deploy/ansible && LC_ALL=C.UTF-8 ansible-lint --offline --strict --nocolor site.yml </dev/null
lint: lint-scripts
	$(CARGO) fmt --all --check
	$(CARGO) clippy $(EVERYTHING) -- -D warnings
	$(CARGO) clippy $(WORKSPACE) --test nightly --test scale --test counted -- -D warnings
	$(CARGO) clippy --workspace --exclude sim --all-targets -- -D warnings

## make lint-workflow: actionlint on the hosted workflow. Needs micromamba.
.PHONY: lint-workflow
CI_TOOLS := $(abspath $(TARGET))/ci-tools
lint-workflow: tools-lint-workflow
	$(CI_TOOLS)/actionlint/conda/bin/actionlint

## make lint-platforms: ruff, mypy, perlcritic and shellcheck on the drivers for Proxmox VE, OpenNebula, OpenStack and libvirt.
## make platform-test [FILTER=name] [GUEST=1] [PROGRAMS=DIR]: their tests. Needs root, and some need sources: docs/internals/testing.md.
.PHONY: lint-platforms platform-test
lint-platforms:
	@deploy/install-tools lint-platforms
	deploy/drivers/check lint
platform-test: $(if $(PROGRAMS),,everything)
	@deploy/install-tools platforms
	deploy/drivers/check $(if $(GUEST),guest,test) $(if $(FILTER),-k '$(FILTER)')

## make lint-page [FIX=1]: format, linter and types of the page and of its tests. The API's types come from api/openapi.json.
## make page-test [FILTER=name] [QUICK=1 | MARKED=nightly] [PROGRAMS=DIR]: the page in Chromium, on a real cluster. QUICK leaves out
## what is nightly.
## make picture [PROGRAMS=DIR]: writes docs/console.png. make page-shots: every view, to target/page-shots.
.PHONY: lint-page page-test picture page-shots
PAGE_TOOLS := $(abspath $(TARGET))/page-tools
PAGE_PYTHON = PROGRAMS=$(abspath $(or $(PROGRAMS),$(BUILT))) $(PAGE_TOOLS)/browser/bin/python -B
lint-page: tools-lint-page
	api/page/lint $(PAGE_TOOLS) $(if $(FIX),--fix)
page-test: tools-page $(if $(PROGRAMS),,everything)
picture page-shots: tools-page $(if $(PROGRAMS),,release)
picture page-shots: BUILT := $(TARGET)/release
page-test:
	$(if $(QUICK),DRYSTONE_TEST_LEASE_MS=5000) $(PAGE_PYTHON) $(if $(filter 1,$(RETRY)),testbed/runner/retry.py,-m) pytest \
		api/tests/browser -m '$(if $(QUICK),not nightly,$(MARKED))' $(if $(FILTER),-k '$(FILTER)')
picture:
	$(PAGE_PYTHON) api/tests/browser/pictures.py readme docs/console.png
page-shots:
	$(PAGE_PYTHON) api/tests/browser/pictures.py all $(TARGET)/page-shots

## make doc: the manual of the public crate, in target/doc. Warnings are errors.
.PHONY: doc
doc: everything
	CARGO=$(CARGO) .ci/rustdoc $(TARGET)/doc $(EVERYTHING)

## make licences: licences, bans and sources of dependencies. `deny.checked` has the sums of what was checked last.
.PHONY: licences
licences:
	$(CARGO) deny --version >/dev/null 2>&1 || $(CARGO) install cargo-deny --locked --quiet --debug
	$(CARGO) deny --log-level error check licenses bans sources
	sha256sum Cargo.lock deny.toml >deny.checked

## make bench: the one-core figures; writes target/bench/results.json. Before them the longest steps of a core that compares a
## million objects or judges the health of 50 hosts, the time to place 100,000 PGs, and what `make counts` counts; after them the cost of running without
## io_uring, and the figures of block devices, from the guest.
## make bench AGAINST=REVISION, make bench-peers: this build in turn with a former one, or with Ceph, MinIO, SeaweedFS and MooseFS. Both take
## [DISKS=/dev/shm] [FLAGS="--runs 9 --only 1m"]; docs/reference/performance.md has the method. bench-ceph, bench-s3 and bench-files are the
## parts of bench-peers; the last needs root.
.PHONY: bench bench-peers bench-ceph bench-s3 bench-files bench-programs
bench-programs: tools-package
	CARGO=$(CARGO) deploy/package/optimise $(SHIPPED) -p cli -p drystone_fio
	$(CARGO) build --release -p bench
bench-peers: bench-ceph bench-s3 bench-files
bench-ceph: bench-programs
	bench/ceph $(TARGET)/release/bench $(FLAGS)
	$(TARGET)/release/bench --only rebuild- $(DISKS:%=--dir %)
SYSTEMS ?= drystone,minio,seaweedfs,seaweedfs-unsynced
bench-s3: tools-s3-peers bench-programs
	PATH="$$PATH:$(abspath $(TARGET))/s3-tools/peers/conda/bin" $(TARGET)/release/bench --s3 $(SYSTEMS) $(DISKS:%=--large-dir %) $(FLAGS)
# It only starts other programs, so the development build will do.
EVERYDAY := $(BUILT)/everyday --drystone $(TARGET)/release/drystone
bench-files: tools-files-peers bench-programs everything
	$(EVERYDAY) compare $(DISKS:%=--dir %) $(FLAGS)
ifdef AGAINST
bench: bench-programs
	bench/against "$$AGAINST" $(TARGET)/release/bench $(FLAGS)
else
bench: tools-test counts bench-programs
	$(CARGO) test --release -q -p engine --lib -- --ignored --nocapture a_million
	$(CARGO) test --release -q -p engine-control --lib -- --ignored --nocapture turns_at_the_reference_cluster
	$(CARGO) test --release -q -p placement --test layout -- --ignored --nocapture
	$(TARGET)/release/bench $(FLAGS)
	$(TARGET)/release/bench --without-io-uring $(FLAGS)
	$(MAKE) everything
	$(BUILT)/guest run --filter figures --programs $(BUILT)/../release
endif

## make counts: instructions of a write and a read, allocations and system calls of nodes, device operations and memory of a
## large slice and an aged one, requests, commits and written bytes of work on mounts, the connections of a hypervisor, and those of
## a core by RDMA with their memory; fails when they have grown.
.PHONY: counts
# Together these ask for the features that `release` has, so nothing is compiled twice.
COUNTED := -p bench-instructions -p testbed-system -p engine-store
counts: tools-nightly release everything
	$(CARGO) test --release $(COUNTED) --test limits --test counted -- --ignored --nocapture --test-threads=1
	$(CARGO) test --release $(COUNTED) --test it -- --include-ignored --nocapture --test-threads=1 memory:: order::
	$(if $(filter files::mount,$(SKIP)),@echo "counts: FUSE is SKIPPED on this machine",$(EVERYDAY) count)
	$(BUILT)/guest run --filter beside_2000

## make scale [FILTER=name]: what 50,000 images, 40 nodes and 1,000 file systems cost, and the time of every route of the API.
.PHONY: scale
scale: release tools-page
	DRYSTONE_SCALE_PAGE_TOOLS=$(PAGE_TOOLS) $(CARGO) test --release -p testbed-system --test scale -- --nocapture --test-threads=1 $(FILTER)

## make sim [FRESH=300]: seeds of the past, 300 others, and the proof that the simulator sees; then fresh seeds for this
## many seconds.
.PHONY: sim
FRESH ?= 300
sim: everything
	sim/fixed-seeds $(BUILT)
	$(CARGO) test $(WORKSPACE) --test fairness -- --ignored --test-threads=1
	$(BUILT)/sim --for $(FRESH)

## make conformance [SEEDS=200]: the environment conformance suite over the simulated environment, with many seeds.
.PHONY: conformance
conformance: everything
	CONFORMANCE_SEEDS=$(or $(SEEDS),200) $(CARGO) test $(WORKSPACE) --test conformance -- $(SKIP)

## make chaos [SHORT=1]: nodes are killed, paused, cut off and filled up while clients' every read is checked.
.PHONY: chaos
chaos: tools-chaos everything
	$(BUILT)/chaos run $(if $(SHORT),--short)

## make consistency [FLAGS="--for 600"] [PROGRAMS=DIR]: clients on several mounts and S3 gateways at once, while leaders are killed.
## FUSE is skipped where the tests of mounts are.
.PHONY: consistency
CONSISTENCY = $(or $(PROGRAMS),$(BUILT))/consistency --histories $(TARGET)/consistency $(or $(FLAGS),--seed 1 --rounds 1)
# A partition mostly waits, so it runs beside the others.
CONSISTENCY_OF_FUSE = $(CONSISTENCY) partition --writeback & $(CONSISTENCY) fuse && $(CONSISTENCY) fuse --writeback; \
	code=$$?; wait $$! && exit $$code
consistency: $(if $(PROGRAMS),,everything)
	$(CONSISTENCY) local
	$(if $(filter files::mount,$(SKIP)),@echo "consistency: FUSE is SKIPPED on this machine",$(CONSISTENCY_OF_FUSE))
	$(CONSISTENCY) s3

## make failover [TRIALS=50]: the longest pause that a client sees when a node dies, hangs, is cut off, or stops.
.PHONY: failover
failover: tools-chaos
	$(CARGO) build --release -p cli -p drystone_fio -p testbed-chaos
	$(TARGET)/release/chaos failover $(if $(TRIALS),--trials $(TRIALS))

## make background [ROUNDS=3]: what recovery and scrub cost clients.
.PHONY: background
background: tools-chaos
	$(CARGO) build --release -p cli -p drystone_fio -p testbed-chaos
	$(TARGET)/release/chaos background $(if $(ROUNDS),--rounds $(ROUNDS))

## make bench-full [PROGRAMS=DIR] [FLAGS="--objects 1000000 --only return,split"]: the pauses of a guest, the CPU time of commands and
## the memory of nodes, with one and ten million objects on each core. Needs 8 GB of memory and 25 GB of disk, and over an hour.
.PHONY: bench-full
bench-full: tools-chaos
	$(if $(PROGRAMS),,$(CARGO) build --release -p cli -p drystone_fio -p testbed-chaos)
	$(or $(PROGRAMS),$(TARGET)/release)/chaos full $(FLAGS)

## make guest-test [FILTER=name]: boot a virtual machine with NVMe drives and RDMA, and run the tests in it.
.PHONY: guest-test
guest-test: everything
	$(BUILT)/guest run $(if $(FILTER),--filter $(FILTER))

## make guest: a shell in that machine; the files of this one are there to read.
.PHONY: guest
guest: everything
	$(BUILT)/guest shell

## make nightly [PART=guest] [QUICK=1]: what takes too long for every change, or depends on the machine. QUICK runs each part in its
## short form.
## make release-check [PART=guest]: the short form of every part. It leaves out those that have passed on the same sources.
.PHONY: nightly release-check suites
release-check:
	@QUICK=1 .ci/nightly --resume $(PART) $(PARTS)
nightly:
	@.ci/nightly $(PART) $(PARTS)
nightly-%:
	@.ci/nightly $*
suites: tools-nightly
	command -v pjdfstest && command -v fsx || $(CARGO) install --debug pjdfstest fsx

## make upgrade-test [OLD_PROGRAMS=DIR] [OLD_PROGRAMS_0_5=DIR] [OLD_PROGRAMS_0_7=DIR] [OLD_PROGRAMS_ED3046A=DIR] [OLD_PROGRAMS_0_12=DIR]:
## earlier builds beside this one. Without DIR they are built from the history, once.
.PHONY: upgrade-test
# old-programs VARIABLE,COMMIT: shell commands that export the directory of a release's programs.
old-programs = $(1)=$(or $(abspath $($(1))),$$(testbed/old-programs $(2))) && export $(1)
upgrade-test: everything
	$(call old-programs,OLD_PROGRAMS,875a3d2) && \
		$(call old-programs,OLD_PROGRAMS_0_5,664dfa4) && \
		$(call old-programs,OLD_PROGRAMS_0_7,59c3a7a) && \
		$(call old-programs,OLD_PROGRAMS_ED3046A,ed3046a) && \
		$(call old-programs,OLD_PROGRAMS_0_12,de7768c) && \
		$(CARGO) test $(WORKSPACE) --test nightly -- --ignored snapshots:: old_layouts:: old_volumes::

## make kubernetes-test [PARTS="lint csi host operator opening guest kubelets"] [STEPS=...] [PROGRAMS=DIR]: the CSI driver, the chart and the operator.
.PHONY: kubernetes-test
kubernetes-test: $(if $(PROGRAMS),,everything)
	@deploy/install-tools kubernetes
	PROGRAMS=$(abspath $(or $(PROGRAMS),$(BUILT))) deploy/kubernetes/test $(PARTS)

## make header: write client/native/include/drystone.h again; a test checks that it is up to date.
.PHONY: header
header:
	DRYSTONE_WRITE_HEADER=1 $(CARGO) test -p drystone --test header

## make surface: add new commands, flags, JSON keys and metrics to cli/tests/released/surface.txt (docs/reference/compatibility.md).
.PHONY: surface
surface: everything
	DRYSTONE_WRITE_SURFACE=1 $(CARGO) test $(WORKSPACE) --test gate -- --test-threads=1 released::surface
	DRYSTONE_BLESS=1 DRYSTONE_WRITE_SURFACE=1 $(CARGO) test $(WORKSPACE) --lib -- openapi::

TOOLS := $(addprefix tools-,build demo test chaos nightly s3-clients s3-peers files-peers rdma page nightly-page lint-page lint-workflow lint package package-test arm64 hosts)
.PHONY: $(TOOLS)
$(TOOLS): tools-%:
	@deploy/install-tools $*
