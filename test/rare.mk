# The suites that CI leaves out: those of "make test-release", those of the scheduled workflow, and
# the benchmarks. The Makefile includes this file after test/ci.mk. test/README.md describes them.

# The first seed, the number of seeds, and the number of additional simulations with a disk rollback.
FIRST   ?= 1
SEEDS   ?= 50
REWINDS ?= 15
# How long "make endurance" and "make interleave" run.
LENGTH ?= 2h
# More flags for "make interleave": see test/bubble/interleave/doc.go.
INTERLEAVE ?=
# How long "make fuzz" runs each target.
FUZZTIME ?= 30s
# The length of each measurement, and more flags: see "go run ./test/bench -help".
DURATION ?= 30s
BENCH    ?=

# This takes hours, so a failed stage does not stop the others.
.PHONY: test-release
test-release: ## the slow checks that a release must pass in addition to test-all
	@code=0; \
	$(MAKE) -k -j2 timed-cross-build timed-test-python-versions timed-test-typescript-runtimes || code=1; \
	$(MAKE) -k -j2 timed-canary timed-test-invariants timed-test-exhaustive \
	  timed-sim timed-sim-placement timed-sites timed-interleave LENGTH=10m || code=1; \
	$(MAKE) -k -j1 timed-race-rest timed-process-full timed-process-alone timed-test-kubernetes \
	  timed-test-size timed-test-shipped timed-endurance LENGTH=5m || code=1; \
	exit $$code

.PHONY: test-long
test-long: ## 1,000 more seeds, fuzzing, and Kubernetes' tests under faults (needs root)
	@$(MAKE) sim SEEDS=80 REWINDS=40
	@$(MAKE) sim FIRST=$$((RANDOM * 10000)) SEEDS=1000 REWINDS=200 SIM_TIMEOUT=3h
	$(GO) test -count=1 -timeout 30m ./placement ./placement/sim -placement.long
	seed=$$((RANDOM + 2)); FLOTILLA_SEED=$$seed RAPID_SEED=$$seed $(MAKE) test-unit test-tools test-unit-rest test-exhaustive
	$(GO) test -count=1 -timeout 60m ./test/process -run APICommitsApplyOnce -api.commits=100000
	@$(MAKE) sites FIRST=$$((RANDOM * 10000)) SEEDS=300
	@$(MAKE) fuzz test-kubernetes-faults

# Compiles without optimizing or linking.
COMPILE = $(GO) list -export -gcflags='all=-N -l -dwarf=false'

.PHONY: cross-build
cross-build: ## check that the code and tests for other operating systems compile
	GOOS=darwin GOARCH=arm64 $(COMPILE) -test ./... >/dev/null
	GOOS=windows GOARCH=amd64 $(COMPILE) ./client/... ./cmd/flotilla >/dev/null

.PHONY: test-exhaustive
test-exhaustive: ## a power cut at every write of a store, and every short misspelling of a command
	$(GO) test -vet=off -run '$(EXHAUSTIVE)' ./store ./cmd/internal/rootcmd
	$(GO) test -vet=off -run '$(EXHAUSTIVE)' ./store -store.encrypted

.PHONY: test-size
test-size: ## the size benchmark with 100 MB
	$(GO) test -count=1 -run '^TestSize' ./test/bench -size

.PHONY: test-python-versions
test-python-versions: ## a second Python, and the previous release's tests on the current clients
	@if command -v ruff >/dev/null; then GO=$(GO) test/apiclients/run $(BIN)/api-clients versions; \
	else echo "$@: SKIPPED without the tools of test/apiclients/run"; fi

.PHONY: test-typescript-runtimes
test-typescript-runtimes: ## the TypeScript client on Deno and Bun (needs npm)
	GO=$(GO) test/apiclients/runtimes

# "make race-rest" covers the packages that CI's race stages leave out, with these exceptions:
#   placement, test/sim, test/lint   one goroutine runs all of their code
#   test/process, test/manual,       the code under test runs in other processes
#     scripts, test/apiclients
RACE_EXCEPT := ./placement/... ./test/sim ./test/lint ./test/process ./test/manual ./scripts \
  ./test/apiclients
# Packages outside ./server whose tests run whole nodes in their own process.
NODES := ./ops/keyspaces ./ops/migrate ./test/bubble/...
# Packages whose tests run commands, with their real timeouts, against servers in the same process.
COMMANDS := ./cmd/internal/rootcmd

.PHONY: test-race
test-race: ## unit tests under the race detector (needs a C compiler)
	@$(MAKE) race-packages
	@$(MAKE) race-nodes
	@$(MAKE) race-rest

