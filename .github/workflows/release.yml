# Publishes a tag such as v0.1.0. CONTRIBUTING.md names the settings that it needs.
# Checked by actionlint. It has not run on GitHub yet.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}

jobs:
  checks:
    uses: ./.github/workflows/ci.yml

  build:
    strategy:
      matrix:
        include:
          # A wheel from an older Linux runs on more machines.
          - {runner: ubuntu-22.04, options: ""}
          - {runner: ubuntu-22.04-arm, options: --only server}
          - {runner: macos-15, options: --only server}
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/setup-python@v6
        with: {python-version-file: .python-version}
      - env:
          OPTIONS: ${{ matrix.options }}
        run: |
          version=${GITHUB_REF_NAME#v}
          make dist IMAGE="${REPOSITORY:?set the variable IMAGE_REPOSITORY}:$version" ARGS="--version $version $OPTIONS"
          rm dist/SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.runner }}
          path: ${{ matrix.options && 'dist/*.whl' || 'dist/*' }}

  publish:
    needs: [checks, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
      id-token: write # keyless signing
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/download-artifact@v5
        with: {pattern: dist-*, merge-multiple: true, path: dist}
      - uses: docker/setup-qemu-action@v3
      - uses: docker/setup-buildx-action@v3
      - uses: sigstore/cosign-installer@v3
      - name: Push and sign the image and the chart
        shell: bash # with pipefail
        env:
          LOGIN: ${{ vars.REGISTRY_USER || github.actor }}
          TOKEN: ${{ secrets.REGISTRY_TOKEN || github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          docker login "${REPOSITORY%%/*}" --username "$LOGIN" --password-stdin <<< "$TOKEN"
          helm registry login "${REPOSITORY%%/*}" --username "$LOGIN" --password-stdin <<< "$TOKEN"
          docker buildx build --platform linux/amd64,linux/arm64 --build-arg VERSION="$version" \
            --tag "$REPOSITORY:$version" --metadata-file image.json --push .
          charts=${REPOSITORY%/*}/charts
          helm push "dist/contextstore-$version.tgz" "oci://$charts" 2>&1 | tee chart.txt
          # Sign digests, because a tag can be moved.
          cosign sign --yes "$REPOSITORY@$(jq -r '."containerimage.digest"' image.json)"
          cosign sign --yes "$charts/contextstore@$(awk '/^Digest:/ {print $2}' chart.txt)"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          (cd dist && sha256sum -- *) > SHA256SUMS
          awk '/^## / {section++; next} section == 1' CHANGELOG.md > notes.md
          gh release create "$GITHUB_REF_NAME" dist/* SHA256SUMS --verify-tag --notes-file notes.md

  packages:
    if: vars.PUBLISH_PACKAGES == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    permissions:
      id-token: write # trusted publishing
    steps:
      - uses: actions/download-artifact@v5
        with: {pattern: dist-*, merge-multiple: true, path: all}
      - run: mkdir dist && mv all/*.whl all/*.tar.gz dist
      - uses: pypa/gh-action-pypi-publish@release/v1
      - uses: actions/setup-node@v5
        with: {node-version: 26}
      - run: npm publish ./all/contextstore-client-*.tgz
