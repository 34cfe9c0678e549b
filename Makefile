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
.DEFAULT_GOAL := demo
SHIPPED := --release --config .cargo/shipped.toml
KUBE := deploy/kubernetes
PAGE_TOOLS := $(abspath $(TARGET))/page-tools
PATIENCE := The first build takes 5 to 15 minutes on two processors.

# Tests that need more than this machine or container allows are skipped by name. `SKIP=` skips none.
SKIP = $(addprefix --skip ,$(shell tests/testbed/runner/skipped))
RUNNER = exec env CARGO="$(CARGO)" CARGO_FEATURES="$(FEATURES)" SKIP="$(SKIP)" tests/testbed/runner

# Building the tests also builds the program. The libraries that their processes load have to be named.
define build-tests
	@echo "$(PATIENCE)"
	@deploy/install-tools test $(BUILD_TOOLS)
	$(CARGO) build $(WORKSPACE) $(if $(SUBJECT),--bin drystone --test gate,--tests)
	$(CARGO) build $(FEATURES) -p cli -p drystone -p drystone_fio
endef

define build-for-package
	CARGO=$(CARGO) deploy/package/optimise $(SHIPPED) --locked -p cli -p drystone -p drystone_fio --features cli/rdma,drystone_fio/rdma
	$(CARGO) build --release --locked --manifest-path $(KUBE)/Cargo.toml --target-dir $(KUBE)/target
	cp $(KUBE)/target/release/drystone-kube $(TARGET)/release
endef

define build-for-bench
	@deploy/install-tools package
	CARGO=$(CARGO) deploy/package/optimise $(SHIPPED) -p cli -p drystone_fio
	$(CARGO) build --release -p bench
endef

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
	@echo "$(PATIENCE)"
	@deploy/install-tools $(BUILD_TOOLS)
	$(CARGO) build $(FEATURES) -p cli
endif
	@exec "$(or $(PROGRAMS),$(BUILT))/drystone" start "$(DATA_DIR)" $(FLAGS)

## make demo [KEEP=1] [PROGRAMS=DIR] [FLAGS="--duration 1s"]: build, start three nodes here, run fio through a node's death, print a table.
.PHONY: demo
demo:
ifdef PROGRAMS
	@deploy/install-tools demo
else
	@echo "$(PATIENCE)"
	@deploy/install-tools demo $(BUILD_TOOLS)
	$(CARGO) build $(FEATURES) -p cli -p drystone_fio
endif
	$(or $(PROGRAMS),$(BUILT))/drystone demo $(if $(KEEP),--keep) $(FLAGS)

## make release: the fully optimised program and fio engine, in target/release. Use them with PROGRAMS=target/release.
.PHONY: release
release:
	@deploy/install-tools demo
	$(CARGO) build --release -p cli -p drystone_fio

## make package [PROGRAMS=DIR]: a deb, an rpm, a tar file, an OCI image, the drivers' packages and the Ansible collection in target,
## with RDMA, all from one build. Build on Debian 12.
.PHONY: package
package:
	@deploy/install-tools package
	$(if $(PROGRAMS),,$(build-for-package))
	mkdir -p $(TARGET)
	CARGO=$(CARGO) deploy/package/build $(or $(PROGRAMS),$(TARGET)/release) $(TARGET)

## make everything: the development build of all programs and tests. The harnesses `sim`, `sim-files`, `chaos`, `consistency` and
## `guest` are then in target/debug.
.PHONY: everything
everything:
	@deploy/install-tools test $(BUILD_TOOLS)
	$(CARGO) build $(EVERYTHING)

