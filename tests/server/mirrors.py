"""Three nodes on one server, with PostgreSQL and Redis on mirrored volumes. `mirrors.py STEP [RUN]`.

Each node has an address, a tunnel of the kernel, and a disk that can lose power. A fault is played under
writers on all three nodes. A write appends a unique value to a list, and its answer is its place there. So a
second writer, or an older copy, gives out a place twice. Nothing here asks the cluster what is lost.
"""

import glob, json, os, pathlib, re, signal, socket, subprocess, sys, threading, time

import psycopg2

NODES, OFF = [1, 2, 3], set()
PATIENCE = 600
DISK_BYTES = 3 << 30
HOME = pathlib.Path("/root/mirrors")

# Small segments keep the volume small. All that makes a commit safe is on.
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
    x-conduct: {conf: {start-timeout: 10m}}
  redis:
    image: redis:7
    command: redis-server --protected-mode no --save "" --appendonly yes --appendfsync always
    ports: ["6379:6379"]
    volumes: ["redis:/data"]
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


def until(what, probe, pause=0.5, patience=PATIENCE):
    end, last = time.time() + patience, None
    while time.time() < end:
        try:
            if last := probe():
                return last
        except (AssertionError, OSError, psycopg2.Error) as error:
            last = error
        time.sleep(pause)
    raise AssertionError(f"waited in vain until {what}: {last}")


def ip(node):
    return f"10.9.0.{node}"


def node_at(location):
    return int(location["host"].rsplit(".", 1)[1])


# The machines.

def daemon(node):
    seeds = ",".join(f'\\"{ip(it)}:9004\\"' for it in NODES)
    return (f"conductd -Dconduct.ip={ip(node)} -Dconduct.state-dir=/n{node}/state -Dconduct.ingress.enabled=on "
            f"-Dconduct.network.port={9100 + node} -Dconduct.network.mode=internal -Dconduct.docker=/none "
            f"-Dconduct.status.port={9200 + node} -Dconduct.locator.port={9300 + node} -Dconduct.dns.port={9400 + node}"
            + (f" -Dconduct.seeds=[{seeds}]" if (HOME / "founded").exists() else ""))


def processes(node):
    parents, own = {}, set()
    for folder in glob.glob("/proc/[0-9]*"):
        try:
            pid, state = int(folder[6:]), open(f"{folder}/stat").read().rsplit(")", 1)[1].split()
            if state[0] != "Z":
                parents[pid] = int(state[1])
                own |= {pid} if f"/n{node}/state" in open(f"{folder}/cmdline").read() else set()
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


def cut(one, others, only_tunnel=False):
    pairs = [pair for other in others for pair in [(one, other), (other, one)]]
    rules = [f"udp sport {9100 + a} udp dport {9100 + b}" for a, b in pairs]
    rules += [] if only_tunnel else [f"udp dport != 9101-9103 ip saddr {ip(a)} ip daddr {ip(b)}" for a, b in pairs]
    rules += [] if only_tunnel else [f"meta l4proto != udp ip saddr {ip(a)} ip daddr {ip(b)}" for a, b in pairs]
    sh("nft -f - <<END\n" + "".join(f"add rule ip cuts input {it} drop\n" for it in rules) + "END")


def slow_down_tunnels():
    sh("nft add rule ip cuts slow udp sport 9101-9103 meta length gt 1000 limit rate over 100 kbytes/second drop")


def heal():
    sh("nft flush chain ip cuts input")


def others(*nodes):
    return [it for it in NODES if it not in nodes]


def set_disk(node, kind):
    """A disk that `drops` writes reports success, like one that has lost power with a full cache."""
    loop = sh(f"losetup -nO NAME -j /disk{node}")
    table = {"works": f"linear {loop} 0", "drops": f"flakey {loop} 0 0 60 1 drop_writes",
             "fails": f"flakey {loop} 0 0 60 1 error_writes"}[kind]
    sh(f"dmsetup load n{node} --table '0 {DISK_BYTES // 512} {table}'; dmsetup resume --nolockfs n{node}")


