"""Volumes with one copy and no size, on the server's own daemon. `volumes.py STEP [NUMBER...] [STEP...]`.

Independent steps: fast_writer, space_returns MIB, many_volumes, preallocation, small_files, full_disk,
one_instant, killed_daemon, throughput.
In this order: load_database MIB, snapshots [ACTIVE_MIB], restore. After a failure: clean_up.
"""

import json, os, pathlib, shutil, signal, subprocess, threading, time

from common import (MIB, Task, allocated_mib, api, block_devices, capacity, check_target, compare_pgbench, fill_command, is_suspended,
                    main, mounts, occupy, pgbench_command, postgres_service, sh, snapshot_devices,
                    take_snapshot, until, wait_for_alert)

STATE = os.environ.get("CONDUCT_STATE_DIR", "/var/lib/conduct")
VOLUMES = f"{STATE}/volumes/storage"
HOME = pathlib.Path("/srv/storage")

# Size of one pgbench scale unit. A fill factor of 10 makes a large database ten times faster to load.
SCALE_MIB = 128


def conduct(args, **options):
    return sh(f"cd {HOME}; conduct {args}", **options)


def deploy(services, volumes):
    manual = {"x-conduct": {"snapshots": {"every": "off"}}}
    HOME.mkdir(exist_ok=True)
    (HOME / "compose.yaml").write_text(json.dumps({"services": services, "volumes": dict.fromkeys(volumes, manual)}))
    conduct("up --wait-timeout 800")


def deploy_box(*volumes):
    """Starts an idle service and returns the data directory of each volume."""
    box = {"image": "busybox", "command": "sleep 100000", "stop_signal": "KILL", "deploy": {"update_config": {"monitor": "0s"}},
           "volumes": [f"{name}:/{name}" for name in volumes]}
    deploy({"box": box}, volumes)
    return [data_dir(name) for name in volumes]


def data_dir(name):
    return pathlib.Path(VOLUMES, name, api(STATE, f"volumes/storage/{name}")["copy"]["epoch"], "mount/data")


def check_file_system(data):
    sh(f"fsfreeze -f {data}; trap 'fsfreeze -u {data}' EXIT; e2fsck -fn {data.parents[1]}/disk.ext4")


def clean_up():
    (HOME / "ballast").unlink(missing_ok=True)
    conduct("down --yes")
    for volume in api(STATE, "volumes"):
        if volume["id"].startswith("storage/") and volume["copy"]:
            for copy in volume["otherCopies"]:
                conduct(f"volume remove {volume['id']} --copy {copy['epoch']} --yes")
            conduct(f"volume remove {volume['id']} --no-snapshot --yes")
    until("the volumes have no devices", lambda: not block_devices(VOLUMES))
    sh(f"rm -r {HOME}")


def fast_writer():
    [data] = deploy_box("large")
    before_mib, started_at = capacity(data) // MIB, time.time()
    conduct(f"exec box -- dd if=/dev/zero of=/large/file bs=1M count={3 * before_mib} conv=fsync")
    rate = 3 * before_mib / (time.time() - started_at)
    print(f"    grew from {before_mib} to {capacity(data) // MIB} MiB under {rate:.0f} MiB/s")
    check_file_system(data)
    clean_up()


def space_returns(size_mib):
    """Space returns under checked writes and during a snapshot, and can be used again."""
    [data] = deploy_box("elastic")
    counter = Counter([data])
    until("the empty volume has shrunk", lambda: allocated_mib(VOLUMES) < 200, interval=2)
    write = f"exec box -- {fill_command('/elastic', size_mib)}"
    conduct(write)
    peak_mib = allocated_mib(VOLUMES)
    (data / "file").unlink()
    until("it starts to shrink", lambda: allocated_mib(VOLUMES) < peak_mib, timeout=300)
    take_snapshot(STATE, "storage/elastic")
    until("the space is back", lambda: allocated_mib(VOLUMES) <= peak_mib - size_mib * 3 / 4, interval=2, timeout=600)
    print(f"    {peak_mib} MiB with the file, {allocated_mib(VOLUMES)} MiB without")

    conduct(write)
    counter.wait_for_writes()
    counter.stop()
    check_file_system(data)
    clean_up()