## make test: all unit tests, and process tests of every subject and guarantee.
## make test SUBJECT=s3: all process tests of one folder in tests/testbed/system/tests/gate.
## make test-all: the same as `make test`, and then the other process tests.
.PHONY: test test-all
SUBJECTS := $(patsubst tests/testbed/system/tests/gate/%/mod.rs,%,$(wildcard tests/testbed/system/tests/gate/*/mod.rs))
$(if $(filter test,$(MAKECMDGOALS)),$(if $(filter-out $(SUBJECTS),$(SUBJECT)),$(error there is no subject '$(SUBJECT)', only: $(SUBJECTS))))
$(if $(and $(FILTER),$(filter test test-all,$(MAKECMDGOALS))),$(warning FILTER is ignored here: `make stress TIMES=1 FILTER=name` runs single tests))
test:
	$(build-tests)
	@$(RUNNER)/run $(if $(SUBJECT),gate $(SUBJECT:%=%::),quick)
test-all: test
	@$(RUNNER)/run rest

## make stress [FILTER="names"] [TIMES=10]: repeat tests beside a busy loop for each processor; without FILTER, those of `make test`.
.PHONY: stress
TIMES ?= 10
$(if $(filter stress,$(MAKECMDGOALS)),$(if $(shell echo '$(TIMES)' | grep -xE '[1-9][0-9]*'),,$(error TIMES must be a positive integer)))
stress:
	$(build-tests)
	@$(RUNNER)/stress "$(TIMES)" $(FILTER)

## make check ROOM=engine/store: clippy and the tests of one folder's crate.
.PHONY: check
# Clippy looks at our crates while they are compiled, instead of reading all of them and their dependencies once more:
# `cargo clippy` sets the same variables.
LINTED := RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings
check:
	$(if $(filter tests/testbed/system%,$(ROOM)),$(error its tests need the whole build: make test SUBJECT=s3))
	$(if $(ROOM),,$(error name a folder with a crate, such as ROOM=engine/store))
	@deploy/install-tools test
	$(LINTED) $(CARGO) test --manifest-path $(ROOM)/Cargo.toml -- $(SKIP)

## make lint [PARTS="format rust scripts page platforms licences workflow"] [FIX=1]: the formatters, linters and type checkers.
## Without PARTS all but `workflow` run, which needs micromamba. FIX repairs what it can in the page.
.PHONY: lint
lint:
	@CARGO="$(CARGO)" CARGO_FEATURES="$(FEATURES)" .ci/lint $(PARTS)

## make surface: write what tests compare with the public interfaces: drystone.h, openapi.json, and the new lines of the lists in
## cli/tests/released (docs/reference/compatibility.md).
.PHONY: surface
surface: everything
	DRYSTONE_WRITE_HEADER=1 $(CARGO) test $(WORKSPACE) --test header
	DRYSTONE_WRITE_SURFACE=1 $(CARGO) test $(WORKSPACE) --test gate -- --test-threads=1 released::surface
	DRYSTONE_BLESS=1 DRYSTONE_WRITE_SURFACE=1 $(CARGO) test $(WORKSPACE) --lib -- openapi::

## make nightly [PARTS="guest s3"] [QUICK=1]: what takes too long for every change, or depends on the machine. QUICK runs each part in
## its short form.
## make release-check [PARTS="guest s3"]: the short form of every part. It leaves out those that have passed on the same sources.
## make nightly-tests [FLAGS="sending:: --skip clock"]: the slow variants in tests/testbed/system/tests/nightly.
.PHONY: nightly release-check nightly-tests
nightly:
	@.ci/nightly $(PART) $(PARTS)
release-check:
	@QUICK=1 .ci/nightly --resume $(PART) $(PARTS)
nightly-tests: everything
	@$(RUNNER)/run nightly $(FLAGS)

## make page-test [FILTER=name] [QUICK=1 | MARKED=nightly] [PROGRAMS=DIR]: the page in Chromium, on a real cluster. QUICK leaves out
## what is nightly.
.PHONY: page-test
PAGE_PYTHON = PROGRAMS=$(abspath $(or $(PROGRAMS),$(BUILT))) $(PAGE_TOOLS)/browser/bin/python -B
page-test: $(if $(PROGRAMS),,everything)
	@deploy/install-tools page
	$(if $(QUICK),DRYSTONE_TEST_LEASE_MS=5000) $(PAGE_PYTHON) $(if $(filter 1,$(RETRY)),tests/testbed/runner/retry.py,-m) pytest \
		services/api/tests/browser -m '$(if $(QUICK),not nightly,$(MARKED))' $(if $(FILTER),-k '$(FILTER)')

## make package-test [PROGRAMS=DIR]: the packages have the same programs, within glibc 2.34, the image runs, and the drivers install,
## upgrade and go. Needs root.
.PHONY: package-test
package-test: package
	@deploy/install-tools package-test
	deploy/package/test $(TARGET)

## make install-test [PARTS="package role"] [PROGRAMS=DIR] [OLD_PROGRAMS=DIR]: the task pages, on hosts with systemd. Needs root.
.PHONY: install-test
install-test:
	@deploy/install-tools package hosts
	$(if $(PROGRAMS),,$(build-for-package))
	PROGRAMS=$(or $(PROGRAMS),$(TARGET)/release) deploy/test/run $(PARTS)

## make platform-test [FILTER=name] [GUEST=1] [PROGRAMS=DIR]: the drivers for Proxmox VE, OpenNebula, OpenStack and libvirt. Needs root,
## and some need sources: docs/internals/testing.md.
.PHONY: platform-test
platform-test: $(if $(PROGRAMS),,everything)
	@deploy/install-tools platforms
	deploy/drivers/check $(if $(GUEST),guest,test) $(if $(FILTER),-k '$(FILTER)')

## make kubernetes-test [PARTS="lint csi host operator opening guest kubelets"] [STEPS=...] [PROGRAMS=DIR]: the CSI driver, the chart and the operator.
.PHONY: kubernetes-test
kubernetes-test: $(if $(PROGRAMS),,everything)
	@deploy/install-tools kubernetes
	PROGRAMS=$(abspath $(or $(PROGRAMS),$(BUILT))) deploy/kubernetes/test $(PARTS)

## make counts: instructions of a write and a read, allocations and system calls of nodes, device operations and memory of a
## large slice and an aged one, requests, commits and written bytes of work on mounts, the connections of a hypervisor, and those of
## a core by RDMA with their memory; fails when they have grown.
.PHONY: counts
# Together these ask for the features that `release` has, so nothing is compiled twice.
COUNTED := -p bench-instructions -p testbed-system -p engine-store
counts: release everything
	@deploy/install-tools nightly
	$(CARGO) test --release $(COUNTED) --test limits --test counted -- --ignored --nocapture --test-threads=1
	$(CARGO) test --release $(COUNTED) --test it -- --include-ignored --nocapture --test-threads=1 memory:: order::
	$(if $(filter files::mount,$(SKIP)),@echo "counts: FUSE is SKIPPED on this machine",$(EVERYDAY) count)
	$(BUILT)/guest run --filter beside_2000

## make bench: the one-core figures; writes target/bench/results.json. Before them the longest steps of a core that compares a
## million objects or judges the health of 50 hosts, the time to place 100,000 PGs, what encryption adds, and what `make counts` counts;
## after them the cost of running without io_uring, and the figures of block devices, from the guest.
## make bench AGAINST=REVISION [FLAGS="--runs 9 --only 1m"]: this build in turn with a former one.
## make bench OF=failover [FLAGS="--trials 50"]: the longest pause that a client sees when a node dies, hangs, is cut off, or stops.
## make bench OF=background [FLAGS="--rounds 3"]: what recovery and scrub cost clients.
## make bench OF=full [PROGRAMS=DIR] [FLAGS="--objects 1000000 --only return,split"]: the pauses of a guest, the CPU time of commands and
## the memory of nodes, with one and ten million objects on each core. Needs 8 GB of memory and 25 GB of disk, and over an hour.
## make bench OF=scale [FILTER=name]: what 50,000 images, 40 nodes and 1,000 file systems cost, and the time of every route of the API.
.PHONY: bench
# It only starts other programs, so the development build will do.
EVERYDAY := $(BUILT)/everyday --drystone $(TARGET)/release/drystone
ifdef AGAINST
bench:
	$(build-for-bench)
	bench/against "$$AGAINST" $(TARGET)/release/bench $(FLAGS)
else ifeq ($(OF),scale)
bench: release
	@deploy/install-tools page
	DRYSTONE_SCALE_PAGE_TOOLS=$(PAGE_TOOLS) $(CARGO) test --release -p testbed-system --test scale -- --nocapture --test-threads=1 $(FILTER)
else ifdef OF
bench:
	$(if $(filter-out failover background full,$(OF)),$(error OF must be failover, background, full or scale))
	@deploy/install-tools chaos
	$(if $(PROGRAMS),,$(CARGO) build --release -p cli -p drystone_fio -p testbed-chaos)
	$(or $(PROGRAMS),$(TARGET)/release)/chaos $(OF) $(FLAGS)
else
bench: counts
	$(build-for-bench)
	$(CARGO) test --release -q -p engine --lib -- --ignored --nocapture a_million
	$(CARGO) test --release -q -p engine-control --lib -- --ignored --nocapture turns_at_the_reference_cluster
	$(CARGO) test --release -q -p placement --test layout -- --ignored --nocapture
	$(CARGO) test --release -q -p net-tcp --lib -- --ignored --nocapture encryption_adds
	$(TARGET)/release/bench $(FLAGS)
	$(TARGET)/release/bench --without-io-uring $(FLAGS)
	$(BUILT)/guest run --filter figures --programs $(BUILT)/../release
endif

## make bench-ceph, make bench-s3, make bench-files [DISKS=/dev/shm] [FLAGS="--runs 9 --only 1m"]: this build in turn with Ceph, with MinIO
## and SeaweedFS, and with MooseFS, which needs root. docs/reference/performance.md has the method.
.PHONY: bench-ceph bench-s3 bench-files
bench-ceph:
	$(build-for-bench)
	bench/ceph $(TARGET)/release/bench $(FLAGS)
	$(TARGET)/release/bench --only rebuild- $(DISKS:%=--dir %)
SYSTEMS ?= drystone,minio,seaweedfs,seaweedfs-unsynced
bench-s3:
	@deploy/install-tools s3-peers
	$(build-for-bench)
	PATH="$$PATH:$(abspath $(TARGET))/s3-tools/peers/conda/bin" $(TARGET)/release/bench --s3 $(SYSTEMS) $(DISKS:%=--large-dir %) $(FLAGS)
bench-files: everything
	@deploy/install-tools files-peers
	$(build-for-bench)
	$(EVERYDAY) compare $(DISKS:%=--dir %) $(FLAGS)
