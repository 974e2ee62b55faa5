# The checks that take too long for each commit. Their steps are in scripts, so that they run the same way on any machine.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  bare:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        arguments: [bookworm root demo, trixie user]
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - run: |
          sudo git config --system safe.directory '*'
          sudo --preserve-env env PATH="$PATH" HOME="$HOME" .ci/test/bare ${{ matrix.arguments }}

  rocksdb-from-source:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - run: .ci/build/prepare tools
      - run: .ci/test/rocksdb source
