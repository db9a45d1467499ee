#!/bin/sh
# Builds the root file system of a fresh Debian server: build.sh DIR [PACKAGE...]
set -eu
root=$1
shift
. /etc/os-release
# The machines are offline, so install.sh could not install these.
dependencies="ca-certificates dmsetup drbd-utils e2fsprogs iproute2 nftables restic runc"
# mmdebstrap produces the same files as debootstrap, in a third of the time.
mmdebstrap --quiet --variant=apt --mode=root \
    --aptopt='Acquire::Retries 5' \
    --dpkgopt='force-unsafe-io' --dpkgopt='path-exclude=/usr/share/locale/*' \
    --include="systemd systemd-sysv dbus openssh-server sudo curl openssl $dependencies $*" \
    "$VERSION_CODENAME" "$root" http://deb.debian.org/debian
cd "$root"
: > etc/machine-id
: > etc/resolv.conf
chroot . useradd --create-home anna
echo 'anna ALL=(ALL) NOPASSWD: ALL' > etc/sudoers.d/anna
# These would act on the kernel or the clock, which all machines share with the test host.
for unit in systemd-sysctl systemd-binfmt systemd-modules-load systemd-pstore systemd-timesyncd \
    e2scrub_reap console-getty getty-static; do
    ln -sf /dev/null "etc/systemd/system/$unit.service"
done
rm -rf etc/systemd/system/timers.target.wants
# Tests start these themselves.
rm -f etc/systemd/system/multi-user.target.wants/firewalld.service
mkdir -p etc/cloud
: > etc/cloud/cloud-init.disabled
