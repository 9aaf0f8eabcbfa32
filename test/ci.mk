# The stages of "make test" and "make test-all". The Makefile includes this file.
# docs/internals/testing.md gives their budget.

# How many tests of a package run at once, and how many tests with real processes. Most of them
# mainly wait.
PARALLEL  ?= 8
PROCESSES ?= 6
# How many packages are tested at once: one more than the cores, because some mostly wait.
PACKAGES ?= $(shell echo $$(($$(getconf _NPROCESSORS_ONLN) + 1)))

# The stage "vet" covers all packages. By default, go test would analyze their dependencies again.
TEST = $(GO) test -vet=off
# The tests' heaps are small, so the default GOGC would collect garbage almost continuously.
UNIT = GOGC=300 $(TEST) -p $(PACKAGES) -parallel $(PARALLEL)
# $(call except,A,B) lists the packages of A that are not in B.
except = $$($(GO) list $1 | grep -vxF "$$($(GO) list $2)")

# timed-TARGET makes TARGET, and prints the elapsed time and the CPU time of all its processes. It also
# appends the elapsed time to the file STAGE_LOG, from which .ci/run lists the slowest stages.
timed-%:
	@code=0; time { $(MAKE) $* || code=$$?; echo "$$SECONDS $*" >>"$${STAGE_LOG:-/dev/null}"; \
	  TIMEFORMAT="stage $*: %0R s, CPU %0U s user + %0S s system, exit code $$code"; }; exit $$code

# Each target here is a job in .github/workflows/ci.yml, and test/lint checks that the lists agree.
.PHONY: test-all
test-all: ## all that a change must pass; CI runs this
	@$(MAKE) test
	@$(MAKE) -j2 with-processes without-processes
	@$(MAKE) alone

.PHONY: with-processes without-processes alone
# These tests have real deadlines, so they run one stage at a time. Those that mostly wait come first,
# while the other group has work. process-rest can use all cores by itself.
with-processes:
	@$(MAKE) timed-test-tools
	@$(MAKE) timed-test-manual
	@$(MAKE) timed-process-quick
	@$(MAKE) timed-test-api-clients
	@$(MAKE) timed-test-browser
	@$(MAKE) timed-test-datastore
	@$(MAKE) timed-process-rest
# These have no deadlines, and get the CPU time that the others leave.
without-processes:
	@nice $(MAKE) SIM_TIMEOUT=45m SEEDS=3 timed-test-unit-rest $(STATIC:%=timed-%) \
	  timed-sim-rest timed-canary-quick timed-interleave-quick timed-sites timed-race-compile \
	  timed-test-distance
# These need all cores to meet their deadlines.
alone:
	@$(MAKE) timed-race-packages
	@$(MAKE) timed-race-nodes
	@$(MAKE) timed-process-memory

# .ci/run makes this while it installs tools. Every job needs gRPC and most of the standard library.
.PHONY: compile-dependencies
compile-dependencies:
	$(GO) build google.golang.org/grpc

# Packages with files that only the canary tag compiles.
PLANTED = $(sort $(dir $(shell grep -rl --include='*.go' '^//go:build canary' .)))

STATIC := vet staticcheck actionlint generate-check api-check

.PHONY: static vet staticcheck actionlint
static: $(STATIC) ## go vet, staticcheck, actionlint, generate-check and api-check
vet:
	$(GO) vet ./...
	$(GO) vet -tags canary $(PLANTED)
	$(GO) vet -tags interleave ./test/bubble/interleave
	cd cmd/flotilla-loadtest/postgres && $(GO) vet .
	cd examples/opentelemetry && $(GO) vet .
staticcheck:
	GOGC=300 $(TOOL) honnef.co/go/tools/cmd/staticcheck ./...