def devices(node):
    """The minor of each mirrored copy of a node, by its folder."""
    # A device that has lost its disk is still mounted.
    mounts = re.findall(rf"^/dev/drbd(\d+) (/n{node}/state/volumes/\S+)/mount ", open("/proc/mounts").read(), re.M)
    found = {pathlib.Path(folder): int(minor) for minor, folder in mounts}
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
        cut(node, others(node))
        # Its open connections would keep the tunnel and its port for minutes.
        sh(f"nsenter -t $(pgrep -f '^[^ ]* router /n{node}/') -n ip link delete wg0")
    pids = set().union(pids, *map(processes, nodes))
    send(pids, signal.SIGKILL)
    for node in nodes:
        set_disk(node, "drops")


def power_on(node):
    """Takes from the kernel what a machine would have forgotten. None of its writes reaches the disk."""
    shown = sh("drbdsetup show all").split("resource ")
    for folder, minor in devices(node).items():
        text = next(it for it in shown if re.search(rf"minor {minor};", it))
        ends = [f"ipv4:{it}" for it in re.findall(r"ipv4 ([\d.:]+);", text)]
        sh(f"drbdsetup disconnect {' '.join(sorted(ends))} --force=yes; true", check=False)
        sh(f"drbdsetup resume-io {minor}", check=False)
        sh(f"umount -l {folder}/mount", check=False)
        until("the device is free", lambda: sh(f"drbdsetup down {text.split()[0]}; echo done"))
    for text in sh("drbdsetup show all").split("resource ")[1:]:
        if "meta-disk" not in text:
            sh(f"drbdsetup down {text.split()[0]}")
    until("its processes have ended", lambda: send(processes(node), signal.SIGKILL) or not processes(node))
    until("its disk is free", lambda: sh(f"umount -R /n{node}; echo done"))
    set_disk(node, "works")
    sh(f"blockdev --flushbufs /dev/mapper/n{node}; mount /dev/mapper/n{node} /n{node}")
    start(node)
    OFF.remove(node)


def start(node):
    """As under systemd, a daemon starts again that its watchdog has ended."""
    sh(f"setsid bash -c 'until {daemon(node)} run; do sleep 1; done' >> /n{node}.log 2>&1 < /dev/null &")


def conduct(words, node=None, check=True):
    node = node or others(*OFF)[0]
    return sh(f"cd {HOME}; CONDUCT_STATE_DIR=/n{node}/state conduct {words}", check)


def volumes(node=None):
    return {it["id"].split("/")[1]: it for it in json.loads(conduct("volume list -o json", node))}


def wait_for_mirrors():
    def probe():
        found = volumes()
        is_well = lambda it: it["state"] in ["ready", "full"] and (it.get("mirror") or {}).get("status", "current") == "current" \
            and any(user["ready"] for user in it["users"])
        assert all(map(is_well, found.values())), found
        return found
    return until("all volumes are ready, with their mirrors", probe, pause=2)


def apply(copies=2):
    (HOME / "compose.yaml").write_text(COMPOSE.replace("COPIES", str(copies)))
    return conduct("apply --wait-timeout 800 2>&1")


def align():
    """Gives both volumes the same nodes, so that each fault hits both. Returns them, and the third."""
    wanted, redis = (wait_for_mirrors()[it] for it in ["postgres", "redis"])
    primary, mirror = node_at(wanted["copy"]), node_at(wanted["mirror"]["copy"])
    if (node_at(redis["copy"]), node_at(redis["mirror"]["copy"])) != (primary, mirror):
        for node in [mirror, primary]:
            conduct(f"volume move mirrors/redis --to {ip(node)}")
        wait_for_mirrors()
    return primary, mirror, others(primary, mirror)[0]


