# Rocinante on a developer's machine: `make` alone says what there is. Needs python3 (3.11 or later), make and git; the rest it sets up itself.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
PY := .venv/bin/python
BOOTSTRAP := packaging/bootstrap.sh
# make test ARGS="-k lease -x", make run ARGS="--nodes 5"
ARGS ?=
# Three files of tests at a time, in their order; `make test PARALLEL=` for one (a debugger, -s)
PARALLEL ?= --numprocesses 3 --dist loadfile --no-loadscope-reorder
SCENARIO ?=
# make simulate SEEDS=50000 (1 to that) or SEEDS=7-9
SEEDS ?= 500
# make fuzz SECONDS=600, of each decoder
SECONDS ?= 60
# The programs of `make kubernetes`, as conda-forge has them
KUBERNETES := kubernetes-server=1.34.3 kubernetes-node=1.34.3 kubernetes-client=1.34.3 coredns
# The Pythons of `make wheel-test` and `make lower-bounds`, from conda-forge; t is free-threaded
PYTHONS := 3.11 3.12 3.13 3.14 3.14t
# $(call conda,DIRECTORY,PACKAGES)
conda = tool=$$(command -v micromamba mamba conda | head -n 1) || true; \
	[ -n "$$tool" ] || { echo "$(1) comes from conda-forge: please install micromamba"; exit 1; }; \
	"$$tool" create --quiet --yes --prefix "$(CURDIR)/$(1)" --channel conda-forge $(2)
PYTHON_FILES := rocinante tests setup.py packaging ansible/roles

.PHONY: help run demo test verify types checks format lock proto wheel package image containers kubernetes installed distributions wheel-test lower-bounds systemd-test bench bench-flows bench-test bench-keys bench-goals chaos simulate simulate-coverage faults gateways operations patroni etcd-clients etcd-alike go-client fuzz sanitize mutations conformance soak collection-test molecule failure-test clean distclean setup setup-dev

help: ## what there is (this list)
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /\1\t/' | while IFS=$$'\t' read -r name text; \
		do printf '  make %-11s %s\n' "$$name" "$$text"; done

run: setup ## three nodes on this machine, with its own connections in them; the page's address is shown
	@exec .venv/bin/rocinante dev --sniff $(ARGS)

demo: setup ## clients keep their backend when a load balancer and its datacenter die; as root also gateways (under a minute)
	@[ "$$(id -u)" != 0 ] || $(BOOTSTRAP) apt iproute2 nftables keepalived
	@$(PY) -m tests.e2e.demo

test: setup-dev ## all tests, with what they need from apt when run as root (ARGS="-k name")
	@$(BOOTSTRAP) apt-test
	@$(PY) -m pytest $(PARALLEL) $(ARGS)

verify: setup-dev ## format, lint, strict types, generated code, lock, architecture
	@$(MAKE) --no-print-directory --jobs 2 --output-sync=target types checks

types: setup-dev ## strict types alone
	PYTHONHASHSEED=0 $(PY) -m mypy --strict rocinante packaging ansible/roles tests/tools tests/support tests/integration/node tests/faults/chaos tests/sim/cluster tests/sim/conntrack tests/e2e/operator tests/sim/haproxy tests/support/linearizability tests/fuzz tests/faults tests/mutation tests/unit/raft tests/e2e/hosts tests/e2e/ansible tests/e2e/systemd tests/e2e/platforms

checks: setup-dev
	$(PY) -m ruff format --check $(PYTHON_FILES)
	$(PY) -m ruff check $(PYTHON_FILES)
	$(PY) -m tests.tools.generate_proto --check
	$(PY) -m tests.tools.check_lock
	$(PY) -m pytest -q -p no:cacheprovider tests/architecture

format: setup-dev ## bring the code into its format
	$(PY) -m ruff format $(PYTHON_FILES)
	$(PY) -m ruff check --fix $(PYTHON_FILES)

