# Builds a draft release from a tag. See docs/internals/releasing.md.
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  RUSTUP_TOOLCHAIN: 1.100.1
  CONDUCT_RELEASE_KEY: ${{ vars.RELEASE_PUBLIC_KEY }}
  RELEASES: ${{ github.server_url }}/${{ github.repository }}/releases/download

jobs:
  compile:
    strategy:
      matrix:
        include:
          - { platform: linux-x86_64, target: x86_64-unknown-linux-musl, runner: ubuntu-24.04 }
          - { platform: linux-aarch64, target: aarch64-unknown-linux-musl, runner: ubuntu-24.04 }
          - { platform: macos-x86_64, target: x86_64-apple-darwin, runner: macos-15 }
          - { platform: macos-aarch64, target: aarch64-apple-darwin, runner: macos-15 }
          - { platform: windows-x86_64, target: x86_64-pc-windows-msvc, runner: windows-2025 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - if: vars.RELEASE_PUBLIC_KEY == ''
        run: echo "::error::Set the variable RELEASE_PUBLIC_KEY, see docs/internals/releasing.md" && exit 1
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - run: rustup toolchain install --profile minimal --target ${{ matrix.target }} "$RUSTUP_TOOLCHAIN"
      - if: runner.os == 'Linux'
        run: |
          python3 -m venv "$RUNNER_TEMP/zig"
          "$RUNNER_TEMP/zig/bin/pip" install -r packaging/requirements.txt
          echo "$RUNNER_TEMP/zig/bin" >> "$GITHUB_PATH"
      - run: cargo xtask dist-all --compile-only --platform ${{ matrix.platform }} --url "$RELEASES" --out binaries
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: binaries-${{ matrix.platform }}
          path: binaries

  pack:
    needs: compile
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          pattern: binaries-*
          merge-multiple: true
          path: binaries
      - run: rustup toolchain install --profile minimal "$RUSTUP_TOOLCHAIN"
      - run: sudo apt-get update && sudo apt-get install -y rpm
      - name: Check that the tag matches the version of the binaries
        run: |
          chmod -R +x binaries
          test "$(binaries/linux-x86_64/conductd --version)" = "conductd ${GITHUB_REF_NAME#v}"
      - name: Pack
        env:
          DEBEMAIL: ${{ vars.MAINTAINER_EMAIL }}
        run: |
          options=()
          for dir in binaries/*; do options+=(--binaries "${dir#*/}=$dir"); done
          cargo xtask dist-all "${options[@]}" --unsigned --url "$RELEASES" --out release
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: unsigned
          path: release

  # Only this job gets the private key. It runs no code of the project or of its dependencies.
  sign:
    needs: pack
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: unsigned
          path: release
      - env:
          PRIVATE_KEY: ${{ secrets.RELEASE_PRIVATE_KEY }}
        run: openssl pkeyutl -sign -rawin -inkey <(printenv PRIVATE_KEY) -in release/SHA256SUMS -out release/SHA256SUMS.sig
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: release
          path: release

  try:
    needs: sign
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, windows-2025]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: release
      - if: runner.os == 'Linux'
        run: sudo sh install.sh --from . && sudo sandbox exec -- conduct members
      - if: runner.os == 'macOS'
        run: sh install.sh --from . --client && ~/.local/bin/conduct version
      - if: runner.os == 'Windows'
        run: tar -xzf conduct-*-windows-x86_64.tar.gz --strip-components 1 && bin/conduct.exe version

  draft:
    needs: try
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: release
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: >-
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag
          --prerelease=${{ contains(github.ref_name, '-') }} --notes-file RELEASE-NOTES.md ./*
