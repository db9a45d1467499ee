# Deploys @BRANCH@, and a preview of each pull request that is not from a fork.
name: conduct

on:
  push:
    branches: ["@BRANCH@"]
  pull_request:
    types: [opened, reopened, synchronize, closed]

permissions:
  contents: read
  id-token: write

concurrency: conduct-${{ github.event.pull_request.number || 'production' }}

defaults:
  run:
    shell: bash

env:
  CONDUCT_CLUSTER: ${{ vars.CONDUCT_CLUSTER }}
  CONDUCT_DOWNLOAD: ${{ vars.CONDUCT_DOWNLOAD }}
  # Pins conduct @VERSION@. For another version, copy the line of install.sh from its SHA256SUMS.
  INSTALLER_SHA256: "@INSTALLER@"
  PREVIEW: pr-${{ github.event.pull_request.number }}

jobs:
  preview:
    if: github.event.pull_request.head.repo.full_name == github.repository && github.event.action != 'closed'
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - name: Install conduct
        run: |
          curl -fsSL "$CONDUCT_DOWNLOAD/install.sh" -o "$HOME/install.sh"
          echo "$INSTALLER_SHA256  $HOME/install.sh" | sha256sum --check
          sh "$HOME/install.sh" --client --prefix "$HOME/.local" --from "$CONDUCT_DOWNLOAD"
          echo "$HOME/.local/bin" >> "$GITHUB_PATH"
      - run: conduct login --ci
      - run: conduct up @OPTIONS@ --preview "$PREVIEW"

  remove-preview:
    if: github.event.pull_request.head.repo.full_name == github.repository && github.event.action == 'closed'
    runs-on: ubuntu-latest
    steps:
      - name: Install conduct
        run: |
          curl -fsSL "$CONDUCT_DOWNLOAD/install.sh" -o "$HOME/install.sh"
          echo "$INSTALLER_SHA256  $HOME/install.sh" | sha256sum --check
          sh "$HOME/install.sh" --client --prefix "$HOME/.local" --from "$CONDUCT_DOWNLOAD"
          echo "$HOME/.local/bin" >> "$GITHUB_PATH"
      - run: conduct login --ci
      - run: conduct down --project @PROJECT@ --preview "$PREVIEW"

  production:
    if: github.event_name == 'push'
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - name: Install conduct
        run: |
          curl -fsSL "$CONDUCT_DOWNLOAD/install.sh" -o "$HOME/install.sh"
          echo "$INSTALLER_SHA256  $HOME/install.sh" | sha256sum --check
          sh "$HOME/install.sh" --client --prefix "$HOME/.local" --from "$CONDUCT_DOWNLOAD"
          echo "$HOME/.local/bin" >> "$GITHUB_PATH"
      - run: conduct login --ci
      - run: conduct up @OPTIONS@ --wait