lock: setup ## resolve pyproject.toml into the lock files (ARGS=--upgrade: newest versions)
	packaging/lock.sh $(ARGS)

proto: setup-dev ## generate rocinante/pb from proto/
	$(PY) -m tests.tools.generate_proto

wheel: setup ## build the sdist, from it the wheel, and the wheel of the client alone, into dist/
	@$(BOOTSTRAP) compiler
	@rm -rf build packaging/client/build
	ROCINANTE_COMPILED=yes $$(packaging/uv.sh) build --quiet --no-build-isolation --python $(PY) --out-dir dist
	@$(PY) -m pip --disable-pip-version-check wheel --quiet --no-deps --no-build-isolation --wheel-dir dist packaging/client
	@ls -l dist/*.tar.gz dist/*.whl

package: setup ## build the Debian package into dist/ (ARGS="--version 0.2.0": as that version, for tests of upgrades)
	@$(BOOTSTRAP) compiler
	@$(PY) packaging/deb/build.py $(ARGS)

image: wheel ## an image of the wheel, with podman, buildah or docker (ARGS="--base debootstrap": where no registry is reachable)
	@$(PY) packaging/container/image.py $(ARGS)

containers: setup-dev ## as root: the manifests of packaging/kubernetes over real containers of `make image`: a restore, the example of HAProxy (minutes; ARGS=secured)
	@$(BOOTSTRAP) apt podman runc haproxy iproute2
	nice $(PY) -m tests.e2e.containers $(ARGS)

kubernetes: setup-dev ## as root: an API server of Kubernetes on three nodes, and one on etcd; the manifests on real kubelets (after `make image`; minutes; ARGS="--only restarts")
	@$(BOOTSTRAP) apt podman containerd runc containernetworking-plugins etcd-server openssl iptables iproute2
	@[ -x .deps/kubernetes/bin/kubelet ] || { $(call conda,.deps/kubernetes,$(KUBERNETES)); }
	nice $(PY) -m tests.e2e.kubernetes .deps/kubernetes/bin $(ARGS)

installed: wheel ## as root: three nodes of what the wheel, git and the image install, outside the checkout; `make image` comes first (minutes; ARGS=wheel)
	@$(BOOTSTRAP) apt podman runc iproute2
	nice $(PY) -m tests.e2e.containers.installed $(ARGS)

distributions: setup-dev ## as root: `make run`, a part of `make test` and the package on Debian 12, Debian 13 and Ubuntu 24.04 (ARGS="-k debian13")
	@$(BOOTSTRAP) apt debootstrap
	$(PY) -m pytest -p no:cacheprovider -m extended tests/e2e/platforms/test_distributions.py $(ARGS)

wheel-test: setup-dev $(PYTHONS:%=.deps/python-%/bin/python) ## build the wheel with each Python from 3.11 to 3.14, and run each wheel on each of them (minutes)
	@$(BOOTSTRAP) apt g++ libleveldb-dev
	$(PY) -m pytest -p no:cacheprovider -m extended tests/e2e/platforms/test_wheels.py $(ARGS)

lower-bounds: setup-dev .deps/python-3.11/bin/python ## install the oldest version of every dependency that is admitted, and test with them (minutes)
	@$(BOOTSTRAP) compiler
	@$(BOOTSTRAP) apt redis-server
	$(PY) -m pytest -p no:cacheprovider -m extended tests/e2e/platforms/test_lower_bounds.py $(ARGS)

.deps/python-%/bin/python:
	@$(call conda,.deps/python-$*,$(if $(filter %t,$*),python-freethreading=$(*:t=),python=$* python-gil))

systemd-test: setup-dev ## as root: the package's life, and the units on a real systemd host (minutes)
	@$(BOOTSTRAP) apt-test
	@$(BOOTSTRAP) apt lintian
	$(PY) -m pytest -p no:cacheprovider -m extended tests/e2e/packaging/test_deb_lifecycle.py tests/e2e/systemd/test_units.py tests/e2e/systemd/test_scheduled_backups.py $(ARGS)

bench: setup-dev ## puts, gets and transactions of three nodes beside etcd, also under a watch; the Python client beside redis-py
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.benchmarks.keys $(ARGS)
ifeq ($(ARGS),)
	$(PY) -m tests.benchmarks.keys --operations txn --watch
	$(PY) -m tests.benchmarks.clients
endif

bench-flows: setup-dev ## flow records per second of three nodes, Redis and etcd, in turns (ARGS="--rounds 5"): about 6 minutes
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.benchmarks.compare $(ARGS)

bench-keys: setup-dev ## 5,000,000 keys of 1 KiB in one node, and in one etcd: memory, start, rates, waits (ARGS="--keys 500000")
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.benchmarks.large_keys $(ARGS)

bench-test: setup-dev ## each part of `rocinante bench` with small numbers: a few minutes
	@$(BOOTSTRAP) apt-test
	$(PY) -m pytest -p no:cacheprovider -m extended tests/integration/bench/test_smoke.py $(ARGS)

bench-goals: setup-dev ## the goals of the flow engine, one row each: how far each is reached (ARGS="rate latency")
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.benchmarks.goals $(ARGS)

chaos: setup-dev ## kill -9 on the leader under 8 writers: nothing is lost or done twice; then restarts beside etcd (5 minutes)
	@$(BOOTSTRAP) apt etcd-server
	$(PY) -m tests.faults.chaos.kill_leader $(ARGS)
	$(PY) -m tests.faults.chaos.restarts

simulate: setup-dev ## a life from one integer, of gateways, then of a cluster, with everything that goes wrong, many times (SEEDS=500)
	nice $(PY) -m tests.sim.conntrack --seeds $(SEEDS)
	nice $(PY) -m tests.sim.haproxy --seeds $(SEEDS)
	nice $(PY) -m tests.sim.failover --seeds $(SEEDS)
	nice $(PY) -m tests.sim.cluster --seeds $(SEEDS) $(ARGS)

simulate-coverage: setup-dev ## which lines and branches of the core the simulated lives do not reach (SEEDS=500)
	COVERAGE_FILE=.coverage.simulate nice $(PY) -m coverage run --branch --source=rocinante/raft -m tests.sim.cluster --processes 1 --seeds $(SEEDS) $(ARGS)
	COVERAGE_FILE=.coverage.simulate $(PY) -m coverage report --show-missing --skip-covered

sanitize: setup-dev ## the compiled module under the address sanitizer, with its tests and those of what uses it (a few minutes)
	@$(BOOTSTRAP) compiler
	nice $(PY) -m tests.unit.native.sanitized $(ARGS)

mutations: setup-dev ## bugs that others shipped, put in one by one: who sees them (ARGS="--seeds 300 --only vote")
	nice $(PY) -m tests.mutation $(ARGS)

conformance: setup-dev ## the golden files of the core, and which of its lines and branches they and its unit tests do not reach
	@rm -f .coverage.conformance
	COVERAGE_FILE=.coverage.conformance nice $(PY) -m coverage run --branch --source=rocinante/raft -m pytest -q -p no:cacheprovider tests/unit/raft
	COVERAGE_FILE=.coverage.conformance $(PY) -m coverage report --show-missing --skip-covered --fail-under=100

faults: setup-dev ## as root: 100 rounds of kill -9, partitions, bad disks and the like under a recorded load (ARGS="--rounds 20")
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.faults $(ARGS)

gateways: setup-dev ## as root: up to five gateways that forward at the same time, and are killed; one that returns (2 minutes)
	@$(BOOTSTRAP) apt-test
	$(PY) -m pytest -p no:cacheprovider -m extended tests/integration/agents/conntrack/test_active_gateways.py $(ARGS)

operations: setup-dev ## as root: days drawn from a seed: what operators do to real gateways and HAProxys while users work (half an hour; ARGS="--minutes 5 --only balancers")
	@$(BOOTSTRAP) apt-test
	@$(BOOTSTRAP) apt conntrack
	nice $(PY) -m tests.e2e.operator $(ARGS)

patroni: setup-dev ## as root: stock Patroni keeps a real PostgreSQL's leader in a cluster; it is killed, the other takes over (a minute)
	@$(BOOTSTRAP) apt patroni postgresql
	$(PY) -m pytest -p no:cacheprovider -m extended tests/integration/grpc/test_patroni.py $(ARGS)

etcd-clients: setup-dev ## stock clients of etcd (Python's etcd3, etcd3-py and etcd3gw, npm's etcd3, etcdctl) do their work at a cluster (minutes)
	@command -v npm >/dev/null || $(BOOTSTRAP) apt npm  # other packages of Node.js than Debian's have it, and refuse Debian's
	@$(BOOTSTRAP) apt etcd-client etcd-server
	$(PY) -m pytest -p no:cacheprovider -m extended tests/integration/grpc/test_third_party_clients.py $(ARGS)

etcd-alike: setup-dev ## the same calls, drawn from SEEDS, to a real etcd and to a cluster: do they answer alike? (ARGS="--seed 7")
	@$(BOOTSTRAP) apt etcd-server
	nice $(PY) -m tests.differential.etcd --seeds $(SEEDS) $(ARGS)

go-client: setup-dev ## docs/examples/first.go, built with Debian's packages and run (a minute)
	@$(BOOTSTRAP) apt golang-go golang-google-grpc-dev golang-google-protobuf-dev golang-github-golang-protobuf-1-5-dev protobuf-compiler protoc-gen-go protoc-gen-go-grpc
	$(PY) -m pytest -p no:cacheprovider -m extended tests/integration/client/test_go_example.py $(ARGS)

fuzz: setup-dev ## hostile input for every decoder and interface: Hypothesis, schemathesis, then atheris (SECONDS=60 of each decoder)
	@$(BOOTSTRAP) add requirements-fuzz.lock || echo "atheris cannot be installed here"
	ROCINANTE_FUZZ_FACTOR=$$(( $(SECONDS) / 6 + 1 )) nice $(PY) -m pytest -q -p no:cacheprovider --timeout 7200 tests/fuzz $(ARGS)
	nice $(PY) -m tests.fuzz --seconds $(SECONDS)

collection-test: setup-dev ## the Ansible collection without hosts: its linter, and what its plays write and refuse (minutes)
	$(PY) -m pytest -p no:cacheprovider -m extended tests/e2e/ansible $(ARGS)

molecule: setup-dev ## as root: the Ansible collection on real systemd hosts, every scenario (SCENARIO="default upgrade", ARGS="--jobs 2")
	@$(BOOTSTRAP) apt-test
	@$(BOOTSTRAP) add requirements-molecule.lock
	@$(MAKE) --no-print-directory package ARGS=
	$(PY) -m tests.e2e.hosts.scenarios $(SCENARIO) --package $$(ls -t dist/rocinante_*.deb | head -n 1) $(ARGS)

failure-test: setup-dev ## as root: fail each state-changing task of four playbooks once, and check the cluster (ARGS="upgrade --resume")
	@$(BOOTSTRAP) apt-test
	@$(MAKE) --no-print-directory package ARGS=
	$(PY) -m tests.e2e.hosts.failures --package $$(ls -t dist/rocinante_*.deb | head -n 1) $(ARGS)

soak: setup-dev ## an hour's writes, faster: memory and disk stay flat
	$(PY) -m tests.benchmarks.soak $(ARGS)

clean: ## remove what was built, cached and left by `make run`
	rm -rf .molecule build packaging/client/build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .rocinante .fuzz
	rm -f rocinante/native/*.so
	find rocinante tests -name __pycache__ -type d -prune -exec rm -rf {} +

distclean: clean ## and the Python environment
	rm -rf .venv .deps

setup:
	@$(BOOTSTRAP) run

setup-dev:
	@$(BOOTSTRAP) dev
