# A tag such as v0.14.0 publishes that version: the packages and their checksums as a release, and the image and the chart in the
# repository's container registry. Only the last job may write, and it compiles nothing.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag names the version of the sources
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          [ "$GITHUB_REF_NAME" = "v$version" ] || { echo "::error::Cargo.toml has the version $version" && exit 1; }

  gate:
    needs: version
    uses: ./.github/workflows/ci.yml

  packages:
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # Programs that are built on Debian 12 run on every supported system.
      image: rust:1.100-bookworm
      # The training for the profile needs io_uring and FUSE, and the packages' test runs the image.
      options: --privileged --init --shm-size 4g
      # That test mounts overlays in /var/tmp, which the container's own overlay cannot hold.
      volumes: [/var/tmp]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add llvm-tools
      - run: NEED_PROFILE=1 make package-test
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: |
            target/*.deb
            target/*.rpm
            target/*.tar.gz
            target/*.oci.tar
          if-no-files-found: error

  publish:
    needs: [gate, packages]
    # This runner comes with gh, helm and skopeo.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: packages
          path: release
      - name: Name the image and the chart
        # A registry takes no capital letters.
        run: |
          version=${GITHUB_REF_NAME#v}
          {
            echo "VERSION=$version"
            echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}:$version"
            echo "CHARTS=oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"
          } >>"$GITHUB_ENV"
      - name: Package the chart, with that image as its default
        run: |
          sed -i "s|^image: \"\"$|image: $IMAGE|" deploy/kubernetes/chart/values.yaml
          grep -qxF "image: $IMAGE" deploy/kubernetes/chart/values.yaml
          helm package deploy/kubernetes/chart --destination release
      - name: Compute the checksums
        working-directory: release
        run: sha256sum drystone* >SHA256SUMS
      - name: Take the release's notes from the changelog
        # Its links are relative to the repository.
        run: |
          awk -v version="$VERSION" '/^## / { inside = ($2 == version); next } inside' CHANGELOG.md |
            sed -E "s|\]\(([^):]+)\)|]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/\1)|g" >notes.md
          test -s notes.md
      - name: Push the image and the chart
        env:
          TOKEN: ${{ github.token }}
        run: |
          skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          skopeo copy --digestfile digest "oci-archive:release/drystone_${VERSION}_amd64.oci.tar" "docker://$IMAGE"
          helm push "release/drystone-$VERSION.tgz" "$CHARTS"
          cat >>notes.md <<END

          The image is \`$IMAGE@$(cat digest)\`, and the chart is \`$CHARTS/drystone\`.
          To verify the files that you have downloaded, run \`sha256sum --check --ignore-missing SHA256SUMS\` beside them.
          END
      # The release comes last, so that it never names an image or a chart that is missing.
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --title "Drystone $VERSION" --notes-file notes.md release/*
