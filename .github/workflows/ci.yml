# The first three jobs report the common mistakes early. The last runs .ci/run, which has all steps of CI, so that they
# run the same way on any machine. Actions are pinned by commit, because a tag can be moved.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  # The release workflow runs CI on the commit of its tag.
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  format:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - run: . .ci/test/steps && use_oldest_rust && cargo fmt --all --check
      - run: .ci/check/docs

  lints:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      - run: make verify

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      - run: make test

  test-all:
    needs: format
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - name: Name the compiler, for the cache key
        id: rust
        run: echo "version=$(rustc --version | cut -d ' ' -f 2)" >> "$GITHUB_OUTPUT"
      - uses: actions/cache@5a3ec84eff668545956fd18022155c47e93e2684 # v4.2.3
        with:
          # .ci/run and the scripts that it calls keep their builds and downloads in ~/.cache/journal-*.
          path: |
            ~/.cache/journal-*
            ~/.cargo/registry
          key: ${{ runner.os }}-rust-${{ steps.rust.outputs.version }}-${{ hashFiles('Cargo.lock', '.ci/**') }}
          restore-keys: ${{ runner.os }}-rust-${{ steps.rust.outputs.version }}-
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      - run: echo "$JAVA_HOME_25_X64/bin" >> "$GITHUB_PATH"
      # As root, because some tests mount small file systems.
      - run: |
          sudo git config --system safe.directory '*'
          trap 'sudo chown -R "$USER" ~/.cache ~/.cargo' EXIT
          sudo --preserve-env env PATH="$PATH" HOME="$HOME" .ci/run
