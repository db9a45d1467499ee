# Inherited paths are relative to the file that declares them.
services:
  app:
    extends: {file: common/services.yaml, service: middle}
    environment: {LEVEL: app}
