#!/bin/sh
# Builds the disk, kernel and initrd of a minimal Debian 13 server: build-minimal.sh DIRECTORY PACKAGE...
# The packages are not installed. They go into an apt repository on the disk, because guests are offline.
set -eu
cd "$1"
shift
system="linux-image-amd64 systemd systemd-sysv udev dbus libpam-systemd apparmor openssh-server ca-certificates procps"
# An initrd with every driver takes the emulator half a minute to unpack.
small_initrd='echo MODULES=list | install -D /dev/stdin "$1/etc/initramfs-tools/conf.d/modules"'
drivers='printf "%s\n" virtio_pci virtio_blk virtio_net ext4 | install -D /dev/stdin "$1/usr/share/initramfs-tools/modules.d/guest"'
download='mkdir -p "$1/srv/apt/partial"; APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install -qq --download-only -o Dir::Cache::Archives="$1/srv/apt"'
mmdebstrap --quiet --variant=apt --mode=root --aptopt='Acquire::Retries 5' --dpkgopt=force-unsafe-io \
    --setup-hook="$small_initrd" --setup-hook="$drivers" --customize-hook="$download $*" \
    --include="$system" trixie root

ssh-keygen -q -t ed25519 -N '' -C server -f key
install -D -m 644 key.pub root/root/.ssh/authorized_keys
cp root/boot/vmlinuz-* kernel
cp root/boot/initrd.img-* initrd
cd root
(cd srv/apt && dpkg-scanpackages . > Packages)
echo 'deb [trusted=yes] file:/srv/apt ./' > etc/apt/sources.list
echo '127.0.0.1 localhost' > etc/hosts
echo 'nameserver 10.0.0.254' > etc/resolv.conf
echo '/dev/vda / ext4 defaults 0 1' > etc/fstab
# Each guest generates its own ID, and gets its name and address from the kernel command line.
: > etc/machine-id
rm -f etc/hostname var/lib/dbus/machine-id
systemctl --quiet --root . enable systemd-networkd systemd-network-generator
# Otherwise each login would start root's own systemd.
install -D -m 644 /dev/null var/lib/systemd/linger/root
rm -rf etc/systemd/system/timers.target.wants
cd ..
# Volumes start small on a small disk, which shortens their first sync in the emulator.
mkfs.ext4 -q -d root disk 8G
rm -rf root