# The writers.

class Postgres:
    def __init__(self, node):
        self.connection = psycopg2.connect(host=ip(node), user="postgres", sslmode="disable", connect_timeout=10)
        self.connection.autocommit = True

    def ask(self, query):
        with self.connection.cursor() as cursor:
            cursor.execute(query)
            return [row[0] for row in cursor.fetchall()]

    def append(self, value):
        return self.ask("WITH next AS (UPDATE last SET place = place + 1 RETURNING place) "
                        f"INSERT INTO writes SELECT place, {value} FROM next RETURNING place")[0]

    def all(self):
        return self.ask("SELECT value FROM writes ORDER BY place")


class Redis:
    def __init__(self, node):
        self.stream = socket.create_connection((ip(node), 6379), timeout=120).makefile("rwb", 0)

    def ask(self, command, kind):
        self.stream.write(command.encode() + b"\r\n")
        line = self.stream.readline()
        assert line.startswith(kind) and line.endswith(b"\n"), line
        return int(line[1:])

    def append(self, value):
        return self.ask(f"RPUSH writes {value}", b":")

    def all(self):
        count, lines = self.ask("LRANGE writes 0 -1", b"*"), open(self.stream.fileno(), "rb", closefd=False)
        self.stream._sock.settimeout(None)
        return [int(lines.readline() and lines.readline()) for _ in range(count)]


class Writers:
    """One for each node. It waits for a late answer, because that counts too."""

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
        until(f"{self.engine.__name__} acknowledges writes", fresh, pause=0.2)

    def check(self):
        self.is_paused = True
        acknowledged = list(self.acknowledged)
        stored = until("the database can be read", lambda: self.engine(1).all())
        lost = [it for it in acknowledged if stored[it[0] - 1:it[0]] != [it[1]]]
        assert not lost, f"{self.engine.__name__} has lost the writes {lost}"
        self.file.write_text(json.dumps(acknowledged))
        ends = sorted(end for _, end in self.times)
        pause = max(later - earlier for earlier, later in zip(ends, ends[1:]))
        return f"{self.engine.__name__} paused {pause:.1f} s, and has all {len(acknowledged) - self.before} writes"


def wait_for_writes():
    for it in WRITERS:
        it.wait_for_writes()


# The faults. Each ends with all nodes on, and all links whole.

def primary_off(primary, mirror, third):
    power_off(primary)
    until("status reports the failover", lambda: "failover in progress" in conduct("status", third, False))
    why = until("why reports the failover", lambda: "failing over" in (said := conduct("why mirrors-postgres", third, False)) and said)
    assert "restore" not in why, why
    wait_for_writes()
    power_on(primary)


def mirror_off(primary, mirror, third):
    power_off(mirror)
    wait_for_writes()
    power_on(mirror)


def primary_cut_off(primary, mirror, third):
    cut(primary, [mirror, third])
    wait_for_writes()


def mirror_cut_off(primary, mirror, third):
    primary_cut_off(mirror, primary, third)


def cut_between_copies(primary, mirror, third):
    cut(primary, [mirror])
    wait_for_writes()


def tunnel_cut(primary, mirror, third):
    cut(mirror, [primary, third], only_tunnel=True)
    wait_for_writes()


def primary_frozen(primary, mirror, third):
    """It wakes while it is still cut off, with clients that wait for their answers."""
    send(pids := processes(primary), signal.SIGSTOP)
    cut(primary, [mirror, third])
    wait_for_writes()
    send(pids, signal.SIGCONT)
    wait_for_writes()


def drain(primary, mirror, third):
    conduct(f"node drain {ip(primary)}")
    wait_for_writes()
    assert all(node_at(it["copy"]) == mirror for it in volumes().values())
    conduct(f"node undrain {ip(primary)}")


