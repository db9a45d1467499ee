# Which container each name reaches from two networks, and what reverse lookups return.
x-service: &service
  image: busybox
  command: sh -c 'echo $$WHO > /tmp/index.html; exec httpd -f -h /tmp'
  stop_grace_period: 0s
services:
  front:
    <<: *service
    environment: [WHO=front]
    links: ["both:linked"]
  both:
    <<: *service
    environment: [WHO=both]
    hostname: box
    networks:
      default: {aliases: [db]}
      inner: {aliases: [hidden]}
  back:
    <<: *service
    environment: [WHO=back]
    container_name: network-names-custom
    networks:
      inner: {aliases: [db]}
networks:
  inner: {name: network-names-lan, internal: true}
