# Setuid binaries work unless no-new-privileges is set, and a seccomp profile applies.
x-setuid: &setuid
  image: busybox
  command:
    - sh
    - -c
    - |
      grep NoNewPrivs /proc/self/status
      cp /bin/busybox /grep && chown 7 /grep && chmod 4755 /grep
      /grep ^Uid /proc/self/status
services:
  default: *setuid
  hardened:
    <<: *setuid
    security_opt: ["no-new-privileges:true"]
  filtered:
    image: busybox
    security_opt: ["seccomp=profile.json"]
    command: sh -c 'mkdir /new; ln -s a /link && echo linked'