def all_off(primary, mirror, third):
    """Each of the three is the last to return in turn."""
    order = [primary, mirror, third][RUN % 3:] + [primary, mirror, third][:RUN % 3]
    power_off(*NODES)
    heal()
    cut(order[2], order[:2])
    power_on(order[0])
    power_on(order[1])
    if order[2] == third:
        wait_for_writes()
    else:
        until("it waits for the other copy", lambda: "may be newer" in conduct("why mirrors-postgres", third, False))
    power_on(order[2])


def second_fault(primary, mirror, third):
    """The primary is lost while the mirror takes over what it has missed."""
    power_off(mirror)
    wait_for_writes()
    for folder, minor in devices(primary).items():
        sh(f"dd if=/dev/urandom of={folder}/mount/filling bs=1M count=8 conv=fsync")
    # So the rebuild takes longer than it does to notice it.
    slow_down_tunnels()
    heal()
    power_on(mirror)
    until("both rebuilds run", lambda: open("/proc/drbd").read().count("cs:SyncTarget") == 2, pause=0.1)
    power_off(primary)
    sh("nft flush chain ip cuts slow")
    for name in ["postgres", "redis"]:
        until("it says what it waits for", lambda: "which is down" in conduct(f"why mirrors-{name}", third, False))
    assert not any(os.path.ismount(it / "mount") for it in devices(mirror)), "half a copy was promoted"
    power_on(primary)


def wait_for_disk_failover(mirror, third):
    until("the volumes have failed over", lambda: all(node_at(it["copy"]) == mirror for it in volumes(third).values()), pause=2)
    wait_for_writes()
    until("an alert fires", lambda: "DiskFailing" in conduct("monitor alerts", third, False), pause=2)


def primary_disk_fails(primary, mirror, third):
    set_disk(primary, "fails")
    wait_for_disk_failover(mirror, third)
    power_off(primary)
    power_on(primary)


def disk_fails_before_all_off(primary, mirror, third):
    """Writes reach only the mirror, and no daemon learns of it. The primary boots first."""
    file = lambda node: next(it for it in devices(node) if "redis" in it.parts) / "mount/late"
    on_primary, minors = file(primary), devices(primary)
    send(daemons(*NODES), signal.SIGSTOP)
    set_disk(primary, "fails")
    sh(f"head -c 64k /dev/urandom > {HOME}/late; dd if={HOME}/late of={on_primary} conv=fsync")
    until("DRBD has detached the disks", lambda: open("/proc/drbd").read().count("ds:UpToDate/Diskless") == len(minors))
    power_off(*NODES)
    heal()
    cut(mirror, [primary, third])
    power_on(primary)
    power_on(third)
    until("it waits for the other copy", lambda: "may be newer" in conduct("why mirrors-redis", third, False))
    heal()
    power_on(mirror)
    sh(f"cmp {HOME}/late {file(node_at(wait_for_mirrors()['redis']['copy']))}")


FAULTS = [primary_off, mirror_off, primary_cut_off, mirror_cut_off, cut_between_copies, tunnel_cut,
          primary_frozen, drain, all_off, second_fault, primary_disk_fails, disk_fails_before_all_off]


def under_writes(fault):
    nodes = align()
    WRITERS.extend(map(Writers, [Postgres, Redis]))
    wait_for_writes()
    fault(*nodes)
    heal()
    wait_for_mirrors()
    wait_for_writes()
    print("; ".join(it.check() for it in WRITERS))


# The other steps.

