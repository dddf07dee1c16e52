# Development tasks; `make` lists the main ones. Requires Python 3.15, make and git, and installs the rest.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
PY := .venv/bin/python
DENO := DENO_NO_UPDATE_CHECK=1 .venv/bin/deno
BOOTSTRAP := packaging/bootstrap.sh
# make test ARGS="-k lease -x", make run ARGS="--nodes 5"
ARGS ?=
# Runs several test files at a time, in order. `make test PARALLEL=` runs serially, for a debugger or -s.
WORKERS ?= 3
PARALLEL ?= --numprocesses $(WORKERS) --dist loadfile --no-loadscope-reorder
SCENARIO ?=
# make mutate BASE=origin/main
BASE ?= HEAD
# make simulate SEEDS=50000 (seeds 1 to 50000) or SEEDS=7-9
SEEDS ?= 500
# make fuzz SECONDS=600 (per decoder)
SECONDS ?= 60
# make fuzz SEED=7 (default: the current time)
STARTED := $(shell date +%s)
SEED ?= $(STARTED)
# conda-forge packages for `make kubernetes`
KUBERNETES := kubernetes-server=1.34.3 kubernetes-node=1.34.3 kubernetes-client=1.34.3 coredns
# conda-forge packages for `make current-proxies`, which the sticky session tests run besides Debian's
PROXIES := nginx=1.31 caddy=2.11
# Debian packages for the tests of IPVS in QEMU
GUEST_PACKAGES := qemu-system-x86 busybox-static gcc libc6-dev kmod ipvsadm keepalived curl nftables iproute2
# conda-forge package for `make nodejs`, on a host without that release of Node.js
NODEJS := nodejs=$(file <.node-version)
# $(call conda,DIRECTORY,PACKAGES)
conda = tool=$$(command -v micromamba mamba conda | head -n 1) || true; \
	[ -n "$$tool" ] || { echo "$(1) comes from conda-forge: please install micromamba"; exit 1; }; \
	"$$tool" create --quiet --yes --prefix "$(CURDIR)/$(1)" --channel conda-forge $(2)
PYTHON_FILES := rocinante tests setup.py packaging ansible/roles ansible/playbooks ansible/plugins
# Prints the "## " comment of each target under its "##@ " heading. Without `all`, it stops after the first group.
HELP := /^\#\#@ / { if (groups++ && !all) exit; if (all) printf "\n%s\n", substr($$0, 5) } \
	/^[a-z-]+:.*\#\# / { name = $$1; sub(/:.*/, "", name); sub(/^[^\#]*\#\# /, ""); printf "  make %-18s %s\n", name, $$0 }

.PHONY: help help-all run demo test test-all test-grpcio logins proxy-guarantees verify types harness-types checks format lock runtime-lock proto reference docs wheel package image containers kubernetes installed fresh-host distributions systemd-test bench bench-features bench-flows bench-silent-fleet bench-gateway bench-fleet bench-test bench-keys bench-goals chaos simulate regression-seeds simulate-coverage faults syscall-faults partitions gateways ipvs operations patroni etcd-clients etcd-alike go-client fuzz mutate mutations all-mutants conformance soak collection-lint collection-test current-proxies nodejs lab-image lab-tree lab-packages molecule failure-test clean distclean setup setup-dev

##@ Getting started

help: ## Show the main targets
	@awk -v all=0 '$(HELP)' $(MAKEFILE_LIST)

help-all: ## Show all targets
	@awk -v all=1 '$(HELP)' $(MAKEFILE_LIST)

run: setup ## Start a local three-node cluster with sample traffic (ARGS=--no-sample-traffic)
	@exec .venv/bin/rocinante dev --sample-traffic $(ARGS)

demo: setup ## Demonstrate load balancer failover; as root, also gateways, a drain and a move between datacenters
	@[ "$$(id -u)" != 0 ] || $(BOOTSTRAP) apt iproute2 nftables keepalived curl bird2
	@$(PY) -m tests.e2e.demo