def many_volumes():
    """23 volumes in six projects, with 170 MiB of data, take at most 5 GiB."""
    data_mib = [110, 46, *[1] * 14, *[0] * 7]
    HOME.mkdir(exist_ok=True)
    for project in range(6):
        sizes = {f"v{number}": size for number, size in enumerate(data_mib[project::6])}
        writes = "".join(f"dd if=/dev/zero of=/{name}/file bs=1M count={size}; " for name, size in sizes.items() if size)
        box = {"image": "busybox", "command": ["sh", "-ec", f"{writes}exec sleep 100000"], "stop_signal": "KILL",
               "deploy": {"update_config": {"monitor": "0s"}}, "volumes": [f"{name}:/{name}" for name in sizes]}
        volumes = dict.fromkeys(sizes, {"x-conduct": {"snapshots": False}})
        (HOME / f"{project}.yaml").write_text(json.dumps({"services": {"box": box}, "volumes": volumes}))
        conduct(f"-p many{project} up -f {project}.yaml --wait-timeout 800")

    until("all have shrunk", lambda: len(sh(f"ls {STATE}/volumes/many*/*/*/mount/balloon").split()) >= 21, interval=2)
    try:
        until("they fit", lambda: allocated_mib(f"{STATE}/volumes") <= 5120, interval=2)
    finally:
        sizes = sh(f"du -xsm {STATE}/volumes/*/* | cut -f1").split()
        print(f"    {allocated_mib(f'{STATE}/volumes')} MiB: {' '.join(sizes)}")
    for project in range(6):
        conduct(f"-p many{project} down -f {project}.yaml --volumes --yes")
    sh(f"rm -r {HOME}")


def preallocation():
    """MongoDB allocates two logs of 100 MiB at once, and builds an index only with 500 MiB free."""
    [data] = deploy_box("logs")
    for name in ["log", "next"]:
        with open(data / name, "wb") as file:
            os.posix_fallocate(file.fileno(), 0, 100 * MIB)
    until("it has the space for an index", lambda: shutil.disk_usage(data).free > 500 * MIB)
    clean_up()


