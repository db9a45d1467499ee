include:
  - conf/common.yaml
services:
  docs:
    build: https://git.example/docs.git#main:site
  api:
    build:
      context: app
      dockerfile: ""
      ssh: [default]
      additional_contexts: {docs: "service:docs"}
  local:
    build: file:///root/secrets.git # error: must be a directory or a Git repository
  loop:
    build:
      context: app
      additional_contexts: {base: "service:loop"} # error: service contexts are circular
