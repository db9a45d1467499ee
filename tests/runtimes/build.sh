#!/bin/sh
# Makes runc and crun of Debian 13 runnable on any Debian release: build.sh DIRECTORY
set -eu
mmdebstrap --quiet --variant=extract --aptopt='Acquire::Retries 5' --include=runc,crun trixie "$1"
# They need a newer C library than Debian 12 has, so they are linked to their own.
loader=$(echo "$1"/usr/lib/*-linux-gnu/ld-linux*)
for runtime in runc crun; do
    patchelf --set-interpreter "$loader" --force-rpath --set-rpath "${loader%/*}" "$1/usr/bin/$runtime"
done
