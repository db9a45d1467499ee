"""Plays the plan that drbd_model.rs writes to stdin on two DRBD devices, and compares the states."""

import contextlib
import mmap
import os
import re
import select
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

TIMEOUT_SECONDS = 40
FENCING = "--fencing=resource-and-stonith"


def run(command, check=True):
    result = subprocess.run(command.split(), capture_output=True, text=True, stdin=subprocess.DEVNULL)
    assert result.returncode == 0 or not check, f"{command}: {result.stderr}"
    return result.stdout.strip()


def wait_until(condition, describe):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.05)


def spawn(function, *args):
    threading.Thread(target=function, args=args, daemon=True).start()


class Relay:
    """Forwards the connections that one device opens to the other, so that the plan decides when they meet."""

    def __init__(self, source, target):
        self.sockets = [socket.create_server(("127.0.0.1", source.relay_port))]
        self.drops_data = False
        spawn(self.accept, target.port)

    def accept(self, port):
        with contextlib.suppress(OSError):
            while True:
                spawn(self.forward, self.sockets[0].accept()[0], port)

    def forward(self, client, port):
        with contextlib.suppress(OSError), client, socket.create_connection(("127.0.0.1", port)) as server:
            self.sockets += [client, server]
            while True:
                ready = select.select([client, server], [], [])[0][0]
                if not (data := ready.recv(1 << 20)):
                    return
                if not self.drops_data:
                    (server if ready is client else client).sendall(data)

    def close(self):
        for each in self.sockets:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


class Device:
    def __init__(self, minor):
        self.minor = minor
        self.name = f"model{minor}"
        self.port, self.relay_port = 7700 + minor, 7600 + minor
        self.addresses = f"ipv4:127.0.0.1:{self.port} ipv4:127.0.0.1:{self.relay_port}"
        self.image, self.metadata = directory / f"{minor}.image", directory / f"{minor}.metadata"
        self.is_pending = False

        # Both files are behind device-mapper, which can make the disk fail.
        self.loops = {}
        for file in self.image, self.metadata:
            file.write_bytes(bytes(1028 << 10))
            name = self.name + file.suffix
            self.loops[name] = run(f"losetup --find --show {file}")
            cleanup.callback(run, f"losetup --detach {self.loops[name]}")
            self.set_table("create", name, f"linear {self.loops[name]} 0")
            cleanup.callback(run, f"dmsetup remove --retry {name}")
        self.disks = [f"/dev/mapper/{name}" for name in self.loops]

        run(f"drbdmeta --force - v08 {self.disks[1]} flex-external create-md")
        cleanup.callback(self.down)
        self.up()

    def set_table(self, command, name, target):
        subprocess.run(["dmsetup", command, name, "--table", f"0 2056 {target}"], check=True)

    def set_failing(self, is_failing):
        for name, loop in self.loops.items():
            self.set_table("load", name, "error" if is_failing else f"linear {loop} 0")
        run(f"dmsetup resume --noudevsync {' '.join(self.loops)}")

    def setup(self, command, options="", check=True):
        run(f"drbdsetup {command} {self.minor} {options}", check)

    def up(self):
        run(f"drbdmeta - v08 {self.disks[1]} flex-external apply-al")
        run(f"drbdsetup new-resource {self.name} --on-no-data-accessible=suspend-io")
        run(f"drbdsetup new-minor {self.name} {self.minor} 0")
        self.setup("attach", f"{' '.join(self.disks)} flexible --on-io-error=detach --resync-rate=20M {FENCING}")

    def down(self):
        run(f"drbdsetup disconnect {self.addresses} --force=yes", check=False)
        if "suspended" in self.state():
            self.setup("resume-io")
        run(f"drbdsetup down {self.name}")

    def write(self, value):
        block = mmap.mmap(-1, 4096)
        block[0] = value
        descriptor = os.open(f"/dev/drbd{self.minor}", os.O_WRONLY | os.O_DIRECT)
        try:
            os.write(descriptor, block)
            self.is_pending = False
        finally:
            os.close(descriptor)

    def state(self):
        pattern = rf"^ *{self.minor}: cs:(\w+) ro:(\w+)/\w+ ds:(\S+) . ([rs])"
        found = re.search(pattern, Path("/proc/drbd").read_text(), re.M)
        connection, role, disks, flag = found.groups() if found else ("StandAlone", "Secondary", "Diskless/DUnknown", "r")
        if connection == "PausedSyncS":
            # The target's previous state can arrive after the resync has begun, and a paused target sends no other.
            disks = disks.replace("/Consistent", "/Inconsistent")
        connection = {"PausedSyncS": "SyncSource", "PausedSyncT": "SyncTarget"}.get(connection, connection)

        # get-gi would show the kernel's memory, and not what survives a reboot.
        with self.metadata.open("rb") as metadata, self.image.open("rb") as image:
            (bitmap_uuid,) = struct.unpack(">16xQ", metadata.read(24))
            data = image.read(1)[0]
        generation = ["AheadAsSecondary", "AheadAsPrimary"][bitmap_uuid & 1] if bitmap_uuid else "Shared"
        suspended = " suspended" if flag == "s" else ""
        pending = " pending" if self.is_pending else ""
        return f"{connection} {role} {disks} {generation}{suspended} data={data}{pending}"