def set_up():
    HOME.mkdir()
    sh("""systemctl stop conductd; ip link add nodes up type dummy
        nft 'table ip cuts { chain input { type filter hook input priority 0; }; chain slow { type filter hook input priority 1; }; }'""")
    for node in NODES:
        sh(f"""ip address add {ip(node)}/32 dev nodes; truncate -s {DISK_BYTES} /disk{node}; mkdir /n{node}
            dmsetup create n{node} --table "0 {DISK_BYTES // 512} linear $(losetup -f --show /disk{node}) 0"
            mkfs.ext4 -q /dev/mapper/n{node}; mount /dev/mapper/n{node} /n{node}
            {daemon(node)} init {'--authority /n1/state' if node > 1 else ''}""")
        start(node)
        (HOME / "founded").touch()
        until("it is a member", lambda: len(json.loads(conduct("agents -o json", 1))) == node)
    assert "mirrors/redis: it survives the loss of any one node" in (said := apply(copies=1)), said
    mirror = node_at(volumes()["redis"]["mirror"]["copy"])
    until("the node of the mirror has the image", lambda: sh(f"find /n{mirror}/state -xdev -name redis-server"), pause=3)
    until("PostgreSQL is up", lambda: Postgres(1)).ask(
        "CREATE EXTENSION amcheck; CREATE TABLE last AS SELECT 0 AS place; "
        "CREATE TABLE writes (place int PRIMARY KEY, value bigint); CHECKPOINT; SELECT 1")
    apply()
    wait_for_mirrors()


def changes(primary, mirror, third):
    """A mirror on the third node, a larger size, a snapshot, one copy and two again."""
    print(conduct(f"volume move mirrors/postgres --to {ip(third)}"))
    print(conduct("volume resize mirrors/postgres 128MiB"))
    assert int(conduct("exec mirrors-postgres -- busybox df -m /var/lib/postgresql/data").split()[-5]) > 100
    assert "only grows" in (said := conduct("volume resize mirrors/postgres 100MiB", check=False)), said
    conduct("volume snapshot mirrors/redis")
    apply(copies=1)
    until("its mirror is gone", lambda: len(glob.glob("/n?/state/volumes/mirrors/postgres/*")) == 1)
    wait_for_writes()
    apply()


def cut_during_switch(primary, mirror, third):
    """Files that nobody has synced survive a drain whose link breaks while they are written out."""
    mount = lambda node: next(it for it in devices(node) if "redis" in it.parts) / "mount"
    slow_down_tunnels()
    sh(f"head -c 2M /dev/urandom > {HOME}/files; split -b 32k {HOME}/files {mount(primary)}/part")
    conduct(f"node drain --no-wait {ip(primary)}")
    until("Redis has ended", lambda: not sh("pgrep redis-server", check=False), pause=0.1)
    time.sleep(3)  # The node has its order by then, and needs 20 s for the files.
    cut(mirror, [primary, third], only_tunnel=True)
    until("a copy is outdated", lambda: volumes()["redis"]["mirror"]["status"] != "current")
    assert node_at(volumes()["redis"]["copy"]) == primary, "the copies have changed places before the files were written"
    sh("nft flush chain ip cuts slow")
    heal()
    until("the copies have changed places", lambda: node_at(wait_for_mirrors()["redis"]["copy"]) == mirror)
    sh(f"cat {mount(mirror)}/part* | cmp - {HOME}/files; rm {mount(mirror)}/part*")
    conduct(f"node undrain {ip(primary)}")


def damage(primary, mirror, third):
    """The comparison finds a changed block, and a new mirror ends that."""
    copy = wait_for_mirrors()["redis"]["mirror"]["copy"]
    folder = f"/n{mirror}/state/volumes/mirrors/redis/{copy['epoch']}"
    sh(f"dd if=/dev/urandom of={folder}/disk.ext4 bs=4k count=1 seek=8000 conv=notrunc,fsync; sync; echo 1 > /proc/sys/vm/drop_caches")
    sh(f"touch -d '8 days ago' /n{primary}/state/volumes/mirrors/redis/*/compared")
    until("the copies differ", lambda: volumes()["redis"]["mirror"]["differs"])
    until("an alert says so", lambda: "CopiesDiffer" in conduct("monitor alerts", primary, False), pause=3)
    conduct(f"volume remove mirrors/redis --copy {copy['epoch']} --yes")
    until("it has a new mirror", lambda: wait_for_mirrors()["redis"]["mirror"]["copy"] != copy)