actionlint:
	$(TOOL) github.com/rhysd/actionlint/cmd/actionlint -shellcheck= -pyflakes= .github/workflows/*.yml

.PHONY: generate-check
generate-check: ## fail if "make generate" would change a file
	$(TOOL) tools/protogen/*.go -check

.PHONY: api-check
api-check: ## fail if a program written against a released client would not build
	$(TOOL) tools/apicheck/main.go
	$(TEST) ./proto/apipb

# The layers above the node: the command line, the operator's tools, and the tests' own harnesses.
TOOLING := ./backup/... ./cmd/... ./console/... ./examples/... ./loadtest/... ./ops/... ./scripts/... ./test/...
# Packages that test-tools leaves to other targets.
SEPARATE := ./test/apiclients ./test/bubble/... ./test/lint ./test/manual ./test/models/... ./test/process \
  ./test/sim
# Unit tests that try every case, and run in "make test-exhaustive".
EXHAUSTIVE := ^Test(A?PowerCutAtAnyWrite|SuggestionsAreNever)
# The tests of the placement driver that take the most CPU time.
COSTLY := ^Test(ReplicaSetsMatch|ATallyFromReplicaSets|BadDiskIsNotRefilled|AScatterGoesThrough)

# ./server takes the longest, so it starts first.
.PHONY: test-unit
test-unit: ## the house rules, and the unit tests of the node and the Go client
	$(UNIT) -timeout 10m -skip '$(EXHAUSTIVE)|$(COSTLY)' \
	  ./server ./test/lint $(call except,./...,$(TOOLING) ./placement/sim)
	$(TEST) -tags faultclock ./internal/hlc/osclock

.PHONY: test-tools
test-tools: ## the unit tests of the command line, backups, the other tools and the examples
	@command -v promtool >/dev/null || echo "$@: SKIPPED without promtool: alert rules and dashboard queries"
	$(UNIT) -timeout 10m -skip '$(EXHAUSTIVE)' $(call except,$(TOOLING),$(SEPARATE))
	cd examples/opentelemetry && $(UNIT) -timeout 10m

.PHONY: test-unit-rest
test-unit-rest: ## the placement simulator, costly unit tests, the fake clock, the models, and the store with encryption
	$(UNIT) ./placement/sim -short -shapes=6 -turmoils=2
	$(UNIT) -run '$(COSTLY)' ./placement
	$(UNIT) ./test/bubble ./test/bubble/interleave/instrument ./test/models/...
	$(UNIT) -skip '$(EXHAUSTIVE)' ./store -store.encrypted

.PHONY: test-manual
test-manual: ## the commands of the README, the tutorial and the Go guide
	$(TEST) -count=1 ./test/manual

SIM_TIMEOUT ?= 15m
SIM          = GOGC=300 $(TEST) -count=1 -timeout $(SIM_TIMEOUT) ./test/sim
SIM_SEEDS    = $(SIM) -run '^TestSeeds$$'

.PHONY: sim-quick sim-rest
sim-quick: ## the simulator's first seed
	$(SIM_SEEDS) -sim.seeds=1
sim-rest:
	$(SIM) -short -sim.first=2 -sim.seeds=11
	$(SIM_SEEDS) -sim.seeds=4 -sim.rewind

.PHONY: sites
sites: ## drills and switches between two sites, on a fake clock: FIRST=1 SEEDS=50
	GOGC=300 $(TEST) -count=1 -timeout 3h ./test/bubble/sites -sites.first=$(FIRST) -sites.seeds=$(SEEDS)

.PHONY: test-distance
test-distance: ## round trips, conformance and operating procedures over long links, on a fake clock
	GOGC=300 $(TEST) -timeout 45m ./test/bubble/distance ./test/bubble/procedures

CANARY = GOGC=300 $(TEST) -count=1 -timeout 60m -tags canary -run 'Canary|Planted|Misspelled|SwitchedOff'

.PHONY: canary-quick
canary-quick: ## only one planted bug for each checker of the simulator and of "make sites"
	cd test/sim && $(CANARY) -short
	$(CANARY) ./test/bubble/sites

# The packages whose goroutines "make interleave" pauses. They and their importers are compiled again;
# all others come from the build of canary-quick.
INTERLEAVED := ./client ./client/core ./etcd ./multiraft ./nodelease ./ranges ./rpc \
  ./server $(addprefix ./server/,api fairshare internal/pool kvservice watchservice) \
  ./store $(addprefix ./store/,encfs mvcc mvcc/gaps rowcache wal)
# Inlining would cost those packages more time to compile than it saves in a short search.
NOT_INLINED = $(foreach p,$(INTERLEAVED) ./server/... ./test/bubble/...,-gcflags='$p=-l -dwarf=false')
# On the fake clock, a second core only adds the cost of waking it.
INTERLEAVE_TEST = GOGC=300 $(TEST) -v -count=1 -cpu 1 -tags canary,interleave $(NOT_INLINED) \
  -overlay $(BIN)/interleave/overlay.json -ldflags=-checklinkname=0 ./test/bubble/interleave

.PHONY: interleave-overlay interleave-quick
interleave-overlay:
	$(GO) run ./test/bubble/interleave/instrument $(BIN)/interleave $(INTERLEAVED)
interleave-quick: interleave-overlay ## a short search of goroutine interleavings, and its planted bugs
	$(INTERLEAVE_TEST) -timeout 45m

# These tests diagnose or cause a shortage of CPU time, so nothing may run beside them.
ALONE := ^Test(Cause|LargeCalls)
# CI repeats similar cases less often. "make process-full" leaves these flags out.
SAMPLE = -process.sample -api.commits=1200 -drill.seeds=1
CHECK_HISTORY = scripts/released/build 155d1fb2 -n || echo "$@: SKIPPED: clusters with nodes of earlier releases"

.PHONY: process-quick process-rest process-memory
process-quick: ## only the quick tests with real processes
	$(TEST) -count=1 -short -parallel $(PROCESSES) -timeout 10m ./test/process
process-rest:
	@[ "$$(id -u)" = 0 ] || echo "test-process: SKIPPED without root: partitions in network namespaces"
	@$(CHECK_HISTORY)
	$(TEST) -count=1 -parallel $(PROCESSES) -timeout 30m -skip '$(ALONE)' ./test/process -process.long $(SAMPLE)
	$(TEST) -count=1 -skip 'TestReadme|TestGoGuide|TestTutorial' ./test/manual -manual.long
process-memory:
	$(TEST) -count=1 -timeout 15m -run '^TestLargeCalls' ./test/process

.PHONY: test-browser
test-browser: ## the console in headless Chromium; SCREENSHOTS=DIR also saves screenshots
	cd test/browser && $(GO) vet . && $(TEST) -count=1 -timeout 10m -screenshots='$(abspath $(SCREENSHOTS))'

.PHONY: test-api-clients
test-api-clients: ## the public API from Python, Node.js and grpcurl (test/apiclients/run lists the tools)
	@if command -v ruff >/dev/null; then GO=$(GO) test/apiclients/run $(BIN)/api-clients; \
	else echo "test-api-clients: SKIPPED, except for Go, without the tools of test/apiclients/run"; \
	  $(TEST) -count=1 ./test/apiclients; fi

.PHONY: test-datastore
test-datastore: ## go-datastore's test suite, on the adapter in examples/datastore
	cd examples/datastore && $(GO) vet ./... && $(TEST) -count=1 -timeout 25m

# The packages where most goroutines share memory. CI runs them under the race detector, with
# SERVER and the THREADED tests.
CONCURRENT := ./etcd ./rpc ./store/... ./client ./backup/agent
# The node, whose tests also run all packages below ./server, and those of them whose own tests start
# several goroutines.
SERVER := ./server $(addprefix ./server/,fairshare internal/connlimit internal/driver internal/pool \
  internal/rollout kvservice membudget muxport proxy)
# Packages whose tests mostly step the code on one goroutine, where the race detector finds nothing.
# It runs only the tests in their files that start goroutines.
STEPPED := ./multiraft ./ranges ./store/mvcc ./client/core
THREADED = $(shell grep -lE 'go func|\.Go\b|newBusyNode' $(STEPPED:=/*_test.go) \
  | xargs sed -n 's/^func \(Test[A-Za-z0-9_]*\).*/\1/p' | paste -sd '|' -)
