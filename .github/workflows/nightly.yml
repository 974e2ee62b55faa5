# The checks that take too long for each commit. Their steps are in scripts, so that they run the same way on any machine.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak-parts:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - id: list
        run: echo "parts=$(.ci/test/soak --list | jq -cnR '[inputs]')" >> "$GITHUB_OUTPUT"

  # Each part has a job of its own, because GitHub ends a job after six hours. Each draws new seeds, and prints the first.
  # Two of the parts are etcd's robustness tests, and the part `races` is 50 rounds of `make repeat`.
  soak:
    needs: soak-parts
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.soak-parts.outputs.parts) }}
    steps:
      - name: Make room for the builds
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      # As root, because tests mount file systems and make namespaces.
      - run: |
          sudo git config --system safe.directory '*'
          sudo --preserve-env env PATH="$PATH" HOME="$HOME" .ci/test/no-skips make soak ARGS=${{ matrix.part }} SOAK_PERCENT=10

  # `make test-machines` is missing here, because it needs cgroup v1.
  kubernetes:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - name: Make room for the builds
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      - run: |
          sudo git config --system safe.directory '*'
          sudo --preserve-env env PATH="$PATH" HOME="$HOME" .ci/test/no-skips make test-kubernetes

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