def queue_of_rebuilds():
    """Of three large volumes that get their mirrors together, one waits for its turn."""
    def apply_with(copies):
        (HOME / "large.yaml").write_text(LARGE.replace("COPIES", str(copies)))
        conduct("-p large apply -f large.yaml --detach")
    apply_with(1)
    until("it runs", lambda: conduct("-p large exec box -- echo up"), pause=2)
    conduct("-p large exec box -- sh -c 'for it in a b c; do busybox dd if=/dev/zero of=/$it/file bs=1M count=400 conv=fsync; done'")
    apply_with(2)
    states = lambda: sorted(re.findall(r"cs:(SyncTarget|PausedSyncT)", open("/proc/drbd").read()))
    until("one rebuild waits", lambda: states() == ["PausedSyncT", "SyncTarget", "SyncTarget"], pause=0.2)
    wait_for_mirrors()
    assert sum(it["mirror"]["status"] == "current" for it in volumes().values()) == 5
    conduct("-p large down -f large.yaml --volumes --yes")


def compare_copies(volume):
    folders = [f"/n{node_at(at)}/state/volumes/{volume['id']}/{at['epoch']}" for at in [volume["copy"], volume["mirror"]["copy"]]]
    # A frozen file system has all its writes on both disks.
    sh(f"fsfreeze -f {folders[0]}/mount")
    try:
        sh(f"cmp {folders[0]}/disk.ext4 {folders[1]}/disk.ext4; cp {folders[1]}/disk.ext4 /copy")
    finally:
        sh(f"fsfreeze -u {folders[0]}/mount")
    sh("e2fsck -fn /copy; rm /copy")


def random_data():
    """Random bytes up to the last block reach the mirror, even if it loses power during or after a resync."""
    def apply_with(copies):
        (HOME / "random.yaml").write_text(RANDOM.replace("COPIES", str(copies)))
        conduct("-p random apply -f random.yaml --wait-timeout 800")

    def fill():
        said = sh(f"dd if=/dev/urandom of={folder}/mount/data/file bs=64k conv=notrunc; true", check=False)
        assert "No space left" in said, said
        sh(f"sync -f {folder}/mount")

    def resynced_kib():
        found = re.search(rf"{minor}: cs:(SyncSource|Connected).*\n.*ns:(\d+)", open("/proc/drbd").read())
        return int(found[2]) if found else 0

    apply_with(1)
    [folder] = map(pathlib.Path, glob.glob("/n?/state/volumes/random/noise/*"))
    # ext4 keeps some blocks free for its own use.
    sh(f"echo 0 > /sys/fs/ext4/$(basename $(findmnt -no SOURCE {folder}/mount))/reserved_clusters")
    fill()
    assert any((folder / "disk.ext4").read_bytes()[-(256 << 10):]), "the end of the device has no data"
    apply_with(2)
    compare_copies(volume := wait_for_mirrors()["noise"])
    mirror, minor = node_at(volume["mirror"]["copy"]), devices(node_at(volume["copy"]))[folder]
    sh("sysctl vm.dirty_expire_centisecs=360000")
    for lost_after_kib in [4 << 10, None]:
        power_off(mirror)
        fill()
        heal()
        power_on(mirror)
        if lost_after_kib:
            until("the resync is under way", lambda: resynced_kib() > lost_after_kib, pause=0.05)
        else:
            until("the mirror is current", lambda: volumes()["noise"]["mirror"]["status"] == "current")
        power_off(mirror)
        until("the loss is noticed", lambda: volumes()["noise"]["mirror"]["status"] != "current")
        heal()
        power_on(mirror)
        until("the copies are connected", lambda: f"{minor}: cs:Connected" in open("/proc/drbd").read())
        compare_copies(wait_for_mirrors()["noise"])
    sh("sysctl vm.dirty_expire_centisecs=3000")
    conduct("-p random down -f random.yaml --volumes --yes")


