"""Three nodes on one server, with PostgreSQL and Redis on replicated volumes.

`replication.py STEP [NUMBER...] [STEP...]`, with the steps set_up, regressions (or one of them), throughput,
failover_time VOLUMES, data_rollback MIB, random_faults FIRST COUNT, inspect and tear_down. After a failure, recover reboots all nodes.

Each node has an address, a kernel WireGuard tunnel and a disk that can lose power. Faults are injected
while clients write through all three nodes. A write appends a unique value to a list and returns its
position, so a second primary or a stale copy returns a position twice. Lost writes are detected
without relying on what the cluster reports.
"""

import collections, contextlib, glob, json, os, pathlib, random, re, resource, shutil, signal, socket, time

import psycopg2

from common import (MIB, TRANSIENT_ERRORS, Task, allocated_mib, api, block_devices, capacity, check_target, compare_fio, compare_pgbench, fill_command,
                    is_suspended, main, mapping_name, mounts, occupy, postgres_service, read, run_steps, sh,
                    snapshot_devices, take_snapshot, until, wait_for_alert)

NODES, OFF, WRITERS = [1, 2, 3], set(), []
# DRBD resources by node. Once a resource has lost its disk, nothing in the kernel links it to a node.
RESOURCES = collections.defaultdict(set)
SPARE_DISK = "/dev/vdc"
DISK_SECTORS = (8 << 30) // 512
HOME = pathlib.Path("/root/replicas")

# Small WAL segments keep the volume small. All durability settings are enabled.
# Monitoring is disabled, because injected faults could roll back the number of copies.
# PostgreSQL mounts both volumes, so they stay on the same nodes and each fault hits both.
COMPOSE = """
services:
  postgres:
    image: postgres:15
    restart: always
    user: postgres
    entrypoint: [sh, -ec]
    command:
      - |
        test -s $$PGDATA/PG_VERSION || initdb --auth trust --no-locale --no-sync --wal-segsize 1 -k
        echo 'host all all all trust' > /tmp/hba
        exec postgres -h 0.0.0.0 -c hba_file=/tmp/hba -c shared_buffers=8MB -c min_wal_size=2MB \\
          -c max_wal_size=8MB -c recovery_init_sync_method=syncfs -c jit=off
    ports: ["5432:5432"]
    volumes: ["postgres:/var/lib/postgresql/data", "redis:/redis:ro"]
    deploy: {update_config: {monitor: 0s}}
    x-conduct: {conf: {start-timeout: 10m}}
  redis:
    image: redis:7
    restart: always
    command: redis-server --protected-mode no --save "" --appendonly yes --appendfsync always
    ports: ["6379:6379"]
    volumes: ["redis:/data"]
    deploy: {update_config: {monitor: 0s}}
volumes:
  postgres: {x-conduct: {copies: COPIES, size: 96 MiB, snapshots: false}}
  redis: {x-conduct: {copies: COPIES, snapshots: {every: "off"}}}
"""

LARGE = """
x-large: &large {x-conduct: {copies: COPIES, size: 1 GiB, snapshots: false}}
services:
  box: {image: busybox, command: sleep 100000, stop_signal: KILL, volumes: ["a:/a", "b:/b", "c:/c"]}
volumes: {a: *large, b: *large, c: *large}
"""

RANDOM = """
services:
  box: {image: busybox, command: sleep 100000, stop_signal: KILL, volumes: ["noise:/noise"]}
volumes:
  noise: {x-conduct: {copies: COPIES, size: 32 MiB, snapshots: false}}
"""


def ip(node):
    return f"10.9.0.{node}"


def state_dir(node):
    return f"/n{node}/state"


def node_at(location):
    return int(location["host"].rsplit(".", 1)[1])


# The machines.

def daemon(node):
    seeds = ",".join(f'\\"{ip(seed)}:9004\\"' for seed in NODES)
    return (f"conductd -Dconduct.ip={ip(node)} -Dconduct.state-dir=/n{node}/state -Dconduct.ingress.enabled=on "
            f"-Dconduct.network.port={9100 + node} -Dconduct.network.mode=internal -Dconduct.docker=/none "
            f"-Dconduct.status.port={9200 + node} -Dconduct.locator.port={9300 + node}"
            + (f" -Dconduct.seeds=[{seeds}]" if (HOME / "founded").exists() else ""))


def processes(node):
    parents, own = {}, set()
    for pid in set(filter(str.isdigit, os.listdir("/proc"))) - set(read("/proc/2/task/2/children").split()):
        state = read(f"/proc/{pid}/stat").rpartition(")")[2].split()
        if state and state[0] != "Z":
            parents[int(pid)] = int(state[1])
            if state_dir(node) in read(f"/proc/{pid}/cmdline"):
                own.add(int(pid))
    while more := {pid for pid, parent in parents.items() if parent in own} - own:
        own |= more
    return own


def daemons(*nodes):
    return [int(pid) for node in nodes for pid in sh(f"pgrep -f '^conductd .*/n{node}/state .* run$'").split()]


def send(pids, number):
    for pid in pids:
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            pass


def partition(one, others, only_tunnel=False):
    pairs = [pair for other in others for pair in [(one, other), (other, one)]]
    rules = [f"udp sport {9100 + a} udp dport {9100 + b}" for a, b in pairs]
    rules += [] if only_tunnel else [f"udp dport != 9101-9103 ip saddr {ip(a)} ip daddr {ip(b)}" for a, b in pairs]
    rules += [] if only_tunnel else [f"meta l4proto != udp ip saddr {ip(a)} ip daddr {ip(b)}" for a, b in pairs]
    sh("nft -f - <<END\n" + "".join(f"add rule ip partitions input {rule} drop\n" for rule in rules) + "END")


def slow_down_tunnels():
    sh("nft add rule ip partitions slow udp sport 9101-9103 meta length gt 1000 limit rate over 100 kbytes/second drop")


def heal():
    sh("nft flush chain ip partitions input")


def others(*nodes):
    return [node for node in NODES if node not in nodes]


def create_disk(node):
    """Stacks the file system on `nN`, a loop device and `mediumN`. The loop device's page cache acts
    as the disk's write cache, so even direct I/O is durable only after a flush.
    """
    sh(f"""dmsetup create medium{node} --table '0 {DISK_SECTORS} linear {SPARE_DISK} {(node - 1) * DISK_SECTORS}'
        dmsetup create n{node} --table "0 {DISK_SECTORS} linear $(losetup -f --show /dev/mapper/medium{node}) 0"
        mkfs.ext4 -q -F -E nodiscard,lazy_itable_init=1 /dev/mapper/n{node}
        mkdir /n{node}; mount -o noinit_itable /dev/mapper/n{node} /n{node}""")


def set_failure(mapping, feature):
    """Applies a feature of dm-flakey to a device, or repairs the device if it is `None`."""
    target = f"flakey $4 $5 0 60 1 {feature}" if feature else "linear $4 $5"
    sh(f"""set -- $(dmsetup table {mapping}); dmsetup load {mapping} --table "0 $2 {target}"
        dmsetup resume --nolockfs --noudevsync {mapping}""")


def fail_disk(node):
    minors = devices(node).values()
    set_failure(f"n{node}", "error_writes")
    remember_resources(node, minors)


def devices(node):
    """Returns the DRBD minor of each replicated copy on a node, by directory."""
    # A device that has lost its disk is still mounted.
    mounted = re.findall(rf"^/dev/drbd(\d+) (/n{node}/state/volumes/\S+)/mount ", read("/proc/mounts"), re.M)
    found = {pathlib.Path(directory): int(minor) for minor, directory in mounted}
    return found | {file.parent: int(device[4:]) for device, file in block_devices(f"/n{node}").items() if device.startswith("drbd")}


def resources():
    """Returns the minor and the addresses of each DRBD resource, by name."""
    found = {}
    for text in sh("drbdsetup show all", timeout=60).split("resource ")[1:]:
        if minor := re.search(r"minor (\d+);", text):
            found[text.split()[0]] = int(minor[1]), sorted(re.findall(r"ipv4 ([\d.:]+);", text))
    return found


def remember_resources(node, minors):
    RESOURCES[node] |= {name for name, (minor, _) in resources().items() if minor in minors}


def power_off(*nodes):
    OFF.update(nodes)
    pids = set().union(*map(processes, nodes))
    send(pids, signal.SIGSTOP)
    for node in nodes:
        partition(node, others(node))
        set_failure(f"medium{node}", "drop_writes")
    pids = set().union(pids, *map(processes, nodes))
    for pid in pids:
        if "\0router\0" in read(f"/proc/{pid}/cmdline"):
            # Its open connections would keep the tunnel and its port for minutes. A node that is
            # still booting has no tunnel.
            sh(f"nsenter -t {pid} -n ip link delete wg0", check=False)
    send(pids, signal.SIGKILL)