def play(device, operation, data):
    global relay
    match operation:
        case "connect":
            discard = "no" if " Primary " in device.state() else "yes"
            options = "--protocol=C --connect-int=1 --ping-timeout=100 --timeout=90 --socket-check-timeout=2"
            run(f"drbdsetup connect {device.name} {device.addresses} {options} --discard-my-data={discard}")
        case "disconnect":
            run(f"drbdsetup disconnect {device.addresses} --force=yes")
            relay.close()
        case "promote":
            # The state shows whether DRBD has rejected the promotion.
            device.setup("primary", check=False)
        case "promote-alone":
            device.setup("disk-options", "--fencing=dont-care")
            device.setup("primary", check=False)
            device.setup("disk-options", FENCING)
        case "demote":
            device.setup("secondary")
        case "resume":
            device.setup("resume-io")
        case "write" | "dropped-write":
            if operation == "dropped-write":
                relay.drops_data = True
            device.is_pending = True
            spawn(device.write, data)
        case "partition":
            relay.close()
        case "handshake":
            # This fails if the resync is paused already.
            devices["a"].setup("pause-sync", check=False)
            relay = Relay(*devices.values())
        case "resync":
            devices["a"].setup("resume-sync")
        case "fail" | "fail-unnoticed":
            device.set_failing(True)
            device.setup("detach", "--force=yes")
        case "reboot":
            has_failed = " Diskless/" in device.state()
            at_power_loss = device.metadata.read_bytes()
            relay.close()
            device.down()
            with device.metadata.open("r+b") as metadata:
                metadata.write(at_power_loss)
            if has_failed:
                device.set_failing(False)
            device.up()
        case _:
            sys.exit(f"unknown operation {operation}")


def states():
    return [device.state() for device in devices.values()]


run("modprobe drbd")
Path("/sys/module/drbd/parameters/usermode_helper").write_text("/bin/true")
with contextlib.ExitStack() as cleanup:
    directory = Path(tempfile.mkdtemp(dir="/dev/shm"))
    cleanup.callback(shutil.rmtree, directory)
    devices = {"a": Device(50), "b": Device(51)}
    devices["a"].setup("primary", "--force=yes")
    devices["a"].setup("secondary")

    plan = sys.stdin.read().splitlines()
    for number, line in enumerate(plan):
        sequence, name, operation, data, *expected = line.split("|")
        play(devices[name], operation, int(data))
        wait_until(
            lambda: states() == expected,
            lambda: f"{sequence}: step {number}, {name}.{operation}\nmodel  {expected}\nkernel {states()}",
        )
print(len(plan), "states match")