test: WORKERS = 2
test: setup-dev ## Run the unit tests and a smoke test with real clusters (ARGS="-k name")
	@$(BOOTSTRAP) apt-test fast
	@$(PY) -m pytest $(PARALLEL) -o testpaths="tests/unit tests/integration/test_smoke.py" -m "not (slow or root or extended)" $(ARGS)
ifeq ($(ARGS),)
	@$(PY) -m pytest $(PARALLEL) --interpreted -m "kernel and not (slow or root or extended)" $$(grep -rl --include='test_*.py' mark.kernel tests/unit)
endif

test-all: setup-dev ## Run all tests except the extended suites
	@$(BOOTSTRAP) apt-test
	@$(PY) -m pytest $(PARALLEL) $(ARGS)

verify: setup-dev ## Run the linters, the type checker and the architecture tests
	@$(MAKE) --no-print-directory --jobs 2 --output-sync=target types checks

format: setup-dev ## Format the code
	$(PY) -m ruff format $(PYTHON_FILES)
	$(PY) -m ruff check --fix $(PYTHON_FILES)
	$(DENO) fmt

docs: setup ## Build the searchable manual into site/
	@$(BOOTSTRAP) add requirements-docs.lock
	NO_MKDOCS_2_WARNING=1 $(PY) -m mkdocs build
	@echo "Open file://$(CURDIR)/site/index.html"

