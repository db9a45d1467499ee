# Limits, sysctls and capabilities apply to the main process.
services:
  app:
    image: busybox
    ulimits: {nofile: {soft: 500, hard: 600}, core: 0}
    sysctls: {kernel.shmmax: 123456, net.core.somaxconn: 99}
    shm_size: 8m
    cap_drop: [ALL]
    cap_add: [CHOWN, NET_BIND_SERVICE]
    command:
      - sh
      - -c
      - |
        echo limits $$(ulimit -Sn) $$(ulimit -Hn) $$(ulimit -Hc)
        echo sysctls $$(cat /proc/sys/kernel/shmmax /proc/sys/net/core/somaxconn)
        echo shm $$(df -k /dev/shm | awk 'END {print $$2}')
        echo $$(grep CapEff /proc/1/status)
        echo pid $$$$ umask $$(umask)
