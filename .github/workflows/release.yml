name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  # Compiled into each program, so that `cluster install` can download the build for a server.
  PALISADE_RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}

jobs:
  packages:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    container:
      # Building the image needs debootstrap, which mounts file systems.
      image: rust:1.95-bookworm
      options: --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install -y debootstrap dpkg-dev
      - run: deploy/release
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          path: target/artifacts/palisade*

  clients:
    strategy:
      matrix:
        include:
          - runner: macos-15
          - runner: macos-15-intel
          # The client needs the C library that it was built with, or a newer one. This image has glibc 2.31.
          - {runner: ubuntu-24.04, image: "rust:1.95-bullseye"}
          - {runner: ubuntu-24.04-arm, image: "rust:1.95-bullseye"}
    runs-on: ${{ matrix.runner }}
    container: ${{ matrix.image }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup default 1.95
      - run: deploy/client
      - uses: actions/upload-artifact@v4
        with:
          name: client-${{ matrix.runner }}
          path: target/artifacts/palisade*

  publish:
    needs: [packages, clients]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          path: target/artifacts
          merge-multiple: true
      - run: deploy/publish "$GITHUB_REF_NAME" target/artifacts
        env:
          GH_TOKEN: ${{ github.token }}
