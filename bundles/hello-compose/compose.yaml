name: hello

services:
  greeter:
    # A bundle needs neither root nor a registry. For a container, write "image: nginx" instead.
    x-conduct: {bundle: ./greeter}
    environment:
      GREETING: ${GREETING:-Hello}
    deploy:
      replicas: 3