.PHONY: race-rest
race-rest: ## the part of test-race that test-all leaves out
	@$(NEED_CC); set -x; $(RACE) -parallel $(PARALLEL) \
	  $(call except,./...,$(RACE_EXCEPT) $(CONCURRENT) $(SERVER) $(STEPPED) $(NODES) $(COMMANDS))
	@$(NEED_CC); set -x; $(RACE) -parallel 4 $(NODES)
	@$(NEED_CC); set -x; $(RACE) -parallel 4 $(COMMANDS)

.PHONY: test-invariants
test-invariants: ## Pebble's costly assertions, in the tests that test-race leaves out
	$(GO) test -vet=off -short -tags invariants -skip '^($(THREADED))$$' $(STEPPED)

.PHONY: sim
sim: ## simulated clusters with faults: FIRST=1 SEEDS=50 REWINDS=15
	$(SIM) -sim.first=$(FIRST) -sim.seeds=$(SEEDS)
	$(SIM_SEEDS) -sim.first=$(FIRST) -sim.seeds=$(REWINDS) -sim.rewind
	$(SIM_SEEDS) -sim.first=$(FIRST) -sim.seeds=$$((4 * $(SEEDS))) -sim.additions

.PHONY: interleave
interleave: interleave-overlay ## search goroutine interleavings for stale reads: LENGTH=2h FIRST=1
	$(INTERLEAVE_TEST) -timeout 0 -run '^TestSearch$$' -interleave.first=$(FIRST) -interleave.length=$(LENGTH) \
	  $(INTERLEAVE)

.PHONY: sim-placement
sim-placement: ## the placement simulator, with all its seeds and sizes
	$(UNIT) ./placement/sim

# Only without a package argument does go test show the simulator's count of stale seeds.
.PHONY: canary
canary: ## plant known bugs and check that the tests catch each one
	$(CANARY) $(filter-out ./test/sim/,$(PLANTED))
	cd test/sim && $(CANARY)

.PHONY: fuzz
fuzz: ## run every fuzz target for FUZZTIME=30s ("make test" runs only their seed inputs)
	@grep -ro --include='*_test.go' '^func Fuzz[A-Za-z]*' . | while IFS=: read -r file target; do \
	  $(GO) test "$${file%/*}" -run '^$$' -fuzz "^$${target#func }\$$" -fuzztime $(FUZZTIME); done

.PHONY: test-process
test-process: ## real processes that are killed, paused and partitioned
	@$(MAKE) process-quick
	@$(MAKE) process-full
	@$(MAKE) process-alone

.PHONY: process-full
process-full: ## the long process tests, with all their cases and loads at full speed
	@$(MAKE) process-rest SAMPLE=

.PHONY: process-alone
process-alone: ## a flood of each large call, and the diagnosis of slow clusters
	$(GO) test -vet=off -count=1 -timeout 15m -run '$(ALONE)' ./test/process -memory.all

.PHONY: drill
drill: ## two disasters at a time, repaired as the runbook says: FIRST=1 SEEDS=50
	$(GO) test -count=1 -parallel 3 -timeout 3h -v ./test/process -run 'DisasterDrill|SiteDrill' \
	  -drill.first=$(FIRST) -drill.seeds=$(SEEDS) -drill.sites=$(SEEDS)

.PHONY: test-shipped
test-shipped: dist ## the packages and the image in an emulated guest, arm64, go install (needs root)
	$(GO) test -count=1 -timeout 3h -v ./test/process -run '^TestShipped' -shipped.dist=$(CURDIR)/dist \
	  -shipped.vm=$(abspath $(BIN))/vm

# With cgroup v2, only a process that is alone in its cgroup can limit its children's memory.
OWN_CGROUP = $(if $(wildcard /run/systemd/system),-exec 'systemd-run --quiet --scope -p Delegate=yes')

.PHONY: endurance
endurance: ## a site under load, through an upgrade and faults (needs root): LENGTH=2h FIRST=1
	rm -rf $(BIN)/endurance
	$(GO) test -count=1 -timeout 0 -v ./test/process -run '^TestEndurance' $(OWN_CGROUP) \
	  -endurance=$(LENGTH) -endurance.seed=$(FIRST) -endurance.out=$(abspath $(BIN))/endurance

.PHONY: test-kubernetes
test-kubernetes: build ## the storage tests that Kubernetes exports, against three nodes
	cd test/kubernetes && $(GO) vet ./... && $(GO) test -count=1 -timeout 10m ./...