def clear_kernel_state(node):
    """Removes the processes, mounts and devices of a node that is off, as a reboot would."""
    def attempt():
        send(processes(node), signal.SIGKILL)
        for device in filter(is_suspended, block_devices(f"/n{node}")):
            sh(f"dmsetup resume --noudevsync {mapping_name(device)}", timeout=60)

        remember_resources(node, devices(node).values())
        own = {name: found for name, found in resources().items() if name in RESOURCES[node]}
        script = ["set +e"]
        for minor, addresses in own.values():
            if addresses:
                script.append(f"drbdsetup disconnect ipv4:{addresses[0]} ipv4:{addresses[1]} --force=yes")
            script.append(f"drbdsetup resume-io {minor}")
        script += [f"umount -cl {path}" for path in reversed(mounts(f"/n{node}"))]
        script += [f"drbdsetup down {name} || exit" for name in own]
        sh("\n".join([*script, "true"]), timeout=60)

        # The rest normally disappears with its last user, unless the daemon was still setting it up.
        disk = os.stat(f"/dev/mapper/n{node}").st_rdev
        # A device that has no table yet is not in /sys/block.
        for name in re.findall(rf"^conduct-{disk}-\S+", sh("dmsetup ls", timeout=60), re.M):
            sh(f"dmsetup remove --deferred --noudevsync {name}", check=False, timeout=60)
        for device in block_devices(f"/n{node}"):
            if read(f"/sys/block/{device}/loop/autoclear") == "0":
                sh(f"losetup -d /dev/{device}")

        assert not (left := processes(node)), left
        if f" /n{node} " in read("/proc/mounts"):
            sh(f"umount /n{node}", timeout=60)
        # This fails while another mount namespace keeps the file system, and its cache, alive.
        os.close(os.open(f"/dev/mapper/n{node}", os.O_RDONLY | os.O_EXCL))
        return True
    until(f"the disk of node {node} is free", attempt, interval=0.2, timeout=90)


def power_on(node):
    clear_kernel_state(node)
    sh(f"blockdev --flushbufs /dev/mapper/n{node} /dev/mapper/medium{node}")
    set_failure(f"medium{node}", None)
    set_failure(f"n{node}", None)
    sh(f"mount -o noinit_itable /dev/mapper/n{node} /n{node}")
    start(node)
    OFF.remove(node)


def start(node):
    """Starts the daemon and, like systemd, restarts it if its watchdog terminates it."""
    sh(f"setsid bash -c 'until {daemon(node)} run; do sleep 1; done' >> /n{node}.log 2>&1 < /dev/null &")


def conduct(args, node=None, check=True):
    node = node or others(*OFF)[0]
    return sh(f"cd {HOME}; conduct {args}", check, CONDUCT_STATE_DIR=state_dir(node))


def volumes(node=None):
    found = api(state_dir(node or others(*OFF)[0]), "volumes")
    return {volume["id"].split("/")[1]: volume for volume in found if volume["copy"] and "/host." not in volume["id"]}


def copy_dir(volume, copy=None):
    copy = copy or volume["copy"]
    return pathlib.Path(state_dir(node_at(copy)), "volumes", volume["id"], copy["epoch"])


def healthy_volumes():
    """Returns the volumes if the kernel and all nodes agree that each can fail over."""
    status = read("/proc/drbd")
    assert status.count(" ds:") == status.count(" ds:UpToDate/UpToDate"), status
    for node in NODES:
        found = volumes(node)
        assert "redis" in found, found
        for volume in found.values():
            assert volume["state"] in ["ready", "full"] and (volume["replica"] or {}).get("status") == "current", volume
            assert all(user["ready"] >= user["scale"] for user in volume["users"]), volume
        members = api(state_dir(node), "members")["members"]
        assert sum(member["verdict"] == "reachable" and member["voter"] for member in members) == len(NODES), members
    return found


def wait_for_replicas():
    return until("all volumes are ready, with their replicas", healthy_volumes, timeout=300)


def roles(volume):
    """Returns the primary, the replica and the third node."""
    primary, replica = node_at(volume["copy"]), node_at(volume["replica"]["copy"])
    return primary, replica, others(primary, replica)[0]


def deploy(copies=2):
    (HOME / "compose.yaml").write_text(COMPOSE.replace("COPIES", str(copies)))
    return conduct("up --wait-timeout 800 2>&1")


# The writers.

class Postgres:
    def __init__(self, node):
        self.connection = psycopg2.connect(host=ip(node), user="postgres", sslmode="disable", gssencmode="disable", connect_timeout=4)
        self.connection.autocommit = True

    def execute(self, query):
        with self.connection.cursor() as cursor:
            cursor.execute(query)
            return [row[0] for row in cursor.fetchall()]

    def append(self, value):
        return self.execute("WITH next AS (UPDATE last SET place = place + 1 RETURNING place) "
                        f"INSERT INTO writes SELECT place, {value} FROM next RETURNING place")[0]

    def read_from(self, place):
        return self.execute(f"SELECT value FROM writes WHERE place >= {place} ORDER BY place")

    def process_identity(self):
        return self.execute("SELECT pg_postmaster_start_time()")


class Redis:
    def __init__(self, node):
        self.socket = socket.create_connection((ip(node), 6379), timeout=120)
        self.stream = self.socket.makefile("rb")

    def read_number(self, kind):
        line = self.stream.readline()
        assert line.startswith(kind) and line.endswith(b"\n"), line
        return int(line[len(kind):])

    def execute(self, command, kind):
        self.socket.sendall(command.encode() + b"\r\n")
        return self.read_number(kind)

    def append(self, value):
        return self.execute(f"RPUSH writes {value}", b":")

    def read_from(self, place):
        count = self.execute(f"LRANGE writes {place - 1} -1", b"*")
        return [self.read_number(b"$") and self.read_number(b"") for _ in range(count)]

    def process_identity(self):
        return re.search(rb"run_id:(\w+)", self.stream.read(self.execute("INFO server", b"$")))[1]


Write = collections.namedtuple("Write", "place value node sent_at acknowledged_at")


class Writers:
    """One client per node. A client whose request hangs is replaced, but keeps waiting: a late
    response also counts as an acknowledgment.
    """

    def __init__(self, engine):
        self.engine, self.name, self.is_paused = engine, engine.__name__, False
        self.file = open(HOME / f"{self.name}.jsonl", "a+", buffering=1)
        self.file.seek(0)
        self.writes = [Write(*json.loads(line)) for line in self.file]
        self.checked, self.values, self.errors, self.clients, self.active_at = 0, {}, {}, {}, dict.fromkeys(NODES, 0)
        Task(self.supervise)

    def supervise(self):
        while True:
            for node in NODES:
                if not self.is_paused and time.time() - self.active_at[node] > 5:
                    self.clients[node], self.active_at[node] = object(), time.time()
                    Task(self.write, node, self.clients[node])
            time.sleep(0.5)

    def write(self, node, identity):
        client = None
        while self.clients[node] is identity and not self.is_paused:
            try:
                self.active_at[node] = time.time()
                client = client or self.engine(node)
                value, sent_at = time.time_ns() // 10 * 10 + node, time.time()
                write = Write(client.append(value), value, node, sent_at, time.time())
                self.writes.append(write)
                os.write(self.file.fileno(), json.dumps(write).encode() + b"\n")
                time.sleep(0.3)
            except TRANSIENT_ERRORS as error:
                client, self.errors[node] = None, error
                time.sleep(1)

    def wait_for_writes(self, since):
        def probe():
            assert sum(write.sent_at > since for write in self.writes[-50:]) >= 3, self.errors
            return True
        until(f"{self.name} acknowledges writes", probe, interval=0.2)

    def check(self, is_complete=False):
        """Checks the writes since the last check, or all of them."""
        start = 0 if is_complete else max(0, self.checked - 20)
        writes = self.writes[start:]
        for write in writes:
            assert self.values.setdefault(write.place, write.value) == write.value, \
                f"{self.name} had two writers or lost a write: {[other for other in self.writes if other.place == write.place]}"

        first = min(write.place for write in writes)
        fetch = lambda: self.engine(max(self.writes[-50:], key=lambda write: write.sent_at).node).read_from(first)
        [stored] = until(f"{self.name} can be read", lambda: [dict(enumerate(Task(fetch).result(15), first))])
        lost = [write for write in writes if stored.get(write.place) != write.value]
        assert not lost, f"{self.name} has lost {len(lost)} writes: {lost[:10]}"
        self.checked = start + len(writes)

    def longest_pause(self, since):
        times = sorted([since, *(write.acknowledged_at for write in self.writes if write.acknowledged_at > since)])
        return max(later - earlier for earlier, later in zip(times, times[1:]))


def wait_for_writes():
    since = time.time()
    if not WRITERS:
        WRITERS.extend(map(Writers, [Postgres, Redis]))
    for writers in WRITERS:
        writers.is_paused = False
    for writers in WRITERS:
        writers.wait_for_writes(since)


def pause_writers():
    for writers in WRITERS:
        writers.is_paused = True


def check_writes(is_complete=False):
    wait_for_writes()
    for writers in WRITERS:
        writers.check(is_complete)


def describe_pauses(since):
    return ", ".join(f"{writers.name} paused {writers.longest_pause(since):.1f} s" for writers in WRITERS)


# Random faults. Each is injected on entering its context, and repaired on leaving it.

