# Publishes the release of a tag, if CI and the checks of the packages pass on its commit. A manual run does the same
# checks, and publishes nothing. The work is in `make dist` and .ci/dist, so that it runs the same way on any machine.
#
# It needs the variables REGISTRY and REGISTRY_USER, and the secrets REGISTRY_PASSWORD, COSIGN_KEY and COSIGN_PASSWORD.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  REGISTRY: ${{ vars.REGISTRY }}
  REGISTRY_USER: ${{ vars.REGISTRY_USER }}
  REPOSITORY: ${{ github.server_url }}/${{ github.repository }}

jobs:
  # This job compiles nothing, so it may see the secrets.
  prerequisites:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      - name: The passwords are right
        if: github.event_name == 'push'
        env:
          PRIVATE_KEY: ${{ secrets.COSIGN_KEY }}
          COSIGN_PASSWORD: ${{ secrets.COSIGN_PASSWORD }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          docker logout "${REGISTRY%%/*}"
          "$(.ci/peers/conda cosign)" public-key --key env://PRIVATE_KEY
      - env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
        run: .ci/dist/prerequisites "$TAG"

  ci:
    uses: ./.github/workflows/ci.yml

  # This job runs the build scripts of other people's crates, so it gets no secret, and cannot write to the repository.
  build:
    needs: prerequisites
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - name: Make room for two builds of both architectures
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      - run: make dist
      - run: .ci/dist/check
      # Each test gets namespaces of its own, which Ubuntu allows only to root.
      - run: sudo env "PATH=$PATH" chaos/peers/etcd-tests/run target/dist/amd64
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: dist
          path: dist
          if-no-files-found: error
          compression-level: 0

  # This job takes its scripts from the commit, and only the files of the release from the build. It restores no cache.
  publish:
    if: github.event_name == 'push'
    needs: [ci, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: dist
          path: dist
      - name: Sign and publish
        env:
          COSIGN_KEY: env://PRIVATE_KEY
          PRIVATE_KEY: ${{ secrets.COSIGN_KEY }}
          COSIGN_PASSWORD: ${{ secrets.COSIGN_PASSWORD }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
          GH_TOKEN: ${{ github.token }}
        run: |
          docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          .ci/dist/publish-tag
