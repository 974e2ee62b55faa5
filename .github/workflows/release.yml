# Publishes the release of a tag. The work is in `make dist` and .ci/dist, so that it runs the same way on any machine.
#
# It needs the variables REGISTRY and REGISTRY_USER, and the secrets REGISTRY_PASSWORD, COSIGN_KEY and COSIGN_PASSWORD.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    env:
      REGISTRY: ${{ vars.REGISTRY }}
      REPOSITORY: ${{ github.server_url }}/${{ github.repository }}
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      - run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Check the settings before the long build
        run: test ${{ vars.REGISTRY != '' && secrets.REGISTRY_PASSWORD != '' && secrets.COSIGN_KEY != '' }} = true
      - run: .ci/dist/notes >"$RUNNER_TEMP/notes"
      - run: make dist
      - run: .ci/dist/check
      # Each test gets namespaces of its own, which Ubuntu allows only to root.
      - run: sudo env "PATH=$PATH" chaos/peers/etcd-tests/run target/dist/amd64
      # Only this step sees the secrets, because the build runs the scripts of other people's crates.
      - name: Sign and publish
        env:
          COSIGN_KEY: env://PRIVATE_KEY
          PRIVATE_KEY: ${{ secrets.COSIGN_KEY }}
          COSIGN_PASSWORD: ${{ secrets.COSIGN_PASSWORD }}
          REGISTRY_USER: ${{ vars.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
          GH_TOKEN: ${{ github.token }}
        run: |
          docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          .ci/dist/sign
          .ci/dist/publish
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "kube-journal ${GITHUB_REF_NAME#v}" \
            --notes-file "$RUNNER_TEMP/notes" dist/*
