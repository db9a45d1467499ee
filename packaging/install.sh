#!/bin/sh
# Installs conduct from a release after verifying its signature and checksum. Starts no services.
set -eu

# The release build fills in these three values.
RELEASE_VERSION=''
RELEASE_URL=''
RELEASE_KEY=''

usage() {
    cat <<'END'
Install conduct on this machine

Usage: install.sh [OPTIONS]

Options:
  --from DIR|URL       Get the release files from here, such as for an offline installation
  --version VERSION    Install this version [default: the version of this script, or that in --from]
  --client             Install only conduct, bndl and shazar, such as on a laptop
  --prefix DIR         Install under DIR [default: /usr/local; with --client and without root ~/.local]
  --no-dependencies    Do not install the system packages that a node needs, such as runc and restic
  --only-dependencies  Install only those packages
  --uninstall          Remove the installed files. Data and settings are kept

Set CONDUCT_RELEASE_URL to use a mirror, and CONDUCT_RELEASE_KEY to use another public key.
END
}

fail() {
    printf 'error: %s\n' "$1" >&2
    shift
    [ $# -eq 0 ] || printf '  %s\n' "$@" >&2
    exit 1
}

usage_error() {
    printf 'error: %s\n  All options: install.sh --help\n' "$1" >&2
    exit 2
}

# BEGIN shared with the scripts of the deb and the rpm
has_systemd() {
    [ -d "${DPKG_ROOT:-}/run/systemd/system" ]
}

print_next_step() {
    if has_systemd && systemctl is-active --quiet conductd.service; then
        echo 'The running daemon is still the old one. Replace it with: systemctl reload conductd'
    else
        echo 'Create a cluster with: conductd init    Join one with: conductd join TOKEN'
    fi
}

print_kept_files() {
    echo 'Instances still running on this machine will stop automatically.'
    echo 'The following are kept. Delete them manually when you no longer need them:'
    echo '  /var/lib/conduct   node keys, bundles, logs and volume data'
    echo '  /etc/conduct.conf  settings'
    echo '  ~/.conductr        per-user credentials and caches'
    echo '  the user conduct and /etc/systemd/system/conductd.service.d, if the node ran without root'
    echo 'A node stays a member of its cluster. Remove it on another node: conduct node remove ADDRESS'
}

# Instances and the ingress outlive the daemon, so that a restart causes no downtime.
stop_remaining_processes() {
    systemctl stop 'conductd-instances.*'
    # This fails if the unit has no processes left.
    systemctl kill --signal=KILL conductd.service 2>/dev/null || true
}
# END shared

detect_platform() {
    case $(uname -s) in
        Linux) system=linux ;;
        Darwin) system=macos client=yes ;;
        *) fail "this script supports only Linux and macOS, not $(uname -s)" \
            'On Windows, unpack conduct-VERSION-windows-x86_64.tar.gz.' ;;
    esac
    case $(uname -m) in
        x86_64 | amd64) platform=$system-x86_64 ;;
        aarch64 | arm64) platform=$system-aarch64 ;;
        *) fail "there is no release for the architecture $(uname -m), only for x86-64 and ARM64" ;;
    esac
}

# Copies a release file into the private directory, so that it cannot be modified after
# verification.
fetch() {
    case $from in
        http://* | https://*)
            if command -v curl >/dev/null; then
                curl -fsSL --retry 2 --connect-timeout 20 --speed-limit 1 --speed-time 60 \
                    -o "$work/$1" "$from/$1"
            elif command -v wget >/dev/null; then
                wget -q -T 60 -t 3 -O "$work/$1" "$from/$1"
            else
                fail 'downloads need curl or wget' 'Install one, or use --from DIR.'
            fi
            ;;
        *) cp "$from/$1" "$work/$1" ;;
    esac || fail "could not get $from/$1"
}

# The openssl shipped with macOS and versions before 3 cannot verify Ed25519 signatures.
find_openssl() {
    for openssl in openssl openssl3 /opt/homebrew/opt/openssl@3/bin/openssl /usr/local/opt/openssl@3/bin/openssl; do
        case $("$openssl" version 2>/dev/null) in 'OpenSSL '[3-9]*) return ;; esac
    done
    fail 'signature verification requires OpenSSL 3' \
        'Install it: apt-get install openssl, dnf install openssl (or openssl3), brew install openssl@3'
}

check_signature() {
    # The fixed prefix is the ASN.1 header of an Ed25519 public key.
    printf -- '-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEA%s\n-----END PUBLIC KEY-----\n' "$key" >"$work/key.pem"
    "$openssl" pkeyutl -verify -pubin -inkey "$work/key.pem" -rawin \
        -in "$work/SHA256SUMS" -sigfile "$work/SHA256SUMS.sig" >/dev/null 2>&1 ||
        fail "the signature of $from/SHA256SUMS is invalid" \
            "The file was changed, or it was not signed with the key $key. Nothing was installed."
}

