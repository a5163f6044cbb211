name: nightly
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The tier installs packages of Debian 12, and its package tests start containers.
    container:
      image: rust:1.95.0-bookworm
      options: --init --tmpfs /dev/shm:rw,exec,size=10g --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade drills build releases from the git history.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The tier installs actionlint with micromamba.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - run: .ci/run nightly
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-failures
          path: tests/fuzz/found
          if-no-files-found: ignore
