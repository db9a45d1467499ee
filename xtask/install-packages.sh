#!/bin/sh
# Installs Debian packages without starting or enabling their services. Tests start their own.
# usage: install-packages.sh PACKAGE...
set -eu
export DEBIAN_FRONTEND=noninteractive PATH="$PATH:/usr/sbin:/sbin"
work=$(mktemp -d)

list_enabled() {
    find /etc -type l \( -path '/etc/systemd/system/*' -o -path '/etc/rc?.d/S*' \) | sort
}

# Packages remember that their service was disabled, so a later upgrade does not enable it again.
disable_new_services() {
    list_enabled | comm -13 "$work/before" - | while read -r link; do
        case $link in
            /etc/systemd/*) rm -f "$link" ;;
            *) [ ! -L "$link" ] || update-rc.d "${link#*/S??}" disable || echo "warning: $link is enabled" ;;
        esac
    done
    rm -r "$work"
}

list_enabled > "$work/before"
trap disable_new_services EXIT
trap 'exit 130' INT TERM HUP

# Package scripts start services through these commands. Unlike a policy-rc.d, replacing them in the
# PATH affects no other installation, and leaves nothing behind.
mkdir "$work/bin"
for command in invoke-rc.d deb-systemd-invoke; do
    ln -s /bin/true "$work/bin/$command"
done
install() {
    apt-get -qq -y --no-install-recommends -o Dpkg::Use-Pty=0 \
        -o "DPkg::Path=$work/bin:/usr/sbin:/usr/bin:/sbin:/bin" install "$@" > /dev/null
}

apt-get -qq update
install "$@" && exit
# One unavailable package should not cost the tests of all the others.
status=0
for package; do
    install "$package" || status=1
done
exit $status
