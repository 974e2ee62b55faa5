# Publishes the release of a tag. The work is in `make dist` and .ci/dist, so that it runs the same way on any machine.
#
# It needs the variables REGISTRY and REGISTRY_USER, and the secrets REGISTRY_PASSWORD, COSIGN_KEY and COSIGN_PASSWORD.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

env:
  REGISTRY: ${{ vars.REGISTRY }}
  REGISTRY_USER: ${{ vars.REGISTRY_USER }}
  REPOSITORY: ${{ github.server_url }}/${{ github.repository }}

jobs:
  # This finds in minutes what would otherwise fail after hours of compiling.
  prerequisites:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
      - run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: .ci/dist/openssl/check
      - run: .ci/dist/check-etcd
      - name: REGISTRY is set, and has no capital letters
        run: grep -Ex '[a-z0-9._:/-]+' <<<"$REGISTRY"
      - name: The passwords are right
        env:
          PRIVATE_KEY: ${{ secrets.COSIGN_KEY }}
          COSIGN_PASSWORD: ${{ secrets.COSIGN_PASSWORD }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          "$(.ci/peers/conda cosign)" public-key --key env://PRIVATE_KEY

  release:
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
      # A second run must not replace the images that users have.
      - name: This version has no release yet, and no draft
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          tags=$(gh release list --limit 1000 --json tagName --jq '.[].tagName')
          if grep -Fx "$GITHUB_REF_NAME" <<<"$tags"; then exit 1; fi
      - run: .ci/dist/notes >"$RUNNER_TEMP/notes"
      - run: make dist
      - run: .ci/dist/check
      # Each test gets namespaces of its own, which Ubuntu allows only to root.
      - run: sudo env "PATH=$PATH" chaos/peers/etcd-tests/run target/dist/amd64
      # In this job, only this step sees the secrets, because the build runs the scripts of other people's crates.
      - name: Sign and publish
        env:
          COSIGN_KEY: env://PRIVATE_KEY
          PRIVATE_KEY: ${{ secrets.COSIGN_KEY }}
          COSIGN_PASSWORD: ${{ secrets.COSIGN_PASSWORD }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
          GH_TOKEN: ${{ github.token }}
        run: |
          docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_PASSWORD"
          .ci/dist/sign
          "$(.ci/peers/conda cosign)" public-key --key "$COSIGN_KEY" >dist/cosign.pub
          .ci/dist/publish
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "kube-journal ${GITHUB_REF_NAME#v}" \
            --notes-file "$RUNNER_TEMP/notes" dist/*