# Sets $archive and $version from the signed list.
choose_archive() {
    found=$(sed -n "s/^[0-9a-f]\{64\}  conduct-\([0-9A-Za-z.+-]*\)-$platform\.tar\.gz\$/\1/p" "$work/SHA256SUMS" | head -n 1)
    [ -n "$found" ] || fail "the release in $from has no binaries for $platform"
    [ "${version:-$found}" = "$found" ] || fail "the release in $from is version $found, not $version"
    version=$found
    archive=conduct-$version-$platform.tar.gz
}

check_checksum() {
    sum=$("$openssl" dgst -sha256 -r <"$work/$archive")
    grep -qxF "${sum%% *}  $archive" "$work/SHA256SUMS" ||
        fail "the checksum of $archive does not match" \
            'The file is corrupt or was modified. Nothing was installed. Download it again.'
}

# Installs a file by atomic rename, which also works for a running binary.
install_file() {
    mkdir -p "$(dirname "$prefix/$1")"
    grep -qxF "$1" "$list" || echo "$1" >>"$list"
    cp "$files/$1" "$prefix/$1.new"
    mv -f "$prefix/$1.new" "$prefix/$1"
}

# systemd only finds units under these two prefixes.
manages_service() {
    { [ "$prefix" = /usr/local ] || [ "$prefix" = /usr ]; } && has_systemd
}

# Prints a package unless one of the commands exists: missing_package PACKAGE COMMAND...
# Another package may provide the command, as Docker's containerd.io provides runc.
missing_package() {
    package=$1
    shift
    for name; do
        if command -v "$name" >/dev/null; then return; fi
    done
    printf ' %s' "$package"
}

# Prints the packages with the DRBD module for Ubuntu's cloud kernels: one for the running kernel, and
# the metapackage that follows kernel updates. Other distributions need none, or have none.
missing_drbd_packages() {
    case $(uname -v 2>/dev/null) in *Ubuntu*) ;; *) return 0 ;; esac
    installed=$(dpkg-query -W -f '${db:Status-Status}:${Package} ' 'linux-image-[a-z]*' \
        'linux-modules-extra-[a-z]*' 2>/dev/null) || true
    for entry in $installed; do
        case $entry in
            installed:linux-image-unsigned-* | installed:linux-image-extra-* | installed:linux-image-generic*) continue ;;
            installed:linux-image-virtual*) extra=linux-image-extra-${entry#installed:linux-image-} ;;
            installed:linux-image-*) extra=linux-modules-extra-${entry#installed:linux-image-} ;;
            *) continue ;;
        esac
        case " $installed" in *" installed:$extra "*) ;; *) printf ' %s' "$extra" ;; esac
    done
    if [ -n "$installed" ] && ! modinfo drbd >/dev/null 2>&1; then
        printf ' %s' "linux-modules-extra-$(uname -r)"
    fi
}

install_packages() {
    if command -v apt-get >/dev/null; then
        # On a new server, unattended upgrades often hold the lock.
        DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends --no-remove \
            -o DPkg::Lock::Timeout=120 "$@"
    elif command -v dnf >/dev/null; then
        dnf install -qy "$@"
    else
        echo 'This machine has neither apt-get nor dnf.'
        return 1
    fi </dev/null 2>&1
}

# DPkg::Lock::Timeout does not cover the lock of the package lists, so retry for two minutes.
update_package_lists() {
    retries=60
    until output=$(LC_ALL=C timeout 120 apt-get update -qq -o Acquire::Retries=0 </dev/null 2>&1); do
        case $output in *'Could not get lock'*) ;; *) return 1 ;; esac
        [ "$retries" -gt 0 ] || return 1
        retries=$((retries - 1))
        sleep 2
    done
}

install_dependencies() {
    iproute=iproute2 tini=tini dmsetup=dmsetup
    if command -v dnf >/dev/null; then iproute=iproute tini=tini-static dmsetup=device-mapper; fi
    required=$(
        missing_package runc runc crun
        missing_package nftables nft
        missing_package "$iproute" ip
        missing_package e2fsprogs mkfs.ext4
        missing_package "$dmsetup" dmsetup
        missing_package restic restic
        missing_package drbd-utils drbdsetup
        missing_package ca-certificates update-ca-certificates update-ca-trust
    )
    # For egress next to Docker, ufw or firewalld, and for `init: true`. Older distributions lack them.
    optional=$(
        missing_package passt pasta
        missing_package "$tini" tini-static catatonit docker-init
        missing_drbd_packages
    )
    [ -n "$required$optional" ] || return 0

    echo "Installing packages:$required$optional"
    if command -v apt-get >/dev/null; then
        # One unreachable repository does not matter if the others have the packages.
        update_package_lists || echo 'warning: apt-get update failed' >&2
    fi
    # shellcheck disable=SC2086
    if install_packages $required $optional >/dev/null; then return; fi

    # One bad package fails the whole transaction, so find out which one it is.
    for package in $required; do
        output=$(install_packages "$package") ||
            fail "could not install the package $package" "$(echo "$output" | tail -n 3)" \
                'Install it manually (RHEL needs EPEL), or skip all packages with --no-dependencies.'
    done
    for package in $optional; do
        install_packages "$package" >/dev/null ||
            echo "warning: could not install the optional package $package" >&2
    done
}

