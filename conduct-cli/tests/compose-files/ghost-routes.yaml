# valid: blog
services:
  blog:
    image: ghost:5
    x-conduct:
      routes:
        - {host: blog.example.com, path-beg: /}
      conf: {exclusive: true, disk-limit: 20 GiB}
      component:
        health:
          start: {type: http, path: /ghost/}
