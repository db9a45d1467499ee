# The user determines the groups and the home directory.
services:
  named:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    user: nobody
    group_add: ["4242", root]
  unknown:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    user: "1234"
    working_dir: /created/for/it