install_release() {
    key=${CONDUCT_RELEASE_KEY:-$RELEASE_KEY}
    [ -n "$key" ] || fail 'this copy of install.sh has no key to verify a release with' \
        'Use the install.sh of a release, or set CONDUCT_RELEASE_KEY.'
    if [ -z "$from" ]; then
        url=${CONDUCT_RELEASE_URL:-$RELEASE_URL}
        version=${version:-$RELEASE_VERSION}
        if [ -z "$url" ] || [ -z "$version" ]; then
            fail 'this copy of install.sh has no release URL' 'Specify the location: --from DIR|URL'
        fi
        from=${url%/}/v$version
    fi
    find_openssl
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    trap 'exit 130' INT TERM

    fetch SHA256SUMS
    fetch SHA256SUMS.sig
    check_signature
    choose_archive
    fetch "$archive"
    check_checksum
    tar -xzof "$work/$archive" -C "$work"
    files=$work/conduct-$version

    if [ -n "$client" ]; then
        rm -f "$files"/bin/conductd "$files"/bin/conduct-* "$files"/bin/sandbox "$files"/share/man/man1/conductd* "$files"/share/man/man1/sandbox*
    elif [ -n "$wants_dependencies" ] && manages_service; then
        install_dependencies
    fi
    mkdir -p "$(dirname "$list")"
    touch "$list"
    (cd "$files" && find bin share -type f) >"$work/names"
    while read -r name; do install_file "$name"; done <"$work/names"
    if [ -z "$client" ]; then
        mkdir -p "$files/lib/systemd/system"
        env -i "$prefix/bin/conductd" unit >"$files/$unit"
        install_file "$unit"
        if manages_service; then systemctl daemon-reload; fi
    fi

    echo "Installed conduct $version in $prefix/bin: $(cd "$files/bin" && echo *)"
    case :$PATH: in
        *:"$prefix/bin":*) ;;
        *) echo "Add the directory to your PATH: export PATH=\"$prefix/bin:\$PATH\"" ;;
    esac
    if [ -n "$client" ]; then echo 'Log in to a cluster with: conduct login'; else print_next_step; fi
}

uninstall() {
    [ -f "$list" ] || fail "install.sh has installed nothing in $prefix" \
        'Specify the directory with --prefix DIR. Remove a package with: apt-get remove conduct, dnf remove conduct'
    has_service=
    if grep -qxF "$unit" "$list" && manages_service; then
        has_service=yes
        systemctl disable --now conductd.service
    elif has_systemd && grep -qsF "$prefix/bin/conductd" /etc/systemd/system/conductd.service; then
        # With a prefix that systemd does not search, conductd init wrote the unit here.
        has_service=yes
        systemctl disable --now conductd.service
        rm /etc/systemd/system/conductd.service
    fi
    if [ -n "$has_service" ]; then stop_remaining_processes; fi
    while read -r name; do rm -f "$prefix/$name"; done <"$list"
    rm "$list"
    for directory in "$prefix/share/conduct" "$prefix/share/doc/conduct"; do
        if [ -d "$directory" ] && [ -z "$(ls -A "$directory")" ]; then rmdir "$directory"; fi
    done
    if [ -n "$has_service" ]; then systemctl daemon-reload; fi
    echo "Removed conduct from $prefix."
    print_kept_files
}

main() {
    from='' version='' client='' prefix='' wants_dependencies=yes action=install_release
    while [ $# -gt 0 ]; do
        case $1 in
            --from | --version | --prefix)
                [ -n "${2:-}" ] || usage_error "$1 needs a value"
                case $1 in
                    --from) from=${2%/} ;;
                    --version) version=${2#v} ;;
                    --prefix) prefix=$2 ;;
                esac
                shift
                ;;
            --client) client=yes ;;
            --no-dependencies) wants_dependencies= ;;
            --only-dependencies) install_dependencies; return ;;
            --uninstall) action=uninstall ;;
            -h | --help) usage && return ;;
            *) usage_error "unknown option $1" ;;
        esac
        shift
    done
    detect_platform
    if [ -z "$prefix" ] && [ -n "$client" ] && [ "$(id -u)" != 0 ]; then prefix=$HOME/.local; fi
    prefix=${prefix:-/usr/local}
    umask 022
    existing=$prefix
    while [ ! -e "$existing" ]; do existing=$(dirname "$existing"); done
    [ -w "$existing" ] || fail "no permission to write to $prefix" 'Run this with sudo, or choose a directory with --prefix DIR.'
    case $prefix in /*) prefix=${prefix%/} ;; *) prefix=$PWD/${prefix%/} ;; esac
    list=$prefix/share/conduct/installed-files
    unit=lib/systemd/system/conductd.service
    $action
}

# Called last, so that a truncated download in `curl … | sh` does nothing.
main "$@"