@contextlib.contextmanager
def power_loss(node, peer):
    power_off(node)
    yield
    power_on(node)
    heal()


@contextlib.contextmanager
def disk_errors(node, peer):
    fail_disk(node)
    yield
    power_off(node)
    power_on(node)
    heal()


@contextlib.contextmanager
def isolation(node, peer):
    partition(node, others(node))
    yield
    heal()


@contextlib.contextmanager
def broken_link(node, peer):
    partition(node, [peer])
    yield
    heal()


@contextlib.contextmanager
def broken_tunnel(node, peer):
    partition(node, others(node), only_tunnel=True)
    yield
    heal()


@contextlib.contextmanager
def freeze(node, peer):
    """The node resumes while still partitioned, with client requests in flight."""
    send(pids := processes(node), signal.SIGSTOP)
    partition(node, others(node))
    yield
    send(pids, signal.SIGCONT)
    time.sleep(1)
    heal()


FAULT_WEIGHTS = {power_loss: 5, disk_errors: 2, isolation: 3, broken_link: 2, broken_tunnel: 2, freeze: 3}
ROLES = ["primary", "replica", "third"]
# A device never shrinks, so growth comes late: it slows down all later resyncs and comparisons.
GROWTH_FAULTS = range(89, 100, 2)


class Plan:
    """What a fault does. Its number is the seed."""

    def __init__(self, number):
        rng = random.Random(number)
        [self.fault] = rng.choices(list(FAULT_WEIGHTS), FAULT_WEIGHTS.values())
        [self.activity] = [growth] if number in GROWTH_FAULTS else rng.choices([steady_state, resync, snapshot], [9, 9, 2])
        [self.role] = rng.choices(ROLES, [2, 2, 1 if self.activity in [steady_state, resync] else 0])
        self.peer_index, self.seconds = rng.randrange(2), rng.uniform(1, 6)
        # A brief fault is repaired while the cluster is still reacting to it.
        self.is_brief = rng.random() < 0.25


# Activities. Each returns once it has begun, with the Redis volume and a function that tells
# whether it is still in progress.

def steady_state():
    return wait_for_replicas()["redis"], lambda: True


def resync():
    """Interrupts the recovery from the previous fault, if that needs a resync."""
    is_resyncing = lambda: "cs:SyncTarget" in read("/proc/drbd")

    def probe():
        volume = (volumes() if is_resyncing() else healthy_volumes()).get("redis")
        # A node that has just returned may not know of a failover yet.
        assert volume and volume["replica"]["copy"] and f"{copy_dir(volume)}/mount " in read("/proc/mounts"), volume
        return volume
    return until("a resync runs or is not needed", probe, interval=0.1, timeout=300), is_resyncing


def snapshot():
    volume = wait_for_replicas()["redis"]
    request = Task(take_snapshot, state_dir(node_at(volume["copy"])), volume["id"])
    until("a snapshot exists", lambda: snapshot_devices() or not request.is_alive(), interval=0.1)
    if request.error:
        print(f"    the snapshot failed before the fault: {request.error}")
    return volume, snapshot_devices


def growth():
    volume = wait_for_replicas()["redis"]
    directory = copy_dir(volume)
    image_bytes, record = (directory / "disk.ext4").stat().st_size, read(directory / "copy.json")
    Task(occupy, directory / f"mount/ballast{image_bytes}", 80 * MIB).result()
    until("the volume starts to grow", lambda: (directory / "disk.ext4").stat().st_size > image_bytes, interval=0.02)
    # The last step of a growth records the new capacity.
    return volume, lambda: read(directory / "copy.json") == record


def write_noise(volume):
    """Gives the next resync enough work to be interrupted."""
    sh(f"dd if=/dev/urandom of={copy_dir(volume)}/mount/noise bs=1M count=12 conv=notrunc,fsync", timeout=120)


def select_complete_copies(primary):
    """If the primary's disk fails just as a resync starts or ends, the newer copy is on record as outdated. The
    cluster must then keep both. This follows its advice, which depends on the kernel log.
    """
    # A node whose disk has failed rejects commands.
    since, healthy = time.time(), others(primary)[0]

    def was_resync_aborted(name):
        volume = volumes(healthy)[name.split("/")[1]]
        replica = volume["replica"]["copy"]
        minor = devices(node_at(replica))[copy_dir(volume, replica)]
        return re.findall(rf"drbd{minor}: Resync (aborted|done)", sh("dmesg"))[-1] == "aborted"

    def probe():
        advice = conduct("why postgres", healthy, check=False)
        if found := re.search(r"To use the newer one: conduct volume restore (\S+) --copy ([\w-]+)", advice):
            command = f"volume {'remove' if was_resync_aborted(found[1]) else 'restore'} {found[1]} --copy {found[2]}"
            print(f" (manual step: {command})", end="", flush=True)
            conduct(f"{command} --yes", healthy)
        return all(writers.writes[-1].sent_at > since for writers in WRITERS)
    until("the databases accept writes", probe, interval=3, timeout=400)


def random_faults(first, count):
    overlaps, started_at, compared = collections.defaultdict(list), time.time(), first
    wait_for_writes()
    for number in range(first, first + count):
        plan, since = Plan(number), time.time()
        if number >= compared + 10 and plan.activity is not resync:
            for volume in wait_for_replicas().values():
                compare_copies(volume)
            check_writes(is_complete=True)
            compared, since = number, time.time()

        files = Files(wait_for_replicas()["redis"], number) if plan.activity is not resync else None
        volume, is_active = plan.activity()
        node = roles(volume)[ROLES.index(plan.role)]
        # Without a current replica, the databases have to wait for the primary.
        is_tolerated = not plan.is_brief and (plan.role != "primary" or plan.activity in [steady_state, snapshot])
        print(f"    {number} {time.strftime('%T')} {'' if is_tolerated else 'brief '}{plan.fault.__name__} "
              f"on {plan.role} {node} during {plan.activity.__name__}", end="", flush=True)
        with plan.fault(node, others(node)[plan.peer_index]):
            overlaps[plan.activity.__name__].append(has_overlap := bool(is_active()))
            time.sleep(plan.seconds)
            if is_tolerated:
                if plan.fault is disk_errors and plan.role == "primary":
                    wait_for_failover(node)
                check_writes()
                if plan.role != "third" and Plan(number + 1).activity is resync:
                    until("the volume accepts a file", lambda: write_noise(volumes(others(node)[0])["redis"]) or True)
        if not is_tolerated:
            if plan.fault is disk_errors and plan.role == "primary" and plan.activity is resync:
                select_complete_copies(node)
            check_writes()
        if files and Plan(number + 1).activity is not resync:
            wait_for_replicas()
            files.check()
        if plan.activity is growth:
            until("the growth completes", lambda: shutil.disk_usage(copy_dir(healthy_volumes()["redis"]) / "mount").free > 110 * MIB, timeout=600)
        print(f"{'' if has_overlap else ' (missed)'}: {describe_pauses(since)}, total {time.time() - started_at:.0f} s")

    print("    faults during " + ", ".join(f"{name}: {sum(hits)} of {len(hits)}" for name, hits in overlaps.items()))
    inspect()
    assert all(any(hits) for hits in overlaps.values() if len(hits) >= 5), "no fault hit one of the activities"


# Scripted faults. After each one, all nodes are powered on and all partitions are healed.

def under_writes(fault):
    def step(*args):
        nodes = roles(wait_for_replicas()["redis"])
        wait_for_writes()
        since = time.time()
        fault(*nodes, *args)
        heal()
        wait_for_replicas()
        check_writes()
        print(f"    {describe_pauses(since)}")
    return step


@contextlib.contextmanager
def no_database_restart(node):
    identify = lambda: until("both respond", lambda: [engine(node).process_identity() for engine in [Postgres, Redis]])
    before = identify()
    yield
    wait_for_replicas()
    assert identify() == before, "a database was restarted"


def outlast_leases():
    end = time.time() + 30
    while time.time() < end:
        wait_for_writes()


@under_writes
def lost_quorum(primary, replica, third):
    """The daemons cannot reach each other, but the copies stay connected."""
    with no_database_restart(primary):
        sh("nft add rule ip partitions input th dport 9004 drop")
        outlast_leases()
        output = conduct("secret set replicas/word <<< rejected", primary, check=False)
        assert re.search("quorum|quarantined", output), output
        heal()


@under_writes
def daemon_restarts(primary, replica, third):
    with no_database_restart(primary):
        for node in [primary, replica]:
            send(daemons(node), signal.SIGKILL)
            wait_for_replicas()
        outlast_leases()


def disconnect_command(volume):
    copy = volume["replica"]["copy"]
    addresses = dict(resources().values())[devices(node_at(copy))[copy_dir(volume, copy)]]
    return f"drbdsetup disconnect ipv4:{addresses[0]} ipv4:{addresses[1]} --force=yes"


