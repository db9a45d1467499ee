# Only mounts are writable in a read-only container.
services:
  app:
    image: busybox
    command: sh -c 'touch /file /tmp/file /run/file /scratch/file /data/file; exec sleep 600'
    stop_signal: KILL
    read_only: true
    tmpfs: [/run, /scratch]
    volumes: ["data:/data"]
volumes:
  data:
