"""Helpers for the test scripts that run on a server."""

import glob, http.client, json, os, pathlib, re, socket, statistics, subprocess, sys, threading, time, traceback

import psycopg2

TIMEOUT = 180
MIB = 1 << 20
PGBENCH = pathlib.Path(__file__).resolve().with_name("pgbench")
TRANSIENT_ERRORS = (AssertionError, OSError, http.client.HTTPException, psycopg2.Error)

os.environ.setdefault("CONDUCT_REGISTRY_MIRROR", "127.0.0.1:5000")


def sh(script, check=True, timeout=900, **env):
    process = subprocess.Popen(["bash", "-ec", script], text=True, env=os.environ | env,
                               stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        stdout, stderr = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        # Do not wait for it: a process that is blocked on a device ignores signals.
        process.kill()
        raise AssertionError(f"still running after {timeout} s: {script}") from None
    assert not check or process.returncode == 0, f"{script}\n{stdout}{stderr}"
    return (stdout + ("" if check else stderr)).strip()


def until(what, probe, interval=0.5, timeout=TIMEOUT):
    end, last = time.time() + timeout, None
    while time.time() < end:
        try:
            if last := probe():
                return last
        except TRANSIENT_ERRORS as error:
            last = error
        time.sleep(interval)
    raise AssertionError(f"timed out waiting until {what}: {last}")


def read(path):
    """Returns the contents of a kernel file, or nothing if its process or device is gone."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read().decode(errors="replace").strip()
    except OSError:
        return ""


class Task(threading.Thread):
    """Calls a function in the background."""

    def __init__(self, function, *args):
        super().__init__(daemon=True)
        self.call, self.value, self.error = lambda: function(*args), None, None
        self.start()

    def run(self):
        try:
            self.value = self.call()
        except Exception as error:
            self.error = error

    def result(self, timeout=TIMEOUT):
        self.join(timeout)
        assert not self.is_alive(), f"still blocked after {timeout} s"
        if self.error:
            raise self.error
        return self.value


# The daemon.

def api(state_dir, path, method="GET", timeout=10):
    """Returns the last JSON line of a response. On an emulated CPU, the CLI is too slow for polling."""
    connection = http.client.HTTPConnection("localhost")
    with socket.socket(socket.AF_UNIX) as connection.sock:
        connection.sock.settimeout(timeout)
        connection.sock.connect(f"{state_dir}/control.sock")
        connection.request(method, f"/v2/{path}")
        response = connection.getresponse()
        body = response.read()
    assert response.status < 300 and body, f"{method} {path}: {response.status} {body}"
    return json.loads(body.splitlines()[-1])


def take_snapshot(state_dir, volume):
    outcome = api(state_dir, f"snapshots/{volume}", "POST", TIMEOUT)
    assert "done" in outcome, outcome
    assert not any("copy-on-write" in warning for warning in outcome["done"]["warnings"]), outcome
    return outcome["done"]


def wait_for_alert(state_dir, name):
    until(f"{name} fires", lambda: any(alert["name"] == name for alert in api(state_dir, "alerts")))


# Block devices.

def block_devices(directory):
    """Maps each device that is stacked on a file below `directory` to that file."""
    found = {}

    def add(device, file):
        found[device] = file
        for holder in glob.glob(f"/sys/block/{device}/holders/*"):
            add(os.path.basename(holder), file)

    for device in os.listdir("/sys/block"):
        if (file := read(f"/sys/block/{device}/loop/backing_file")).startswith(f"{directory}/"):
            add(device, pathlib.Path(file))
    return found


def mapping_name(device):
    return read(f"/sys/block/{device}/dm/name")


def is_suspended(device):
    return read(f"/sys/block/{device}/dm/suspended") == "1"


def snapshot_devices():
    return [device for device in os.listdir("/sys/block") if device.startswith("dm-") and "-snapshot" in mapping_name(device)]


def mounts(directory):
    return re.findall(rf"^\S+ ({directory}/\S+) ", read("/proc/mounts"), re.M)


def capacity(path):
    stats = os.statvfs(path)
    return stats.f_blocks * stats.f_frsize


def occupy(file, free_bytes):
    """Creates a file that leaves at most `free_bytes` on its file system."""
    with open(file, "wb") as ballast:
        stats = os.statvfs(file)
        os.posix_fallocate(ballast.fileno(), 0, max(1, stats.f_bavail * stats.f_frsize - free_bytes))


def allocated_mib(directory):
    """Returns the disk space of the volume copies below `directory`, including their DRBD metadata."""
    return int(sh(f"du -xsm {directory}").split()[0])


def fill_command(directory, size_mib):
    """Returns a command that quickly writes `file`, without zeros."""
    return (f"sh -ec 'cd {directory}; head -c 8m /dev/urandom > seed; "
            f"cat $(yes seed | head -n {size_mib // 8}) > file; rm seed; sync file'")


# Measurements.

def postgres_service(name, source):
    return {"image": "postgres:15", "command": f"postgres -c cluster_name={name} -c jit=off",
            "environment": {"POSTGRES_HOST_AUTH_METHOD": "trust"}, "volumes": [f"{source}:/var/lib/postgresql/data"],
            "deploy": {"update_config": {"monitor": "0s"}}, "x-conduct": {"conf": {"start-timeout": "10m"}}}


def pgbench_command(name):
    """Waits for a `postgres_service`. The command bypasses the ingress, which would hide the cost of storage."""
    def probe():
        pid = sh(f"pgrep -of '^postgres -c cluster_name={name} '")
        psycopg2.connect(host=f"/proc/{pid}/root/run/postgresql", user="postgres", connect_timeout=10).close()
        return f"env PGUSER=postgres {PGBENCH} -h /proc/{pid}/root/run/postgresql"
    return until(f"the database {name} accepts connections", probe, interval=2, timeout=900)


def check_target(is_met, measurement):
    """Timings on an emulated CPU are too noisy to fail a test."""
    print(f"    {measurement}{'' if is_met else ': TARGET MISSED'}")
    assert is_met or sh("systemd-detect-virt", check=False) == "qemu", measurement


def compare_pgbench(ours, baseline, target, *others):
    names = [ours, baseline, *others]
    commands = list(map(pgbench_command, names))
    for command in commands:
        sh(f"{command} -i -I dtGvp -s 2; sync")

    rate = lambda command: float(re.search(r"tps = ([\d.]+)", sh(f"{command} -n -M prepared -c 2 -T 6"))[1])
    rounds = [[round(rate(command)) for command in commands] for _ in range(5)]
    ratio = statistics.median(own / other for own, other, *_ in rounds)
    check_target(ratio >= target, f"pgbench: {ours} reaches {ratio:.0%} of {baseline}, target {target:.0%}, tps of {names}: {rounds}")


FIO_JOBS = {"synced 4 KiB overwrites": "--rw=randwrite --bs=4k --fdatasync=1 --overwrite=1",
            "synced 4 KiB appends": "--rw=write --bs=4k --fdatasync=1 --fallocate=none",
            "sequential writes": "--rw=write --bs=1m --end_fsync=1 --fallocate=none"}


def compare_fio(ours, baseline, target):
    def rate(directory, job):
        report = sh(f"fio --name=bench --directory={directory} --size=48m --runtime=4 --unlink=1 --output-format=json {job}")
        return json.loads(report)["jobs"][0]["write"]["bw"]

    for name, job in FIO_JOBS.items():
        rounds = [[rate(directory, job) for directory in [ours, baseline]] for _ in range(3)]
        ratio = statistics.median(own / other for own, other in rounds)
        check_target(ratio >= target, f"{name}: {ratio:.0%} of {baseline}, target {target:.0%}, KiB/s: {rounds}")


# The command line.

def run_steps(steps, words):
    """Runs the named steps in order. The numbers after a name are its arguments."""
    for name, numbers in re.findall(r"([a-z_]+)([\d ]*)", words):
        started_at = time.time()
        print(f"  {name}{numbers}".rstrip())
        steps[name](*map(int, numbers.split()))
        print(f"  ok  {name}, {time.time() - started_at:.0f} s")


def main(steps, diagnostics):
    sys.stdout.reconfigure(line_buffering=True)
    if not sys.argv[1:] or any(word not in steps and not word.isdigit() for word in sys.argv[1:]):
        sys.exit(steps["__doc__"])
    try:
        run_steps(steps, " ".join(sys.argv[1:]))
    except Exception:
        traceback.print_exc()
        kernel = "date; dmsetup info -c; losetup; ps -eo stat,pid,wchan:24,args | grep ^D; dmesg | tail -40"
        subprocess.run(["timeout", "60", "bash", "-c", f"({kernel}; {diagnostics}) 2>&1 | cut -c-240"])
        sys.exit(1)