def small_files():
    [data] = deploy_box("small")
    before = os.statvfs(data).f_files
    for number in range(before * 5 // 4):
        os.mknod(f"{data}/{number}")
    print(f"    grew from {before} to {os.statvfs(data).f_files} inodes")
    check_file_system(data)
    clean_up()


def full_disk():
    [data] = deploy_box("full")
    conduct("exec box -- dd if=/dev/urandom of=/full/early bs=1M count=4 conv=fsync")
    early, before = (data / "early").read_bytes(), capacity(data)

    def fill():
        output = conduct("exec box -- sh -c 'dd if=/dev/zero bs=1M >> /full/file'", check=False)
        assert "No space left on device" in output, output
        # Every accepted write must reach the disk.
        sh(f"sync {data}/file")

    occupy(HOME / "ballast", 1600 * MIB)
    fill()
    wait_for_alert(STATE, "VolumeFull")
    fill()
    full = capacity(data)
    assert full > before, "the volume did not use the remaining space"
    print(f"    stopped at {full // MIB} MiB, with {sh(f'df -h --output=avail {STATE}').split()[-1]} left on the node")

    conduct("secret set storage/word <<< accepted")
    conduct("restart box")
    check_file_system(data)
    sh("echo 1 > /proc/sys/vm/drop_caches")
    assert (data / "early").read_bytes() == early

    (HOME / "ballast").unlink()
    until("the volume grows again", lambda: capacity(data) > full + 64 * MIB)
    conduct("exec box -- dd if=/dev/zero of=/full/late bs=1M count=32 conv=fsync")
    clean_up()


class Counter:
    """Writes each number durably to one directory after the other."""

    def __init__(self, directories):
        self.value, self.stopping = 0, threading.Event()
        self.task = Task(self.count, directories)
        self.wait_for_writes()

    def count(self, directories):
        files = [os.open(directory / "counter", os.O_WRONLY | os.O_CREAT | os.O_DSYNC) for directory in directories]
        while not self.stopping.wait(0.002):
            for file in files:
                os.pwrite(file, b"%12d" % (self.value + 1), 0)
            self.value += 1
        for file in files:
            os.close(file)

    def wait_for_writes(self):
        before = self.value
        until("the volumes accept writes", lambda: self.task.error or self.value > before + 1, interval=0.1)
        assert not self.task.error, self.task.error

    def stop(self):
        self.stopping.set()
        self.task.result()


def one_instant():
    counter = Counter(deploy_box("first", "second"))
    before = counter.value
    take_snapshot(STATE, "storage/first")
    until("the other volume has a snapshot", lambda: api(STATE, "snapshots/storage/second", timeout=60)["snapshots"])
    counter.stop()

    conduct("volume restore storage/first storage/second --no-snapshot --yes")
    first, second = (int(until("it is mounted", (data_dir(name) / "counter").read_text)) for name in ["first", "second"])
    assert before <= second <= first <= second + 1 < counter.value, (before, first, second, counter.value)
    clean_up()


def killed_daemon():
    counter = Counter(deploy_box("busy"))
    kernel_state = lambda: (block_devices(VOLUMES), mounts(VOLUMES), snapshot_devices())
    idle = kernel_state()
    [origin] = filter(lambda device: device.startswith("dm-"), idle[0])

    def kill_when(is_due):
        pid = int(sh("systemctl show -P MainPID conductd"))
        assert pid, "the daemon is not running"
        request = Task(take_snapshot, STATE, "storage/busy")
        while request.is_alive():
            if is_due():
                os.kill(pid, signal.SIGKILL)
                return True
            time.sleep(0.005)
        request.result()

    def is_idle():
        assert (state := kernel_state()) == idle and not is_suspended(origin), state
        return api(STATE, "volumes/storage/busy")["state"] == "ready"

    moments = {"being prepared": snapshot_devices, "suspending the volume": lambda: is_suspended(origin),
               "mounted": lambda: mounts(VOLUMES) != idle[1]}
    for moment, is_due in moments.items():
        until(f"a snapshot is {moment}", lambda: kill_when(is_due))
        counter.wait_for_writes()
        until(f"nothing is left of a snapshot that was {moment}", is_idle)

    counter.stop()
    until("the next snapshot succeeds", lambda: take_snapshot(STATE, "storage/busy"))
    until("nothing is left of it", is_idle)
    clean_up()


def throughput():
    plain = "/srv/plain"
    sh(f"rm -rf {plain}")
    deploy({"volume": postgres_service("volume", "bench"), "directory": postgres_service("directory", plain)}, ["bench"])
    assert block_devices(VOLUMES), "the volume is a plain directory"
    compare_pgbench("volume", "directory", 0.8)
    clean_up()
    sh(f"rm -r {plain}")


def query(statement):
    return conduct(f"exec db -- psql -U postgres -Atc \"{statement}\"")


def load_database(size_mib):
    if 8 * size_mib * MIB > capacity(STATE):
        sh("resize2fs /dev/vda")
    deploy({"db": postgres_service("db", "database")}, ["database"])
    sh(f"{pgbench_command('db')} -i -I dtgp -F 10 -s {-(-size_mib // SCALE_MIB)} -q", timeout=900 + size_mib)
    query("CHECKPOINT")
    # The test image runs `initdb --no-sync`.
    sh("sync")
    print("    " + query("SELECT pg_size_pretty(pg_database_size('postgres'))"))


def snapshots(active_mib=None):
    """Takes ten snapshots under pgbench. With `active_mib`, it updates only that part of the
    database, so that restic need not reread all of it.
    """
    scale = f"-D scale={-(-active_mib // SCALE_MIB)}" if active_mib else ""
    command = f"{pgbench_command('db')} -n -M prepared -c 2 -T 86400 {scale} -l --log-prefix {HOME}/commits"
    pgbench = subprocess.Popen(command.split(), stdout=subprocess.DEVNULL)
    log = until("pgbench has started", lambda: open(f"{HOME}/commits.{pgbench.pid}"))
    commits, partial = [], ""

    def has_commit_after(moment):
        nonlocal partial
        assert pgbench.poll() is None, "pgbench has failed"
        *lines, partial = (partial + log.read()).split("\n")
        commits.extend(int(fields[4]) + int(fields[5]) / 1e6 for fields in map(str.split, lines))
        return commits and commits[-1] > moment

    def wait_for_commit():
        now = time.time()
        until("pgbench commits", lambda: has_commit_after(now))

    try:
        wait_for_commit()
        for number in range(1, 11):
            before, started_at = len(commits), time.time()
            report = take_snapshot(STATE, "storage/database")
            until("the snapshot is released", lambda: not snapshot_devices())
            wait_for_commit()
            stall = max(later - earlier for earlier, later in zip(commits[before - 1:], commits[before:]))
            (HOME / "acknowledged").write_text(str(before))
            check_target(stall < 1, f"snapshot {number}: {time.time() - started_at:.0f} s, {len(commits) - before} commits, "
                                    f"suspended for {report.get('pausedMs')} ms, longest commit stall {stall:.2f} s")
    finally:
        pgbench.kill()
        pgbench.wait()


def restore():
    timeout = 900 + capacity(data_dir("database")) // MIB
    query("CREATE TABLE IF NOT EXISTS too_late ()")
    conduct("volume restore storage/database --no-snapshot --yes", timeout=timeout)
    assert until("the database is back", lambda: query("SELECT to_regclass('too_late') IS NULL"), 3, timeout) == "t"

    conduct("exec db -- pg_amcheck -U postgres --install-missing --heapallindexed postgres", timeout=timeout)
    commits, *balances = query("SELECT count(*), sum(delta), (SELECT sum(abalance) FROM pgbench_accounts), "
                               "(SELECT sum(bbalance) FROM pgbench_branches) FROM pgbench_history").split("|")
    assert int(commits) >= int((HOME / "acknowledged").read_text()), commits
    assert len(set(balances)) == 1, balances
    clean_up()


if __name__ == "__main__":
    main(globals(), "df -h; conduct volume list; journalctl -u conductd -o cat | grep -v access | tail -40")
