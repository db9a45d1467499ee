# valid: minio, buckets
services:
  minio:
    image: quay.io/minio/minio:RELEASE.2024-05-10T01-41-38Z
    command: server /data --console-address ":9001"
  buckets:
    image: minio/mc
    restart: "no"
    depends_on: [minio]
    entrypoint: >
      /bin/sh -c "
      mc alias set local http://minio:9000 $$KEY $$SECRET;
      mc mb -p local/uploads
      "
