"""Three nodes on one server, with PostgreSQL and Redis on replicated volumes. `replication.py STEP [RUN]`.

Each node has an address, a kernel WireGuard tunnel and a disk that can lose power. Faults are injected
while clients write through all three nodes. A write appends a unique value to a list and returns its
position, so a second primary or a stale copy returns a position twice. Lost writes are detected
without relying on what the cluster reports.
"""

import glob, json, os, pathlib, re, signal, socket, subprocess, sys, threading, time

import psycopg2

NODES, OFF = [1, 2, 3], set()
TIMEOUT = 600
DISK_BYTES = 3 << 30
HOME = pathlib.Path("/root/replicas")

# Small WAL segments keep the volume small. All durability settings are enabled.
# Monitoring is disabled, because injected faults could roll back the number of copies.
COMPOSE = """
services:
  postgres:
    image: postgres:15
    user: postgres
    entrypoint: [sh, -ec]
    command:
      - |
        test -s $$PGDATA/PG_VERSION || initdb --auth trust --no-locale --no-sync --wal-segsize 1 -k
        echo 'host all all all trust' > /tmp/hba
        exec postgres -h 0.0.0.0 -c hba_file=/tmp/hba -c shared_buffers=8MB -c min_wal_size=2MB \\
          -c max_wal_size=8MB -c recovery_init_sync_method=syncfs -c jit=off
    ports: ["5432:5432"]
    volumes: ["postgres:/var/lib/postgresql/data"]
    deploy: {update_config: {monitor: 0s}}
    x-conduct: {conf: {start-timeout: 10m}}
  redis:
    image: redis:7
    command: redis-server --protected-mode no --save "" --appendonly yes --appendfsync always
    ports: ["6379:6379"]
    volumes: ["redis:/data"]
    deploy: {update_config: {monitor: 0s}}
volumes:
  postgres: {x-conduct: {copies: COPIES, size: 96 MiB, snapshots: false}}
  redis: {x-conduct: {copies: 2, size: 32 MiB, snapshots: false}}
"""

