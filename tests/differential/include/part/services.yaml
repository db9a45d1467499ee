services:
  app:
    image: busybox
    command: sh -c 'echo $SHARED $$(cat /note /run/secrets/password)'
    volumes: ["./$FILE_NAME:/note:ro"]
    secrets: [password]
secrets:
  password: {environment: PASSWORD}