# The race detector makes nodes about ten times slower. Tests with real nodes therefore run alone and
# few at a time; otherwise they starve each other past the nodes' own timeouts.
# By default, it also remaps the shadow memory of each large allocation, and the resulting page faults
# take up to half of the CPU time of tests with large values. The threshold must stay below the blocks
# of hugepages.Reserve, or each node touches 2 GiB of shadow memory at startup.
RACE = CGO_ENABLED=1 GORACE="clear_shadow_mmap_threshold=$$((2 << 20)) $(GORACE)" \
  $(TEST) $(RACE_BUILD) -short -timeout 30m
RACE_BUILD := -race -gcflags=all=-dwarf=false
NEED_CC = command -v "$$($(GO) env CC)" >/dev/null || \
  { echo "$@: SKIPPED: no C compiler ($$($(GO) env CC)), which the race detector needs"; exit; }

.PHONY: race-compile race-packages race-nodes
race-compile:
	@$(NEED_CC); CGO_ENABLED=1 $(GO) list -export $(RACE_BUILD) $(CONCURRENT) $(SERVER) >/dev/null
race-packages:
	@$(NEED_CC); set -ex; \
	  $(RACE) -parallel $(PARALLEL) $(call except,$(CONCURRENT),$(STEPPED)); \
	  $(RACE) -run '^($(THREADED))$$' $(STEPPED)
race-nodes:
	@$(NEED_CC); set -x; $(RACE) -parallel 4 $(SERVER)