LARGE = """
x-large: &large {x-conduct: {copies: COPIES, size: 480 MiB, snapshots: false}}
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


def sh(script, check=True):
    done = subprocess.run(["bash", "-ec", script], text=True, capture_output=True)
    assert not check or done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
    return (done.stdout + ("" if check else done.stderr)).strip()


def until(what, probe, interval=0.5, timeout=TIMEOUT):
    end, last = time.time() + timeout, None
    while time.time() < end:
        try:
            if last := probe():
                return last
        except (AssertionError, OSError, psycopg2.Error) as error:
            last = error
        time.sleep(interval)
    raise AssertionError(f"timed out waiting until {what}: {last}")


def ip(node):
    return f"10.9.0.{node}"


def node_at(location):
    return int(location["host"].rsplit(".", 1)[1])


# The machines.

def daemon(node):
    seeds = ",".join(f'\\"{ip(seed)}:9004\\"' for seed in NODES)
    return (f"conductd -Dconduct.ip={ip(node)} -Dconduct.state-dir=/n{node}/state -Dconduct.ingress.enabled=on "
            f"-Dconduct.network.port={9100 + node} -Dconduct.network.mode=internal -Dconduct.docker=/none "
            f"-Dconduct.status.port={9200 + node} -Dconduct.locator.port={9300 + node} -Dconduct.dns.port={9400 + node}"
            + (f" -Dconduct.seeds=[{seeds}]" if (HOME / "founded").exists() else ""))


def processes(node):
    parents, own = {}, set()
    for directory in glob.glob("/proc/[0-9]*"):
        try:
            pid, state = int(directory[6:]), open(f"{directory}/stat").read().rsplit(")", 1)[1].split()
            if state[0] != "Z":
                parents[pid] = int(state[1])
                own |= {pid} if f"/n{node}/state" in open(f"{directory}/cmdline").read() else set()
        except OSError:
            pass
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


def set_disk(node, kind):
    """A disk that `drops` writes reports success, like one that has lost power with a full cache."""
    loop = sh(f"losetup -nO NAME -j /disk{node}")
    table = {"works": f"linear {loop} 0", "drops": f"flakey {loop} 0 0 60 1 drop_writes",
             "fails": f"flakey {loop} 0 0 60 1 error_writes"}[kind]
    sh(f"dmsetup load n{node} --table '0 {DISK_BYTES // 512} {table}'; dmsetup resume --nolockfs n{node}")


def devices(node):
    """Returns the DRBD minor of each replicated copy on a node, by directory."""
    # A device that has lost its disk is still mounted.
    mounts = re.findall(rf"^/dev/drbd(\d+) (/n{node}/state/volumes/\S+)/mount ", open("/proc/mounts").read(), re.M)
    found = {pathlib.Path(directory): int(minor) for minor, directory in mounts}
    for holder in glob.glob("/sys/block/loop*/holders/drbd*"):
        image = pathlib.Path(open(holder.split("/holders")[0] + "/loop/backing_file").read().strip())
        if image.name == "disk.ext4" and image.parts[1] == f"n{node}":
            found[image.parent] = int(holder.rsplit("drbd", 1)[1])
    return found


def power_off(*nodes):
    OFF.update(nodes)
    pids = set().union(*map(processes, nodes))
    send(pids, signal.SIGSTOP)
    for node in nodes:
        partition(node, others(node))
        # Its open connections would keep the tunnel and its port for minutes.
        sh(f"nsenter -t $(pgrep -f '^[^ ]* router /n{node}/') -n ip link delete wg0")
    pids = set().union(pids, *map(processes, nodes))
    send(pids, signal.SIGKILL)
    for node in nodes:
        set_disk(node, "drops")


def power_on(node):
    """Clears the kernel state that a reboot would, without writing to the disk, and starts the
    node.
    """
    shown = sh("drbdsetup show all").split("resource ")
    for directory, minor in devices(node).items():
        text = next(resource for resource in shown if re.search(rf"minor {minor};", resource))
        ends = [f"ipv4:{address}" for address in re.findall(r"ipv4 ([\d.:]+);", text)]
        sh(f"drbdsetup disconnect {' '.join(sorted(ends))} --force=yes; true", check=False)
        sh(f"drbdsetup resume-io {minor}", check=False)
        sh(f"umount -l {directory}/mount", check=False)
        until("the device is free", lambda: sh(f"drbdsetup down {text.split()[0]}; echo done"))
    for text in sh("drbdsetup show all").split("resource ")[1:]:
        if "meta-disk" not in text:
            sh(f"drbdsetup down {text.split()[0]}")
    until("its processes have exited", lambda: send(processes(node), signal.SIGKILL) or not processes(node))
    until("its disk is free", lambda: sh(f"umount -R /n{node}; echo done"))
    set_disk(node, "works")
    sh(f"blockdev --flushbufs /dev/mapper/n{node}; mount /dev/mapper/n{node} /n{node}")
    start(node)
    OFF.remove(node)


def start(node):
    """Starts the daemon and, like systemd, restarts it if its watchdog terminates it."""
    sh(f"setsid bash -c 'until {daemon(node)} run; do sleep 1; done' >> /n{node}.log 2>&1 < /dev/null &")


def conduct(args, node=None, check=True):
    node = node or others(*OFF)[0]
    return sh(f"cd {HOME}; CONDUCT_STATE_DIR=/n{node}/state conduct {args}", check)


def volumes(node=None):
    return {volume["id"].split("/")[1]: volume for volume in json.loads(conduct("volume list -o json", node))}


def wait_for_replicas():
    def probe():
        found = volumes()
        is_healthy = lambda volume: volume["state"] in ["ready", "full"] and (volume.get("replica") or {}).get("status", "current") == "current" \
            and any(user["ready"] for user in volume["users"])
        assert all(map(is_healthy, found.values())), found
        return found
    return until("all volumes are ready, with their replicas", probe, interval=2)


def deploy(copies=2):
    (HOME / "compose.yaml").write_text(COMPOSE.replace("COPIES", str(copies)))
    return conduct("up --wait-timeout 800 2>&1")


def align():
    """Moves both volumes to the same nodes, so that each fault hits both. Returns the primary, the
    replica and the third node.
    """
    wanted, redis = (wait_for_replicas()[name] for name in ["postgres", "redis"])
    primary, replica = node_at(wanted["copy"]), node_at(wanted["replica"]["copy"])
    if (node_at(redis["copy"]), node_at(redis["replica"]["copy"])) != (primary, replica):
        for node in [replica, primary]:
            conduct(f"volume move replicas/redis --to {ip(node)}")
        wait_for_replicas()
    return primary, replica, others(primary, replica)[0]


# The writers.

class Postgres:
    def __init__(self, node):
        self.connection = psycopg2.connect(host=ip(node), user="postgres", sslmode="disable", connect_timeout=10)
        self.connection.autocommit = True

    def execute(self, query):
        with self.connection.cursor() as cursor:
            cursor.execute(query)
            return [row[0] for row in cursor.fetchall()]

    def append(self, value):
        return self.execute("WITH next AS (UPDATE last SET place = place + 1 RETURNING place) "
                        f"INSERT INTO writes SELECT place, {value} FROM next RETURNING place")[0]

    def all(self):
        return self.execute("SELECT value FROM writes ORDER BY place")


class Redis:
    def __init__(self, node):
        self.stream = socket.create_connection((ip(node), 6379), timeout=120).makefile("rwb", 0)

    def execute(self, command, kind):
        self.stream.write(command.encode() + b"\r\n")
        line = self.stream.readline()
        assert line.startswith(kind) and line.endswith(b"\n"), line
        return int(line[1:])

    def append(self, value):
        return self.execute(f"RPUSH writes {value}", b":")

    def all(self):
        count, lines = self.execute("LRANGE writes 0 -1", b"*"), open(self.stream.fileno(), "rb", closefd=False)
        self.stream._sock.settimeout(None)
        return [int(lines.readline() and lines.readline()) for _ in range(count)]


class Writers:
    """One writer per node. Writers wait for late responses, which also count as acknowledgments."""

    def __init__(self, engine):
        self.engine, self.file = engine, HOME / f"{engine.__name__}.json"
        self.acknowledged = json.loads(self.file.read_text()) if self.file.exists() else []
        self.before, self.times, self.is_paused = len(self.acknowledged), [], False
        for node in NODES:
            threading.Thread(target=self.write, args=[node], daemon=True).start()

    def write(self, node):
        while True:
            try:
                client = self.engine(node)
                while True:
                    if not self.is_paused:
                        value, sent_at = time.time_ns() // 10 * 10 + node, time.time()
                        self.acknowledged.append([client.append(value), value])
                        self.times.append((sent_at, time.time()))
                    time.sleep(0.2)
            except (AssertionError, OSError, psycopg2.Error):
                time.sleep(0.5)

    def wait_for_writes(self):
        since = time.time()
        fresh = lambda: sum(sent_at > since for sent_at, _ in self.times) >= 5
        until(f"{self.engine.__name__} acknowledges writes", fresh, interval=0.2)

    def check(self):
        self.is_paused = True
        acknowledged = list(self.acknowledged)
        stored = until("the database can be read", lambda: self.engine(1).all())
        lost = [write for write in acknowledged if stored[write[0] - 1:write[0]] != [write[1]]]
        assert not lost, f"{self.engine.__name__} has lost the writes {lost}"
        self.file.write_text(json.dumps(acknowledged))
        ends = sorted(end for _, end in self.times)
        pause = max(later - earlier for earlier, later in zip(ends, ends[1:]))
        return f"{self.engine.__name__} paused {pause:.1f} s, and has all {len(acknowledged) - self.before} writes"


def wait_for_writes():
    for writers in WRITERS:
        writers.wait_for_writes()


# Faults. After each one, all nodes are powered on and all partitions are healed.

def primary_off(primary, replica, third):
    power_off(primary)
    until("status reports the failover", lambda: "failover in progress" in conduct("status", third, False))
    reason = until("why reports the failover", lambda: "failing over" in (output := conduct("why postgres", third, False)) and output)
    assert "restore" not in reason, reason
    wait_for_writes()
    power_on(primary)


def replica_off(primary, replica, third):
    power_off(replica)
    wait_for_writes()
    power_on(replica)


def primary_isolated(primary, replica, third):
    partition(primary, [replica, third])
    wait_for_writes()


def replica_isolated(primary, replica, third):
    primary_isolated(replica, primary, third)


def copies_partitioned(primary, replica, third):
    partition(primary, [replica])
    wait_for_writes()


def tunnel_down(primary, replica, third):
    partition(replica, [primary, third], only_tunnel=True)
    wait_for_writes()


def primary_frozen(primary, replica, third):
    """The primary resumes while still partitioned, with client requests in flight."""
    send(pids := processes(primary), signal.SIGSTOP)
    partition(primary, [replica, third])
    wait_for_writes()
    send(pids, signal.SIGCONT)
    wait_for_writes()


def drain(primary, replica, third):
    conduct(f"node drain {ip(primary)}")
    wait_for_writes()
    assert all(node_at(volume["copy"]) == replica for volume in volumes().values())
    conduct(f"node undrain {ip(primary)}")


def all_off(primary, replica, third):
    """All nodes lose power. The node that boots last rotates with each run."""
    order = [primary, replica, third][RUN % 3:] + [primary, replica, third][:RUN % 3]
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


def second_fault(primary, replica, third):
    """The primary is lost while the replica is resyncing."""
    power_off(replica)
    wait_for_writes()
    for directory, minor in devices(primary).items():
        sh(f"dd if=/dev/urandom of={directory}/mount/filling bs=1M count=8 conv=fsync")
    # Make the resync slow enough to observe.
    slow_down_tunnels()
    heal()
    power_on(replica)
    until("both resyncs run", lambda: open("/proc/drbd").read().count("cs:SyncTarget") == 2, interval=0.1)
    power_off(primary)
    sh("nft flush chain ip partitions slow")
    for name in ["postgres", "redis"]:
        until("it says what it waits for", lambda: "which is down" in conduct(f"why {name}", third, False))
    assert not any(os.path.ismount(path / "mount") for path in devices(replica)), "an incomplete copy was promoted"
    power_on(primary)


def wait_for_disk_failover(replica, third):
    until("the volumes have failed over", lambda: all(node_at(volume["copy"]) == replica for volume in volumes(third).values()), interval=2)
    wait_for_writes()
    until("an alert fires", lambda: "DiskFailing" in conduct("monitor alerts", third, False), interval=2)


def primary_disk_fails(primary, replica, third):
    set_disk(primary, "fails")
    wait_for_disk_failover(replica, third)
    power_off(primary)
    power_on(primary)


def disk_fails_before_all_off(primary, replica, third):
    """Writes reach only the replica, and no daemon learns of it. The primary boots first."""
    file = lambda node: next(path for path in devices(node) if "redis" in path.parts) / "mount/late"
    on_primary, minors = file(primary), devices(primary)
    send(daemons(*NODES), signal.SIGSTOP)
    set_disk(primary, "fails")
    sh(f"head -c 64k /dev/urandom > {HOME}/late; dd if={HOME}/late of={on_primary} conv=fsync")
    until("DRBD has detached the disks", lambda: open("/proc/drbd").read().count("ds:UpToDate/Diskless") == len(minors))
    power_off(*NODES)
    heal()
    partition(replica, [primary, third])
    power_on(primary)
    power_on(third)
    until("it waits for the other copy", lambda: "may be newer" in conduct("why redis", third, False))
    heal()
    power_on(replica)
    sh(f"cmp {HOME}/late {file(node_at(wait_for_replicas()['redis']['copy']))}")


FAULTS = [primary_off, replica_off, primary_isolated, replica_isolated, copies_partitioned, tunnel_down,
          primary_frozen, drain, all_off, second_fault, primary_disk_fails, disk_fails_before_all_off]


def under_writes(fault):
    nodes = align()
    WRITERS.extend(map(Writers, [Postgres, Redis]))
    wait_for_writes()
    fault(*nodes)
    heal()
    wait_for_replicas()
    wait_for_writes()
    print("; ".join(writers.check() for writers in WRITERS))


# The other steps.

def set_up():
    HOME.mkdir()
    sh("""systemctl stop conductd; ip link add nodes up type dummy
        nft 'table ip partitions { chain input { type filter hook input priority 0; }; chain slow { type filter hook input priority 1; }; }'""")
    for node in NODES:
        sh(f"""ip address add {ip(node)}/32 dev nodes; truncate -s {DISK_BYTES} /disk{node}; mkdir /n{node}
            dmsetup create n{node} --table "0 {DISK_BYTES // 512} linear $(losetup -f --show /disk{node}) 0"
            mkfs.ext4 -q /dev/mapper/n{node}; mount /dev/mapper/n{node} /n{node}
            {daemon(node)} init {'--ca /n1/state' if node > 1 else ''}""")
        start(node)
        (HOME / "founded").touch()
        until("it is a member", lambda: len(json.loads(conduct("agents -o json", 1))) == node)
    assert "replicas/redis: it survives the loss of any one node" in (output := deploy(copies=1)), output
    replica = node_at(volumes()["redis"]["replica"]["copy"])
    until("the node of the replica has the image", lambda: sh(f"find /n{replica}/state -xdev -name redis-server"), interval=3)
    until("PostgreSQL is up", lambda: Postgres(1)).execute(
        "CREATE EXTENSION amcheck; CREATE TABLE last AS SELECT 0 AS place; "
        "CREATE TABLE writes (place int PRIMARY KEY, value bigint); CHECKPOINT; SELECT 1")
    deploy()
    wait_for_replicas()


def changes(primary, replica, third):
    """Moves, resizes and snapshots a volume, then drops and recreates its replica."""
    print(conduct(f"volume move replicas/postgres --to {ip(third)}"))
    print(conduct("volume resize replicas/postgres 128MiB"))
    assert int(conduct("exec postgres -- busybox df -m /var/lib/postgresql/data").split()[-5]) > 100
    assert "cannot shrink" in (output := conduct("volume resize replicas/postgres 100MiB", check=False)), output
    conduct("volume snapshot replicas/redis")
    deploy(copies=1)
    until("its replica is gone", lambda: len(glob.glob("/n?/state/volumes/replicas/postgres/*")) == 1)
    wait_for_writes()
    deploy()


def partition_during_drain(primary, replica, third):
    """Unsynced files survive a drain whose link fails while they are being flushed."""
    mount = lambda node: next(path for path in devices(node) if "redis" in path.parts) / "mount"
    slow_down_tunnels()
    sh(f"head -c 2M /dev/urandom > {HOME}/files; split -b 32k {HOME}/files {mount(primary)}/part")
    conduct(f"node drain --no-wait {ip(primary)}")
    until("Redis has exited", lambda: not sh("pgrep redis-server", check=False), interval=0.1)
    time.sleep(3)  # The node has its order by then, and needs 20 s for the files.
    partition(replica, [primary, third], only_tunnel=True)
    until("a copy is outdated", lambda: volumes()["redis"]["replica"]["status"] != "current")
    assert node_at(volumes()["redis"]["copy"]) == primary, "the copies have switched roles before the files were written"
    sh("nft flush chain ip partitions slow")
    heal()
    until("the copies have switched roles", lambda: node_at(wait_for_replicas()["redis"]["copy"]) == replica)
    sh(f"cat {mount(replica)}/part* | cmp - {HOME}/files; rm {mount(replica)}/part*")
    conduct(f"node undrain {ip(primary)}")


def damage(primary, replica, third):
    """Verification detects a corrupt block, and replacing the replica repairs it."""
    copy = wait_for_replicas()["redis"]["replica"]["copy"]
    directory = f"/n{replica}/state/volumes/replicas/redis/{copy['epoch']}"
    sh(f"dd if=/dev/urandom of={directory}/disk.ext4 bs=4k count=1 seek=8000 conv=notrunc,fsync; sync; echo 1 > /proc/sys/vm/drop_caches")
    sh(f"touch -d '8 days ago' /n{primary}/state/volumes/replicas/redis/*/compared")
    until("the copies differ", lambda: volumes()["redis"]["replica"]["differs"])
    until("an alert says so", lambda: "ReplicaMismatch" in conduct("monitor alerts", primary, False), interval=3)
    conduct(f"volume remove replicas/redis --copy {copy['epoch']} --yes")
    until("it has a new replica", lambda: wait_for_replicas()["redis"]["replica"]["copy"] != copy)


def resync_queue():
    """When three large volumes gain replicas at once, one resync is queued."""
    def deploy_with(copies):
        (HOME / "large.yaml").write_text(LARGE.replace("COPIES", str(copies)))
        conduct("-p large up -f large.yaml --no-wait")
    deploy_with(1)
    until("it runs", lambda: conduct("-p large exec box -- echo up"), interval=2)
    conduct("-p large exec box -- sh -c 'for name in a b c; do busybox dd if=/dev/zero of=/$name/file bs=1M count=400 conv=fsync; done'")
    deploy_with(2)
    states = lambda: sorted(re.findall(r"cs:(SyncTarget|PausedSyncT)", open("/proc/drbd").read()))
    until("one resync waits", lambda: states() == ["PausedSyncT", "SyncTarget", "SyncTarget"], interval=0.2)
    wait_for_replicas()
    assert sum(volume["replica"]["status"] == "current" for volume in volumes().values()) == 5
    conduct("-p large down -f large.yaml --volumes --yes")


def compare_copies(volume):
    directories = [f"/n{node_at(at)}/state/volumes/{volume['id']}/{at['epoch']}" for at in [volume["copy"], volume["replica"]["copy"]]]
    # A frozen file system has all its writes on both disks.
    sh(f"fsfreeze -f {directories[0]}/mount")
    try:
        sh(f"cmp {directories[0]}/disk.ext4 {directories[1]}/disk.ext4; cp {directories[1]}/disk.ext4 /copy")
    finally:
        sh(f"fsfreeze -u {directories[0]}/mount")
    sh("e2fsck -fn /copy; rm /copy")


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
        found = re.search(rf"{minor}: cs:(SyncSource|Connected).*\n.*ns:(\d+)", open("/proc/drbd").read())
        return int(found[2]) if found else 0

    deploy_with(1)
    [directory] = map(pathlib.Path, glob.glob("/n?/state/volumes/random/noise/*"))
    # ext4 keeps some blocks free for its own use.
    sh(f"echo 0 > /sys/fs/ext4/$(basename $(findmnt -no SOURCE {directory}/mount))/reserved_clusters")
    fill()
    assert any((directory / "disk.ext4").read_bytes()[-(256 << 10):]), "the end of the device has no data"
    deploy_with(2)
    compare_copies(volume := wait_for_replicas()["noise"])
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
        until("the copies are connected", lambda: f"{minor}: cs:Connected" in open("/proc/drbd").read())
        compare_copies(wait_for_replicas()["noise"])
    sh("sysctl vm.dirty_expire_centisecs=3000")
    conduct("-p random down -f random.yaml --volumes --yes")


def inspect():
    """Checks data integrity and that both copies are identical."""
    found = wait_for_replicas()
    conduct("exec postgres -- pg_amcheck -h 127.0.0.1 -U postgres --heapallindexed postgres")
    conduct("stop postgres")
    conduct("stop redis")
    for volume in found.values():
        compare_copies(volume)
    deploy()


def throughput():
    """Compares throughput with a manually configured DRBD pair with default settings over
    WireGuard.
    """
    primary, _, _ = align()
    ours = next(path for path in devices(primary) if "postgres" in path.parts) / "mount"
    sh(r"""cd /root; for n in 1 2; do wg genkey > key$n; truncate -s 160M /n$n/hand; done
        for n in 1 2; do o=$((3 - n)); ip link add hand$n type wireguard
          wg set hand$n listen-port 950$n private-key key$n peer $(wg pubkey < key$o) allowed-ips 0.0.0.0/0 endpoint 10.9.0.$o:950$o
          # Both ends are on this machine. Each connects to an address that is routed only through the tunnel.
          ip address add 10.8.$n.1/32 dev hand$n; ip link set hand$n up; ip route add 10.8.$n.2 dev hand$n
          sysctl -qw net.ipv4.conf.hand$n.accept_local=1 net.ipv4.conf.hand$n.rp_filter=0
          nft "table ip hand { chain in { type filter hook prerouting priority -400; iifname hand$n ip saddr set 10.8.$n.2 ip daddr set 10.8.$n.1 notrack; }; }"
          loop=$(losetup -f --show /n$n/hand); drbdmeta --force $n v08 $loop internal create-md
          drbdsetup new-resource hand$n; drbdsetup new-minor hand$n $n 0; drbdsetup attach $n $loop $loop internal; losetup -d $loop
          drbdsetup connect hand$n ipv4:10.8.$n.1:7789 ipv4:10.8.$n.2:7789 --protocol=C
        done""")
    until("they are connected", lambda: re.search(r" 1: cs:Connected", open("/proc/drbd").read()))
    sh("""drbdsetup new-current-uuid 1 --clear-bitmap; drbdsetup primary 1; mkdir /hand
        mkfs.ext4 -q -E nodiscard,lazy_itable_init=0 /dev/drbd1; mount /dev/drbd1 /hand""")
    for name, job in [("large writes", "--bs=1M --end_fsync=1 --loops=2"), ("commits", "--bs=8k --fdatasync=1 --runtime=8 --time_based")]:
        def rate(directory):
            done = sh(f"fio --name=x --directory={directory} --rw=write --size=24M {job} --unlink=1 --output-format=json")
            return json.loads(done)["jobs"][0]["write"]["bw"]
        own, hand = (sorted(rates)[2] for rates in zip(*[(rate(ours), rate("/hand")) for _ in range(5)]))
        print(f"{name}: {own} KiB/s, manual setup {hand} KiB/s, {100 * own // hand}%")
    sh("""umount /hand; rmdir /hand; nft delete table ip hand
        for n in 1 2; do drbdsetup down hand$n; ip link delete hand$n; rm /n$n/hand; done""")


def primary_disk_hangs():
    """DRBD 8.4 may never complete a flush that hung. Only a reboot frees that device, so this runs last."""
    primary, replica, third = align()
    WRITERS.extend(map(Writers, [Postgres, Redis]))
    wait_for_writes()
    sh(f"dmsetup suspend --nolockfs --noflush n{primary}")
    try:
        wait_for_disk_failover(replica, third)
    finally:
        sh(f"dmsetup resume n{primary}")

    def outcome():
        stale = [volume["replica"] for volume in volumes(third).values() if volume["replica"]["status"] != "current"]
        if not stale:
            return "recovered"
        blocked = re.findall(r"cs:StandAlone ro:Primary.* r-.*\n.* lo:0 pe:0 ua:0 ap:[1-9]", open("/proc/drbd").read())
        assert len(blocked) == len(stale) and all("hung" in (copy.get("problem") or "") for copy in stale), stale
        assert "DiskFailing" in conduct("monitor alerts", third, False)
        return "needs a reboot"
    print(until("each old copy has resynced or is reported as blocked", outcome, interval=2))
    wait_for_writes()
    print("; ".join(writers.check() for writers in WRITERS))


def tear_down():
    conduct("down --volumes --yes")
    until("all copies are gone", lambda: "cs:" not in open("/proc/drbd").read())
    for node in NODES:
        until("its processes have exited", lambda: send(processes(node), signal.SIGKILL) or not processes(node))
        until("its disk is free", lambda: sh(f"umount -R /n{node}; echo done"))
        sh(f"dmsetup remove --retry n{node}; losetup -d $(losetup -nO NAME -j /disk{node}); rm -r /disk{node} /n{node}")
    sh(f"ip link delete nodes; nft delete table ip partitions; rm -r {HOME}; systemctl start conductd")


STEP, RUN, WRITERS = globals()[sys.argv[1]], int((sys.argv[2:] or [0])[0]), []
under_writes(STEP) if STEP in [*FAULTS, partition_during_drain, changes, damage] else STEP()
