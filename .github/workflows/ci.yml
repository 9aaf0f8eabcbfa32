# Runs the targets of .ci/run as parallel jobs.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        targets:
          - test test-browser test-datastore test-api-clients
          - static
          - race-packages race-nodes
          - sim-rest canary-quick test-unit-rest test-distance
          - process-rest process-memory
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the compatibility tests build earlier releases
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version-file: go.mod
          cache: false # each job compiles other variants, and needs its own cache
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: actions/cache@v4
        with:
          path: ${{ runner.temp }}/cache
          key: go-${{ strategy.job-index }}-${{ hashFiles('go.mod', '**/*.sum') }}-${{ github.sha }}
          restore-keys: go-${{ strategy.job-index }}-${{ hashFiles('go.mod', '**/*.sum') }}-
      # The partition tests need root to create network namespaces.
      - run: |
          sudo git config --global --add safe.directory '*'
          cache=$RUNNER_TEMP/cache
          mkdir -p "$cache"
          sudo env "PATH=$PATH" "GOCACHE=$cache/build" "GOMODCACHE=$cache/modules" \
            "RELEASE_CACHE=$cache/releases" bash .ci/run ${{ matrix.targets }}
          sudo chown -R "$USER" "$cache" # the cache is saved without root
