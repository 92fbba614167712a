name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all-tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 355
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Make room for PyTorch and the booted machines
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: ./.github/actions/debian
      - run: sudo docker exec debian .ci/setup --all
        timeout-minutes: 30
      - run: sudo docker exec debian make test-all
        timeout-minutes: 310 # Ends before the job does, so that the logs are still uploaded.
      - name: Copy the logs out of the container
        if: always()
        run: sudo docker cp debian:/srv/taskd/build/suites - | tar --extract
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: logs
          path: suites/
          retention-days: 14
