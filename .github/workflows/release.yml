# Builds, tests and publishes the version that a tag names. See docs/release.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  # A manual run on a branch builds and tests everything, but publishes nothing.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0
      - run: rustup default 1.100.1
      - name: The tag, the manifests and the changelog agree
        if: github.ref_type == 'tag'
        run: |
          version=$(cargo pkgid --locked stratalog | sed 's/.*[#@]//')
          test "$GITHUB_REF_NAME" = "v$version"
          grep -Fx "## $version" docs/changelog.md
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-semver-checks,cargo-deny
      - run: .ci/run semver advisories

  # Only Linux on x86-64 must pass. The job `ci` tests that platform. Any other runs its tests before it builds a file or
  # an image, so that a failure leaves nothing to publish. The steps that run tests have time limits, so that a hang
  # counts as a failure. A job that exceeded its own limit would be cancelled, and would stop the release.
  linux:
    strategy:
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    continue-on-error: ${{ matrix.arch != 'x86_64' }}
    # Building here makes glibc 2.28 the minimum, as in RHEL 8, Debian 10 and Ubuntu 20.04.
    container: quay.io/pypa/manylinux_2_28_${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: 1.100.1
      - if: matrix.arch != 'x86_64'
        run: cargo test --locked --config .ci/full.toml
        timeout-minutes: 45
      - run: /opt/python/cp311-cp311/bin/python .ci/pages --write
      - run: /opt/python/cp311-cp311/bin/python .ci/release
        timeout-minutes: 120
      - uses: actions/upload-artifact@v4
        with:
          name: files-linux-${{ matrix.arch }}
          path: target/artifacts

  macos:
    runs-on: macos-15
    continue-on-error: true
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: rustup default 1.100.1
      - run: cargo test --locked --config .ci/full.toml -p stratalog -p stratalog-integration
        timeout-minutes: 45
      - run: .ci/pages --write
      - run: .ci/release
        timeout-minutes: 120
      - uses: actions/upload-artifact@v4
        with:
          name: files-macos
          path: target/artifacts

  image:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    continue-on-error: ${{ matrix.arch != 'amd64' }}
    env:
      IMAGE: stratalogd:${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - if: matrix.arch != 'amd64'
        run: rustup default 1.100.1 && cargo test --locked --config .ci/full.toml
        timeout-minutes: 45
      - run: docker build -f docs/deploy/Containerfile -t "$IMAGE" .
      - name: Test the image
        timeout-minutes: 5
        run: |
          docker run --rm --entrypoint stratalog "$IMAGE" demo
          docker run --rm --volume log:/data "$IMAGE" create --log /data/log
          if docker run --rm --volume log:/data "$IMAGE" --print-config; then exit 1; fi
          openssl rand -hex 32 > token
          docker run --detach --name log --volume log:/data --volume "$PWD/token:/token:ro" \
            --env STRATALOG_TOKEN_FILE=/token "$IMAGE"
          until docker exec log stratalog stat --log http://127.0.0.1:50051 --token-file /token; do sleep 1; done
      - run: docker save -o ${{ matrix.arch }}.tar "$IMAGE"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.arch }}
          path: ${{ matrix.arch }}.tar

  # Each destination has a job of its own, so that a failed one can be repeated alone.
  publish-crates:
    if: github.ref_type == 'tag'
    needs: [ci, version, linux, macos, image]
    runs-on: ubuntu-24.04
    environment: release
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup default 1.100.1
      - run: .ci/pages --write
      # crates.io accepts five new crates at once, and then one every ten minutes. `cargo publish --workspace` neither
      # waits nor resumes, so this goes through the crates in dependency order. CI has built each from its archive.
      - timeout-minutes: 90
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
        run: |
          for crate in stratalog{,-proto,-runtime,-client,-postgres,-cli}; do
            until output=$(cargo publish --locked --allow-dirty --package "$crate" 2>&1); do
              echo "$output"
              case $output in
                *"already exists on"*) break ;;
                *"429 Too Many Requests"*) sleep 600 ;;
                *) exit 1 ;;
              esac
            done
            echo "$crate is published"
          done

  publish-wheels:
    if: github.ref_type == 'tag'
    needs: [ci, version, linux, macos, image]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: files-*
          merge-multiple: true
      - run: sha256sum --check ./*.sha256 && mkdir dist && mv ./*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          skip-existing: true

  publish-image:
    if: github.ref_type == 'tag'
    needs: [ci, version, linux, macos, image]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: image-*
          merge-multiple: true
      - env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          images=()
          for file in *.tar; do
            arch=${file%.tar}
            images+=("$image-$arch")
            docker load -i "$file"
            docker tag "stratalogd:$arch" "$image-$arch"
            docker push "$image-$arch"
          done
          docker buildx imagetools create --tag "$image" "${images[@]}"

  publish-files:
    needs: [publish-crates, publish-wheels, publish-image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: files-*
          merge-multiple: true
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check ./*.sha256
          changelog=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/docs/changelog.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See the [changelog]($changelog)." ./*
