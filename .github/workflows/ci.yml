# Runs the parts of "make test-all" as parallel jobs. test/lint checks that none is missing.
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
    name: ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        target: [test, with-processes, without-processes, alone]
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the compatibility tests build earlier releases
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version-file: go.mod
          cache: false # each job compiles other variants, and needs its own cache
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/cache@v6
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
            "RELEASE_CACHE=$cache/releases" bash .ci/run ${{ matrix.target }}
          sudo chown -R "$USER" "$cache" # the cache is saved without root
