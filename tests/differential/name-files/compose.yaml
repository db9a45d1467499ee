# What /etc/hosts, /etc/hostname and /etc/resolv.conf contain, and who may write them.
x-service: &service
  image: busybox
  command: sleep 600
  stop_grace_period: 0s
services:
  app:
    <<: *service
    hostname: box
    domainname: corp.test
    dns_search: corp.test
    dns_opt: ["timeout:1", "ndots:2"]
    extra_hosts: ["mail:192.0.2.1", "mail:192.0.2.2"]
  frozen:
    <<: *service
    read_only: true
