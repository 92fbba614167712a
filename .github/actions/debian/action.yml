# The tests do not run on the runner's Ubuntu itself. They boot Debian 12, which cannot run an executable that was built
# with Ubuntu's newer C library. They also need Debian's kernel package, its archive keys, and a chromium that is not a snap.
name: Start Debian
description: Starts the container `debian`, with micromamba, and with a copy of the checkout that belongs to root.
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-version: 2.9.0-0
        micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
        init-shell: none
    - name: Let ordinary users make user namespaces
      shell: bash
      run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
    # Privileged for namespaces, mounts and systemd-nspawn. Volumes, because an overlay cannot write to another overlay.
    - name: Start the container
      shell: bash
      run: |
        sudo docker run --detach --name debian --init --privileged --shm-size 2g --env LANG=C.UTF-8 \
          --volume /tmp --volume /var/tmp --volume /var/cache --volume /srv --workdir /srv/taskd \
          "python:$(<.python-version)-bookworm" sleep infinity
        sudo docker cp "$RUNNER_TEMP/bin/micromamba" debian:/usr/local/bin/
        sudo docker cp . debian:/srv/taskd
        sudo docker exec debian chown -R root:root /srv/taskd
