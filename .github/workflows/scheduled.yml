# Runs what is too slow or too random for each commit. A failing seed prints how to replay it.
name: Scheduled

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        include:
          - target: test-release
          - target: test-long # new simulator seeds
          - target: fuzz # test-long reaches this only if every seed passes
          - target: drill
          - target: interleave # two hours of new seeds
          - target: test-etcd-suite
          - target: test-etcd-clients
            packages: python3-etcd3 patroni python3-etcd postgresql nodejs npm
          - target: test-control-plane
            packages: nftables
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the compatibility tests build earlier releases
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version-file: go.mod
          cache: false # the tests run as root
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - if: matrix.packages
        run: |
          sudo apt-get update
          sudo apt-get install -y ${{ matrix.packages }}
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/kubernetes" --override-channels \
            --channel conda-forge kubernetes
          echo "$RUNNER_TEMP/kubernetes/bin" >>"$GITHUB_PATH"
      - run: |
          sudo git config --global --add safe.directory '*'
          sudo env "PATH=$PATH" SEEDS=30 "FIRST=$((GITHUB_RUN_NUMBER * 100))" bash .ci/run ${{ matrix.target }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: fuzz-inputs-${{ matrix.target }}
          path: "**/testdata/fuzz"
          if-no-files-found: ignore
