# shellcheck shell=bash
# The steps that both Debian packages share.
need dpkg-deb dpkg
need python3 python3

# build_deb NAME VERSION CONTROL_DIR xz|none OUT_DIR: packs the current directory, which has the binary usr/bin/NAME.
build_deb() {
    local name=$1 version=$2 control=$3 compression=$4 out=$5
    local maintainer libraries size
    # For apt, 0.3.0-dev comes before 0.3.0, and after the same version of an earlier commit.
    [[ $version != *-* ]] || version=${version//-/\~}.$(date -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M%S)
    maintainer=$(git -C "${repo:?}" log -1 --format='Stela maintainers <%ae>')

    install -D -m 644 -t "usr/share/doc/$name" "${here:?}/debian/copyright" "${LICENSES:?}" "$repo/CHANGELOG.md"
    install -D -m 644 "$control/lintian-overrides" "usr/share/lintian/overrides/$name"
    printf '%s (%s) stable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' \
        "$name" "$version" "$maintainer" "$(date -R -d "@$SOURCE_DATE_EPOCH")" >"usr/share/doc/$name/changelog"
    gzip -9n usr/share/man/*/* "usr/share/doc/$name/changelog"

    libraries="libc6 (>= $(glibc_of "usr/bin/$name"))"
    [[ $(readelf --dynamic "usr/bin/$name") != *libgcc_s* ]] || libraries+=", libgcc-s1"
    # du would count blocks, which differ between file systems.
    size=$(find . -type f -printf '%s\n' | awk '{ kib += int(($1 + 1023) / 1024) } END { print kib }')
    install -D -t DEBIAN "$control"/{postinst,prerm,postrm}
    {
        echo "Package: $name"
        echo "Version: $version"
        echo "Architecture: $(dpkg --print-architecture)"
        echo "Maintainer: $maintainer"
        echo "Installed-Size: $size"
        echo "Depends: adduser, $libraries"
        cat "$control/control"
    } >DEBIAN/control

    find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles
    find lib usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums
    find . -exec touch -d "@$SOURCE_DATE_EPOCH" {} +
    dpkg-deb --root-owner-group -Z"$compression" --build . "$out" >/dev/null
}