@contextlib.contextmanager
def commit_with_slow_flush(node):
    """Starts a commit on an idle volume, while the disk of `node` accepts writes into its cache but cannot flush it."""
    pause_writers()
    volume = wait_for_replicas()["redis"]
    with open(copy_dir(volume) / "mount/commit", "wb", buffering=0) as file:
        file.write(bytes(4096))
        # DRBD keeps a region in its activity log, so that the next write needs no metadata update.
        sh(f"sync; sync; dmsetup suspend --nolockfs --noflush medium{node}")
        try:
            os.pwrite(file.fileno(), b"x" * 4096, 0)
            commit = Task(os.fdatasync, file.fileno())
            yield commit
        finally:
            sh(f"dmsetup resume --noudevsync medium{node}")
        commit.result(60)


@under_writes
def commit_waits_for_replica(primary, replica, third):
    with commit_with_slow_flush(replica) as commit:
        commit.join(2)
        assert commit.is_alive(), "a commit was acknowledged before the replica had flushed it"


@under_writes
def slow_flush(primary, replica, third):
    """A commit completes even if the primary loses its replica while its own disk is flushing."""
    volume = volumes()["redis"]
    minor, disconnect = devices(primary)[copy_dir(volume)], disconnect_command(volume)
    with commit_with_slow_flush(primary):
        until("the commit is pending", lambda: re.search(rf"{minor}: cs:.*\n.* ap:[1-9]", read("/proc/drbd")), interval=0.05)
        sh(disconnect)
        until("writes are suspended", lambda: re.search(rf"{minor}: cs:.* s[-a-z]{{5}}\n", read("/proc/drbd")), interval=0.05)


class Files:
    """Writes blocks that fio verifies, and files that are never synced."""

    def __init__(self, volume, seed):
        self.fio = f"fio --name=verify --size=512k --bs=4k --rw=randwrite --verify=crc32c --verify_state_save=0 --randseed={seed}"
        self.contents = {f"unsynced{seed}-{number}": os.urandom(8 << 10) for number in range(8)}
        directory = copy_dir(volume) / "mount"
        sh(f"rm -f {directory}/unsynced* {directory}/verify.*; {self.fio} --directory={directory} --do_verify=0 --end_fsync=1")
        for name, content in self.contents.items():
            with open(directory / name, "xb") as file:
                file.write(content)
        time.sleep(2)

    def check(self):
        def find():
            directory = copy_dir(volumes()["redis"]) / "mount"
            return os.path.ismount(directory) and [(directory, {path.name: path.read_bytes() for path in directory.glob("unsynced*")})]
        [(directory, found)] = until("the volume is mounted", find)
        assert found == self.contents, f"unsynced files were lost: { {name: len(content) for name, content in found.items()} }"
        sh(f"{self.fio} --directory={directory} --verify_only")


@under_writes
def unsynced_files(primary, replica, third):
    files = Files(volumes()["redis"], 0)
    power_off(primary)
    wait_for_writes()
    files.check()
    power_on(primary)


@under_writes
def frozen_shutdown(primary, replica, third):
    """Without a quorum, the primary cannot resume its writes, so its databases cannot exit."""
    send(stopped := daemons(replica, third), signal.SIGSTOP)
    try:
        partition(primary, others(primary))
        until("writes are suspended", lambda: len(re.findall(r"ro:Primary.* s[-a-z]{5}\n.* ap:[1-9]", read("/proc/drbd"))) == 2)
        until("why explains it", lambda: "are frozen" in conduct("why postgres", primary, False))
        assert "replica: current" not in (output := conduct("status", primary, False)), output
        sh(f"{daemon(primary)} drain --stop; conductd stop-instances {state_dir(primary)}/runs", timeout=90)
        assert not devices(primary)
        power_off(primary)
    finally:
        send(stopped, signal.SIGCONT)
    power_on(primary)


def cut_during_resize(count):
    """The primary loses power while only the journal has the new size. The volume stays clean, and grows again."""
    wrapper, hits = pathlib.Path("/usr/local/sbin/resize2fs"), 0
    with scratch_volume() as (volume, _):
        for number in range(count):
            primary, directory, replica_dir = node_at(volume["copy"]), copy_dir(volume), copy_dir(volume, volume["replica"]["copy"])
            minor, size = devices(node_at(volume["replica"]["copy"]))[replica_dir], capacity(directory / "mount")
            router = int(sh(f"pgrep -of ' [r]outer {state_dir(primary)}/'"))
            # A slow disk on the primary gives the replica each write long before the next one starts.
            wrapper.write_text(f"""#!/bin/sh
                rm $0; device=$1 size=$2; set -- $(dmsetup table n{primary})
                dmsetup load n{primary} --table "0 $2 delay $4 $5 0 $4 $5 100"; dmsetup resume --nolockfs --noudevsync n{primary}
                exec {shutil.which("resize2fs")} $device $size\n""")
            wrapper.chmod(0o755)
            sh("modprobe dm-delay")
            occupy(directory / f"mount/ballast{number}", 150 * MIB)
            until("resize2fs has added blocks", lambda: capacity(directory / "mount") > size, interval=0.005)

            written = []

            def has_commit_block():
                written.append(int(re.search(rf"{minor}: cs:.*\n.* dw:(\d+)", read("/proc/drbd"))[1]))
                # It follows the transaction's other blocks, alone and after a pause.
                return len(written) > 10 and written[0] < written[-10] == written[-2] == written[-1] - 4
            until("the replica has the journal's commit block", has_commit_block, interval=0.005, timeout=60)
            send([router], signal.SIGSTOP)
            with open(replica_dir / "disk.ext4", "rb") as image:
                stored_blocks = int.from_bytes(image.read(1032)[1028:], "little")
            hits += stored_blocks * 4096 < capacity(directory / "mount")
            power_off(primary)

            until("the volume fails over", lambda: node_at(volumes()["fast"]["copy"]) != primary)
            power_on(primary)
            heal()
            volume = wait_for_replicas()["fast"]
            until("the growth completes", lambda: shutil.disk_usage(copy_dir(volume) / "mount").free > 190 * MIB)
            compare_copies(volume, is_idle=True)
    print(f"    {hits} of {count} cuts left the new size only in the journal")
    assert hits


def interrupt_flushes(prepare):
    """Repeatedly breaks the connection while the primary is busy with flushes. `prepare` returns the command."""
    for _ in range(5):
        command = prepare(volume := wait_for_replicas()["redis"])
        job = "--size=64k --bs=4k --rw=write --fdatasync=1 --numjobs=4 --runtime=4 --time_based --unlink=1"
        writer = Task(sh, f"fio --name=flush --directory={copy_dir(volume)}/mount {job}")
        until("it writes", lambda: (stat := (copy_dir(volume) / "mount/flush.3.0").stat()).st_mtime > stat.st_atime + 1, interval=0.1)
        sh(command)
        writer.result(60)


@under_writes
def replica_disconnects(primary, replica, third):
    """The replica closes its connection, as on shutdown."""
    interrupt_flushes(disconnect_command)


@under_writes
def router_crashes(primary, replica, third):
    router = lambda: sh(f"pgrep -of ' [r]outer {state_dir(primary)}/'")
    # Any open socket keeps the namespace alive like this.
    with open(f"/proc/{router()}/ns/net"):
        interrupt_flushes(lambda _: f"kill -KILL {router()}")


@under_writes
def flapping_link(primary, replica, third):
    """The link returns just before the primary resumes its suspended writes, and then fails again."""
    wrapper, gate = pathlib.Path("/usr/local/sbin/drbdsetup"), HOME / "gate"
    gate.touch()
    wrapper.unlink(missing_ok=True)
    wrapper.write_text(f"""#!/bin/sh
        while [ $1 = resume-io ] && [ -e {gate} ]; do echo $2 >> {gate}d; sleep 0.2; done
        exec {shutil.which("drbdsetup")} "$@"\n""")
    wrapper.chmod(0o755)
    minors = devices(primary).values()
    # The replica's daemon would close the link.
    send(stopped := daemons(replica), signal.SIGSTOP)
    try:
        partition(replica, [primary], only_tunnel=True)
        until("the primary is about to resume", lambda: set(map(int, read(f"{gate}d").split())) == set(minors))
        heal()
        until("the link is up or closed", lambda: all(
            re.search(f"{minor}: cs:(Connected.* r-|StandAlone)", read("/proc/drbd")) for minor in minors), interval=0.1)
        partition(replica, [primary], only_tunnel=True)
        until("writes are pending", lambda: re.search("ap:[1-9]", read("/proc/drbd")), interval=0.05)
        gate.unlink()
        wait_for_writes()
    finally:
        sh(f"rm -f {wrapper} {gate} {gate}d")
        send(stopped, signal.SIGCONT)


@under_writes
def failover_messages(primary, replica, third):
    power_off(primary)
    # Delay the mount, because a failover can take less time than a command.
    disks = " ".join(map(mapping_name, block_devices(f"/n{replica}")))
    sh(f"dmsetup suspend --nolockfs {disks}")
    try:
        until("the failover begins", lambda: volumes(third)["postgres"]["state"] == "failing over")
        status, reason = Task(conduct, "status", third, False), conduct("why postgres", third, False)
        assert "failover in progress" in status.result(), status.value
        assert "failing over" in reason and "restore" not in reason, reason
    finally:
        sh(f"dmsetup resume --noudevsync {disks}")
    wait_for_writes()
    power_on(primary)