wheel: setup ## Build the Python packages into dist/
	@$(BOOTSTRAP) compiler
	@rm -rf build packaging/client/build
	$$(packaging/uv.sh) build --quiet --no-build-isolation --python $(PY) --out-dir dist
	@$(PY) -m pip --disable-pip-version-check wheel --quiet --no-deps --no-build-isolation --wheel-dir dist packaging/client
	@ls -l dist/*.tar.gz dist/*.whl

package: setup ## Build the Debian package into dist/ (needs micromamba; ARGS="--version 0.12.1")
	@$(BOOTSTRAP) compiler
	@$(PY) packaging/deb/build.py $(ARGS)

bench: setup-dev ## Run the key-value benchmarks against etcd
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.benchmarks.keys $(ARGS)
ifeq ($(ARGS),)
	$(PY) -m tests.benchmarks.keys --operations txn --watch
endif

clean: ## Remove build output, caches and the data of `make run`
	rm -rf .release .molecule site build packaging/client/build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .rocinante .fuzz
	find rocinante -name '*.so' -delete
	find rocinante tests -name __pycache__ -type d -prune -exec rm -rf {} +

##@ Development

test-grpcio: setup-dev ## Run the gRPC integration tests on grpcio
	@$(BOOTSTRAP) apt-test
	ROCINANTE_TEST_TRANSPORT=grpcio $(PY) -m pytest $(PARALLEL) tests/integration/grpc $(ARGS)

# The plugins are checked from ansible/, so that their package is not named like Ansible's own `ansible.plugins`.
types: setup-dev ## Run the type checker
	PYTHONHASHSEED=0 $(PY) -m mypy --strict rocinante packaging ansible/roles ansible/playbooks/callback_plugins
	cd ansible && PYTHONHASHSEED=0 "$(CURDIR)/$(PY)" -m mypy --config-file ../pyproject.toml --cache-dir ../.mypy_cache/plugins \
		--explicit-package-bases plugins

# Checks imports, attributes and call signatures, but not the types of values.
harness-types: setup-dev ## Find stale names in the test harnesses that CI does not execute
	PYTHONHASHSEED=0 $(PY) -m mypy --cache-dir .mypy_cache/harnesses --follow-imports=silent --implicit-reexport \
		--disable-error-code={arg-type,assignment,import-untyped,misc,no-any-return,no-untyped-call,no-untyped-def} \
		--disable-error-code={operator,union-attr,unreachable,unused-ignore,var-annotated} \
		tests/{benchmarks,differential,e2e,faults}

lock: setup ## Regenerate the lock files (ARGS=--upgrade for the newest versions)
	packaging/lock.sh $(ARGS)

runtime-lock: setup ## Pin the newest builds of the bundled Python, OpenSSL and LevelDB
	$(PY) packaging/runtime/conda.py

proto: setup-dev ## Generate rocinante/pb from proto/
	$(PY) -m tests.tools.generate_proto

reference: setup-dev ## Generate docs/reference, and copy the examples into the manual
	$(PY) -m tests.tools.reference

.PHONY: screenshot
screenshot: setup-dev ## Generate docs/page.png, the picture in the README
	@$(BOOTSTRAP) apt chromium chromium-driver
	$(PY) -m tests.e2e.demo.screenshot

image: wheel ## Build a container image (ARGS="--base debootstrap" needs no registry)
	@$(PY) packaging/container/image.py $(ARGS)

distclean: clean ## Run `make clean` and remove the Python environment
	rm -rf .venv .deps

##@ Simulation and fault injection

simulate: setup-dev ## Run the deterministic simulations (SEEDS=500)
	nice $(PY) -m tests.sim.conntrack --seeds $(SEEDS)
	nice $(PY) -m tests.sim.conntrack.routed --seeds $(SEEDS)
	nice $(PY) -m tests.sim.conntrack.routed.evacuation --seeds $(SEEDS)
	nice $(PY) -m tests.sim.haproxy --seeds $(SEEDS)
	nice $(PY) -m tests.sim.failover --seeds $(SEEDS)
	nice $(PY) -m tests.sim.affinity --seeds $(SEEDS)
	nice $(PY) -m tests.sim.affinity.backends --seeds $(SEEDS)
	nice $(PY) -m tests.sim.affinity.balancers --seeds $(SEEDS)
	nice $(PY) -m tests.sim.cluster --seeds $(SEEDS) $(ARGS)

regression-seeds: setup-dev ## Run the seeds and situations of the simulators and unit tests that CI leaves out
	nice $(PY) -m pytest -p no:cacheprovider -n 2 -m extended tests/sim tests/unit $(ARGS)

simulate-coverage: setup-dev ## Report the coverage of the Raft core in the simulation (SEEDS=500)
	COVERAGE_FILE=.coverage.simulate nice $(PY) -m coverage run --branch --source=rocinante/raft -m tests.sim.cluster --processes 1 --seeds $(SEEDS) $(ARGS)
	COVERAGE_FILE=.coverage.simulate $(PY) -m coverage report --show-missing --skip-covered

conformance: setup-dev ## Run the Raft core tests and require 100 % branch coverage
	@rm -f .coverage.conformance
	COVERAGE_FILE=.coverage.conformance nice $(PY) -m coverage run --branch --source=rocinante/raft -m pytest -q -p no:cacheprovider tests/unit/raft
	COVERAGE_FILE=.coverage.conformance $(PY) -m coverage report --show-missing --skip-covered --fail-under=100

mutate: setup-dev ## Mutate the lines that differ from a commit, and list the survivors (BASE=HEAD; ARGS selects the tests)
	@$(BOOTSTRAP) add requirements-mutate.lock
	nice $(PY) -m tests.mutation.changed_lines $(BASE) $(ARGS)

mutations: setup-dev ## Report what detects each mutant of Raft and the links (ARGS="--seeds 300 --only vote")
	nice $(PY) -m tests.mutation $(ARGS)

all-mutants: setup-dev ## Check that every mutant of Raft and the links is detected
	@$(BOOTSTRAP) add requirements-mutate.lock
	nice $(PY) -m pytest -p no:cacheprovider -m extended tests/mutation $(ARGS)

chaos: setup-dev ## Kill the leader under load, then compare restarts with etcd (5 minutes)
	@$(BOOTSTRAP) apt etcd-server
	$(PY) -m tests.faults.chaos.kill_leader $(ARGS)
	$(PY) -m tests.faults.chaos.restarts

faults: setup-dev ## Inject crashes, partitions and disk faults under load (root; ARGS="--rounds 20")
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.faults $(ARGS)

syscall-faults: setup-dev ## Fail each disk system call of a node, and start it from hot copies and truncated files
	@$(BOOTSTRAP) compiler
	@echo "seed: SEED=$(SEED)"
	ROCINANTE_LIVES=all ROCINANTE_TEST_SEED=$(SEED) $(PY) -m pytest -p no:cacheprovider -n 2 --dist load tests/faults/test_syscall_faults.py $(ARGS)

partitions: setup-dev ## Partition two linked datacenters 100 times
	ROCINANTE_LIVES=all $(PY) -m pytest -p no:cacheprovider tests/integration/links/test_partitions.py $(ARGS)

fuzz: setup-dev ## Fuzz the decoders and APIs (SECONDS=60 per decoder)
	@echo "seed: SEED=$(SEED)"
	ROCINANTE_TEST_SEED=$(SEED) ROCINANTE_FUZZ_FACTOR=$$(( $(SECONDS) / 6 + 1 )) nice $(PY) -m pytest -q -p no:cacheprovider --timeout 7200 --hypothesis-seed=$(SEED) tests/fuzz $(ARGS)
	ROCINANTE_TEST_SEED=$(SEED) nice $(PY) -m tests.fuzz --seconds $(SECONDS)

soak: setup-dev ## Check that memory and disk usage stay flat under sustained writes
	$(PY) -m tests.benchmarks.soak $(ARGS)

##@ Integration with other software

gateways: setup-dev ## Test failover between up to five active gateways, through NAT, across a slow WAN, and evacuations (root; 45 minutes)
	@$(BOOTSTRAP) apt-test
	$(PY) -m pytest -p no:cacheprovider -m extended tests/integration/agents/conntrack/test_active_gateways.py \
		tests/integration/agents/conntrack/test_readiness.py tests/e2e/layer4 $(ARGS)

ipvs: setup-dev ## Test IPVS failover and flowtables on Debian's kernel in QEMU (root; 10 minutes; ARGS="-k reboot")
	@$(BOOTSTRAP) apt $(GUEST_PACKAGES)
	$(PY) -m pytest -p no:cacheprovider -m extended tests/e2e/guest tests/integration/agents/ipvs $(ARGS)

operations: setup-dev ## Run random operator actions on real gateways and HAProxy (root; 30 minutes; ARGS="--minutes 5 --only routed")
	@$(BOOTSTRAP) apt-test
	@$(BOOTSTRAP) apt conntrack
	nice $(PY) -m tests.e2e.operator $(ARGS)

logins: setup-dev current-proxies ## Keep the users of real applications logged in through faults and a deployment
	@$(BOOTSTRAP) apt-test
	$(PY) -m pytest -p no:cacheprovider -m extended tests/integration/agents/affinity/test_real_logins.py $(ARGS)

proxy-guarantees: setup-dev current-proxies ## Compare sites with and without Rocinante, and test the promises behind every balancer (1 hour)
	@$(BOOTSTRAP) apt-test
	@[ "$$(id -u)" != 0 ] || $(BOOTSTRAP) apt $(GUEST_PACKAGES)
	$(PY) -m pytest -p no:cacheprovider -m slow tests/differential/proxies tests/integration/agents/haproxy/test_generated.py $(ARGS)

patroni: setup-dev ## Test PostgreSQL failover with Patroni (root)
	@$(BOOTSTRAP) apt patroni postgresql
	$(PY) -m pytest -p no:cacheprovider -m extended tests/integration/grpc/test_patroni.py $(ARGS)

etcd-clients: setup-dev nodejs ## Test third-party etcd clients
	@$(BOOTSTRAP) apt etcd-client etcd-server
	$(PY) -m pytest -p no:cacheprovider -m extended tests/integration/grpc/test_third_party_clients.py $(ARGS)

etcd-alike: setup-dev ## Run differential tests against etcd (SEEDS=500 or ARGS="--seed 7")
	@$(BOOTSTRAP) apt etcd-server
	nice $(PY) -m tests.differential.etcd --seeds $(SEEDS) $(ARGS)

go-client: setup-dev ## Build and run the Go example
	@$(BOOTSTRAP) apt golang-go golang-google-grpc-dev golang-google-protobuf-dev golang-github-golang-protobuf-1-5-dev protobuf-compiler protoc-gen-go protoc-gen-go-grpc
	$(PY) -m pytest -p no:cacheprovider -m extended tests/integration/client/test_go_example.py tests/integration/tls/test_examples.py $(ARGS)

##@ Packaging and deployment

systemd-test: setup-dev ## Test the Debian package and the units on a systemd host (root)
	@$(BOOTSTRAP) apt-test
	@$(BOOTSTRAP) apt lintian
	@$(MAKE) --no-print-directory lab-tree
	$(PY) -m pytest -p no:cacheprovider -m extended tests/e2e/packaging/test_deb_lifecycle.py tests/e2e/packaging/test_runtime.py \
		tests/e2e/systemd/test_units.py tests/e2e/systemd/test_units_with_nftables.py tests/e2e/systemd/test_scheduled_backups.py \
		tests/e2e/systemd/test_host_settings.py tests/e2e/systemd/test_proxy_sockets.py \
		tests/e2e/systemd/test_install_guide.py tests/e2e/systemd/test_package_upgrade.py $(ARGS)

collection-lint: setup-dev ## Run ansible-lint
	cd ansible && PATH="$(CURDIR)/.venv/bin:$$PATH" python -P ../tests/tools/lint_collection.py -q $(ARGS) </dev/null

collection-test: setup-dev ## Test the Ansible playbooks without hosts
	$(PY) -m pytest -p no:cacheprovider $(PARALLEL) -m extended tests/e2e/ansible $(ARGS)

molecule: setup-dev current-proxies ## Run the molecule scenarios (root; SCENARIO="default upgrade" ARGS="--jobs 2")
	@$(BOOTSTRAP) apt-test
	@$(BOOTSTRAP) add requirements-molecule.lock
	@$(MAKE) --no-print-directory --jobs 2 lab-tree lab-packages ARGS=
	$(PY) -m tests.e2e.hosts.scenarios $(SCENARIO) --package $$(ls -t dist/rocinante_*.deb | head -n 1) $(ARGS)

failure-test: setup-dev ## Fail each state-changing Ansible task once and check the cluster (root; ARGS="--sample 2")
	@$(BOOTSTRAP) apt-test
	@$(MAKE) --no-print-directory package ARGS=
	$(PY) -m tests.e2e.hosts.failures --package $$(ls -t dist/rocinante_*.deb | head -n 1) $(ARGS)

containers: setup-dev ## Test the Kubernetes manifests with real containers (root; after `make image`)
	@$(BOOTSTRAP) apt podman runc haproxy iproute2
	nice $(PY) -m tests.e2e.containers $(ARGS)

kubernetes: setup-dev ## Test a Kubernetes API server and the manifests on real kubelets (root; after `make image`; ARGS="--only restarts")
	@$(BOOTSTRAP) apt podman containerd runc containernetworking-plugins etcd-server openssl iptables iproute2
	@[ -x .deps/kubernetes/bin/kubelet ] || { $(call conda,.deps/kubernetes,$(KUBERNETES)); }
	nice $(PY) -m tests.e2e.kubernetes .deps/kubernetes/bin $(ARGS)

installed: wheel ## Test clusters installed from the wheel, git and the image (root; after `make image`; ARGS=wheel)
	@$(BOOTSTRAP) apt podman runc iproute2
	nice $(PY) -m tests.e2e.containers.installed $(ARGS)

fresh-host: setup-dev ## Run `make run` and `make test` on a fresh Debian host (root; ARGS="-k ordinary" or "-k superuser")
	@$(BOOTSTRAP) apt debootstrap systemd-container iproute2 openssh-client
	$(PY) -m pytest -p no:cacheprovider -m extended tests/e2e/platforms/test_fresh_host.py $(ARGS)

distributions: setup-dev ## Test on Debian 12, Debian 13 and Ubuntu 24.04 (root; ARGS="-k debian13")
	@$(BOOTSTRAP) apt debootstrap
	$(PY) -m pytest -p no:cacheprovider -m extended tests/e2e/platforms/test_distributions.py $(ARGS)

##@ Benchmarks

bench-features: setup-dev ## Time every feature through each interface, against the previous release (10 minutes; ARGS="^keys")
	$(PY) -m tests.benchmarks.features $(ARGS)

bench-flows: setup-dev ## Compare flow write throughput with Redis and etcd (6 minutes; ARGS="--rounds 5")
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.benchmarks.compare $(ARGS)

bench-fleet: setup-dev ## Compare a fleet of balancers with Redis (15 minutes; ARGS="costs --runs 1")
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.benchmarks.fleet $(ARGS)

bench-silent-fleet: setup-dev ## Measure the leader while up to 1,000 hosts fall silent and return (12 minutes)
	$(PY) -m tests.benchmarks.silent_fleet $(ARGS)

bench-gateway: setup-dev ## Compare a balancing gateway with conntrackd, and measure scans, floods, route moves and reloads (root; 45 minutes)
	@$(BOOTSTRAP) apt iproute2 nftables curl conntrack conntrackd bird2
	$(PY) -m tests.benchmarks.gateway $(ARGS)
ifeq ($(ARGS),)
	$(PY) -m tests.benchmarks.gateway_scans
	$(PY) -m tests.benchmarks.gateway_overload
	$(PY) -m tests.benchmarks.gateway_backlog
	$(PY) -m tests.benchmarks.gateway_outages
endif

bench-sessions: setup-dev current-proxies ## Compare the affinity agent with each proxy's own stickiness, and with Redis (4 minutes; ARGS="--row nginx")
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.benchmarks.sessions $(ARGS)
ifeq ($(ARGS),)
	$(PY) -m tests.benchmarks.first_return
	@$(BOOTSTRAP) apt lua-nginx-redis wrk
	$(PY) -m tests.benchmarks.session_stores
endif

bench-keys: setup-dev ## Compare one node with etcd at 5,000,000 keys of 1 KiB (ARGS="--keys 500000")
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.benchmarks.large_keys $(ARGS)

bench-goals: setup-dev ## Measure the flow engine against its performance targets (ARGS="rate latency")
	@$(BOOTSTRAP) apt-test
	$(PY) -m tests.benchmarks.goals $(ARGS)

bench-test: setup-dev current-proxies ## Smoke-test every `rocinante bench` subcommand, and the benchmarks of the manual
	@$(BOOTSTRAP) apt-test
	@$(BOOTSTRAP) apt lua-nginx-redis wrk
	@[ "$$(id -u)" != 0 ] || $(BOOTSTRAP) apt iproute2 nftables curl conntrack conntrackd bird2
	$(PY) -m pytest -p no:cacheprovider -m extended tests/integration/bench $(ARGS)

# Internal targets

checks: setup-dev
	$(PY) -m ruff format --check $(PYTHON_FILES)
	$(PY) -m ruff check $(PYTHON_FILES)
	$(DENO) fmt --check
	$(DENO) lint
	$(PY) -m tests.tools.generate_proto --check
	$(PY) -m tests.tools.reference --check
	$(PY) -m tests.tools.check_lock
	$(PY) -m pytest -q -p no:cacheprovider tests/architecture

current-proxies:
	@[ -x .deps/proxies/bin/caddy ] || { $(call conda,.deps/proxies,$(PROXIES)); }

# The tests prefer .deps/nodejs to the host's Node.js.
nodejs:
	@[[ $$(PATH=".deps/nodejs/bin:$$PATH" node --version 2>&1) = v$(file <.node-version).* ]] || { $(call conda,.deps/nodejs,$(NODEJS)); }

# The container suites take the image from podman, so Docker must not build it.
lab-image: setup
	@$(BOOTSTRAP) apt podman runc debootstrap
	@$(MAKE) --no-print-directory image ARGS="--base debootstrap"

lab-tree: setup
	@$(PY) -m tests.e2e.hosts tree

# Without the git history, only the scenarios that need the previous release fail.
lab-packages: package
	-@$(PY) -m tests.e2e.hosts packages --previous

setup:
	@$(BOOTSTRAP) run

setup-dev:
	@$(BOOTSTRAP) dev
