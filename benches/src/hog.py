"""Uses up the resource that its argument names.

The amounts exceed what a benchmark node allows, but are finite in case it enforces no limits.
"""
import os
import sys
import time

MEBIBYTE = 1 << 20


def cpu():
    while True:
        pass


def memory():
    return [b"x" * MEBIBYTE for _ in range(1536)]


def fork():
    os.execvp("sleep", ["sleep", "120"])


def fsync():
    with open(os.path.expanduser("~/hog"), "wb", buffering=0) as file:
        for _ in range(64):
            file.write(b"x" * MEBIBYTE)
            os.fsync(file.fileno())


work, children_max = {
    "cpu": (cpu, 4 * os.cpu_count()),
    "memory": (memory, 1),
    "fork": (fork, 1500),
    "fsync": (fsync, 4),
}[sys.argv[1]]

children = 0
while True:
    try:
        while children < children_max:
            if os.fork() == 0:
                work()
                os._exit(0)
            children += 1
    except OSError:
        time.sleep(0.001)  # The node's limit is reached.
    if children:
        pid, status = os.waitpid(-1, 0 if children == children_max else os.WNOHANG)
        children -= pid != 0
        if os.WEXITSTATUS(status):
            sys.exit("a child failed")
