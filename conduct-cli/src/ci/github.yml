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
  PREVIEW: pr-${{ github.event.pull_request.number }}

jobs:
  preview:
    if: github.event.pull_request.head.repo.full_name == github.repository && github.event.action != 'closed'
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install conduct
        run: |
          curl -fsSL "$CONDUCT_DOWNLOAD/install.sh" | sh -s -- --client --prefix "$HOME/.local" --from "$CONDUCT_DOWNLOAD"
          echo "$HOME/.local/bin" >> "$GITHUB_PATH"
      - run: conduct login --ci
      - run: conduct up @OPTIONS@ --preview "$PREVIEW"

  remove-preview:
    if: github.event.pull_request.head.repo.full_name == github.repository && github.event.action == 'closed'
    runs-on: ubuntu-latest
    steps:
      - name: Install conduct
        run: |
          curl -fsSL "$CONDUCT_DOWNLOAD/install.sh" | sh -s -- --client --prefix "$HOME/.local" --from "$CONDUCT_DOWNLOAD"
          echo "$HOME/.local/bin" >> "$GITHUB_PATH"
      - run: conduct login --ci
      - run: conduct down --project @PROJECT@ --preview "$PREVIEW"

  production:
    if: github.event_name == 'push'
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install conduct
        run: |
          curl -fsSL "$CONDUCT_DOWNLOAD/install.sh" | sh -s -- --client --prefix "$HOME/.local" --from "$CONDUCT_DOWNLOAD"
          echo "$HOME/.local/bin" >> "$GITHUB_PATH"
      - run: conduct login --ci
      - run: conduct up @OPTIONS@ --wait
