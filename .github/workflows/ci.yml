# Checked by actionlint. It has not run on GitHub yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
  schedule:
    - cron: "17 3 * * 1"

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ (github.event_name == 'schedule' || github.ref_type == 'tag') && 240 || 50 }}
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false, fetch-depth: 0} # The upgrade tests build old commits.
      - uses: actions/setup-python@v6
        with: {python-version-file: .python-version}
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/contextstore
            ~/.cache/uv
            ~/.npm
          key: checks-${{ hashFiles('**/*.lock', '**/package-lock.json') }}
          restore-keys: checks-
      # Weekly and for releases, all stages run.
      - run: .ci/run ${{ (github.event_name == 'schedule' || github.ref_type == 'tag') && '--full' || '' }}

  coverage:
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/setup-python@v6
        with: {python-version-file: .python-version}
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends pgbouncer prometheus lua5.1
      - run: make coverage
      - run: .venv/bin/coverage report --data-file=build/coverage/data --format=markdown >> "$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v4
        with: {name: coverage, path: build/coverage/html}