def inspect():
    """The data is sound, and the copies are equal."""
    found = wait_for_mirrors()
    conduct("exec mirrors-postgres -- pg_amcheck -h 127.0.0.1 -U postgres --heapallindexed postgres")
    conduct("stop mirrors-postgres")
    conduct("stop mirrors-redis")
    for volume in found.values():
        compare_copies(volume)
    apply()


def throughput():
    """Against a pair that `drbdadm` sets up with its defaults, through a tunnel of WireGuard."""
    primary, _, _ = align()
    ours = next(it for it in devices(primary) if "postgres" in it.parts) / "mount"
    sh(r"""cd /root; for n in 1 2; do wg genkey > key$n; truncate -s 160M /n$n/hand; done
        for n in 1 2; do o=$((3 - n)); ip link add hand$n type wireguard
          wg set hand$n listen-port 950$n private-key key$n peer $(wg pubkey < key$o) allowed-ips 0.0.0.0/0 endpoint 10.9.0.$o:950$o
          # Both ends are on this machine. Each calls an address that only the tunnel leads to.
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
        def rate(folder):
            done = sh(f"fio --name=x --directory={folder} --rw=write --size=24M {job} --unlink=1 --output-format=json")
            return json.loads(done)["jobs"][0]["write"]["bw"]
        own, hand = (sorted(it)[2] for it in zip(*[(rate(ours), rate("/hand")) for _ in range(5)]))
        print(f"{name}: {own} KiB/s, by hand {hand} KiB/s, {100 * own // hand} %")
    sh("""umount /hand; rmdir /hand; nft delete table ip hand
        for n in 1 2; do drbdsetup down hand$n; ip link delete hand$n; rm /n$n/hand; done""")


def primary_disk_hangs():
    """DRBD 8.4 may never complete a flush that hung. Only a reboot frees that device, so this runs last."""
    primary, mirror, third = align()
    WRITERS.extend(map(Writers, [Postgres, Redis]))
    wait_for_writes()
    sh(f"dmsetup suspend --nolockfs --noflush n{primary}")
    try:
        wait_for_disk_failover(mirror, third)
    finally:
        sh(f"dmsetup resume n{primary}")

    def outcome():
        stale = [volume["mirror"] for volume in volumes(third).values() if volume["mirror"]["status"] != "current"]
        if not stale:
            return "recovered"
        blocked = re.findall(r"cs:StandAlone ro:Primary.* r-.*\n.* lo:0 pe:0 ua:0 ap:[1-9]", open("/proc/drbd").read())
        assert len(blocked) == len(stale) and all("hangs" in (copy.get("problem") or "") for copy in stale), stale
        assert "DiskFailing" in conduct("monitor alerts", third, False)
        return "needs a reboot"
    print(until("each old copy has resynced or is reported as blocked", outcome, pause=2))
    wait_for_writes()
    print("; ".join(writers.check() for writers in WRITERS))


def tear_down():
    conduct("down --volumes --yes")
    until("all copies are gone", lambda: "cs:" not in open("/proc/drbd").read())
    for node in NODES:
        until("its processes have ended", lambda: send(processes(node), signal.SIGKILL) or not processes(node))
        until("its disk is free", lambda: sh(f"umount -R /n{node}; echo done"))
        sh(f"dmsetup remove --retry n{node}; losetup -d $(losetup -nO NAME -j /disk{node}); rm -r /disk{node} /n{node}")
    sh(f"ip link delete nodes; nft delete table ip cuts; rm -r {HOME}; systemctl start conductd")


STEP, RUN, WRITERS = globals()[sys.argv[1]], int((sys.argv[2:] or [0])[0]), []
under_writes(STEP) if STEP in [*FAULTS, cut_during_switch, changes, damage] else STEP()
