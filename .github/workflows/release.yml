# Tests a tagged commit, builds its packages for x86-64 and ARM64, and publishes them. The tag must be `v` followed by the
# version in Cargo.toml. When started by hand, the workflow publishes nothing and only keeps the packages as artifacts.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
      - name: Check that the tag matches the version
        if: github.event_name == 'push'
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: ./.github/actions/languages
      - name: Allow user namespaces, in which the tests run their networks and containers
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run --full
      - run: cargo xtask kafka-tests

  package:
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, arch: amd64}
          - {runner: ubuntu-24.04-arm, arch: arm64}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v5
      - run: sudo apt-get update && sudo apt-get install -y build-essential bash-static busybox-static libgssapi-krb5-2
      # Without Maven, the jar would be skipped.
      - uses: ./.github/actions/languages
      - run: cargo xtask package
      - run: cargo xtask package --kerberos
      # A dynamically linked binary needs at least the glibc that it was built with. The images bring their own.
      - name: Build the archive for Kerberos again, with the glibc of RHEL 9
        run: |
          docker run --rm --volume "$PWD:/source" --volume ~/.cargo:/cargo --volume ~/.rustup:/rustup almalinux:9 sh -ec '
            dnf install --assumeyes gcc gcc-c++ git make
            git config --global safe.directory "*"
            git clone /source /build && cd /build
            CARGO_HOME=/cargo RUSTUP_HOME=/rustup PATH=/cargo/bin:$PATH cargo xtask package --kerberos
            cp target/package/*-kerberos.tar.gz /source/target/package/'
      - name: Start the images, and wait for their health checks
        run: |
          for archive in target/package/*-oci.tar; do
            image=$(docker load --quiet --input "$archive" | sed 's/^Loaded image: //')
            container=$(docker run --detach "$image")
            timeout 60 sh -c "until docker exec $container klamm probe; do sleep 1; done"
            docker exec "$container" kafka-topics.sh --bootstrap-server localhost:9092 --create --topic greetings
            docker rm --force "$container"
            mv "$archive" "${archive%-oci.tar}-$ARCH-oci.tar"
          done
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.arch }}
          path: target/package/
          if-no-files-found: error

  publish:
    if: github.event_name == 'push'
    needs: [test, package]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v7
        with:
          path: packages
          merge-multiple: true
      - name: Push the images
        run: |
          version=${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for name in klamm klamm-kafka klamm-kerberos klamm-kafka-kerberos; do
            image=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/$name:$version
            for arch in amd64 arm64; do
              docker load --input "packages/$name-$version-$arch-oci.tar"
              docker tag "$name:$version" "$image-$arch"
              docker push "$image-$arch"
            done
            docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          done
      - name: Package the chart, with the pushed image as its default
        run: |
          sed -i "s|^  repository: klamm$|  repository: ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/klamm|" packaging/helm/klamm/values.yaml
          helm package packaging/helm/klamm --destination packages
      - name: Create the release
        run: |
          (cd packages && sha256sum -- *) >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes "CHANGELOG.md lists the changes." SHA256SUMS packages/*
