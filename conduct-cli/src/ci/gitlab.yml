# Deploys @BRANCH@, and a preview of each merge request that is not from a fork.
.conduct:
  stage: deploy
  image: buildpack-deps:bookworm-scm
  id_tokens:
    CONDUCT_ID_TOKEN:
      aud: $CONDUCT_CLUSTER
  variables:
    BUILDAH_ISOLATION: chroot
    STORAGE_DRIVER: vfs
    # Pins conduct @VERSION@. For another version, copy the line of install.sh from its SHA256SUMS.
    INSTALLER_SHA256: "@INSTALLER@"
  before_script:
    # Only services with a build section need Buildah.
    - apt-get update -qq && apt-get install -qqy buildah
    - curl -fsSL "$CONDUCT_DOWNLOAD/install.sh" -o /tmp/install.sh
    - echo "$INSTALLER_SHA256  /tmp/install.sh" | sha256sum --check
    - sh /tmp/install.sh --client --from "$CONDUCT_DOWNLOAD"
    - conduct login --ci

preview:
  extends: .conduct
  rules:
    - if: $CI_MERGE_REQUEST_IID && $CI_MERGE_REQUEST_SOURCE_PROJECT_ID == $CI_MERGE_REQUEST_PROJECT_ID
  resource_group: preview-$CI_MERGE_REQUEST_IID
  environment:
    name: preview/$CI_MERGE_REQUEST_IID
    on_stop: remove-preview
  script:
    - conduct up @OPTIONS@ --preview "pr-$CI_MERGE_REQUEST_IID"

# GitLab starts this job when the merge request is merged or closed.
remove-preview:
  extends: .conduct
  rules:
    - if: $CI_MERGE_REQUEST_IID && $CI_MERGE_REQUEST_SOURCE_PROJECT_ID == $CI_MERGE_REQUEST_PROJECT_ID
      when: manual
      allow_failure: true
  resource_group: preview-$CI_MERGE_REQUEST_IID
  environment:
    name: preview/$CI_MERGE_REQUEST_IID
    action: stop
  variables:
    GIT_STRATEGY: none
  script:
    - conduct down --project @PROJECT@ --preview "pr-$CI_MERGE_REQUEST_IID"

production:
  extends: .conduct
  rules:
    - if: $CI_COMMIT_BRANCH == "@BRANCH@" && $CI_PIPELINE_SOURCE =~ /^(push|web|schedule)$/
  resource_group: production
  environment: production
  script:
    - conduct up @OPTIONS@ --wait
