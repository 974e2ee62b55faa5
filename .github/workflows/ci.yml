# All steps of CI are in .ci/run, so that they run the same way on any machine.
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
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Name the compiler, for the cache key
        id: rust
        run: echo "version=$(rustc --version | cut -d ' ' -f 2)" >> "$GITHUB_OUTPUT"
      - uses: actions/cache@v4
        with:
          # .ci/run and the scripts that it calls keep their builds and downloads in ~/.cache/journal-*.
          path: |
            ~/.cache/journal-*
            ~/.cargo/registry
          key: ${{ runner.os }}-rust-${{ steps.rust.outputs.version }}-${{ hashFiles('Cargo.lock', '.ci/**') }}
          restore-keys: ${{ runner.os }}-rust-${{ steps.rust.outputs.version }}-
      - uses: mamba-org/setup-micromamba@v2
      # As root, because some tests mount small file systems.
      - run: |
          sudo git config --system safe.directory '*'
          trap 'sudo chown -R "$USER" ~/.cache ~/.cargo' EXIT
          sudo --preserve-env env PATH="$PATH" HOME="$HOME" .ci/run
