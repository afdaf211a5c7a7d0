# The scripts hold all logic, so that they also run on a developer's machine.
name: checks

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    env:
      IS_NIGHTLY: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The tests of upgrades build the releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Install the tools
        run: |
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet
          "$CONDA/bin/conda" create -q -y -p "$RUNNER_TEMP/tools" --override-channels -c conda-forge micromamba
          sudo modprobe -a overlay vxlan wireguard
      - uses: actions/cache@v4
        with:
          path: ${{ runner.temp }}/releases
          key: releases-${{ hashFiles('tests/runner/long') }}
      # The tests install Debian's packages, and create namespaces, cgroups and loop devices.
      - name: Run .ci/run, or all tests at night
        run: |
          mkdir "$RUNNER_TEMP/tmp" && chmod 1777 "$RUNNER_TEMP/tmp"
          docker run --rm --init --privileged --cgroupns=host -e CI -e IS_NIGHTLY -w /skep -v "$PWD:/skep" \
            -v /dev:/dev -v "$RUNNER_TEMP/tmp:/tmp" -v "$RUNNER_TEMP/tools/bin/micromamba:/usr/local/bin/micromamba" \
            -v "$RUNNER_TEMP/releases:/root/.cache/skep/releases" rust:1.100-bookworm bash -ec '
              git config --global safe.directory /skep
              rustup component add clippy rustfmt
              if [ "$IS_NIGHTLY" = true ]; then tests/run --all; else .ci/run; fi'

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install --profile minimal 1.100 && RUSTUP_TOOLCHAIN=1.100 .ci/macos

  site:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: |
          "$CONDA/bin/conda" create -q -y -p "$RUNNER_TEMP/tools" --override-channels -c conda-forge micromamba
          PATH=$PATH:$RUNNER_TEMP/tools/bin docs/build-site
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: target/site

  # A new advisory must not block an unrelated change, so this job runs at night.
  advisories:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: cargo install --locked cargo-deny --version '^0.19'
      - run: .ci/advisories
