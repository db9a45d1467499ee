# A second up runs a completed job again, and leaves its dependent running.
services:
  job: {image: busybox, command: sh -c 'echo job >> /data/runs', volumes: ["data:/data"]}
  app:
    image: busybox
    command: sh -c 'echo app >> /data/runs; exec sleep 600'
    stop_grace_period: 0s
    volumes: ["data:/data"]
    depends_on: {job: {condition: service_completed_successfully}}
volumes: {data: }