@under_writes
def drain(primary, replica, third):
    conduct(f"node drain {ip(primary)}")
    wait_for_writes()
    assert all(node_at(volume["copy"]) == replica for volume in volumes().values())
    conduct(f"node undrain {ip(primary)}")


@under_writes
def all_off(primary, replica, third, first):
    """All nodes lose power, and boot in turn from the role with the index `first`."""
    order = [primary, replica, third][first:] + [primary, replica, third][:first]
    power_off(*NODES)
    heal()
    partition(order[2], order[:2])
    power_on(order[0])
    power_on(order[1])
    if order[2] == third:
        wait_for_writes()
    else:
        until("it waits for the other copy", lambda: "may be newer" in conduct("why postgres", third, False))
    power_on(order[2])


@under_writes
def lost_after_all_off(primary, replica, third, lost):
    """After a power cut of all nodes, the one with the role `lost` stays off. One command recovers its volumes."""
    node = [primary, replica][lost]
    power_off(*NODES)
    heal()
    partition(node, others(node))
    for other in others(node):
        power_on(other)
    until("both volumes wait for it", lambda: all(volume["recovery"] for volume in volumes().values()))
    assert "current" not in (output := conduct("volume list")), output
    assert "not confirmed" in (output := conduct(f"volume recover {ip(node)}", check=False)), output
    assert conduct(f"volume recover {ip(node)} --yes").count("Recovered") == 2
    check_writes()
    heal()
    power_on(node)
    for volume in until("the old copies are listed", lambda: all(each["otherCopies"] for each in volumes().values()) and volumes().values()):
        for copy in volume["otherCopies"]:
            # The node that has just started may still be quarantined.
            conduct(f"volume remove {volume['id']} --copy {copy['epoch']} --yes", third)


@under_writes
def second_fault(primary, replica, third):
    """The primary is lost while the replica is resyncing."""
    power_off(replica)
    wait_for_writes()
    for directory, minor in devices(primary).items():
        sh(f"dd if=/dev/urandom of={directory}/mount/noise bs=1M count=8 conv=fsync")
    # Make the resync slow enough to observe.
    slow_down_tunnels()
    heal()
    power_on(replica)
    until("both resyncs run", lambda: read("/proc/drbd").count("cs:SyncTarget") == 2, interval=0.1)
    power_off(primary)
    sh("nft flush chain ip partitions slow")
    for name in ["postgres", "redis"]:
        until("it says what it waits for", lambda: "which is down" in conduct(f"why {name}", third, False))
    assert not any(os.path.ismount(path / "mount") for path in devices(replica)), "an incomplete copy was promoted"
    power_on(primary)


def wait_for_failover(primary):
    has_left = lambda volume: node_at(volume["copy"]) != primary
    until("the volumes have failed over", lambda: all(map(has_left, volumes(others(primary)[0]).values())))


def wait_for_disk_failover(primary, third):
    wait_for_failover(primary)
    wait_for_writes()
    wait_for_alert(state_dir(third), "DiskFailing")


@under_writes
def primary_disk_fails(primary, replica, third):
    fail_disk(primary)
    wait_for_disk_failover(primary, third)
    power_off(primary)
    power_on(primary)


@under_writes
def disk_fails_after_resync(primary, replica, third):
    """The owner cannot tell this from a resync that was aborted, so only an operator selects the replica."""
    count = lambda state: read("/proc/drbd").count(state)
    partition(replica, [primary, third], only_tunnel=True)
    wait_for_writes()
    until("both copies wait for the new link", lambda: all(
        volume["replica"]["status"] == "outdated" for volume in volumes(third).values()) and count("cs:WFConnection") == 4)
    wait_for_writes()
    send(stopped := daemons(*NODES), signal.SIGSTOP)
    assert count("cs:WFConnection") == 4, "the copies connected too early"
    heal()
    until("the resyncs have finished", lambda: count("ds:UpToDate/UpToDate") == 4, interval=0.1)
    fail_disk(primary)
    until("DRBD has detached the disks", lambda: count("ds:UpToDate/Diskless") == 2, interval=0.1)
    send(stopped, signal.SIGCONT)

    until("the replicas are disconnected", lambda: count("cs:Connected") == 0)
    until("it names the choice", lambda: "Both copies are kept" in conduct("why postgres", third, False))
    assert all(node_at(volume["copy"]) == primary for volume in volumes(third).values()), "an outdated copy was promoted"
    select_complete_copies(primary)
    power_off(primary)
    power_on(primary)


@under_writes
def disk_fails_before_all_off(primary, replica, third):
    """Writes reach only the replica, and no daemon learns of it. The primary boots first."""
    file = lambda node: next(path for path in devices(node) if "redis" in path.parts) / "mount/late"
    on_primary, minors = file(primary), devices(primary)
    send(daemons(*NODES), signal.SIGSTOP)
    fail_disk(primary)
    sh(f"head -c 64k /dev/urandom > {HOME}/late; dd if={HOME}/late of={on_primary} conv=fsync")
    until("DRBD has detached the disks", lambda: read("/proc/drbd").count("ds:UpToDate/Diskless") == len(minors))
    power_off(*NODES)
    heal()
    partition(replica, [primary, third])
    power_on(primary)
    power_on(third)
    until("it waits for the other copy", lambda: "may be newer" in conduct("why redis", third, False))
    heal()
    power_on(replica)
    sh(f"cmp {HOME}/late {file(node_at(wait_for_replicas()['redis']['copy']))}")


# The other steps.

def late_replica():
    """A volume that was in use before the cluster qualified gets its replica from the command that `status` prints."""
    user = {"image": "busybox", "command": "sleep 100000", "stop_signal": "KILL", "volumes": ["late:/late"]}
    for settings in [{"copies": 1}, {}]:
        volume = {"x-conduct": {"snapshots": False, **settings}}
        services = {"web": user, "worker": user}
        (HOME / "late.yaml").write_text(json.dumps({"services": services, "volumes": {"late": volume}}))
        conduct("-p late up -f late.yaml --wait-timeout 800")
    command = until("status names the remedy", lambda: re.search("together: conduct (.*)", conduct("status", check=False)))
    conduct(command[1])
    assert "late" in wait_for_replicas()
    conduct("-p late down -f late.yaml --volumes --yes")


def set_up():
    HOME.mkdir()
    sh("""systemctl stop conductd; ip link add nodes up type dummy
        nft 'table ip partitions { chain input { type filter hook input priority 0; }; chain slow { type filter hook input priority 1; }; }'""")
    for node in NODES:
        create_disk(node)
        sh(f"ip address add {ip(node)}/32 dev nodes; {daemon(node)} init {'--ca /n1/state' if node > 1 else ''}")
        start(node)
        (HOME / "founded").touch()
        until("it is a member", lambda: len(api(state_dir(1), "agents")) == node)
    deploy(copies=1)
    until("PostgreSQL is up", lambda: Postgres(1), timeout=600).execute(
        "CREATE EXTENSION amcheck; CREATE TABLE last AS SELECT 0 AS place; "
        "CREATE TABLE writes (place int PRIMARY KEY, value bigint); CHECKPOINT; SELECT 1")
    assert "replicas/redis: it survives the loss of any one node" in (output := deploy()), output
    _, replica, _ = roles(wait_for_replicas()["redis"])
    until("the node of the replica has the image", lambda: sh(f"find /n{replica}/state -xdev -name redis-server"), interval=3)


def recover():
    heal()
    sh("nft flush chain ip partitions slow")
    power_off(*NODES)
    # The owners of resources without a disk are unknown to a new process.
    attached = [minor for node in NODES for minor in devices(node).values()]
    RESOURCES[1] |= {name for name, (minor, _) in resources().items() if minor not in attached}
    for node in NODES:
        power_on(node)
    heal()
    wait_for_replicas()


def regressions():
    run_steps(globals(), """failover_messages
        commit_waits_for_replica slow_flush unsynced_files frozen_shutdown cut_during_resize 2
        lost_quorum daemon_restarts replica_disconnects router_crashes flapping_link
        drain all_off 0 all_off 1 all_off 2 lost_after_all_off 0 lost_after_all_off 1 second_fault
        primary_disk_fails primary_disk_hangs disk_fails_after_resync disk_fails_before_all_off partition_during_drain resize_without_replica changes damage
        verification_yields inspect random_data fast_writer space_returns restore_grows_first late_replica failover_during_resize resync_queue""")


@under_writes
def resize_without_replica(primary, replica, third):
    power_off(replica)
    output = conduct("volume resize replicas/postgres 112MiB", primary, check=False)
    assert "cannot grow until its replica is available" in output, output
    power_on(replica)
    heal()
    until("the volume has grown", lambda: volumes()["postgres"]["sizeBytes"] == 112 * MIB)


@under_writes
def changes(primary, replica, third):
    """Moves, resizes and snapshots a volume, then drops and recreates its replica."""
    print(conduct(f"volume move replicas/postgres --to {ip(third)}"))
    print(conduct("volume resize replicas/postgres 128MiB"))
    assert int(conduct("exec postgres -- busybox df -m /var/lib/postgresql/data").split()[-5]) > 100
    assert "cannot shrink" in (output := conduct("volume resize replicas/postgres 100MiB", check=False)), output
    (HOME / "small.yaml").write_text("volumes: {redis: {x-conduct: {size: 8 MiB}}}")
    output = conduct("up -f compose.yaml -f small.yaml --wait-timeout 800 2>&1 || echo exit $?")
    assert "cannot shrink below" in output and output.endswith("exit 1"), output
    deploy()
    conduct("volume snapshot replicas/redis")
    deploy(copies=1)
    kept = lambda: 1 + len(volumes()["postgres"]["otherCopies"])
    until("its replica is gone", lambda: len(glob.glob("/n?/state/volumes/replicas/postgres/*")) == kept())
    wait_for_writes()
    deploy()


@under_writes
def partition_during_drain(primary, replica, third):
    """Unsynced files survive a drain whose link fails while they are being flushed."""
    mount = lambda node: next(path for path in devices(node) if "redis" in path.parts) / "mount"
    files = {f"part{number}": os.urandom(32 << 10) for number in range(64)}
    directory = mount(primary)
    # These would sync the files within a second, while the link is still fast.
    send(map(int, sh("pgrep -x conduct-sync").split()), signal.SIGKILL)
    for name, content in files.items():
        # ext4 would write a truncated file back as soon as it is closed.
        with open(directory / name, "xb") as file:
            file.write(content)
    # Commit the directory entries while the link is fast.
    sh(f"sync {directory}")
    slow_down_tunnels()
    conduct(f"node drain --no-wait {ip(primary)}")
    until("the databases have exited", lambda: not sh("pgrep redis-server || pgrep postgres", check=False), interval=0.1)
    time.sleep(3)  # The node has its order by then, and needs 20 s for the files.
    partition(replica, [primary, third], only_tunnel=True)
    until("a copy is outdated", lambda: volumes()["redis"]["replica"]["status"] != "current")
    assert node_at(volumes()["redis"]["copy"]) == primary, "the copies have switched roles before the files were written"
    sh("nft flush chain ip partitions slow")
    heal()
    until("the copies have switched roles", lambda: node_at(wait_for_replicas()["redis"]["copy"]) == replica)
    assert {path.name: path.read_bytes() for path in mount(replica).glob("part*")} == files, "files were lost"
    sh(f"rm {mount(replica)}/part*")
    conduct(f"node undrain {ip(primary)}")


@under_writes
def damage(primary, replica, third):
    """Verification detects a corrupt block, and replacing the replica repairs it."""
    copy = wait_for_replicas()["redis"]["replica"]["copy"]
    directory = f"/n{replica}/state/volumes/replicas/redis/{copy['epoch']}"
    sh(f"dd if=/dev/urandom of={directory}/disk.ext4 bs=4k count=1 seek=8000 conv=notrunc,fsync; sync; echo 1 > /proc/sys/vm/drop_caches")
    sh(f"touch -d '8 days ago' {directory}/compared")
    until("the copies differ", lambda: volumes()["redis"]["replica"]["differs"])
    until("an alert says so", lambda: "ReplicaMismatch" in conduct("monitor alerts", primary, False), interval=3)
    conduct(f"volume remove replicas/redis --copy {copy['epoch']} --yes")
    until("it has a new replica", lambda: wait_for_replicas()["redis"]["replica"]["copy"] != copy)


@under_writes
def verification_yields(primary, replica, third):
    """A verification that would take minutes delays neither a resize nor a switchover."""
    def interrupt_with(command):
        volume = wait_for_replicas()["postgres"]
        directory = copy_dir(volume, volume["replica"]["copy"])
        minor = devices(node_at(volume["replica"]["copy"]))[directory]
        is_verifying = lambda: f"{minor}: cs:VerifyS" in read("/proc/drbd")
        sh(f"drbdsetup disk-options {minor} --c-max-rate=250k; touch -d '8 days ago' {directory}/compared")
        until("the verification runs", is_verifying)
        conduct(command(volume))
        assert not is_verifying()
        sh(f"drbdsetup disk-options {minor} --c-max-rate=800M")

    interrupt_with(lambda volume: f"volume resize replicas/postgres {volume['sizeBytes'] // MIB + 4}MiB")
    interrupt_with(lambda volume: f"volume move replicas/postgres --to {ip(replica)}")


@contextlib.contextmanager
def scratch_volume(snapshots=False):
    """Yields a new volume, and a function that writes a number of MiB to it."""
    box = {"image": "busybox", "command": "sleep 100000", "stop_signal": "KILL", "volumes": ["fast:/fast"]}
    (HOME / "fast.yaml").write_text(json.dumps({"services": {"box": box}, "volumes": {"fast": {"x-conduct": {"snapshots": snapshots}}}}))
    conduct("-p fast up -f fast.yaml --wait-timeout 800")
    write = lambda count: conduct(f"-p fast exec box -- dd if=/dev/zero of=/fast/{time.time()} bs=1M count={count} conv=fsync")
    yield wait_for_replicas()["fast"], write
    wait_for_replicas()
    conduct("-p fast down -f fast.yaml --volumes --yes")


def fast_writer():
    """A writer that is faster than its volume's growth waits. It gets no error, and causes no failover."""
    with scratch_volume() as (volume, write):
        write(260)
        assert volumes()["fast"]["copy"]["epoch"] == volume["copy"]["epoch"], "the volume failed over"


