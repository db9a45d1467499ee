# An override file merges mappings, and replaces mounts by their target.
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    user: "1000"
    working_dir: /tmp
    group_add: ["10"]
    environment: [KEPT=base, CHANGED=base]
    tmpfs: ["/cache:mode=700"]
    volumes: ["./base.txt:/file:ro"]
    secrets: [base]
secrets:
  base: {file: base.txt}
  other: {file: other.txt}
