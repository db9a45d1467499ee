services:
  memcached:
    image: memcached
   command: -m 64 # error: this is not valid YAML
