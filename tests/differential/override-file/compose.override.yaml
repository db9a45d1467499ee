services:
  app:
    user:
    working_dir: !reset null
    group_add: !override ["20"]
    environment: {CHANGED: override}
    tmpfs: ["/cache:mode=777"]
    volumes: ["./other.txt:/file:ro"]
    secrets: [{source: other, target: /run/secrets/base}]