.PHONY: test-kubernetes-faults
test-kubernetes-faults: ## the same while nodes are killed, paused and partitioned (needs root)
	cd test/kubernetes && $(GO) test -c -o $(CURDIR)/$(BIN)/kubernetes.test .
	$(GO) test -count=1 -timeout 20m -v ./test/process -run KubernetesNotices \
	  -process.kubernetes=$(CURDIR)/$(BIN)/kubernetes.test

# The releases of etcdctl, and of the Node.js client, that test-etcd-clients runs.
ETCDCTL   := 3.5.37 3.6.18 3.7.5
NPM_ETCD3 := 1.1.2

.PHONY: test-etcd-clients
test-etcd-clients: build etcd-binaries ## etcdctl, libraries, Patroni and kube-apiserver, beside etcd
	GO=$(GO) test/etcdclients/fetch $(BIN) $(NPM_ETCD3) $(ETCDCTL)
	$(GO) vet -tags clients ./test/etcdclients
	$(GO) test -count=1 -timeout 20m -tags clients -v -skip ControlPlane ./test/etcdclients

# How many of etcd's integration tests run at once. Each has its own nodes, and many assert times.
ETCD_TESTS ?= 4
ETCD_SUITE  = cd test/etcdsuite && $(GO) test -count=1 -timeout 2h

.PHONY: test-etcd-suite
test-etcd-suite: test-etcd-alerts test-etcd-robustness test-etcd-integration ## the next three

.PHONY: test-etcd-alerts
test-etcd-alerts: build ## etcd's alert rules on samples from real nodes (needs promtool)
	$(ETCD_SUITE) -v -run Alerts

.PHONY: test-etcd-robustness
test-etcd-robustness: build ## etcd's robustness model while nodes fail (partitions need root)
	cd test/etcdsuite && $(GO) vet . && $(GO) test -c -o $(CURDIR)/$(BIN)/etcdsuite.test .
	run='$(BIN)/etcdsuite.test -test.v -test.timeout 1h -test.run Robustness -bin $(BIN)'; \
	  if [ "$$(id -u)" = 0 ]; then unshare --net bash -c "ip link set lo up && exec $$run"; else $$run; fi

.PHONY: test-etcd-integration
test-etcd-integration: build ## etcd's integration tests, with nodes in place of its members
	$(ETCD_SUITE) -parallel $(ETCD_TESTS) -run Integration

.PHONY: test-deploy
test-deploy: build ## the Kubernetes manifests against a real API server (needs kube-apiserver, kubectl)
	$(GO) test -count=1 -tags clients -v -run Manifests ./test/etcdclients

.PHONY: test-control-plane
test-control-plane: build etcd-binaries ## a Kubernetes control plane while nodes fail (needs root)
	$(GO) test -c -tags clients -o $(BIN)/etcdclients.test ./test/etcdclients
	unshare --net bash -c 'ip link set lo up && exec $(BIN)/etcdclients.test -test.v -test.timeout 30m \
	  -test.run ControlPlane -bin $(BIN)'

.PHONY: screenshot
screenshot: build ## take the README's picture of the demo's Lab page (needs Chromium)
	cd test/browser && FLOTILLA_REQUIRE_BROWSER=1 $(GO) test -count=1 -run '^TestLabStory$$' . \
	  -bin $(abspath $(BIN)) -readme-picture $(CURDIR)/docs/lab.png

.PHONY: bench
bench: ## micro-benchmarks of all packages
	$(GO) test -run '^$$' -bench . -benchmem -timeout 30m $$($(GO) list ./... | grep -v /test/)

.PHONY: bench-cluster
bench-cluster: ## puts and gets against three nodes on this machine: DURATION=30s
	$(GO) run ./test/bench cluster -loads put,get -clients 1,64,512 -duration $(DURATION) $(BENCH)

.PHONY: bench-peers
bench-peers: etcd-binaries ## the same load against etcd too, with the ratios
	$(GO) run ./test/bench peers -duration $(DURATION) $(BENCH)

.PHONY: bench-etcd-tool
bench-etcd-tool: etcd-binaries ## one keyspace compared with etcd, using etcd's benchmark tool
	$(GO) run ./test/bench etcd-tool $(BENCH)

.PHONY: bench-all
bench-all: etcd-binaries ## the benchmark page and the README's figures; resumable, about 80 minutes
	$(GO) run ./test/bench all -write $(BENCH)

.PHONY: etcd-binaries
etcd-binaries:
	$(GO) build -modfile=tools/peers.mod -trimpath -o $(BIN)/etcd go.etcd.io/etcd/server/v3
	$(GO) build -modfile=tools/peers.mod -trimpath -o $(BIN)/etcd-benchmark go.etcd.io/etcd/v3/tools/benchmark
