name: Release gate

on:
  schedule:
    - cron: "17 1 * * 1-6"
    - cron: "17 1 * * 0" # with the exhaustive matrices
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: make --silent list-suites | jq --raw-input --raw-output '"suites=\(split(" "))"' >> "$GITHUB_OUTPUT"

  suite:
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 170
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    env:
      SUITE: ${{ matrix.suite }}
      TARGET: ${{ github.event.schedule == '17 1 * * 0' && 'test-weekly' || 'test-all' }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Free disk space for PyTorch and the booted machines
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: ./.github/actions/debian
      - run: sudo docker exec debian .ci/setup --all
        timeout-minutes: 30
      - run: sudo docker exec debian make "$TARGET" STRICT=1 SUITES="$SUITE"
        timeout-minutes: 125 # Expires before the job does, so that the logs are still uploaded.
      - name: Copy the logs out of the container
        if: always()
        run: sudo docker cp debian:/srv/taskd/build/suites - | tar --extract
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: logs-${{ matrix.suite }}
          path: suites/
          retention-days: 14