def check_free_blocks_are_allocated(volume):
    """Every hole in either image lies in the balloon."""
    def blocks(path, column):
        rows = re.findall(r"^ *\d+: *(\d+)\.\. *(\d+): *(\d+)\.\. *(\d+):", sh(f"filefrag -e -b4096 {path}", check=False), re.M)
        return {block for row in rows for block in range(int(row[column]), int(row[column + 1]) + 1)}

    balloon = blocks(copy_dir(volume) / "mount/balloon", 2)
    for copy in [volume["copy"], volume["replica"]["copy"]]:
        image = copy_dir(volume, copy) / "disk.ext4"
        holes = set(range(image.stat().st_size // 4096)) - blocks(image, 0)
        assert holes <= balloon, f"{len(holes - balloon)} usable blocks of {image} are not allocated"


def space_returns():
    """Both copies return the space of a deleted file, even if the primary fails meanwhile, and take it back."""
    allocated = lambda: [allocated_mib(copy_dir(volume, copy)) for copy in [volume["copy"], volume["replica"]["copy"]]]
    fill = lambda: conduct(f"-p fast exec box -- {fill_command('/fast', 200)}")
    with scratch_volume() as (volume, _):
        until("the empty volume has shrunk", lambda: max(allocated()) < 200, interval=2)
        fill()
        until("the growth completes", lambda: shutil.disk_usage(copy_dir(volume) / "mount").free > 500 * MIB, interval=2)
        wait_for_replicas()
        peak_mib = max(allocated())
        (copy_dir(volume) / "mount/data/file").unlink()
        until("the primary starts to shrink", lambda: allocated()[0] < peak_mib - 32, interval=0.1)
        power_off(primary := node_at(volume["copy"]))
        until("the volume fails over", lambda: node_at(volumes()["fast"]["copy"]) != primary)
        power_on(primary)
        heal()
        volume = wait_for_replicas()["fast"]
        until("the space is back", lambda: max(allocated()) < peak_mib / 2, interval=2, timeout=400)
        print(f"    {peak_mib} MiB with the file, {allocated()} MiB without")
        until("the holes match", lambda: check_free_blocks_are_allocated(volume) or True)

        fill()
        check_free_blocks_are_allocated(volume := wait_for_replicas()["fast"])
        compare_copies(volume, is_idle=True)


def restore_grows_first():
    """A restored volume has its full size before the first file arrives."""
    with scratch_volume({"every": "off"}) as (volume, write):
        write(300)
        conduct("volume snapshot fast/fast")
        restore = Task(conduct, "volume restore fast/fast --no-snapshot --yes")
        [file] = until("a file arrives", lambda: glob.glob("/n?/state/volumes/fast/fast/*.incomplete/mount/data/*"), interval=0.02)
        assert capacity(file) > 500 * MIB, capacity(file)
        restore.result(600)
        conduct(f"volume remove fast/fast --copy {volume['copy']['epoch']} --yes")


MIGRATING = """
services:
  db:
    image: postgres:15
    user: postgres
    entrypoint: [sh, -ec]
    command:
      - |
        test -s $$PGDATA/PG_VERSION || initdb --auth trust --no-locale --no-sync --wal-segsize 1 -k
        echo 'host all all all trust' > /tmp/hba
        exec postgres -h 0.0.0.0 -c hba_file=/tmp/hba -c shared_buffers=8MB -c recovery_init_sync_method=syncfs
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 30s, timeout: 60s, start_period: 10m}
    volumes: ["data:/var/lib/postgresql/data"]
    x-conduct: {conf: {start-timeout: 10m}}
  migrate:
    image: postgres:15
    command: [sh, -ec, "psql -h db -U postgres -c 'STATEMENT'; exit STATUS"]
    tmpfs: [/var/lib/postgresql/data]
    depends_on: {db: {condition: service_healthy}}
  web:
    image: busybox
    command: sleep 100000
    stop_signal: KILL
    environment: {CODE: "NUMBER"}
    volumes: ["uploads:/uploads"]
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {data: , uploads: }
"""


def data_rollback(size_mib):
    """With default settings, a migration drops a column and fails. The user then rolls back with data."""
    run = lambda args, check=True: conduct(f"-p shop {args}", check=check)
    query = lambda text: run(f"exec db -- psql -h 127.0.0.1 -U postgres -Atc '{text}'")

    def release(version, statement, status=0):
        (HOME / "shop.yaml").write_text(MIGRATING.replace("NUMBER", str(version)).replace("STATEMENT", statement).replace("STATUS", str(status)))
        return run("up -f shop.yaml --wait-timeout 800 2>&1", check=status == 0)

    def timed_snapshot(*args):
        task, seen = Task(release, *args), []
        while task.is_alive():
            if api(state_dir(1), "projects/shop")["releases"][-1].get("dataStep"):
                seen.append(time.time())
            time.sleep(0.1)
        check_target(not seen or seen[-1] - seen[0] < 1, f"the release waited {seen[-1] - seen[0] if seen else 0:.1f} s for its snapshot")
        return task.result()

    # Leave the emulated CPUs to the new project.
    pause_writers()
    conduct("stop")
    release(1, "CREATE TABLE users AS SELECT id, md5(id::text) AS email FROM generate_series(1, 1000) id; CREATE INDEX ON users (id)")
    run(f"exec web -- {fill_command('/uploads', size_mib)}")
    until("the volumes have replicas", healthy_volumes, timeout=1800)
    rows = query("SELECT count(*), md5(string_agg(email, null ORDER BY id)) FROM users")

    output = timed_snapshot(2, "ALTER TABLE users DROP email", 1)
    assert "rollback --with-data" in output, output
    run("exec web -- touch /uploads/late")
    assert query("SELECT * FROM users WHERE id = 1") == "1", "an automatic rollback must not touch the data"

    print(run("rollback --with-data --yes --wait-timeout 1800 2>&1"))
    assert query("SELECT count(*), md5(string_agg(email, null ORDER BY id)) FROM users") == rows
    assert run("exec web -- sh -c 'echo $CODE $(ls /uploads)'") == "1 file"
    run("exec db -- pg_amcheck -h 127.0.0.1 -U postgres --install-missing --heapallindexed -t users postgres")
    until("the restored volumes have replicas", healthy_volumes, timeout=1800)

    run("rollback --with-data --before 3 --yes --wait-timeout 1800")
    assert run("exec web -- sh -c 'echo $(ls /uploads)'") == "file late"
    until("the volumes have replicas again", healthy_volumes, timeout=1800)
    run("volume export shop/uploads uploads.tar")
    assert (files := sh(f"tar -tf {HOME}/uploads.tar | sort | xargs")) == "./ ./file ./late", files
    sh(f"mkdir -p {HOME}/files; echo imported > {HOME}/files/file")
    run("volume import shop/uploads files --yes")
    assert run("exec web -- cat /uploads/file") == "imported"
    until("the imported volume has a replica", healthy_volumes, timeout=1800)

    run("down -f shop.yaml")
    for name in ["data", "uploads"]:
        for copy in volumes()[name]["otherCopies"]:
            run(f"volume remove shop/{name} --copy {copy['epoch']} --yes")
        run(f"volume remove shop/{name} --no-snapshot --yes")


def drill():
    """The user's failover drill passes, notices a planted loss, and leaves other projects and the nodes as they were."""
    def run(options=""):
        return json.loads(conduct(f"cluster test --failover {options} --wait-timeout 300 -o json 2>/dev/null", check=False))

    def logs():
        return [path for node in NODES for path in pathlib.Path(state_dir(node)).glob("volumes/cluster-test-*/data/*/mount/data/log")]

    def check_nothing_is_left():
        assert api(state_dir(1), "projects") == projects
        until("the disks are gone", lambda: not sh("find /n?/state/volumes -maxdepth 3 -path '*/cluster-test-*/*/*'"))
        until("the rules are gone", lambda: "isolation" not in sh("nft list tables"))
        wait_for_replicas()

    pause_writers()
    projects, before = api(state_dir(1), "projects"), wait_for_replicas()
    print(report := run())
    assert report["hasPassed"] and report["failover"]["lostWrites"] == 0
    check_nothing_is_left()
    assert [volume["copy"] for volume in volumes().values()] == [volume["copy"] for volume in before.values()]
    assert "DiskFailing" not in conduct("events")
    assert "does not belong" in sh(f"""curl -s --unix-socket {state_dir(1)}/control.sock http://node/v2/volume-fault/replicas/redis \
        --json '{{"kind": "disk", "copy": "{before["redis"]["copy"]["epoch"]}"}}'""")

    task = Task(run, "--image busybox")
    with until("the drill writes", lambda: next((path for path in logs() if path.stat().st_size), None), timeout=300, interval=0.1).open("r+") as log:
        log.write("  ")
        log.flush()
        os.fsync(log)
    print(report := task.result())
    assert not report["hasPassed"] and report["failover"]["lostWrites"] == 1
    check_nothing_is_left()

    print(report := run("--isolate-node --yes"))
    assert report["hasPassed"] and "was isolated" in report["steps"][2]["detail"]
    projects = api(state_dir(1), "projects")
    assert [project["name"] for project in projects] == ["replicas"]
    check_nothing_is_left()

    # The isolation ends although the client is dead and the daemon is frozen.
    isolated = lambda: re.search(r"conduct_isolation_910(\d)[^}]*expires", sh("nft list sets inet"))
    client = int(conduct("cluster test --failover --isolate-node --yes --wait-timeout 300 > /dev/null 2>&1 & echo $!"))
    node = int(until("a node is isolated", isolated, interval=2, timeout=600)[1])
    frozen = daemons(node)
    send([client], signal.SIGKILL)
    send(frozen, signal.SIGSTOP)
    until("the isolation has expired", lambda: not isolated(), interval=2, timeout=60)
    send(frozen, signal.SIGKILL)
    wait_for_replicas()
    [abandoned] = [project["name"] for project in api(state_dir(1), "projects") if project["name"] != "replicas"]
    api(state_dir(1), f"previews/{abandoned}", "DELETE")
    until("the project is gone", lambda: len(api(state_dir(1), "projects")) == 1)
    projects = api(state_dir(1), "projects")
    check_nothing_is_left()


def failover_during_resize():
    """The primary is partitioned while DRBD's receiver thread waits for pending writes."""
    with scratch_volume() as (volume, write):
        primary, replica, third = roles(volume)
        minor = devices(primary)[copy_dir(volume)]
        peer_minor = devices(replica)[copy_dir(volume, volume["replica"]["copy"])]
        threads = sh("pgrep drbd_r_").split()
        Task(write, 40)
        until("writes are pending", lambda: re.search(rf"{minor}: cs:.*\n.* pe:\d\d", read("/proc/drbd")), interval=0.02)
        sh(f"""nft add rule ip partitions input udp sport {9100 + primary} meta length gt 1000 drop
            drbdsetup resize {peer_minor} --assume-clean=yes""")
        until("the resize waits", lambda: any("drbd_suspend_io" in read(f"/proc/{pid}/stack") for pid in threads), interval=0.1)
        partition(primary, others(primary))
        until("the volume fails over", lambda: node_at(volumes(third)["fast"]["copy"]) == replica)
        # The partition outlasts the timeout for a hung disk.
        time.sleep(25)
        heal()


def resync_queue():
    """When three large volumes gain replicas at once, one resync is queued."""
    def deploy_with(copies):
        (HOME / "large.yaml").write_text(LARGE.replace("COPIES", str(copies)))
        conduct("-p large up -f large.yaml --no-wait")
    deploy_with(1)
    until("it runs", lambda: conduct("-p large exec box -- echo up"), interval=2)
    until("it has initialized", lambda: deploy_with(2) or True, interval=2)
    states = lambda: sorted(re.findall(r"cs:(SyncTarget|PausedSyncT)", read("/proc/drbd")))
    until("one resync waits", lambda: states() == ["PausedSyncT", "SyncTarget", "SyncTarget"], interval=0.2)
    wait_for_replicas()
    assert sum(volume["replica"]["status"] == "current" for volume in volumes().values()) == 5
    conduct("-p large down -f large.yaml --volumes --yes")


def compare_copies(volume, is_idle=False):
    primary, replica = copy_dir(volume), copy_dir(volume, volume["replica"]["copy"])
    # A frozen file system has all its writes on both disks. fsck would report open, deleted files.
    sh(f"""bytes=$(blockdev --getsize64 $(findmnt -no SOURCE {primary}/mount))
        fsfreeze -f {primary}/mount; trap 'fsfreeze -u {primary}/mount' EXIT
        cmp -n $bytes {primary}/disk.ext4 {replica}/disk.ext4
        {f'e2fsck -fn {replica}/disk.ext4' if is_idle else ''}""")


def random_data():
    """Random bytes up to the last block reach the replica, even if it loses power during or after a resync."""
    def deploy_with(copies):
        (HOME / "random.yaml").write_text(RANDOM.replace("COPIES", str(copies)))
        conduct("-p random up -f random.yaml --wait-timeout 800")

    def fill():
        output = sh(f"dd if=/dev/urandom of={directory}/mount/data/file bs=64k conv=notrunc; true", check=False)
        assert "No space left" in output, output
        sh(f"sync -f {directory}/mount")

    def resynced_kib():
        found = re.search(rf"{minor}: cs:(SyncSource|Connected).*\n.*ns:(\d+)", read("/proc/drbd"))
        return int(found[2]) if found else 0

    deploy_with(1)
    [directory] = map(pathlib.Path, glob.glob("/n?/state/volumes/random/noise/*"))
    # ext4 keeps some blocks free for its own use.
    sh(f"echo 0 > /sys/fs/ext4/$(basename $(findmnt -no SOURCE {directory}/mount))/reserved_clusters")
    fill()
    assert any((directory / "disk.ext4").read_bytes()[-(256 << 10):]), "the end of the device has no data"
    deploy_with(2)
    compare_copies(volume := wait_for_replicas()["noise"], is_idle=True)
    replica, minor = node_at(volume["replica"]["copy"]), devices(node_at(volume["copy"]))[directory]
    sh("sysctl vm.dirty_expire_centisecs=360000")
    for lost_after_kib in [4 << 10, None]:
        power_off(replica)
        fill()
        heal()
        power_on(replica)
        if lost_after_kib:
            until("the resync is under way", lambda: resynced_kib() > lost_after_kib, interval=0.05)
        else:
            until("the replica is current", lambda: volumes()["noise"]["replica"]["status"] == "current")
        power_off(replica)
        until("the loss is noticed", lambda: volumes()["noise"]["replica"]["status"] != "current")
        heal()
        power_on(replica)
        until("the copies are connected", lambda: f"{minor}: cs:Connected" in read("/proc/drbd"))
        compare_copies(wait_for_replicas()["noise"], is_idle=True)
    sh("sysctl vm.dirty_expire_centisecs=3000")
    conduct("-p random down -f random.yaml --volumes --yes")


def inspect():
    """Checks data integrity and that both copies are identical."""
    wait_for_replicas()
    check_writes(is_complete=True)
    pause_writers()
    until("no snapshot is left", lambda: not snapshot_devices())
    conduct("exec postgres -- pg_amcheck -h 127.0.0.1 -U postgres --heapallindexed postgres")
    conduct("stop postgres")
    conduct("stop redis")
    for volume in wait_for_replicas().values():
        compare_copies(volume, is_idle=True)
    print(f"    {sum(len(writers.writes) for writers in WRITERS)} acknowledged writes are stored in identical, clean copies")
    deploy()


def throughput():
    """Compares fio and pgbench with a manually configured DRBD pair with default settings over WireGuard, and with one copy."""
    pause_writers()
    sh(r"""cd /root; for n in 1 2; do wg genkey > key$n; dd if=/dev/zero of=/n$n/hand bs=1M count=256 conv=fsync; done
        for n in 1 2; do o=$((3 - n)); ip link add hand$n type wireguard
          wg set hand$n listen-port 950$n private-key key$n peer $(wg pubkey < key$o) allowed-ips 0.0.0.0/0 endpoint 10.9.0.$o:950$o
          # Both ends are on this machine. Each connects to an address that is routed only through the tunnel.
          ip address add 10.8.$n.1/32 dev hand$n; ip link set hand$n up; ip route add 10.8.$n.2 dev hand$n
          sysctl -qw net.ipv4.conf.hand$n.accept_local=1 net.ipv4.conf.hand$n.rp_filter=0
          nft "table ip hand { chain in { type filter hook prerouting priority -400; iifname hand$n ip saddr set 10.8.$n.2 ip daddr set 10.8.$n.1 notrack; }; }"
          loop=$(losetup -f --show --direct-io=on /n$n/hand); drbdmeta --force $n v08 $loop internal create-md
          drbdsetup new-resource hand$n; drbdsetup new-minor hand$n $n 0; drbdsetup attach $n $loop $loop internal; losetup -d $loop
          drbdsetup connect hand$n ipv4:10.8.$n.1:7789 ipv4:10.8.$n.2:7789 --protocol=C
        done""")
    until("they are connected", lambda: re.search(r" 1: cs:Connected", read("/proc/drbd")))
    sh("""drbdsetup new-current-uuid 1 --clear-bitmap; drbdsetup primary 1; mkdir /hand
        mkfs.ext4 -q -E nodiscard,lazy_itable_init=0 /dev/drbd1; mount /dev/drbd1 /hand""")

    services = {"conduct": postgres_service("conduct", "bench"), "manual": postgres_service("manual", "/hand/data"),
                "single": postgres_service("single", "single")}
    volume = lambda copies: {"x-conduct": {"copies": copies, "size": "256 MiB", "snapshots": False}}
    (HOME / "bench.yaml").write_text(json.dumps({"services": services, "volumes": {"bench": volume(2), "single": volume(1)}}))
    conduct("-p bench up -f bench.yaml --wait-timeout 800")
    until("the replica is current", lambda: volumes()["bench"]["replica"]["status"] == "current")
    compare_pgbench("conduct", "manual", 0.9, "single")
    compare_fio(mount := copy_dir(volumes()["bench"]) / "mount", "/hand", 0.9)
    # The first write to a preallocated block also changes the node's file system.
    print("    after all free blocks were written once:")
    sh(f"dd if=/dev/zero of={mount}/zeros bs=1M conv=fsync count=$(($(df -m --output=avail {mount} | tail -1) - 16)); rm {mount}/zeros")
    compare_fio(mount, "/hand", 0.9)

    conduct("-p bench down -f bench.yaml --volumes --yes")
    sh("""umount /hand; rmdir /hand; nft delete table ip hand
        for n in 1 2; do drbdsetup down hand$n; ip link delete hand$n; rm /n$n/hand; done""")


def failover_time(count):
    """Measures how long one service with `count` volumes takes to fail over, on an otherwise idle cluster."""
    pause_writers()
    names = [f"v{number}" for number in range(count)]
    box = {"image": "busybox", "command": "sleep 100000", "stop_signal": "KILL", "volumes": [f"{name}:/{name}" for name in names]}
    volume = {"x-conduct": {"size": "16 MiB", "snapshots": False}}
    (HOME / "many.yaml").write_text(json.dumps({"services": {"box": box}, "volumes": dict.fromkeys(names, volume)}))
    conduct("-p many up -f many.yaml --wait-timeout 800")
    for _ in range(3):
        primary, replica, third = roles(first := wait_for_replicas()["v0"])
        power_off(primary)
        since = time.time()
        until("it is decided", lambda: node_at(api(state_dir(third), f"volumes/{first['id']}")["copy"]) == replica, interval=0.2)
        decided = time.time() - since
        until("all are mounted", lambda: len(mounts(f"{state_dir(replica)}/volumes/many")) == count, interval=0.2)
        print(f"    {count} volumes: decided after {decided:.1f} s, mounted after {time.time() - since:.1f} s")
        power_on(primary)
        heal()
    wait_for_replicas()
    conduct("-p many down -f many.yaml --volumes --yes")


@under_writes
def primary_disk_hangs(primary, replica, third):
    """The old primary becomes a replica again without a reboot."""
    sh(f"dmsetup suspend --nolockfs --noflush n{primary}")
    try:
        wait_for_disk_failover(primary, third)
    finally:
        sh(f"dmsetup resume n{primary}")


def tear_down():
    pause_writers()
    conduct("down")
    for name in ["postgres", "redis"]:
        # A restore keeps the copy that it replaces, and so does removing the volume.
        for copy in volumes()[name]["otherCopies"]:
            conduct(f"volume remove replicas/{name} --copy {copy['epoch']} --yes")
        conduct(f"volume remove replicas/{name} --no-snapshot --yes")
    until("all devices are gone", lambda: "cs:" not in read("/proc/drbd") and not any(block_devices(f"/n{node}") for node in NODES))
    power_off(*NODES)
    for node in NODES:
        clear_kernel_state(node)
        sh(f"""dmsetup remove --retry n{node}; losetup -d $(losetup -nO NAME -j /dev/mapper/medium{node})
            dmsetup remove --retry medium{node}; rmdir /n{node}""")
    sh(f"ip link delete nodes; nft delete table ip partitions; rm -r {HOME}; systemctl start conductd")


if __name__ == "__main__":
    # Clients that never get a response keep their connections.
    resource.setrlimit(resource.RLIMIT_NOFILE, (16384, 16384))
    main(globals(), """cat /proc/drbd; nft list table ip partitions
        for n in 1 2 3; do echo node $n; grep -v access /n$n.log | tail -30
          export CONDUCT_STATE_DIR=/n$n/state; timeout 8 conduct volume list && timeout 8 conduct why replicas/postgres; done""")
